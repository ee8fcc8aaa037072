//! `raptor mesh`

use std::time::SystemTime;

use clap::Args;
use raptor_api::request::GetMesh;

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{OutputFormat, mesh, print, print_json};

/// Show the links and routes between members
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor mesh                    as the local agent sees it
  raptor mesh --node web-1       as web-1 sees it
  raptor mesh -o wide            with bytes, packets and costs
  raptor mesh -o json")]
pub struct MeshArguments {
    /// Show the mesh as this member sees it
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}

/// Prints the mesh.
///
/// # Errors
/// No agent answers, or the member is unknown or unreachable.
pub async fn run(
    globals: &GlobalOptions,
    arguments: &MeshArguments,
) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    let view = connection.client.call(&GetMesh { node: arguments.node.clone() }).await?;
    match globals.format {
        OutputFormat::Json => print_json(&view)?,
        format => {
            print(&mesh::text(&view, format == OutputFormat::Wide, SystemTime::now().into()))?;
        }
    }
    Ok(ExitStatus::DONE)
}
