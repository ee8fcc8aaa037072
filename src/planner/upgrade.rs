//! Plans a rolling upgrade of the raptor binary: the order of the members, whose turn it is, and
//! who lags behind (`docs/internals/compatibility.md`).
//!
//! The document says which binary all members must run. Each member publishes its progress in its
//! facts, and decides from both whether it is its turn. No member has to drive an upgrade, so it
//! survives any interruption.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::display::abridged_list;
use raptor_model::version::is_newer;
use raptor_model::{Name, NodeId, Purpose, Role, Status, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The maximum size of a default batch. Up to this size, a batch has a quarter of the members, as
/// in a Kubernetes rolling update.
const BATCH_SIZE_MAX: usize = 10;

/// The maximum number of names in one message.
const NAMES_MAX: usize = 8;

/// The reason that is shown for a member whose local configuration rejects upgrades.
pub const REASON_UPGRADES_DISABLED: &str =
    "`accept` in its local configuration does not allow upgrades";

/// An upgrade of the cluster, stored at `upgrades.<id>` in the document. The record stays after the
/// upgrade has finished, so that members that were offline can catch up.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Upgrade {
    /// A random id. Each run of `raptor upgrade` has a new id, so it also retries members that have
    /// failed.
    pub id: String,
    /// The version of raptor that all members must run.
    pub version: String,
    /// The binary to install, by CPU architecture.
    #[serde(alias = "programs")]
    pub binaries: BTreeMap<String, BinaryFile>,
    /// The groups of members that upgrade together, in order.
    pub batches: Vec<Vec<NodeId>>,
    /// The members that existed at the start but are in no batch. They follow the last batch, one
    /// at a time.
    pub later: BTreeSet<NodeId>,
    /// Whether the user has agreed to replace newer versions.
    pub is_downgrade: bool,
    /// How long a new agent has to become healthy.
    pub timeout_ms: u64,
    /// The operator who started the upgrade, as `USER@HOST`.
    pub by: String,
    /// When the upgrade was started.
    pub at: Timestamp,
    /// The first failure of a full member, which stops the upgrade. It is recorded here because the
    /// failed member may not stay reachable to report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped: Option<String>,
}

/// The identity of a raptor binary that members download.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BinaryFile {
    /// The SHA-256 digest of the binary.
    pub sha256: String,
    /// The size of the binary.
    pub bytes: u64,
}

impl Upgrade {
    /// Returns the most recent upgrade in the document's `upgrades` section. The section has
    /// several if operators started them concurrently.
    pub fn latest(section: &Value) -> Option<Self> {
        let records =
            section.as_object()?.values().filter_map(|record| Self::deserialize(record).ok());
        records.max_by(|one, other| (one.at, &one.id).cmp(&(other.at, &other.id)))
    }

    fn batch_of(&self, node: NodeId) -> Option<usize> {
        self.batches.iter().position(|batch| batch.contains(&node))
    }

    /// Returns whether `member` must install this upgrade. A member that has joined since the
    /// start, or that was upgraded by hand, must not lose a newer binary.
    pub fn applies_to(&self, member: &UpgradeMember) -> bool {
        if self.batch_of(member.id).is_some() || self.later.contains(&member.id) {
            self.is_downgrade || !is_newer(&member.build, &self.version)
        } else {
            is_newer(&self.version, &member.build)
        }
    }

    /// Returns the phase that `member` has reached in this upgrade. A phase that it reports for
    /// another upgrade counts only while the member is switching binaries.
    pub fn phase_of(&self, member: &UpgradeMember) -> UpgradePhase {
        match &member.progress {
            Some(progress) if progress.upgrade == self.id || progress.phase.is_switching() => {
                progress.phase
            }
            _ => UpgradePhase::Idle,
        }
    }
}

/// The stage that one member has reached in an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradePhase {
    /// The member is downloading the new binary.
    Downloading,
    /// The member has the new binary and is waiting for its turn.
    Waiting,
    /// The old agent is stopping, and the new agent has not started yet.
    Restarting,
    /// The new agent is running, but may still roll back.
    Checking,
    /// The member runs the new version.
    Done,
    /// The upgrade failed on this member, which stops the rollout.
    Failed,
    /// The member does not take part, and the others continue without it.
    Skipped,
    /// The member has not begun, or reports a phase that this version does not know.
    #[default]
    #[serde(other)]
    Idle,
}

impl UpgradePhase {
    /// Returns whether the member is in the middle of replacing its agent.
    pub fn is_switching(self) -> bool {
        matches!(self, Self::Restarting | Self::Checking)
    }
}

/// The progress that a member publishes about its own upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeProgress {
    /// The id of the upgrade.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub upgrade: String,
    /// The stage that the member has reached.
    pub phase: UpgradePhase,
    /// Why the member has failed, is skipped, or makes no progress. In the phase `Done`, why
    /// nothing had to change. Empty if there is nothing to explain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// A member's version and upgrade progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeMember {
    /// The member's node id.
    pub id: NodeId,
    /// The member's name in the cluster.
    pub name: Name,
    /// Whether the member is a full member or a worker.
    pub role: Role,
    /// The member's status according to the failure detector.
    pub status: Status,
    /// The version that the member runs. Empty if the responding agent has not heard from the
    /// member since it started.
    pub build: String,
    /// The member's CPU architecture. Empty whenever `build` is.
    pub architecture: String,
    /// The version of the protocol that the member speaks.
    pub protocol: u32,
    /// Whether the member's local configuration accepts upgrades.
    pub takes_upgrades: bool,
    /// The progress that the member has published. `None` if it is unknown, or if the member runs a
    /// build from before the first release, which cannot upgrade itself.
    pub progress: Option<UpgradeProgress>,
}

impl UpgradeMember {
    /// Returns whether the member is alive or only suspected of having failed.
    pub fn is_reachable(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Suspect)
    }

    /// Returns why the member will not take part in an upgrade, or `None` if no reason is known.
    pub fn skip_reason(&self) -> Option<&'static str> {
        if !self.takes_upgrades {
            return Some(REASON_UPGRADES_DISABLED);
        }
        if self.progress.is_none() && !self.build.is_empty() {
            return Some("its raptor is too old to upgrade itself");
        }
        None
    }

    /// Returns the member's explanation of its phase, or an empty string if it gave none.
    pub fn reason(&self) -> &str {
        self.progress.as_ref().map_or("", |progress| &progress.reason)
    }

    /// Returns whether the member became unreachable while it was replacing its agent.
    ///
    /// The other members wait, because the new binary may be the cause. It does not count as a
    /// failure, because the network may be the cause too.
    pub fn is_lost_in_switch(&self) -> bool {
        !self.is_reachable()
            && self.progress.as_ref().is_some_and(|progress| progress.phase.is_switching())
    }
}

/// The current upgrade and the progress of all members. This is the response to `GET /v1/upgrade`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UpgradeView {
    /// The most recent upgrade, if there is one.
    pub upgrade: Option<Upgrade>,
    /// All members, sorted by name.
    pub members: Vec<UpgradeMember>,
}

/// Divides the members into batches of `size`. Returns the batches, and the members that are in no
/// batch because they are unreachable or cannot upgrade.
///
/// The first member of each architecture gets a batch of its own. All full members come before the
/// first worker, because a worker could lie about its health.
pub fn split_into_batches(
    members: &[UpgradeMember],
    size: Option<usize>,
) -> (Vec<Vec<NodeId>>, BTreeSet<NodeId>) {
    let (able, later): (Vec<_>, Vec<_>) =
        members.iter().partition(|member| member.is_reachable() && member.skip_reason().is_none());
    let size = size.unwrap_or_else(|| (able.len() / 4).min(BATCH_SIZE_MAX)).max(1);
    let ids =
        |members: &[&UpgradeMember]| members.iter().map(|member| member.id).collect::<Vec<_>>();

    let mut seen = BTreeSet::new();
    let mut batches = Vec::new();
    for may_delay in [true, false] {
        let group = able
            .iter()
            .copied()
            .filter(|member| member.role.may(Purpose::DelayDecisions) == may_delay);
        let (first, rest): (Vec<_>, Vec<_>) =
            group.partition(|member| seen.insert(&member.architecture));
        batches.extend(first.chunks(1).chain(rest.chunks(size)).map(ids));
    }
    (batches, ids(&later).into_iter().collect())
}

impl UpgradeView {
    /// Looks up a member by its node id.
    pub fn member(&self, node: NodeId) -> Option<&UpgradeMember> {
        self.members.iter().find(|member| member.id == node)
    }

    /// Returns the members whose progress can delay a member with this role. A worker delays only
    /// other workers.
    fn members_that_count_for(&self, role: Role) -> impl Iterator<Item = &UpgradeMember> {
        self.members.iter().filter(move |member| {
            !role.may(Purpose::DelayDecisions) || member.role.may(Purpose::DelayDecisions)
        })
    }

    /// Returns why the upgrade has stopped, for all members or only for the workers. Returns `None`
    /// if it has not stopped.
    pub fn failure(&self) -> Option<String> {
        self.failure_for(Role::Full).or_else(|| self.failure_for(Role::Worker))
    }

    /// Returns why the upgrade has stopped for the members with this role, or `None` if they can
    /// continue.
    pub fn failure_for(&self, role: Role) -> Option<String> {
        let upgrade = self.upgrade.as_ref()?;
        let mut members = self.members_that_count_for(role);
        let failed = members.find(|member| upgrade.phase_of(member) == UpgradePhase::Failed);
        upgrade
            .stopped
            .clone()
            .or_else(|| failed.map(|member| format!("{}: {}", member.name, member.reason())))
    }

    /// Returns a member that must finish its upgrade before `me` can start, or `None` if `me` need
    /// not wait.
    pub fn member_to_wait_for(&self, me: NodeId) -> Option<&UpgradeMember> {
        let upgrade = self.upgrade.as_ref()?;
        // Members that are in no batch come last, in the order of their ids.
        let position = |node| match upgrade.batch_of(node) {
            Some(batch) => (batch, None),
            None => (usize::MAX, Some(node)),
        };
        let members = self.members_that_count_for(self.member(me)?.role);
        let mut earlier = members.filter(|member| position(member.id) < position(me));
        let is_proven = self.is_proven(upgrade);
        earlier.find(|member| {
            if upgrade.batch_of(member.id).is_some() {
                return blocks_later_members(upgrade, member, is_proven);
            }
            // A member that cannot download the binary must not keep the others from catching up.
            let phase = upgrade.phase_of(member);
            member.is_reachable() && (phase == UpgradePhase::Waiting || phase.is_switching())
        })
    }

    /// Returns the members that `raptor upgrade` is still waiting for.
    pub fn pending(&self) -> Vec<&UpgradeMember> {
        let Some(upgrade) = &self.upgrade else { return Vec::new() };
        let is_proven = self.is_proven(upgrade);
        let members = upgrade.batches.iter().flatten().filter_map(|node| self.member(*node));
        let waiting = members.filter(|member| blocks_later_members(upgrade, member, is_proven));
        waiting.filter(|member| self.failure_for(member.role).is_none()).collect()
    }

    /// Returns whether the new binary has worked on some member. A worker counts only if no full
    /// member is in a batch.
    fn is_proven(&self, upgrade: &Upgrade) -> bool {
        let is_done = |member: &&UpgradeMember| upgrade.phase_of(member) == UpgradePhase::Done;
        let has_full_member = self.members.iter().any(|member| {
            member.role.may(Purpose::ReportVersion) && upgrade.batch_of(member.id).is_some()
        });
        self.members
            .iter()
            .filter(is_done)
            .any(|member| member.role.may(Purpose::ReportVersion) || !has_full_member)
    }
}

/// Returns whether later members must wait for `member`. An unreachable member is skipped once the
/// new binary has worked somewhere.
fn blocks_later_members(upgrade: &Upgrade, member: &UpgradeMember, is_proven: bool) -> bool {
    match upgrade.phase_of(member) {
        UpgradePhase::Done | UpgradePhase::Skipped => false,
        UpgradePhase::Restarting | UpgradePhase::Checking | UpgradePhase::Failed => true,
        UpgradePhase::Idle | UpgradePhase::Downloading | UpgradePhase::Waiting => {
            member.is_reachable() || !is_proven
        }
    }
}

/// Formats the names of `members` as a list for a message, abridged if there are many.
pub fn format_member_names(members: &[&UpgradeMember]) -> String {
    abridged_list(members.iter().map(|member| &member.name), NAMES_MAX)
}

#[cfg(test)]
mod tests;
