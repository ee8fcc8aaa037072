//! Moves the data off members before they are removed. `destroy`, `evict`, `prune` and the web UI
//! all go through [`Evacuation::perform`].
//!
//! An evacuation consists only of moves and snapshots, and each either completes or changes
//! nothing. A command that is killed therefore leaves nothing to clean up, and can be run again.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::ApiClient;
use raptor_api::snapshots::{CopyHistory, PlanEvacuation, TakeSnapshot};
use raptor_model::display::printable;
use raptor_model::snapshot::SnapshotKind;
use raptor_model::timeouts::WRITE_ARRIVAL_TIMEOUT;
use raptor_model::{Name, Status};
use raptor_planner::services::evacuation::{
    EvacuationPlan, HistoryCopy, Loss, OrphanedApp, find_orphaned_volumes,
};
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::apps::moves::SizedMove;
use crate::apps::safety_snapshots::take_snapshot;
use crate::confirm::confirm;
use crate::error::{CommandError, ExitStatus};
use crate::interrupt::Interrupt;
use crate::machines::disk_checks::DiskChecks;
use crate::machines::protection::copy_moved_volumes;
use crate::session::Session;

const NONE_REMOVED: &str = "no member was removed";

const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often the snapshots of the leaving members are copied at most. A further round sends the
/// snapshots that have arrived during a long copy.
const HISTORY_ROUNDS_MAX: usize = 3;

/// The plan for the data of members that are about to be removed: what moves, and what would be
/// lost.
#[derive(Debug, Clone, Serialize)]
pub struct Evacuation {
    #[serde(flatten)]
    plan: EvacuationPlan,
    #[serde(skip)]
    request: PlanEvacuation,
    #[serde(skip)]
    disks: DiskChecks,
    /// Whether the operator accepts that data is lost.
    #[serde(skip)]
    force: bool,
    #[serde(skip)]
    is_prune: bool,
}

impl Evacuation {
    /// Asks the cluster which data must move, and which would be lost, if the members in `request`
    /// are removed.
    ///
    /// # Errors
    /// Fails if the agent cannot make the plan. With `force`, that is only a warning.
    pub(crate) async fn plan(
        session: &Session,
        client: &ApiClient,
        request: PlanEvacuation,
        disks: DiskChecks,
        force: bool,
    ) -> Result<Self, CommandError> {
        let mut evacuation =
            Self { plan: EvacuationPlan::default(), request, disks, force, is_prune: false };
        evacuation.refresh(session, client).await?;
        Ok(evacuation)
    }

    /// Adapts the hints to `raptor prune`: they then name the members, because `prune --force`
    /// without names also removes members that may return.
    pub(crate) fn for_prune(self) -> Self {
        Self { is_prune: true, ..self }
    }

    pub(crate) fn is_forced(&self) -> bool {
        self.force
    }

    async fn refresh(&mut self, session: &Session, client: &ApiClient) -> Result<(), CommandError> {
        match announce_if_slow("the members to list their data", self.current_plan(session, client))
            .await
        {
            Ok(plan) => self.plan = plan,
            Err(error) if self.force => {
                // An outdated plan must not delete anything.
                self.plan.redundant_repositories.clear();
                let cause = error.on_one_line();
                session.note(&format!("warning: cannot check which data will be lost: {cause}"));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn current_plan(
        &self,
        session: &Session,
        client: &ApiClient,
    ) -> Result<EvacuationPlan, CommandError> {
        let mut plan = client.call(&self.request).await?;
        for unknown in self.disks.find_possible_losses(session, client).await? {
            // The check cannot tell unknown data from the data that the plan names already.
            if plan.losses.iter().all(|loss| loss.member != unknown.member) {
                plan.losses.push(unknown);
            }
        }
        Ok(plan)
    }

    /// Formats the plan with one line for each move, each copy and each loss.
    pub fn lines(&self) -> Vec<String> {
        let verb = if self.force { "give up" } else { "stop unless --force gives up" };
        let moves = self.moves().into_iter().map(|planned| planned.describe());
        let losses = self.plan.losses.iter().map(|loss| format!("{verb} {}", describe(loss)));
        let mut copies: Vec<String> =
            self.plan.history_copies.iter().map(HistoryCopy::describe).collect();
        copies.dedup();
        moves.chain(copies).chain(losses).collect()
    }

    /// Extends the confirmation prompt of the removal, if data will be lost.
    pub fn extend_prompt(&self, question: String) -> String {
        if self.plan.losses.is_empty() {
            return question;
        }
        format!("{question}, and give up the data that is listed above")
    }

    /// Checks whether the removal may begin.
    ///
    /// # Errors
    /// Fails if data would be lost without `--force`. The error names that data.
    pub fn check_removal_allowed(&self) -> Result<(), CommandError> {
        if self.force || self.plan.losses.is_empty() {
            return Ok(());
        }
        let error = CommandError::user(
            "this would give up data that may exist nowhere else, so no member was removed",
        )
        .with_hint(self.hint());
        Err(self.plan.losses.iter().map(describe).fold(error, CommandError::with_detail))
    }

    fn hint(&self) -> String {
        if !self.is_prune {
            return "save or delete the data first, or add --force to give it up".to_owned();
        }
        let leaving = self.request.leaving.values().map(Name::as_str).collect();
        let owners = self.plan.losses.iter().map(|loss| loss.member.as_str()).collect();
        prune_hint(&leaving, &owners)
    }

    /// Moves the data, and verifies that none is left. Returns the final plan, which names the
    /// volumes that the operator must recover after the removal.
    ///
    /// `client` must be the member that records the eviction. Once it has done so, it rejects the
    /// changes of the evicted member, including a move that it has not heard of yet.
    ///
    /// # Errors
    /// Fails on Ctrl-C, and if the operator declines to give up more than the first plan named.
    /// Without `--force`, also fails if a move fails or any data remains. The caller must not
    /// remove any member after an error.
    pub async fn perform(
        mut self,
        session: &Session,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<EvacuationPlan, CommandError> {
        self.check_removal_allowed()?;
        let accepted: BTreeSet<String> = self.plan.losses.iter().map(Loss::describe_data).collect();
        let may_leave_snapshots =
            !self.plan.moves.is_empty() || !self.plan.history_copies.is_empty();
        self.perform_moves(session, client, interrupt).await?;
        if may_leave_snapshots {
            let copying = Box::pin(self.copy_histories(session, client));
            let mut interrupt = interrupt.clone();
            tokio::select! {
                copied = copying => copied?,
                () = interrupt.raised() => return Err(CommandError::interrupted().with_detail(NONE_REMOVED)),
            }
        }

        // The confirmation and the moves may have taken hours, so the first plan proves nothing.
        self.request.is_final = !self.force;
        self.refresh(session, client).await?;
        self.check_removal_allowed()?;
        if !self.force && !self.plan.is_complete() {
            let error = CommandError::user("there is still data to move, so no member was removed")
                .with_hint("run the command again for a new plan");
            return Err(self.lines().into_iter().fold(error, CommandError::with_detail));
        }

        if !self.plan.moves.is_empty() {
            self.perform_moves(session, client, interrupt).await?;
            self.refresh(session, client).await?;
        }
        if let Some(question) = additional_loss_prompt(&self.plan, &accepted) {
            confirm(session, &question).await?;
        }

        self.abandon_remaining_data(session, client).await?;
        if interrupt.is_raised() {
            return Err(CommandError::interrupted());
        }
        Ok(self.plan)
    }

    /// Moves the data, and copies it to a second member. Only the moves that have failed stay in
    /// the plan.
    async fn perform_moves(
        &mut self,
        session: &Session,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<(), CommandError> {
        for mut planned in self.moves() {
            let original = planned.plan.clone();
            match planned.perform(session, client, interrupt).await {
                Ok(()) => {
                    wait_until_move_is_recorded(client, &planned).await?;
                    self.plan.moves.retain(|other| *other != original);
                }
                Err(error) if self.force && error.exit_status() != ExitStatus::INTERRUPTED => {
                    session.note(&format!("warning: {}", error.on_one_line()));
                }
                Err(error) => return Err(error.with_detail(NONE_REMOVED)),
            }
        }

        let copying = Box::pin(copy_moved_volumes(session, client, &self.request, self.force));
        let mut interrupt = interrupt.clone();
        let copied = tokio::select! {
            copied = copying => copied,
            () = interrupt.raised() => return Err(CommandError::interrupted().with_detail(NONE_REMOVED)),
        };
        if let Err(error) = copied {
            let cause = error.on_one_line();
            session.note(&format!("warning: cannot check that moved data has a copy: {cause}"));
        }
        Ok(())
    }

    /// Copies the snapshots of the leaving members to members that stay. With `--force`, a failed
    /// copy is only a warning.
    async fn copy_histories(
        &mut self,
        session: &Session,
        client: &ApiClient,
    ) -> Result<(), CommandError> {
        for round in 0..HISTORY_ROUNDS_MAX {
            // A move changes the best target, and leaves a last snapshot behind.
            self.refresh(session, client).await?;
            if round > 0 && !self.plan.awaits_history_copy() {
                break;
            }

            let mut has_failed = false;
            for copy in &self.plan.history_copies {
                session.note(&printable(&copy.describe()));
                let request = CopyHistory(copy.clone());
                let Err(error) = announce_if_slow("the copy", client.call(&request)).await else {
                    continue;
                };

                let message = printable(&format!("cannot copy {}: {error}", copy.describe_data()));
                if !self.force {
                    return Err(CommandError::remote(message).with_detail(NONE_REMOVED).with_hint(
                        "fix the cause (`raptor volume check` removes damaged snapshots), or add --force to \
                         give up these snapshots",
                    ));
                }
                session.note(&format!("warning: {message}"));
                has_failed = true;
            }
            if has_failed || self.plan.history_copies.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Warns of the data that `--force` gives up. Takes a last snapshot on each reachable owner, to
    /// keep the loss small.
    async fn abandon_remaining_data(
        &self,
        session: &Session,
        client: &ApiClient,
    ) -> Result<(), CommandError> {
        for subject in self.plan.data_at_risk() {
            session.note(&format!("warning: giving up {}", printable(&subject)));
        }

        for OrphanedApp { app, owner, .. } in &self.plan.orphans {
            let members = client.members().await?;
            if !members.iter().any(|member| member.id == *owner && member.status == Status::Alive) {
                continue;
            }
            let request = TakeSnapshot::new(*owner, app, SnapshotKind::Scheduled, "");
            match take_snapshot(client, &request).await {
                Ok(receipt) => {
                    for (volume, reason) in receipt.left_out {
                        let omission = printable(&format!("{volume}: {reason}"));
                        session.note(&format!("warning: the last snapshot lacks {omission}"));
                    }
                }
                Err(error) => {
                    session.note(&format!("warning: {app} gets no last snapshot: {error}"));
                }
            }
        }
        Ok(())
    }

    fn moves(&self) -> Vec<SizedMove> {
        self.plan.moves.iter().cloned().map(SizedMove::from).collect()
    }
}

/// Returns a prompt about the remaining data whose loss the operator has not accepted yet, or
/// `None` if there is no such data.
fn additional_loss_prompt(plan: &EvacuationPlan, accepted: &BTreeSet<String>) -> Option<String> {
    let mut subjects = plan.data_at_risk();
    subjects.retain(|subject| !accepted.contains(subject));
    if subjects.is_empty() {
        return None;
    }
    Some(format!("also give up {}, which could not be moved", printable(&subjects.join(", "))))
}

fn prune_hint(leaving: &BTreeSet<&str>, owners: &BTreeSet<&str>) -> String {
    // An owner of data that is not pruned itself may run inside any of the pruned machines.
    let forced = if owners.is_subset(leaving) { owners } else { leaving };
    let names = forced.iter().copied().collect::<Vec<_>>().join(" ");
    let hint = format!("save the data first, or give it up with `raptor prune --force {names}`");

    let others = leaving.difference(forced).copied().collect::<Vec<_>>().join(" ");
    if others.is_empty() {
        return hint;
    }
    format!("{hint}; `raptor prune {others}` removes only the members without data")
}

fn describe(loss: &Loss) -> String {
    printable(&loss.to_string())
}

/// Waits until the document of the member behind `client` shows that the move has finished. A
/// timeout is not an error, because the next plan then still finds the data on its old owner.
async fn wait_until_move_is_recorded(
    client: &ApiClient,
    moved: &SizedMove,
) -> Result<(), CommandError> {
    let deadline = Instant::now() + WRITE_ARRIVAL_TIMEOUT;
    while Instant::now() < deadline {
        let apps = client.app_sections().await?.deployed_apps();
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

/// Returns the volumes whose owner is no longer a member. Contacts only the member behind `client`.
///
/// # Errors
/// Fails if that member does not respond.
pub(crate) async fn orphaned_volumes(client: &ApiClient) -> Result<Vec<OrphanedApp>, CommandError> {
    let apps = client.app_sections().await?.deployed_apps();
    let members = client.members().await?;
    Ok(find_orphaned_volumes(&apps, &[], |node| members.iter().all(|member| member.id != node)))
}

#[cfg(test)]
mod tests {
    use raptor_planner::services::evacuation::LossReason;

    use super::*;

    #[test]
    fn force_asks_again_only_about_data_that_the_first_plan_did_not_give_up() {
        let loss = Loss {
            member: "a".parse().unwrap(),
            app: None,
            data: "db".to_owned(),
            reason: LossReason::Unused,
        };
        let accepted = BTreeSet::from([loss.describe_data()]);
        let plan = EvacuationPlan { losses: vec![loss], ..EvacuationPlan::default() };

        assert_eq!(additional_loss_prompt(&plan, &accepted), None);
        assert!(additional_loss_prompt(&plan, &BTreeSet::new()).unwrap().contains("db on a"));
    }

    #[test]
    fn hint_of_prune_forces_only_the_members_with_data() {
        let hint = prune_hint(&["a", "b", "c"].into(), &["b"].into());

        assert!(hint.contains("`raptor prune --force b`; `raptor prune a c`"), "{hint}");
    }
}
