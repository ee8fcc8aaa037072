//! `raptor drain`

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use raptor_api::request::GetSshInfo;
use raptor_api::{AppStatus, DocumentChange, ServiceKind, WriteRequest};
use raptor_model::{FieldPath, Member, Name};
use raptor_store::document::DRAINED;
use raptor_sys::clock::wall_clock;
use serde_json::json;

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::apps::person;
use crate::cli::output::print_json;

/// Time between two looks, and how long services may take to leave.
const INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(300);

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

/// Drains a member, and waits until its services have moved.
///
/// # Errors
/// No agent answers, the member is unknown, or a service cannot run elsewhere.
pub async fn run(
    globals: &GlobalOptions,
    arguments: DrainArguments,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    let client = agent::open(globals).await?.client;
    // The agent finds members by name, id or the beginning of an id.
    let name = client.call(&GetSshInfo { node: arguments.node.clone() }).await?.name;
    let members = client.members().await?;
    let member = members.iter().find(|member| member.name == name);
    let member: &Member =
        member.ok_or_else(|| CliError::user(format!("{name} is not a member any more")))?;
    let path = FieldPath::root().join(DRAINED).join(member.id.to_string()).to_string();
    let (verb, change) = if arguments.undo {
        ("end the drain of", DocumentChange::Unset { path })
    } else {
        let value = json!({"by": person(), "at": wall_clock()});
        ("drain", DocumentChange::Set { path, value })
    };
    let request = WriteRequest { note: format!("{verb} {name}"), changes: vec![change] };
    let (mut moving, mut staying) = (BTreeSet::new(), BTreeSet::new());
    if !arguments.undo {
        (moving, staying) = services_on(&client.apps().await?, &name);
    }
    if globals.dry_run {
        show(globals, &request, &moving, &staying)?;
        return Ok(ExitStatus::DONE);
    }
    client.write(&request).await?;
    if arguments.undo {
        let text = "may run services again; nothing moves back by itself";
        return finish(globals, &name, text, &moving, &staying);
    }
    let started = Instant::now();
    loop {
        let (movable, staying) = services_on(&client.apps().await?, &name);
        moving.extend(movable.iter().cloned());
        if movable.is_empty() {
            let text = match list(&moving) {
                moved if moved.is_empty() => "has no services that could move".to_owned(),
                moved => format!("is drained: {moved} moved to other members"),
            };
            return finish(globals, &name, &text, &moving, &staying);
        }
        if interrupt.is_raised() {
            return Err(CliError::interrupted().with_hint(format!(
                "the members go on: `raptor services` shows it, `raptor drain {name} --undo` ends it"
            )));
        }
        if started.elapsed() > TIMEOUT {
            let error = CliError::user(format!("{name} still runs {}", list(&movable)));
            return Err(error.with_hint("`raptor services` shows what each service waits for"));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The services with tasks on a member: those that can move, and those whose data keeps them there.
fn services_on(apps: &[AppStatus], node: &Name) -> (BTreeSet<String>, BTreeSet<String>) {
    let (mut movable, mut staying) = (BTreeSet::new(), BTreeSet::new());
    for app in apps {
        for service in &app.services {
            let is_here = |task: &raptor_api::TaskReport| {
                task.node.as_ref() == Some(node) && task.state != raptor_api::ReportedState::Ended
            };
            if service.tasks.iter().any(is_here) {
                let name = format!("{}/{}", app.app, service.service);
                let list =
                    if service.kind == ServiceKind::Free { &mut movable } else { &mut staying };
                list.insert(name);
            }
        }
    }
    (movable, staying)
}

fn list(services: &BTreeSet<String>) -> String {
    services.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}

/// Prints the plan.
fn show(
    globals: &GlobalOptions,
    request: &WriteRequest,
    moving: &BTreeSet<String>,
    staying: &BTreeSet<String>,
) -> Result<(), CliError> {
    let mut text = format!("{}\n", request.note);
    text.extend(moving.iter().map(|service| format!("move {service} to another member\n")));
    text.extend(staying.iter().map(|service| format!("leave {service} where its data is\n")));
    let value = json!({
        "note": request.note, "changes": request.changes, "moving": moving, "staying": staying,
    });
    globals.print_plan(&text, &value)
}

fn finish(
    globals: &GlobalOptions,
    name: &Name,
    text: &str,
    moved: &BTreeSet<String>,
    staying: &BTreeSet<String>,
) -> Result<ExitStatus, CliError> {
    if globals.format.is_json() {
        print_json(&json!({"node": name, "moved": moved, "staying": staying}))?;
        return Ok(ExitStatus::DONE);
    }
    globals.note(&format!("{name} {text}"));
    if !staying.is_empty() {
        let list = list(staying);
        globals.note(&format!("these stay with their data, and stop with the machine: {list}"));
    }
    Ok(ExitStatus::DONE)
}
