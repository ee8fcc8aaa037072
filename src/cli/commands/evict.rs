//! `raptor evict`

use clap::Args;
use raptor_api::request::GetSshInfo;
use serde_json::json;

use crate::cli::connect::agent;
use crate::cli::connect::reconnect_members::warn_if_cut_off;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::confirm::confirm;
use crate::cli::output::print_json;

/// Remove a member from the cluster, but keep its machine
///
/// The other members stop accepting it. To destroy the machine, too, use `raptor destroy`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor evict web-1
  raptor evict 7fqk2 --yes")]
pub struct EvictArguments {
    /// Member: name, id or unique prefix of an id
    pub node: String,
}

/// Evicts a member, after a confirmation.
///
/// # Errors
/// Declined, no agent answers, or the member is unknown.
pub async fn run(
    globals: &GlobalOptions,
    arguments: EvictArguments,
) -> Result<ExitStatus, CliError> {
    let node = arguments.node;
    let connection = agent::open(globals).await?;
    // Check the name before asking for confirmation.
    let _ = connection.client.call(&GetSshInfo { node: node.clone() }).await?;
    let members = connection.client.members().await?;
    if members.len() == 1 {
        return Err(CliError::user(format!("{node} is the last member of the cluster"))
            .with_hint("`raptor destroy --all` destroys the cluster"));
    }
    if globals.dry_run {
        let cluster = &connection.status.cluster;
        let text = format!("evict {node} from {cluster}\n");
        globals.print_plan(&text, &json!({ "evict": node, "cluster": cluster }))?;
        return Ok(ExitStatus::DONE);
    }
    warn_if_cut_off(globals, &connection);
    confirm(globals, &format!("evict {node} from {}", connection.status.cluster)).await?;
    connection.client.evict(&node).await?;
    if globals.format.is_json() {
        print_json(&json!({ "evicted": node }))?;
    } else {
        globals.note(&format!(
            "{node} is evicted: the other members refuse it. Its machine still exists (and may cost money): \
             `raptor destroy {node}` removes it"
        ));
    }
    Ok(ExitStatus::DONE)
}
