//! Moves services with their data, for `service move` and `drain`.

use std::collections::{BTreeMap, BTreeSet};

use raptor_api::request::ListVolumes;
use raptor_api::snapshots::{MoveData, PlanMoves, VolumeMoveResult};
use raptor_api::{ApiClient, ClientError};
use raptor_model::display::{format_bytes, printable};
use raptor_model::host_directory::is_host_directory;
use raptor_model::shell::quote_for_hint;
use raptor_planner::services::plan::{DataMove, DrainForecast};
use raptor_planner::services::status::{TaskReport, TaskStateSummary};
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;

use crate::apps::readiness::wait_and_report_unready;
use crate::confirm::{Consent, Risk};
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::machines::protection::warn_of_unprotected_snapshots;
use crate::session::Session;

/// The moves of data that a service move or a drain needs.
#[derive(Debug, Clone, Default, Serialize)]
pub struct DataMoves {
    /// The moves, each of a group of services that share volumes.
    pub moves: Vec<SizedMove>,
    /// The reason why a service's data cannot move, keyed by `APP/SERVICE`.
    #[serde(skip)]
    pub staying: BTreeMap<String, String>,
    /// The predicted effect of the drain on the tasks.
    #[serde(flatten)]
    pub drain: DrainForecast,
}

/// A planned move of services with their volumes, with the size of the data and, once performed,
/// the result.
#[derive(Debug, Clone, Serialize)]
pub struct SizedMove {
    /// The services and volumes that move, and their source and target members.
    #[serde(flatten)]
    pub plan: DataMove,
    /// The total size of the volumes. `None` if it is unknown, for example because a volume has too
    /// many files to count.
    size_bytes: Option<u64>,
    /// The result of the move. `None` until the move has been performed.
    #[serde(flatten)]
    moved: Option<VolumeMoveResult>,
}

impl DataMoves {
    /// Asks the agent which data must move for `request`, and looks up its size.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or cannot plan the moves.
    pub async fn plan(client: &ApiClient, request: &PlanMoves) -> Result<Self, CommandError> {
        let plan = client.call(request).await?;
        let listed =
            if plan.moves.is_empty() { None } else { client.call(&ListVolumes).await.ok() };
        let sized = |plan: DataMove| {
            let size = |name: &String| {
                let mut all = listed.iter().flatten();
                all.find(|volume| {
                    volume.name == *name && volume.node.as_ref() == Some(&plan.source_name)
                })?
                .size_bytes
            };
            SizedMove { size_bytes: plan.volumes.iter().map(size).sum(), plan, moved: None }
        };
        Ok(Self {
            moves: plan.moves.into_iter().map(sized).collect(),
            staying: plan.staying,
            drain: plan.drain,
        })
    }

    /// Returns the effects of the moves that need consent.
    pub(crate) fn risks(&self) -> Vec<Risk> {
        let mut risks = Vec::new();
        for SizedMove { plan, .. } in &self.moves {
            for path in &plan.originals {
                let action = format!(
                    "continue with a copy of {path} on {}, whose changes no program on {} will see",
                    plan.target_name, plan.source_name
                );
                risks.push(Risk::new(Consent::LeaveHost, action));
            }
        }
        risks
    }
}

impl From<DataMove> for SizedMove {
    fn from(plan: DataMove) -> Self {
        Self { plan, size_bytes: None, moved: None }
    }
}

impl SizedMove {
    /// Returns the qualified names (`APP/SERVICE`) of the services that move.
    pub fn services(&self) -> BTreeSet<String> {
        self.plan.services.iter().map(|name| format!("{}/{name}", self.plan.app)).collect()
    }

    /// Describes the move in one line, for a plan.
    pub fn describe(&self) -> String {
        let DataMove { source_name, target_name, volumes, .. } = &self.plan;
        let size = self.size_bytes.map_or_default(|size| format!(" ({})", format_bytes(size)));
        let data = if volumes.is_empty() {
            String::new()
        } else {
            format!(" with {}{size}", join_with_commas(volumes))
        };
        format!(
            "move {}{data} from {source_name} to {target_name}",
            join_with_commas(&self.services())
        )
    }

    /// Describes the result of the move, including the data left on the source. Returns `None` if
    /// the move has not been performed.
    pub fn describe_result(&self) -> Option<String> {
        let moved = self.moved.as_ref()?;
        let DataMove { source_name, target_name, volumes, .. } = &self.plan;
        let services = join_with_commas(&self.services());
        let mut lines = vec![format!("moved {services} to {target_name}")];
        lines.extend(moved.restored.saved_as.iter().map(|name| {
            format!("The data that {target_name} had under the same name was saved as the snapshot {name}")
        }));
        for name in volumes.iter().filter(|name| is_host_directory(name)) {
            lines.push(format!(
                "on {target_name}, {name} is in raptor's storage, and not at that path"
            ));
        }
        if !moved.removed.is_empty() {
            lines.push(format!(
                "{source_name} has deleted its files; a snapshot has their last state"
            ));
        }
        let old = volumes
            .difference(&moved.restored.shared)
            .filter(|name| !moved.removed.contains(*name));
        for name in old {
            lines.push(if self.plan.originals.contains(name) {
                format!("{name} stays on {source_name}, but the moved services no longer use it")
            } else {
                let name = quote_for_hint(name);
                format!("{source_name} keeps the old files until `raptor volume rm {name} --node {source_name}`")
            });
        }
        Some(lines.join("\n"))
    }

    /// Moves the data, and waits until the services are ready on their new member.
    ///
    /// # Errors
    ///
    /// Fails if the move fails, if the user interrupts, or if a service does not become ready.
    pub async fn perform(
        &mut self,
        session: &Session,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<(), CommandError> {
        let request = MoveData(self.plan.clone());
        session.note(&self.describe());
        session
            .note("The data is sent while the tasks run. Then the tasks stop, their last writes are sent, \
                 and they start on the new member");
        let mut raised = interrupt.clone();
        let moved = tokio::select! {
            moved = announce_if_slow("the data to move", client.call(&request)) => moved,
            () = raised.raised() => return Err(CommandError::interrupted().with_hint(
                "the move is cancelled, unless the tasks have already stopped; run `raptor services` to \
                 see where they run",
            )),
        };
        self.report_and_await_services(session, client, moved, interrupt).await
    }

    /// Reports the result of the move, and waits until the services are ready on their new member.
    ///
    /// # Errors
    /// Fails if the move has failed, or if a service does not become ready.
    pub async fn report_and_await_services(
        &mut self,
        session: &Session,
        client: &ApiClient,
        moved: Result<VolumeMoveResult, ClientError>,
        interrupt: &Interrupt,
    ) -> Result<(), CommandError> {
        let services = join_with_commas(&self.services());
        let DataMove { app, source_name, target_name, .. } = &self.plan;
        let moved = moved.map_err(|error| {
            CommandError::remote(format!("cannot move {services} to {target_name}: {error}"))
                .with_hint(format!(
                    "no data was lost; run `raptor services` to see whether {source_name} still runs it, \
                     and run the command again if needed"
                ))
        })?;
        session.note(&format!(
            "sent {}; the stop and the last writes took {:.1?}",
            format_bytes(moved.sent_bytes),
            std::time::Duration::from_millis(moved.handover_ms),
        ));
        for warning in &moved.restored.warnings {
            session.note(&format!("warning: {}", printable(warning)));
        }
        self.moved = Some(moved);
        warn_of_unprotected_snapshots(session, client, &self.plan.volumes, Some(self.plan.target))
            .await;

        let awaited: Vec<_> =
            self.plan.services.iter().map(|service| (app.clone(), service.clone())).collect();
        let is_on_source = |task: &TaskReport| {
            task.node.as_ref() == Some(source_name) && task.state != TaskStateSummary::Ended
        };
        let unready =
            wait_and_report_unready(client, &awaited, target_name, is_on_source, interrupt).await?;
        let moved_services = self.services();
        match moved_services.first() {
            Some(first) if !unready.is_empty() => Err(CommandError::user(format!(
                "{target_name} has the data, but {}",
                unready.join("; ")
            ))
            .with_hint(format!(
                "check `raptor logs {first}` for the cause, or move it back with `raptor service move \
                 {first} {source_name}`"
            ))),
            _ => Ok(()),
        }
    }
}

/// Joins `names` with commas.
pub fn join_with_commas(names: &BTreeSet<String>) -> String {
    names.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}
