//! Moves the data off members before they are removed. `destroy`, `evict`, `prune` and the web page all go
//! through [`Evacuation::perform`].
//!
//! An evacuation consists only of moves, and each move either completes or changes nothing. A command that
//! is killed therefore leaves nothing to clean up, and can be run again.

use std::time::Duration;

use raptor_api::ApiClient;
use raptor_api::deploy::records;
use raptor_api::snapshots::{PlanEvacuation, TakeSnapshot};
use raptor_model::Status;
use raptor_model::snapshot::SnapshotKind;
use raptor_planner::services::evacuation::{EvacuationPlan, Loss, Orphan, orphans};
use raptor_sys::wait::announced;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::cli::error::{CliError, ExitStatus};
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::apps::copies::take;
use crate::cli::operations::apps::moves::SizedMove;
use crate::cli::output::printable;

/// How long the record of a finished move may take to reach the member that performs the removal.
const SYNC_TIMEOUT: Duration = Duration::from_secs(15);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Serialize)]
pub struct Evacuation {
    #[serde(flatten)]
    plan: EvacuationPlan,
    #[serde(skip)]
    request: PlanEvacuation,
    /// Whether the operator accepts that data is lost.
    #[serde(skip)]
    force: bool,
}

impl Evacuation {
    /// Asks the cluster what the removal means for its data.
    ///
    /// # Errors
    /// Fails if the agent cannot make the plan. With `force`, that is only a warning.
    pub async fn plan(
        globals: &GlobalOptions,
        client: &ApiClient,
        request: PlanEvacuation,
        force: bool,
    ) -> Result<Self, CliError> {
        let mut evacuation = Self { plan: EvacuationPlan::default(), request, force };
        evacuation.refresh(globals, client).await?;
        Ok(evacuation)
    }

    async fn refresh(
        &mut self,
        globals: &GlobalOptions,
        client: &ApiClient,
    ) -> Result<(), CliError> {
        match announced("the members to list their data", client.call(&self.request)).await {
            Ok(plan) => self.plan = plan,
            Err(error) if self.force => {
                // An outdated plan must not delete anything.
                self.plan.redundant_stores.clear();
                globals.note(&format!("warning: cannot check which data is given up: {error}"));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// The plan as text, with one line for each move and each loss.
    pub fn lines(&self) -> Vec<String> {
        let verb = if self.force { "give up" } else { "stop unless --force gives up" };
        let moves = self.moves().into_iter().map(|planned| planned.describe());
        let losses = self.plan.losses.iter().map(|loss| format!("{verb} {}", describe(loss)));
        moves.chain(losses).collect()
    }

    /// Adds the losses to the question that confirms the removal.
    pub fn question(&self, question: String) -> String {
        if self.plan.losses.is_empty() {
            return question;
        }
        format!("{question}, and give up the data that is listed above")
    }

    /// Checks whether the removal may begin.
    ///
    /// # Errors
    /// Fails if data would be lost without `--force`. The error names that data.
    pub fn check(&self) -> Result<(), CliError> {
        if self.force || self.plan.losses.is_empty() {
            return Ok(());
        }
        let error = CliError::user(
            "this would give up data that may exist nowhere else, so no member was removed",
        )
        .with_hint("save or delete the data first, or add --force to give it up");
        Err(self.plan.losses.iter().map(describe).fold(error, CliError::with_detail))
    }

    /// Moves the data, and verifies that none is left. Returns the final plan, which names the volumes that
    /// the operator must recover after the removal.
    ///
    /// `client` must be the member that records the eviction. Once it has done so, it rejects the changes of
    /// the evicted member, including a move that it has not heard of yet.
    ///
    /// # Errors
    /// Fails on Ctrl-C. Without `--force`, also fails if a move fails or any data remains. The caller must
    /// not remove any member after an error.
    pub async fn perform(
        mut self,
        globals: &GlobalOptions,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<EvacuationPlan, CliError> {
        self.check()?;
        for mut planned in self.moves() {
            match planned.perform((globals, client), interrupt).await {
                Ok(()) => await_record(client, &planned).await?,
                Err(error) if self.force && error.exit_status() != ExitStatus::INTERRUPTED => {
                    globals.note(&format!("warning: {}", error.on_one_line()));
                }
                Err(error) => return Err(error.with_detail("no member was removed")),
            }
        }

        // The confirmation and the moves may have taken hours, so the first plan proves nothing.
        self.refresh(globals, client).await?;
        self.check()?;
        if !self.force && !self.plan.is_complete() {
            let error = CliError::user("there is still data to move, so no member was removed")
                .with_hint("run the command again for a new plan");
            return Err(self.lines().into_iter().fold(error, CliError::with_detail));
        }

        self.give_up_the_rest(globals, client).await?;
        if interrupt.is_raised() {
            return Err(CliError::interrupted());
        }
        Ok(self.plan)
    }

    /// Names what `--force` gives up. A last snapshot keeps the loss of a reachable owner small.
    async fn give_up_the_rest(
        &self,
        globals: &GlobalOptions,
        client: &ApiClient,
    ) -> Result<(), CliError> {
        for loss in &self.plan.losses {
            globals.note(&format!("warning: giving up {}", printable(&loss.subject())));
        }
        for planned in &self.plan.moves {
            for volume in &planned.volumes {
                globals.note(&format!(
                    "warning: giving up {volume} of {} on {}",
                    planned.app, planned.source_name
                ));
            }
        }

        for Orphan { app, owner, .. } in &self.plan.orphans {
            let members = client.members().await?;
            if !members.iter().any(|member| member.id == *owner && member.status == Status::Alive) {
                continue;
            }
            let request = TakeSnapshot::new(*owner, app, SnapshotKind::Scheduled, "");
            if let Err(why) = take(client, &request).await {
                globals.note(&format!("warning: {app} gets no last snapshot: {why}"));
            }
        }
        Ok(())
    }

    fn moves(&self) -> Vec<SizedMove> {
        self.plan.moves.iter().cloned().map(SizedMove::from).collect()
    }
}

fn describe(loss: &Loss) -> String {
    printable(&loss.to_string())
}

/// Waits until the member behind `client` knows of a finished move. After a timeout, the next plan still
/// finds the data on its old owner.
async fn await_record(client: &ApiClient, moved: &SizedMove) -> Result<(), CliError> {
    let deadline = Instant::now() + SYNC_TIMEOUT;
    while Instant::now() < deadline {
        let apps = records(&client.document().await?);
        if apps
            .get(&moved.plan.app)
            .is_none_or(|record| moved.plan.current_volumes(record).is_none())
        {
            break;
        }
        sleep(SYNC_POLL_INTERVAL).await;
    }
    Ok(())
}

/// The volumes whose owner is not a member any more. This contacts no other member than that of `client`.
///
/// # Errors
/// Fails if that member does not respond.
pub async fn current_orphans(client: &ApiClient) -> Result<Vec<Orphan>, CliError> {
    let apps = records(&client.document().await?);
    let members = client.members().await?;
    Ok(orphans(&apps, &[], |node| members.iter().all(|member| member.id != node)))
}
