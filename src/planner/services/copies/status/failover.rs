//! Whether the volumes of an app would fail over, and what is in the way.

use std::time::Duration;

use raptor_model::display::printable_prefix;
use raptor_model::lease::{FailoverStatus, Grantors, LeaseReport};
use raptor_model::snapshot::StoreId;
use raptor_model::{NodeId, Problem, Reason, Timestamp};

use super::{Assessment, REASON_LENGTH_MAX, names};
use crate::services::copies::{VolumeGroup, failover, is_fresh};

/// About how long a member has been silent when it counts as failed.
const DETECTION_TIME: Duration = Duration::from_secs(5);

const NO_GRANTORS: &str =
    "it needs a standby that can run its services, and a third full member as witness";

/// What will happen to the volumes of an unreachable owner.
pub(super) enum FailoverOutlook {
    Expected { standby: NodeId, at: Timestamp },
    Blocked { cause: String },
}

impl Assessment<'_> {
    fn is_silent(&self, node: NodeId) -> bool {
        self.members.get(&node).is_none_or(|it| it.silent_since.is_some())
    }

    fn list(&self, nodes: impl Iterator<Item = NodeId>, separator: &str) -> String {
        nodes.map(|node| self.name(node)).collect::<Vec<_>>().join(separator)
    }

    /// What a grantor has against a failover.
    fn grantor_error(&self, owner: NodeId, grantors: Grantors) -> Option<String> {
        if self.fork_error(grantors.standby).is_some() {
            let standby = self.name(grantors.standby);
            return Some(format!("{standby} must first save its old volume as a fork"));
        }

        let id = StoreId { app: self.app.to_owned(), owner };
        let error = |node| self.members.get(&node)?.report?.failover_errors.get(&id);
        grantors.all().find_map(error).map(|it| printable_prefix(it, REASON_LENGTH_MAX))
    }

    /// Returns `None` if the owner is reachable, or if only an operator recovers its volumes.
    pub(super) fn failover_outlook(&self, group: &VolumeGroup) -> Option<FailoverOutlook> {
        let after = Duration::from_millis(failover(self.record)?).saturating_sub(DETECTION_TIME);
        let since = self.members.get(&group.owner)?.silent_since?;
        let Some(grantors) = self.record.ownership.grantors.get(&group.owner).copied() else {
            return Some(FailoverOutlook::Blocked { cause: NO_GRANTORS.to_owned() });
        };

        if let Some(grantor) = grantors.all().find(|node| self.is_silent(*node)) {
            let cause = format!("{} does not answer", self.name(grantor));
            return Some(FailoverOutlook::Blocked { cause });
        }
        if let Some(cause) = self.grantor_error(group.owner, grantors) {
            return Some(FailoverOutlook::Blocked { cause });
        }
        Some(FailoverOutlook::Expected { standby: grantors.standby, at: since.after(after) })
    }

    /// Why a group whose owner answers could not fail over, and the remedy. What ends by itself in a moment
    /// is left out.
    fn obstacle(&self, group: &VolumeGroup, own: &LeaseReport) -> Option<(String, &'static str)> {
        let owner = self.name(group.owner);
        let Some(grantors) = self.record.ownership.grantors.get(&group.owner).copied() else {
            let remedy =
                "add or bring back a full member, check `x-machines`, or write `failover: manual`";
            return Some((NO_GRANTORS.to_owned(), remedy));
        };
        let silent =
            grantors.all().filter(|node| own.silent.contains(node) || self.is_silent(*node));
        let (silent, report) =
            (self.list(silent, " and "), self.members.get(&group.owner)?.report?);
        let mut left_out = report.owned.get(self.app).into_iter().flat_map(|it| it.left_out.keys());
        let left_out = left_out.find(|name| group.volumes.iter().any(|it| it.name == **name));
        Some(if let Some(why) = &own.obstacle {
            (printable_prefix(why, REASON_LENGTH_MAX), "end that, or write `failover: manual`")
        } else if !silent.is_empty() {
            let remedy = "`raptor members` shows who answers; an owner with a lease stops if nobody renews it";
            (format!("{owner} gets no lease from {silent}"), remedy)
        } else if let Some(name) = left_out {
            (format!("{name} is not copied"), "`copies: 0` lets a failover go on without it")
        } else {
            (self.grantor_error(group.owner, grantors)?, "look at the disks of standby and witness")
        })
    }

    /// None if only a person recovers the volumes.
    pub(super) fn check_failover(&mut self, group: &VolumeGroup) -> Option<FailoverStatus> {
        let own = self.members.get(&group.owner).and_then(|it| it.report?.leases.get(self.app));
        let (owner, volumes, known) =
            (self.name(group.owner), names(&group.volumes), self.problems.len());
        let subjects = self.subjects(&group.volumes, group.owner);
        let problem = |reason, message: String, remedy: &str| {
            Problem::new(reason, subjects.clone(), message, remedy)
        };

        if let Some(error) = own.and_then(|own| own.error.as_ref()) {
            let error = printable_prefix(error, REASON_LENGTH_MAX);
            let message = format!("{volumes}: the lease of {owner} fails: {error}");
            self.problems.push(problem(Reason::LeaseFails, message, "raptor tries again"));
        }
        if let Some(own) = own.filter(|own| own.is_expired) {
            let asked = self.list(own.grantors.into_iter().flat_map(Grantors::all), " or ");
            let message = format!(
                "{volumes}: {owner} has stopped its tasks with data: it gets no lease from {asked}"
            );
            let command = format!("raptor volume recover {}", group.volumes.first()?.name);
            let remedy = format!(
                "if the missing members will not return, `{command}` goes on with the data on {owner}"
            );
            self.problems.push(problem(Reason::LeaseExpired, message, &remedy));
        }
        let after_ms = failover(self.record)?;
        let obstacle = own.filter(|own| !own.is_expired).and_then(|own| self.obstacle(group, own));
        if let Some((why, remedy)) = obstacle {
            let message = format!("{volumes} cannot fail over: {why}");
            self.problems.push(problem(Reason::CannotFailOver, message, remedy).warning());
        }
        let grantors = self.record.ownership.grantors.get(&group.owner).copied();
        let is_armed = |(own, wanted): (&LeaseReport, Grantors)| {
            let stores = self.stores().filter(|store| store.holder == wanted.standby);
            own.grantors == Some(wanted)
                && wanted.all().all(|node| own.granted_by.contains(&node))
                && is_fresh((self.record, group), &stores.cloned().collect::<Vec<_>>(), self.now)
        };
        Some(FailoverStatus {
            after_ms,
            witness: grantors
                .and_then(|grantors| self.members.get(&grantors.witness))
                .map(|it| it.name.clone()),
            is_ready: self.failover_outlook(group).map_or_else(
                || self.problems.len() == known && own.zip(grantors).is_some_and(is_armed),
                |outlook| matches!(outlook, FailoverOutlook::Expected { .. }),
            ),
        })
    }
}
