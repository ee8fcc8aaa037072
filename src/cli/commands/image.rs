//! `raptor image`: lists container images and uploads them to the cluster.

use clap::Subcommand;
use raptor_api::AppImage;
use raptor_api::request::ListImages;
use raptor_client::apps::images::{LocalImage, push_image};
use raptor_client::connect::agent;
use raptor_model::display::format_bytes;
use raptor_model::{ImageReference, Name};
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, Table};

/// Manage container images
///
/// You do not need a registry. `raptor deploy` uploads the images that exist only on this host, and
/// members copy images from each other. Only missing layers are transferred.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor image ls               List the images that your apps use
  raptor image push shop/web    Upload a local image to the cluster")]
pub enum ImageCommand {
    /// List the images that apps use, and the members that have them
    #[command(after_long_help = "Examples:
  raptor image ls
  raptor image ls -o json")]
    Ls,
    /// Upload a local image to the cluster
    ///
    /// The image goes to the member that this command connects to, and stays there until you remove
    /// it.
    #[command(after_long_help = "Examples:
  raptor image push shop/web
  raptor image push shop/web:1.4")]
    Push {
        /// Name of the image, as `docker image ls` shows it
        image: String,
    },
}

#[derive(Debug, Serialize)]
struct PushPlan {
    image: String,
    plan: &'static str,
}

impl Report for PushPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("{} {}", self.plan, self.image));
    }
}

#[derive(Debug, Serialize)]
struct Pushed {
    image: String,
    sent_bytes: u64,
}

impl Report for Pushed {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("{}: available in the cluster", self.image));
    }
}

impl Report for Vec<AppImage> {
    fn text(&self, text: &mut ReportText) {
        let mut table =
            Table::new(["Image", "Apps", "On", "Size"]).with_shortenable_columns(&["Apps", "On"]);
        for image in self {
            let nodes: Vec<&str> = image.nodes.iter().map(Name::as_str).collect();
            let size = image.size_bytes.map(format_bytes);
            table.push([
                ImageReference::parse(&image.image).short(),
                image.apps.join(","),
                nodes.join(","),
                size.unwrap_or_default(),
            ]);
        }
        text.push(table.render());
        for member in self.iter().take(1).flat_map(|image| &image.unknown_nodes) {
            text.line(format!("{member} has not responded, and may have these images too"));
        }
    }
}

pub async fn run(globals: &GlobalOptions, command: ImageCommand) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let reference = match command {
        ImageCommand::Ls => return Ok(connection.client.call(&ListImages).await?.into()),
        ImageCommand::Push { image } => image,
    };
    let local = LocalImage::find(reference).await?;
    Ok(Outcome::change(
        PushPlan { image: local.reference.clone(), plan: "push image" },
        async move {
            let sent_bytes =
                push_image(globals, &connection, &local, globals.ui.progress().as_ref()).await?;
            Ok(Pushed { image: local.reference, sent_bytes }.into())
        },
    ))
}
