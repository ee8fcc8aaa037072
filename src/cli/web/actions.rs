//! The actions behind the buttons of the web UI. Each action does the same as the corresponding
//! command.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::WriteRequest;
use raptor_client::apps::change::{
    AppService, ServiceWrite, checked_replicas, prepare_restart, prepare_scale,
};
use raptor_client::apps::rollback::Rollback;
use raptor_client::apps::{ServiceSelector, check_app_exists};
use raptor_client::confirm::risk_question;
use raptor_client::connect::agent::Connection;
use raptor_client::connect::reconnect_members::warn_if_cut_off;
use raptor_client::error::CommandError;
use raptor_client::interrupt::interrupt_channel;
use raptor_client::journal;
use raptor_client::machines::eviction::{Eviction, evicted_text};
use raptor_client::network::probe::{self, PingSummary};
use raptor_client::session::Session;
use raptor_client::settings::rules;
use raptor_client::volumes::recovery::PlannedRecovery;
use raptor_model::{AppName, NoProgress, ServiceName};
use raptor_planner::services::status::AppStatus;
use raptor_sys::task::spawn;
use serde::{Deserialize, Serialize};

use crate::cli::global_options::GlobalOptions;
use crate::cli::output::network::hop_table;
use crate::cli::web::dialog_ui::{DialogContent, DialogUi};

// These match the defaults of `raptor net ping` and `raptor net trace`, but the web UI does not
// pause between pings.
const PINGS: u64 = 4;
const PING_TIMEOUT: Duration = Duration::from_secs(2);
const TRACE_HOPS_MAX: u8 = 32;
const TRACE_PROBES: u8 = 3;

#[derive(Debug, Deserialize)]
pub struct ActionRequest {
    #[serde(flatten)]
    action: Action,
    /// Whether to return only the plan, like `--dry-run`.
    #[serde(default)]
    dry_run: bool,
    /// The response to the dry run, to which the user has agreed.
    #[serde(default)]
    plan: DialogContent,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
enum Action {
    Ping {
        member: String,
    },
    Trace {
        member: String,
    },
    Note {
        text: String,
    },
    Pause,
    Resume,
    /// Evicts a member. `confirm` is the name that the user has typed as confirmation.
    Evict {
        member: String,
        confirm: Option<String>,
    },
    Recover {
        volume: String,
    },
    Restart {
        app: AppName,
        service: ServiceName,
    },
    Scale {
        app: AppName,
        service: ServiceName,
        replicas: u32,
    },
    /// Rolls an app back to `revision`, or to the previous revision if that is `None`.
    Rollback {
        app: AppName,
        revision: Option<String>,
    },
}

/// The plan or the result of an action.
#[derive(Debug, Default, Serialize)]
pub struct ActionResponse {
    /// The summary of the result. It is empty for a plan.
    message: String,
    #[serde(flatten)]
    content: DialogContent,
}

impl ActionResponse {
    fn result(message: impl Into<String>, lines: Vec<String>) -> Self {
        Self {
            message: message.into(),
            content: DialogContent { lines, ..DialogContent::default() },
        }
    }
}

type ActionResult = Result<ActionResponse, CommandError>;

/// The cluster on which an action works, and the dialog that has requested the action.
struct ActionContext {
    session: Session,
    connection: Connection,
    ui: DialogUi,
}

impl ActionContext {
    /// In a dry run, returns the plan for the web UI's dialog to show. In a real run, fails unless
    /// the user has agreed to this same plan. It then returns `None`, and the caller may perform
    /// the action.
    ///
    /// # Errors
    ///
    /// Fails if the plan has changed since the dialog showed it.
    fn show_or_check_plan(
        &self,
        lines: Vec<String>,
        question: Option<String>,
    ) -> Result<Option<ActionResponse>, CommandError> {
        let content = DialogContent { lines, notes: self.ui.take_messages(), question };
        if self.session.dry_run {
            return Ok(Some(ActionResponse { message: String::new(), content }));
        }

        self.ui.check_agreement(&content)?;
        Ok(None)
    }
}

/// Plans or performs an action.
///
/// # Errors
///
/// Returns the errors of the command that the action stands for. Also fails if the user has agreed
/// to another plan than the current plan.
pub async fn perform(
    globals: &GlobalOptions,
    connection: &Connection,
    request: ActionRequest,
) -> ActionResult {
    // Fetch a fresh status, because the connection's status dates from when it was opened.
    let client = connection.client.clone();
    let status = client.status().await?;
    let connection = Connection {
        status,
        client,
        endpoint: connection.endpoint.clone(),
        other_members: Vec::new(),
    };

    let ActionRequest { action, dry_run, plan } = request;
    let ui = DialogUi::new(plan);
    let session = Session {
        ui: Arc::new(ui.clone()),
        yes: false,
        consents: BTreeSet::new(),
        dry_run,
        ..globals.session.clone()
    };

    if !matches!(action, Action::Ping { .. } | Action::Trace { .. }) {
        warn_if_cut_off(&session, &connection);
    }

    let context = ActionContext { session, connection, ui };
    let mut response = dispatch(&context, action).await?;
    response.content.notes.extend(context.ui.take_messages());
    Ok(response)
}

async fn dispatch(context: &ActionContext, action: Action) -> ActionResult {
    let ActionContext { session, connection, .. } = context;
    match action {
        Action::Ping { member } => ping(connection, &member).await,
        Action::Trace { member } => trace(connection, &member).await,
        Action::Note { text } => write_note(session, connection, &text).await,
        Action::Pause => set_paused(context, true).await,
        Action::Resume => set_paused(context, false).await,
        Action::Evict { member, confirm } => evict(context, &member, confirm).await,
        Action::Recover { volume } => recover(context, volume).await,
        Action::Restart { app, service } => {
            let apps = connection.client.apps().await?;
            change(
                context,
                prepare_restart(&connection.client, find_service(&apps, &app, &service)?).await?,
            )
            .await
        }
        Action::Scale { app, service, replicas } => {
            let replicas = checked_replicas(replicas)
                .map_err(|error| CommandError::usage(error.to_string()))?;
            let apps = connection.client.apps().await?;
            let target = find_service(&apps, &app, &service)?;
            change(context, prepare_scale(&connection.client, target, replicas).await?).await
        }
        Action::Rollback { app, revision } => roll_back(context, app, revision).await,
    }
}

async fn write_note(session: &Session, connection: &Connection, text: &str) -> ActionResult {
    let note = journal::new_note(text)?;
    if session.dry_run {
        return Ok(ActionResponse::default());
    }

    journal::send(session, connection, &note).await?;
    Ok(ActionResponse::result("The note was sent.", Vec::new()))
}

async fn evict(context: &ActionContext, member: &str, typed_name: Option<String>) -> ActionResult {
    let ActionContext { session, connection, .. } = context;
    let eviction = Eviction::prepare(session, connection, member, false).await?;
    eviction.evacuation.check_removal_allowed()?;
    let cluster = &connection.status.cluster;
    if let Some(plan) = context
        .show_or_check_plan(eviction.lines(cluster), Some(eviction.confirmation_prompt(cluster)))?
    {
        return Ok(plan);
    }

    let name = eviction.member_name().as_str();
    if typed_name.as_deref() != Some(name) {
        return Err(CommandError::user(format!("type {name} to confirm the eviction")));
    }

    let orphans = eviction.perform(session, connection).await?;
    Ok(ActionResponse::result(
        evicted_text(name),
        orphans.iter().map(ToString::to_string).collect(),
    ))
}

async fn recover(context: &ActionContext, volume: String) -> ActionResult {
    let ActionContext { session, connection, .. } = context;
    let recovery = PlannedRecovery::prepare(session, connection, volume, None, None).await?;

    // The question repeats the whole plan.
    if let Some(plan) = context.show_or_check_plan(Vec::new(), Some(recovery.question()))? {
        return Ok(plan);
    }

    let mut lines = recovery.perform(session, connection, &interrupt_channel().1).await?.lines;
    Ok(ActionResponse::result(lines.remove(0), lines))
}

async fn roll_back(
    context: &ActionContext,
    app: AppName,
    revision: Option<String>,
) -> ActionResult {
    let ActionContext { session, connection, .. } = context;
    check_app_exists(&connection.client.apps().await?, &app)?;
    let rollback = Rollback::prepare(session, &connection.client, app, revision).await?;
    let question = risk_question(session, &rollback.risks);
    if let Some(plan) = context.show_or_check_plan(vec![rollback.request.note.clone()], question)? {
        return Ok(plan);
    }

    let attempt = rollback.write(session, &connection.client, &interrupt_channel().1).await?;
    let response = in_progress_response(&rollback.request);

    // The web UI shows the progress by itself, but the outcome must still be recorded in the
    // journal.
    let client = connection.client.clone();
    let session = session.clone();
    spawn(async move {
        rollback
            .wait_and_record(&session, &client, &attempt, &NoProgress, &interrupt_channel().1)
            .await
    });
    Ok(response)
}

async fn ping(connection: &Connection, member: &str) -> ActionResult {
    let member = connection.member(member).await?;
    let mut lines = Vec::new();
    let mut rtts_ms = Vec::new();
    for sequence in 1..=PINGS {
        let response = probe::ping(&connection.client, &member, sequence, PING_TIMEOUT).await?;
        if let Some(rtt_ms) = response.rtt_ms {
            rtts_ms.push(rtt_ms);
        }
        lines.push(response.to_string());
    }
    Ok(ActionResponse::result(PingSummary::new(member.name, PINGS, &rtts_ms).to_string(), lines))
}

async fn trace(connection: &Connection, member: &str) -> ActionResult {
    let member = connection.member(member).await?;
    let hops = probe::trace(&connection.client, &member, TRACE_HOPS_MAX, TRACE_PROBES).await?;
    let verb = if hops.iter().any(|hop| hop.is_end) { "is reachable" } else { "is unreachable" };
    let message =
        format!("{} {verb}; this is the route from {}.", member.name, connection.status.name);
    Ok(ActionResponse::result(message, hop_table(&hops).lines().map(str::to_owned).collect()))
}

async fn set_paused(context: &ActionContext, is_paused: bool) -> ActionResult {
    let ActionContext { session, connection, .. } = context;
    if let Some(plan) = context.show_or_check_plan(rules::describe_pause(is_paused), None)? {
        return Ok(plan);
    }

    rules::set_paused(session, &connection.client, is_paused).await?;
    Ok(ActionResponse::result(
        if is_paused { "Healing is paused." } else { "Healing has resumed." },
        Vec::new(),
    ))
}

fn find_service<'s>(
    apps: &'s [AppStatus],
    app: &AppName,
    service: &ServiceName,
) -> Result<AppService<'s>, CommandError> {
    let selector: ServiceSelector =
        format!("{app}/{service}").parse().map_err(CommandError::usage)?;
    selector.find_service(apps)
}

async fn change(context: &ActionContext, write: ServiceWrite) -> ActionResult {
    let ActionContext { session, connection, .. } = context;
    let question = risk_question(session, &write.risks);
    if let Some(plan) = context.show_or_check_plan(vec![write.request.note.clone()], question)? {
        return Ok(plan);
    }

    write.write(session, &connection.client).await?;
    Ok(in_progress_response(&write.request))
}

fn in_progress_response(request: &WriteRequest) -> ActionResponse {
    ActionResponse::result(format!("The cluster will now {}.", request.note), Vec::new())
}
