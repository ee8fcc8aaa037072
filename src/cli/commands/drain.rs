//! `raptor drain`

use std::collections::BTreeSet;

use clap::Args;
use raptor_api::request::GetSshInfo;
use raptor_api::{AppStatus, DocumentChange, ReportedState, ServiceKind, TaskReport, WriteRequest};
use raptor_model::{FieldPath, Name, Status};
use raptor_store::document::DRAINED;
use raptor_sys::clock::wall_clock;
use serde::Serialize;
use serde_json::json;

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::apps::{CHANGE_TIMEOUT, Waited, wait_until};
use crate::cli::operations::journal::operator;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text};

/// Move the services of a member to others, such as before a reboot
///
/// No request is lost: a service must be ready elsewhere before it stops here. Services with data stay,
/// because their data is here; they are listed. New services avoid the member until `--undo`, which moves
/// nothing back.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor drain web-1
  raptor ssh web-1 -- sudo reboot
  raptor drain web-1 --undo")]
pub struct DrainArguments {
    /// Member: name, id or unique prefix of an id
    pub node: String,

    /// Let services run there again
    #[arg(long)]
    pub undo: bool,
}

#[derive(Debug, Serialize)]
struct DrainPlan {
    #[serde(flatten)]
    request: WriteRequest,
    moving: BTreeSet<String>,
    staying: BTreeSet<String>,
}

impl Report for DrainPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        text.line(&self.request.note);
        for service in &self.moving {
            text.line(format!("move {service} to another member"));
        }
        for service in &self.staying {
            text.line(format!("leave {service} where its data is"));
        }
    }
}

#[derive(Debug, Serialize)]
struct Drained {
    moved: BTreeSet<String>,
    node: Name,
    staying: BTreeSet<String>,
    #[serde(skip)]
    is_undone: bool,
    /// Its agent does not answer. That is no failure: the drain is stored, and holds when the agent is back.
    #[serde(skip)]
    is_silent: bool,
}

impl Drained {
    fn summary(&self) -> String {
        let node = &self.node;
        if self.is_undone {
            format!("{node} may run services again; replicas spread to it in a minute")
        } else if self.is_silent && self.moved.is_empty() {
            format!("{node} gets no new services; what runs there goes on until its agent is back")
        } else if self.moved.is_empty() {
            format!("{node} has no services that could move")
        } else {
            format!("{node} is drained: {} moved to other members", list(&self.moved))
        }
    }
}

impl Report for Drained {
    fn text(&self, text: &mut Text) {
        text.note(self.summary());
        if !self.staying.is_empty() {
            let staying = list(&self.staying);
            text.note(format!("these stay with their data, and stop with the machine: {staying}"));
        }
    }
}

/// Drains a member, and waits until its services have moved.
pub async fn run(
    globals: &GlobalOptions,
    arguments: DrainArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let client = agent::open(globals).await?.client;
    // The agent finds members by name, id or the beginning of an id.
    let node = client.call(&GetSshInfo { node: arguments.node.clone() }).await?.name;
    let members = client.members().await?;
    let Some(member) = members.iter().find(|member| member.name == node) else {
        return Err(CliError::user(format!("{node} is not a member any more")));
    };
    let is_silent = member.status != Status::Alive;
    if is_silent && !arguments.undo {
        globals.note(&format!(
            "warning: the agent of {node} does not answer, so raptor can neither see nor stop what runs there"
        ));
    }
    let path = FieldPath::root().join(DRAINED).join(member.id.to_string()).to_string();
    let (verb, change, (mut moved, staying)) = if arguments.undo {
        ("end the drain of", DocumentChange::Unset { path }, (BTreeSet::new(), BTreeSet::new()))
    } else {
        let value = json!({"by": operator(), "at": wall_clock()});
        ("drain", DocumentChange::Set { path, value }, services_on(&client.apps().await?, &node))
    };
    let request = WriteRequest { note: format!("{verb} {node}"), changes: vec![change] };
    let plan = DrainPlan { request: request.clone(), moving: moved.clone(), staying };
    Ok(Outcome::change(plan, async move {
        client.write(&request).await?;
        if arguments.undo {
            return Ok(Drained {
                moved,
                node,
                staying: BTreeSet::new(),
                is_undone: true,
                is_silent,
            }
            .into());
        }
        let mut left = BTreeSet::new();
        let waiting = wait_until(&client, &interrupt, CHANGE_TIMEOUT, |apps| {
            let staying;
            (left, staying) = services_on(apps, &node);
            moved.extend(left.iter().cloned());
            left.is_empty().then_some(staying)
        });
        match waiting.await? {
            Waited::Done(staying) => Ok(Drained { moved, node, staying, is_undone: false, is_silent }.into()),
            Waited::Interrupted => Err(CliError::interrupted().with_hint(format!(
                "the members go on: `raptor services` shows it, `raptor drain {node} --undo` ends it"
            ))),
            Waited::TimedOut => Err(CliError::user(format!("{node} still runs {}", list(&left)))
                .with_hint("`raptor services` shows what each service waits for")),
        }
    }))
}

/// The services with tasks on a member: those that can move, and those whose data keeps them there.
fn services_on(apps: &[AppStatus], node: &Name) -> (BTreeSet<String>, BTreeSet<String>) {
    let is_here =
        |task: &TaskReport| task.node.as_ref() == Some(node) && task.state != ReportedState::Ended;
    let (mut movable, mut staying) = (BTreeSet::new(), BTreeSet::new());
    for app in apps {
        for service in app.services.iter().filter(|service| service.tasks.iter().any(is_here)) {
            // A job that runs is waited for, wherever its data is.
            let is_free = service.kind == ServiceKind::Free || service.job.is_some();
            let list = if is_free { &mut movable } else { &mut staying };
            list.insert(format!("{}/{}", app.app, service.service));
        }
    }
    (movable, staying)
}

fn list(services: &BTreeSet<String>) -> String {
    services.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::error::ExitStatus;

    #[test]
    fn member_that_does_not_answer_is_not_called_empty() {
        let drained = Drained {
            moved: BTreeSet::new(),
            node: "web-1".parse().unwrap(),
            staying: BTreeSet::new(),
            is_undone: false,
            is_silent: true,
        };
        assert!(drained.summary().ends_with("goes on until its agent is back"));
        assert_eq!(drained.exit_status(), ExitStatus::DONE);
    }
}
