//! Publishes the progress of upgrades, and keeps the document readable for members of older
//! versions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::AgentError;
use raptor_machines::binary;
use raptor_model::display::printable_prefix;
use raptor_model::version::{PROTOCOL_ADDITIONS, PROTOCOL_MIN};
use raptor_model::{
    Facts, FieldChange, Moment, Name, NodeId, Purpose, Role, Status, is_mass_failure,
};
use raptor_planner::upgrade::{UpgradeMember, UpgradeProgress, UpgradeView};
use raptor_planner::workers::mark_worker_text;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::cluster::faults::Subsystem;
use crate::cluster::observations::UpgradeObservation;
use crate::node::workers::accept_config_of;
use crate::node::{Core, CoreParts};

/// The key in a member's facts that holds its [`UpgradeProgress`].
const UPGRADE: &str = "upgrade";

/// How long a member may take to restart for an upgrade before its tasks are started elsewhere.
const RESTART_GRACE: Duration = Duration::from_secs(30);
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum number of characters that are shown of a text from a member's facts.
const TEXT_LENGTH_MAX: usize = 400;

/// This member's part in an upgrade.
pub(super) struct UpgradeState {
    /// The members that are restarting for an upgrade. They count as suspect, although gossip has
    /// declared them dead.
    awaited_restarts: BTreeSet<NodeId>,
    progress: UpgradeProgress,
}

impl UpgradeState {
    pub(super) fn new(parts: &CoreParts) -> Self {
        Self {
            awaited_restarts: BTreeSet::new(),
            progress: crate::upgrade::stored_progress(&parts.home),
        }
    }

    pub(super) fn awaits_restart_of(&self, node: NodeId) -> bool {
        self.awaited_restarts.contains(&node)
    }
}

impl Core {
    pub(crate) fn upgrade_facts(&self) -> (String, Value) {
        (UPGRADE.to_owned(), json!(self.upgrade.progress))
    }

    pub(crate) fn set_upgrade_progress(&mut self, progress: UpgradeProgress) {
        let progress = UpgradeProgress { reason: sanitize(&progress.reason), ..progress };
        if self.upgrade.progress != progress {
            self.upgrade.progress = progress;
            self.refresh_members_soon();
        }
    }

    pub(crate) fn upgrade_view(&self) -> UpgradeView {
        let mut members = Vec::new();
        for (node, record) in &self.document_members().members {
            let facts = self.parts.gossip.facts(*node);
            let status =
                if *node == self.me() { Some(Status::Alive) } else { self.status_of(*node) };
            let mut progress = facts.and_then(progress_of);
            if !record.role.may(Purpose::ReportVersion)
                && let Some(progress) = &mut progress
            {
                progress.reason = mark_worker_text(&progress.reason);
            }
            members.push(UpgradeMember {
                id: *node,
                name: record.name.clone(),
                role: record.role,
                status: status.unwrap_or(Status::Booting),
                build: facts.map_or_default(|facts| sanitize(&facts.build)),
                architecture: facts
                    .map_or_default(|facts| sanitize(binary::normalise_architecture(&facts.arch))),
                protocol: facts.map_or(0, |facts| facts.protocol),
                takes_upgrades: facts.is_none_or(|facts| accept_config_of(facts).takes_upgrades()),
                progress,
            });
        }
        members.sort_by(|left, right| left.name.cmp(&right.name));
        UpgradeView { upgrade: self.committed.upgrade.clone(), members }
    }

    pub(crate) fn upgrade_observation(&mut self) -> UpgradeObservation {
        let count = self.member_count();
        let interface = &self.parts.interface;

        let mut faults = BTreeMap::new();
        let own_faults = self.own_faults();
        for subsystem in
            [Subsystem::Document, Subsystem::Interface, Subsystem::Names, Subsystem::Unreadable]
        {
            if let Some(fault) = own_faults.for_subsystem(subsystem).last() {
                faults.insert(subsystem.key(), fault.to_string());
            }
        }
        if interface.name().is_none() {
            faults.insert("no_interface".to_owned(), interface.summary());
        }
        UpgradeObservation {
            view: self.upgrade_view(),
            faults,
            is_cut_off: is_mass_failure(count.all.saturating_sub(count.alive), count.all),
            is_settled: self.fleet_observation().is_settled,
        }
    }

    /// Records which failed members are only restarting for an upgrade, so that they count as
    /// suspect for a while.
    pub(crate) fn record_upgrade_restarts(&mut self) {
        let now = self.now();
        let gossip = &self.parts.gossip;
        self.upgrade.awaited_restarts.clear();
        if self.committed.upgrade.is_none() {
            return;
        }
        for (node, (status, since)) in gossip.statuses() {
            if status == Status::Failed
                && now.since(since) < RESTART_GRACE
                && gossip.facts(node).is_some_and(is_switching_binary)
            {
                self.upgrade.awaited_restarts.insert(node);
            }
        }
        if !self.upgrade.awaited_restarts.is_empty() {
            self.refresh_by(now + RESTART_POLL_INTERVAL);
        }
    }

    /// Returns each member's gossip status and when it began. Members that restart for an upgrade
    /// count as suspect.
    pub(crate) fn member_statuses(&self) -> BTreeMap<NodeId, (Status, Moment)> {
        let mut statuses = self.parts.gossip.statuses();
        for (node, (status, _)) in &mut statuses {
            *status = self.status_of(*node).unwrap_or(*status);
        }
        statuses
    }

    /// Fails if `changes` use a feature that the raptor version of some full member is too old
    /// to read.
    pub(crate) fn check_all_can_read(&self, changes: &[FieldChange]) -> Result<(), AgentError> {
        self.check_is_converted(changes)?;
        let used = PROTOCOL_ADDITIONS
            .iter()
            .filter(|addition| changes.iter().any(|change| addition.is_written_by(change)));
        let Some(newest) = used.max_by_key(|addition| addition.protocol) else { return Ok(()) };

        // A member that has been dead since this agent started must not prevent deploys. If it
        // returns with an old version, it reports what it cannot read until it has upgraded.
        let lagging =
            self.first_member(|role, facts| is_known_to_lag(role, facts, newest.protocol));
        let Some(name) = lagging else { return Ok(()) };
        Err(AgentError::Conflict(format!(
            "`{}` needs a newer raptor than {name} is known to run; run `raptor upgrade` to upgrade all members",
            newest.word
        )))
    }

    /// Returns a full member that is not known to support `protocol` permanently.
    pub(super) fn member_without(&self, protocol: u32) -> Option<&Name> {
        self.first_member(|role, facts| blocks_protocol(role, facts, protocol))
    }

    fn first_member(&self, matches: impl Fn(Role, Option<&Facts>) -> bool) -> Option<&Name> {
        let mut members = self.document_members().members.iter();
        let found =
            members.find(|(node, member)| matches(member.role, self.parts.gossip.facts(**node)));
        found.map(|(_, member)| &member.name)
    }
}

/// Returns whether a member may be too old to read changes that need `protocol`, which forbids
/// writing them.
fn blocks_protocol(role: Role, facts: Option<&Facts>, protocol: u32) -> bool {
    // A worker can claim any version. An honest worker reports the records that it cannot read.
    if !role.may(Purpose::ReportVersion) {
        return false;
    }

    // A member that is unknown, or may still roll its upgrade back, counts as the oldest version.
    let settled = facts.filter(|facts| !is_switching_binary(facts));
    settled.map_or(PROTOCOL_MIN, |facts| facts.protocol) < protocol
}

/// Returns whether a member [blocks](blocks_protocol) `protocol`, and its version is known.
fn is_known_to_lag(role: Role, facts: Option<&Facts>, protocol: u32) -> bool {
    facts.is_some() && blocks_protocol(role, facts, protocol)
}

fn sanitize(text: &str) -> String {
    printable_prefix(text, TEXT_LENGTH_MAX)
}

fn progress_of(facts: &Facts) -> Option<UpgradeProgress> {
    let progress = UpgradeProgress::deserialize(facts.rest.get(UPGRADE)?).ok()?;
    Some(UpgradeProgress { reason: sanitize(&progress.reason), ..progress })
}

pub(super) fn is_switching_binary(facts: &Facts) -> bool {
    progress_of(facts).is_some_and(|progress| progress.phase.is_switching())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_of_a_worker_blocks_no_write() {
        assert!(blocks_protocol(Role::Full, None, PROTOCOL_MIN + 1));
        assert!(!blocks_protocol(Role::Worker, None, PROTOCOL_MIN + 1));
    }

    #[test]
    fn member_of_unknown_version_blocks_no_deploy() {
        let old = serde_json::json!({
            "node": raptor_model::identity::testing::key(1).node_id(), "version": 1, "name": "old",
            "build": "0.1.0", "protocol": 2, "compute_type": "adopted", "server_type": "headless",
            "joined_at": "2027-01-01T00:00:00Z", "started_at": "2027-01-01T00:00:00Z",
        });
        let old: Facts = serde_json::from_value(old).unwrap();
        assert!(is_known_to_lag(Role::Full, Some(&old), 3));
        assert!(!is_known_to_lag(Role::Full, Some(&old), 2));
        assert!(!is_known_to_lag(Role::Full, None, 3));
    }
}
