//! The buttons of the page. Each does the work of its command.

use std::time::Duration;

use raptor_api::WriteRequest;
use raptor_client::apps::change::{
    AppService, Rollback, ServiceWrite, checked_replicas, restart, scale,
};
use raptor_client::apps::{ServiceSelector, check_app};
use raptor_client::connect::agent::Connection;
use raptor_client::connect::reconnect_members::cut_off_warning;
use raptor_client::error::CommandError;
use raptor_client::interrupt::interrupt;
use raptor_client::journal;
use raptor_client::machines::eviction::{Eviction, evicted_text};
use raptor_client::network::probe::{self, PingSummary};
use raptor_client::settings::rules;
use raptor_model::NoProgress;
use raptor_sys::task::spawn;
use serde::{Deserialize, Serialize};

use crate::cli::global_options::GlobalOptions;
use crate::cli::output::network::hop_table;

/// As `raptor net ping` and `raptor net trace` have by default, but without a second between two pings.
const PINGS: u64 = 4;
const PING_TIMEOUT: Duration = Duration::from_secs(2);
const TRACE_HOPS_MAX: u8 = 32;
const TRACE_PROBES: u8 = 3;

#[derive(Debug, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum Action {
    Ping { member: String },
    Trace { member: String },
    Note { text: String },
    Pause,
    Resume,
    PlanEviction { member: String },
    Evict { member: String, confirm: String },
    Restart { app: String, service: String },
    Scale { app: String, service: String, replicas: u32 },
    Rollback { app: String },
}

#[derive(Debug, Serialize)]
pub struct Done {
    message: String,
    lines: Vec<String>,
}

impl Done {
    /// A change, which the others may get late.
    fn written(connection: &Connection, message: impl Into<String>) -> Self {
        Self { message: message.into(), lines: Vec::from_iter(cut_off_warning(&connection.status)) }
    }
}

pub async fn perform(
    globals: &GlobalOptions,
    connection: &Connection,
    action: Action,
) -> Result<Done, CommandError> {
    // The status of the connection is as old as the connection.
    let (client, endpoint) = (connection.client.clone(), connection.endpoint.clone());
    let connection =
        &Connection { status: client.status().await?, client, endpoint, parted: Vec::new() };
    match action {
        Action::Ping { member } => ping(connection, &member).await,
        Action::Trace { member } => trace(connection, &member).await,
        Action::Note { text } => {
            journal::send(globals, connection, &journal::new_note(&text)?).await?;
            Ok(Done::written(connection, "The note is in the journal."))
        }
        Action::Pause => set_paused(globals, connection, true).await,
        Action::Resume => set_paused(globals, connection, false).await,
        Action::PlanEviction { member } => {
            let eviction = Eviction::prepare(globals, connection, &member, false).await?;
            eviction.evacuation.check()?;
            Ok(Done { message: String::new(), lines: eviction.lines(&connection.status.cluster) })
        }
        Action::Evict { member, confirm } => {
            let eviction = Eviction::prepare(globals, connection, &member, false).await?;
            let name = eviction.name();
            if confirm != name.as_str() {
                return Err(CommandError::user(format!(
                    "type {name} to confirm that it is to be evicted"
                )));
            }
            eviction.perform(globals, connection).await?;
            Ok(Done::written(connection, evicted_text(name.as_str())))
        }
        Action::Restart { app, service } => {
            change(globals, connection, &app, &service, restart).await
        }
        Action::Scale { app, service, replicas } => {
            let replicas = checked_replicas(replicas)
                .map_err(|error| CommandError::usage(error.to_string()))?;
            change(globals, connection, &app, &service, |target| Ok(scale(target, replicas))).await
        }
        Action::Rollback { app } => {
            check_app(&connection.client.apps().await?, &app)?;
            let rollback = Rollback::prepare(&connection.client, app, None).await?;
            rollback.write(globals, &connection.client).await?;
            let done = Done::written(connection, under_way(&rollback.request));
            // The page follows the app by itself, but the journal needs the outcome.
            let client = connection.client.clone();
            let session = globals.session.clone();
            spawn(
                async move { rollback.finish(&session, &client, &NoProgress, &interrupt().1).await },
            );
            Ok(done)
        }
    }
}

async fn ping(connection: &Connection, member: &str) -> Result<Done, CommandError> {
    let member = connection.member(member).await?;
    let (mut lines, mut rtts_ms) = (Vec::new(), Vec::new());
    for sequence in 1..=PINGS {
        let answer = probe::ping(&connection.client, &member, sequence, PING_TIMEOUT).await?;
        rtts_ms.extend(answer.rtt_ms);
        lines.push(answer.to_string());
    }
    Ok(Done { message: PingSummary::new(member.name, PINGS, &rtts_ms).to_string(), lines })
}

async fn trace(connection: &Connection, member: &str) -> Result<Done, CommandError> {
    let member = connection.member(member).await?;
    let hops = probe::trace(&connection.client, &member, TRACE_HOPS_MAX, TRACE_PROBES).await?;
    let verb = if hops.iter().any(|hop| hop.is_end) { "answers" } else { "does not answer" };
    let message =
        format!("{} {verb}; this is the route from {}.", member.name, connection.status.name);
    Ok(Done { message, lines: hop_table(&hops).lines().map(str::to_owned).collect() })
}

async fn set_paused(
    globals: &GlobalOptions,
    connection: &Connection,
    is_paused: bool,
) -> Result<Done, CommandError> {
    rules::set_paused(globals, &connection.client, is_paused).await?;
    Ok(Done::written(connection, if is_paused { "Healing is paused." } else { "Healing goes on." }))
}

async fn change(
    globals: &GlobalOptions,
    connection: &Connection,
    app: &str,
    service: &str,
    plan: impl FnOnce(AppService<'_>) -> Result<ServiceWrite, CommandError>,
) -> Result<Done, CommandError> {
    let selector: ServiceSelector =
        format!("{app}/{service}").parse().map_err(CommandError::usage)?;
    let apps = connection.client.apps().await?;
    let write = plan(selector.find_service(&apps)?)?;
    write.write(globals, &connection.client).await?;
    Ok(Done::written(connection, under_way(&write.request)))
}

fn under_way(request: &WriteRequest) -> String {
    format!("The members now {}.", request.note)
}
