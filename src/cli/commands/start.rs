//! `raptor agent start`: starts agents, and stopped machines through their compute types.

use clap::Args;
use raptor_client::connect::contexts::read_contexts;
use raptor_client::error::ExitStatus;
use raptor_client::machines::start::{StartPlan, Started, perform, plan};
use raptor_model::Name;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::members::Members;
use crate::cli::output::{Report, ReportText};

/// Start stopped agents and machines, for example after a reboot
///
/// raptor starts this machine's agent and its `local` members, followed by the cluster's stopped
/// Docker and Vagrant machines. If no member is reachable after that, raptor also starts the agents
/// on the members that it can reach over SSH. Agents that are already running are not affected.
///
/// The exit status is 3 if some members are still unreachable.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor agent start              Start everything that is stopped
  raptor agent start --dry-run    Show what would be started
  sudo raptor agent start         Start the agent on a machine added with `raptor slave`")]
pub struct StartArguments {}

impl Report for StartPlan {
    fn text(&self, text: &mut ReportText) {
        for agent in &self.start {
            text.line(format!("start {agent}"));
        }
    }
}

impl Report for Started {
    fn text(&self, text: &mut ReportText) {
        let members = match &self.members {
            Ok(members) => members,
            Err(error) => return text.fail(error.clone()),
        };
        if !self.down.is_empty() {
            let names: Vec<&str> = self.down.iter().map(Name::as_str).collect();
            text.stderr_line(format!(
                "error: still unreachable: {}\n  hint: switch each machine on and run `sudo raptor agent \
                 start` there; if its agent is already running, run `raptor doctor` to see whether it \
                 hangs; use `raptor prune` to remove members that will not return",
                names.join(", ")
            ));
        } else if self.started.is_empty() {
            text.note("all agents are running");
        }
        Members::new(members.clone()).text(text);
    }

    fn exit_status(&self) -> ExitStatus {
        if !self.down.is_empty() {
            return ExitStatus::PARTIAL;
        }
        let failed = self.started.iter().filter(|agent| agent.error.is_some()).count();
        ExitStatus::of_failures(failed, self.started.len())
    }
}

pub fn run(globals: &GlobalOptions, _: StartArguments) -> CommandResult<'_> {
    let contexts = read_contexts(globals)?;
    let name = globals.cluster.as_ref().or(contexts.current.as_ref());
    let context = name.and_then(|name| contexts.contexts.get(name)).cloned();
    let plan = plan(globals, context.clone());
    Ok(Outcome::change_with_lazy_plan(async { Ok(plan.await?.into()) }, async {
        Ok(perform(globals, context).await?.into())
    }))
}
