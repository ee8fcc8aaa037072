//! `raptor members`

use std::time::SystemTime;

use clap::Args;
use raptor_api::request::Rejoin;
use raptor_model::Member;

use crate::cli::connect::agent;
use crate::cli::connect::reconnect_members::introduce;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::members::print_members;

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

/// Prints the members.
///
/// # Errors
/// No agent answers.
pub async fn run(
    globals: &GlobalOptions,
    arguments: &MembersArguments,
) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    if arguments.rejoin && !globals.dry_run {
        connection.client.call(&Rejoin).await?;
    }
    let members = connection.client.members().await?;
    let members = introduce(globals, &connection, members).await;
    print_members(globals.format, members, SystemTime::now().into())?;
    Ok(ExitStatus::DONE)
}

/// Shows the members and what to try next, after machines were added. JSON output has the results
/// already, and a run that failed completely has nothing to show. Without `members`, the agent is asked
/// for them.
///
/// # Errors
/// No agent answers.
pub async fn show_after_change(
    globals: &GlobalOptions,
    status: ExitStatus,
    members: Option<Vec<Member>>,
) -> Result<(), CliError> {
    if globals.format.is_json() || [ExitStatus::FAILED, ExitStatus::INTERRUPTED].contains(&status) {
        return Ok(());
    }
    let members = match members {
        Some(members) => members,
        None => agent::open(globals).await?.client.members().await?,
    };
    let example = members.first().map(|member| member.name.to_string()).unwrap_or_default();
    print_members(globals.format, members, SystemTime::now().into())?;
    globals.note(&format!(
        "\ntry next:\n  raptor exec -- uname -a\n  raptor ssh {example}\n  \
         raptor status\n  raptor destroy --all"
    ));
    Ok(())
}
