//! `raptor image`: the images of services.

use clap::Subcommand;
use raptor_api::AppImage;
use raptor_api::request::ListImages;
use raptor_client::apps::images::{LocalImage, push_image};
use raptor_client::connect::agent;
use raptor_model::{ImageReference, Name};
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text};

/// Manage the images of services
///
/// No registry is needed: `raptor deploy` copies images that only your computer has, and members copy
/// them from each other. Only layers that are missing are sent.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor image ls
  raptor image push shop/web")]
pub enum ImageCommand {
    /// List the images of the apps and the members that have them
    #[command(after_long_help = "Examples:
  raptor image ls
  raptor image ls -o json")]
    Ls,
    /// Copy an image of this computer to the cluster
    ///
    /// The member that the command talks to gets it. It stays there until you remove it.
    #[command(after_long_help = "Examples:
  raptor image push shop/web
  raptor image push shop/web:1.4")]
    Push {
        /// Image, as `docker image ls` shows it
        image: String,
    },
}

#[derive(Debug, Serialize)]
struct PushPlan {
    image: String,
    plan: &'static str,
}

impl Report for PushPlan {
    fn text(&self, text: &mut Text) {
        text.line(format!("{} {}", self.plan, self.image));
    }
}

#[derive(Debug, Serialize)]
struct Pushed {
    image: String,
    sent_bytes: u64,
}

impl Report for Pushed {
    fn text(&self, text: &mut Text) {
        text.line(format!("{}: the cluster has it", self.image));
    }
}

impl Report for Vec<AppImage> {
    fn text(&self, text: &mut Text) {
        let mut table = Table::new(["Image", "Apps", "On", "Size"]).shortening(&["Apps", "On"]);
        for image in self {
            let nodes: Vec<&str> = image.nodes.iter().map(Name::as_str).collect();
            let size = image.size_bytes.map(|bytes| format!("{} MB", bytes.div_ceil(1_000_000)));
            table.push([
                ImageReference::parse(&image.image).short(),
                image.apps.join(","),
                nodes.join(","),
                size.unwrap_or_default(),
            ]);
        }
        text.push(table.render());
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
