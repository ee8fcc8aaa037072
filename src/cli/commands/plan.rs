//! `raptor plan`

use clap::Args;
use raptor_api::request::GetFleetPlan;

use crate::cli::commands::status::service_problems;
use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::table::printable;
use crate::cli::output::{print, print_json};

/// Show which machines the cluster will create or remove, and what it and its services wait for
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor plan
  raptor plan -o json")]
pub struct PlanArguments {}

/// Prints the plan of the agent that answers.
///
/// # Errors
/// No agent answers.
pub async fn run(globals: &GlobalOptions) -> Result<ExitStatus, CliError> {
    let client = agent::open(globals).await?.client;
    let (plan, waiting) =
        (client.call(&GetFleetPlan).await?, service_problems(&client.apps().await?));
    if globals.format.is_json() {
        let mut value = serde_json::to_value(&plan)
            .map_err(|error| CliError::bug(format!("the plan has no JSON form: {error}")))?;
        value["services"] = serde_json::json!(waiting);
        print_json(&value)?;
        return Ok(ExitStatus::DONE);
    }
    let plan_text = plan.to_string();
    let lines = plan_text.lines().map(str::to_owned).chain(waiting);
    let lines: Vec<String> = lines.map(|line| printable(&line) + "\n").collect();
    print(&lines.concat())?;
    // If there is nothing to do, say why.
    if plan.actions.is_empty() && plan.rules.is_empty() {
        print("nothing to do: there are no rules (`raptor scale 3` creates one)\n")?;
    } else if plan.is_calm() {
        print("nothing to do\n")?;
    }
    Ok(ExitStatus::DONE)
}
