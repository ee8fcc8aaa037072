//! `raptor members`

use clap::Args;
use raptor_api::request::Rejoin;

use crate::cli::connect::agent;
use crate::cli::connect::reconnect_members::introduce;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::members::Members;

/// List the members and their status
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor members
  raptor members -o wide      with compute type, path, round-trip time and age
  raptor members -o json
  raptor members --rejoin     reconnect to missing members now")]
pub struct MembersArguments {
    /// Try to reconnect to missing members now
    #[arg(long)]
    pub rejoin: bool,
}

pub async fn run(globals: &GlobalOptions, arguments: MembersArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    if arguments.rejoin && !globals.dry_run {
        connection.client.call(&Rejoin).await?;
    }
    let members = connection.client.members().await?;
    Ok(Members::new(introduce(globals, &connection, members).await).into())
}
