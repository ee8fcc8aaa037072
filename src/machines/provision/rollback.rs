//! Decides what a failed run must roll back, from the machine's previous state and the run's progress. Pure.

use crate::provision::agent_setup::next_description;
use crate::provision::probe::HostFacts;
use crate::provision::service::Service;
use crate::provision::steps::ProvisionStep;
use crate::ssh::InstallPaths;
use crate::ssh::quote::quote;

/// How far a run came before it failed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Checkpoint {
    /// The release that this run uploaded.
    pub release: Option<String>,
    /// Indices of the steps whose `apply` started.
    pub applied: Vec<usize>,
    /// True if the first script started.
    pub installing: bool,
    /// True if the second script started.
    pub starting: bool,
}

/// The result of a rollback, for people.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rollback {
    /// What was rolled back.
    pub undone: Vec<String>,
    /// What could not be rolled back.
    pub left: Vec<String>,
}

/// The actions of a rollback, in order: a description and shell text. The log stays, because it explains the
/// failure.
pub fn rollback_script(
    probe: &HostFacts,
    reached: &Checkpoint,
    steps: &[ProvisionStep],
    service: &Service,
    layout: &InstallPaths,
) -> Vec<(String, String)> {
    let mut actions: Vec<(String, String)> = Vec::new();
    let mut add = |what: &str, text: String| actions.push((what.to_owned(), text));
    if reached.starting && !probe.service_there {
        add("the service", service.remove.clone());
    }
    for step in reached.applied.iter().rev().filter_map(|index| steps.get(*index)) {
        if let Some(text) = &step.undo {
            add(&format!("step {}", step.title()), text.clone());
        }
    }
    if reached.installing && !probe.home_there {
        add("the agent's home", format!("rm -rf {}", quote(&layout.home())));
    }
    if reached.installing && !probe.command_there {
        add("the command", format!("rm -f {}", quote(&layout.command())));
    }
    let library = quote(&layout.library());
    if reached.release.is_some() || reached.installing {
        if !probe.library_there {
            add("the program", format!("rm -rf {library}"));
            return actions;
        }
        let current = format!("{library}/current");
        match &probe.release {
            Some(before) if reached.release.as_ref().is_none_or(|new| new == before) => {}
            Some(before) => add(
                "the previous release",
                format!(
                    "ln -sfn {} {current}.new; mv -fT {current}.new {current}",
                    quote(&format!("releases/{before}"))
                ),
            ),
            None => add("the link to the release", format!("rm -f {current}")),
        }
    }
    if let Some(release) =
        reached.release.as_ref().filter(|new| probe.release.as_ref() != Some(*new))
    {
        add("the new release", format!("rm -rf {library}/releases/{}", quote(release)));
    }
    if reached.installing && probe.agent.is_some() {
        let is_replaced = reached.starting && reached.release.is_some();
        let text = if is_replaced {
            format!("changed=yes; {}", service.start.replace("must ", ""))
        } else {
            let answers = "\"$program\" --home \"$home\" agent status >/dev/null 2>&1 </dev/null";
            format!("{answers} || {}", service.revive)
        };
        let next_description = next_description(layout);
        add("the change to its agent", format!("rm -f {next_description}\n{text}"));
    }
    actions
}
