//! `raptor image`: the images of services.

use clap::Subcommand;
use raptor_api::AppImage;
use raptor_api::request::ListImages;
use raptor_model::{ImageReference, Name};
use raptor_runtime::DockerImages;
use serde_json::json;

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::apps::{LocalImage, push_image};
use crate::cli::output::{Table, print, print_json};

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

/// Runs one of the commands.
///
/// # Errors
/// No agent answers, or there is no such image.
pub async fn run(globals: &GlobalOptions, command: ImageCommand) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    match command {
        ImageCommand::Ls => {
            let images = connection.client.call(&ListImages).await?;
            if globals.format.is_json() {
                print_json(&images)?;
            } else {
                print(&table(&images))?;
            }
        }
        ImageCommand::Push { image: reference } => {
            let found = DockerImages::new("docker").inspect(&reference).await;
            let found =
                found.map_err(|cause| CliError::user(cause.to_string()).with_hint(cause.hint()))?;
            let image = found.ok_or_else(|| {
                CliError::user(format!("this computer has no image {reference}"))
                    .with_hint("`docker image ls` lists those that it has")
            })?;
            if globals.dry_run {
                let plan = json!({"plan": "push image", "image": reference});
                globals.print_plan(&format!("push image {reference}\n"), &plan)?;
                return Ok(ExitStatus::DONE);
            }
            let local = LocalImage { reference, image };
            let sent = push_image(globals, &connection.client, &local).await?;
            let name = &local.reference;
            if globals.format.is_json() {
                print_json(&json!({"image": name, "sent_bytes": sent}))?;
            } else {
                print(&format!("{name}: the cluster has it\n"))?;
            }
        }
    }
    Ok(ExitStatus::DONE)
}

fn table(images: &[AppImage]) -> String {
    let mut table = Table::new(["Image", "Apps", "On", "Size"]);
    for image in images {
        let nodes: Vec<&str> = image.nodes.iter().map(Name::as_str).collect();
        let size = image.size_bytes.map(|bytes| format!("{} MB", bytes.div_ceil(1_000_000)));
        table.push([
            ImageReference::parse(&image.image).short(),
            image.apps.join(","),
            nodes.join(","),
            size.unwrap_or_default(),
        ]);
    }
    table.render()
}
