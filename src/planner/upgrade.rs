//! Replaces raptor on all members: the order, who goes when, and who lags (decision 37).
//!
//! The document says which program all shall run. Each member says in its facts how far it is, and decides
//! from both whether it is its turn. So nobody has to drive an upgrade, and it survives any interruption.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::display::abridged_list;
use raptor_model::version::is_newer;
use raptor_model::{Name, NodeId, Problem, Reason, Role, Status, Subject, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A batch has a quarter of the members, as a rolling update of Kubernetes has, and at most so many.
const BATCH_SIZE_MAX: usize = 10;

/// Limit of the names in one sentence.
const NAMES_MAX: usize = 8;

pub const REFUSED: &str = "`accept` in its own file refuses upgrades";

/// `upgrades.<id>` in the document. It stays when all have upgraded, for members that were away.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Upgrade {
    /// Random. Each run of `raptor upgrade` has a new one, so it also retries a member that has failed.
    pub id: String,
    pub version: String,
    /// By architecture.
    pub programs: BTreeMap<String, ProgramFile>,
    pub batches: Vec<Vec<NodeId>>,
    /// The other members at the start. They follow the last batch, one at a time.
    pub later: BTreeSet<NodeId>,
    /// Whether the user has agreed to replace newer versions.
    pub is_downgrade: bool,
    /// How long a new agent has to become healthy.
    pub timeout_ms: u64,
    /// The person, as `USER@COMPUTER`.
    pub by: String,
    pub at: Timestamp,
    /// Set after the first failure of a full member, which may not be there to tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramFile {
    pub sha256: String,
    pub bytes: u64,
}

impl Upgrade {
    /// From the document's section, which has several if people have started them at the same time.
    pub fn latest(section: &Value) -> Option<Self> {
        let records = section.as_object()?.values().filter_map(|it| Self::deserialize(it).ok());
        records.max_by(|one, other| (one.at, &one.id).cmp(&(other.at, &other.id)))
    }

    fn batch_of(&self, node: NodeId) -> Option<usize> {
        self.batches.iter().position(|batch| batch.contains(&node))
    }

    /// A member that has joined since, or that was upgraded by hand, must not lose a newer program.
    pub fn concerns(&self, member: &UpgradeMember) -> bool {
        if self.batch_of(member.id).is_some() || self.later.contains(&member.id) {
            self.is_downgrade || !is_newer(&member.build, &self.version)
        } else {
            is_newer(&self.version, &member.build)
        }
    }

    pub fn phase_of(&self, member: &UpgradeMember) -> UpgradePhase {
        match &member.progress {
            Some(progress) if progress.upgrade == self.id || progress.phase.is_switching() => {
                progress.phase
            }
            _ => UpgradePhase::Idle,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradePhase {
    Downloading,
    Waiting,
    /// From the stop of the old agent until the new one has started.
    Restarting,
    /// The new agent runs, and may still go back.
    Checking,
    Done,
    Failed,
    Skipped,
    /// It has not begun, or a newer version uses another word.
    #[default]
    #[serde(other)]
    Idle,
}

impl UpgradePhase {
    pub fn is_switching(self) -> bool {
        matches!(self, Self::Restarting | Self::Checking)
    }
}

/// What a member says about itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeProgress {
    /// The id of the upgrade.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub upgrade: String,
    pub phase: UpgradePhase,
    /// Why it has failed, is skipped, or does not get on. If it is done: why nothing had to change.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeMember {
    pub id: NodeId,
    pub name: Name,
    pub role: Role,
    pub status: Status,
    /// Empty, like the architecture, if it has not been heard of since the agent that answers started.
    pub build: String,
    pub architecture: String,
    pub protocol: u32,
    pub takes_upgrades: bool,
    /// None also for a build from before the first release, which cannot upgrade itself.
    pub progress: Option<UpgradeProgress>,
}

impl UpgradeMember {
    pub fn answers(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Suspect)
    }

    /// Why it will not follow an upgrade, as far as is known.
    pub fn obstacle(&self) -> Option<&'static str> {
        if !self.takes_upgrades {
            return Some(REFUSED);
        }
        let is_too_old = self.progress.is_none() && !self.build.is_empty();
        is_too_old.then_some("its raptor is too old to upgrade itself")
    }

    pub fn reason(&self) -> &str {
        self.progress.as_ref().map_or("", |progress| &progress.reason)
    }

    /// The new program may be the cause, so the others wait. It is no failure: so may a cable.
    pub fn is_lost_in_switch(&self) -> bool {
        !self.answers() && self.progress.as_ref().is_some_and(|it| it.phase.is_switching())
    }
}

/// `GET /v1/upgrade`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UpgradeView {
    pub upgrade: Option<Upgrade>,
    /// By name.
    pub members: Vec<UpgradeMember>,
}

/// The batches, and the members that are in none. The first member of each architecture goes alone. All full
/// members go before the first worker, because a worker could lie about its health.
pub fn batches(
    members: &[UpgradeMember],
    size: Option<usize>,
) -> (Vec<Vec<NodeId>>, BTreeSet<NodeId>) {
    let (able, later): (Vec<_>, Vec<_>) =
        members.iter().partition(|it| it.answers() && it.obstacle().is_none());
    let size = size.unwrap_or_else(|| (able.len() / 4).min(BATCH_SIZE_MAX)).max(1);
    let ids =
        |members: &[&UpgradeMember]| members.iter().map(|member| member.id).collect::<Vec<_>>();

    let mut seen = BTreeSet::new();
    let mut batches = Vec::new();
    for is_worker in [false, true] {
        let group = able.iter().copied().filter(|member| member.role.is_worker() == is_worker);
        let (first, rest): (Vec<_>, Vec<_>) =
            group.partition(|member| seen.insert(&member.architecture));
        batches.extend(first.chunks(1).chain(rest.chunks(size)).map(ids));
    }
    (batches, ids(&later).into_iter().collect())
}

impl UpgradeView {
    pub fn member(&self, node: NodeId) -> Option<&UpgradeMember> {
        self.members.iter().find(|member| member.id == node)
    }

    /// The members whose progress can hold up a member with this role. A worker holds up only workers.
    fn members_that_count_for(&self, role: Role) -> impl Iterator<Item = &UpgradeMember> {
        self.members.iter().filter(move |member| role.is_worker() || !member.role.is_worker())
    }

    /// Why the upgrade has stopped, for all members or only for the workers.
    pub fn failure(&self) -> Option<String> {
        self.failure_for(Role::Full).or_else(|| self.failure_for(Role::Worker))
    }

    /// Why the upgrade has stopped for the members with this role.
    pub fn failure_for(&self, role: Role) -> Option<String> {
        let upgrade = self.upgrade.as_ref()?;
        let mut members = self.members_that_count_for(role);
        let failed = members.find(|member| upgrade.phase_of(member) == UpgradePhase::Failed);
        upgrade.stopped.clone().or_else(|| failed.map(|it| format!("{}: {}", it.name, it.reason())))
    }

    /// A member that must be done before it is the turn of `me`.
    pub fn predecessor(&self, me: NodeId) -> Option<&UpgradeMember> {
        let upgrade = self.upgrade.as_ref()?;
        let place = |node| upgrade.batch_of(node).map_or((usize::MAX, Some(node)), |it| (it, None));
        let members = self.members_that_count_for(self.member(me)?.role);
        let mut earlier = members.filter(|member| place(member.id) < place(me));
        let is_tried = self.is_tried(upgrade);
        earlier.find(|member| {
            if upgrade.batch_of(member.id).is_some() {
                return holds_up(upgrade, member, is_tried);
            }
            // One that cannot download must not keep the others from catching up.
            let phase = upgrade.phase_of(member);
            member.answers() && (phase == UpgradePhase::Waiting || phase.is_switching())
        })
    }

    /// The members that `raptor upgrade` still waits for.
    pub fn pending(&self) -> Vec<&UpgradeMember> {
        let Some(upgrade) = &self.upgrade else { return Vec::new() };
        let is_tried = self.is_tried(upgrade);
        let members = upgrade.batches.iter().flatten().filter_map(|node| self.member(*node));
        let waiting = members.filter(|member| holds_up(upgrade, member, is_tried));
        waiting.filter(|member| self.failure_for(member.role).is_none()).collect()
    }

    fn is_tried(&self, upgrade: &Upgrade) -> bool {
        let is_done = |it: &&UpgradeMember| upgrade.phase_of(it) == UpgradePhase::Done;
        let has_full_member =
            self.members.iter().any(|it| !it.role.is_worker() && upgrade.batch_of(it.id).is_some());
        self.members.iter().filter(is_done).any(|it| !it.role.is_worker() || !has_full_member)
    }

    /// All are warnings: members of two versions work together, and one that has failed runs its old program.
    pub fn problems(&self) -> Vec<Problem> {
        let (mut problems, mut named) = (Vec::new(), BTreeSet::new());
        if let Some(upgrade) = &self.upgrade {
            let lags = |member: &&UpgradeMember| {
                !member.build.is_empty()
                    && upgrade.concerns(member)
                    && upgrade.phase_of(member) != UpgradePhase::Done
            };
            let lagging: Vec<_> = self.members.iter().filter(lags).collect();
            named.extend(lagging.iter().map(|member| member.id));
            problems = self.upgrade_problems(upgrade, &lagging);
        }
        // A worker could claim any version.
        let full = self.members.iter().filter(|it| !it.role.is_worker() && !it.build.is_empty());
        let newest =
            full.reduce(|one, other| if is_newer(&other.build, &one.build) { other } else { one });
        let mut older = BTreeMap::<&str, Vec<&UpgradeMember>>::new();
        for member in self.members.iter().filter(|member| !named.contains(&member.id)) {
            if newest.is_some_and(|newest| is_newer(&newest.build, &member.build)) {
                older.entry(&member.build).or_default().push(member);
            }
        }
        for (build, members) in older {
            let newest = newest.map_or("", |newest| &newest.build);
            let message =
                format!("raptor {build} on {} is older than {newest} on others", names(&members));
            let remedy = "`raptor upgrade` brings all members to one version";
            problems.push(warning(Reason::VersionOlder, &members, message, remedy));
        }
        problems
    }

    fn upgrade_problems(&self, upgrade: &Upgrade, lagging: &[&UpgradeMember]) -> Vec<Problem> {
        let subject = format!("the upgrade to raptor {}", upgrade.version);
        if let Some(failure) = self.failure() {
            let behind = Some(names(lagging)).filter(|names| !names.is_empty());
            let behind =
                behind.map(|names| format!(" (not upgraded: {names})")).unwrap_or_default();
            let remedy = "run `raptor upgrade` again, or give it up with `raptor upgrade --cancel`";
            let message = format!("{subject} has stopped at {failure}{behind}");
            return vec![warning(Reason::UpgradeStopped, lagging, message, remedy)];
        }
        let mut groups = BTreeMap::<(String, &str), Vec<&UpgradeMember>>::new();
        for member in lagging {
            groups.entry(lag(upgrade, member)).or_default().push(member);
        }
        let problem = |((why, remedy), members): ((String, &str), Vec<&UpgradeMember>)| {
            let message = format!("{subject} is not done on {}: {why}", names(&members));
            warning(Reason::UpgradeUnfinished, &members, message, remedy)
        };
        groups.into_iter().map(problem).collect()
    }
}

/// A member that is away is passed over, once the program has worked somewhere.
fn holds_up(upgrade: &Upgrade, member: &UpgradeMember, is_tried: bool) -> bool {
    match upgrade.phase_of(member) {
        UpgradePhase::Done | UpgradePhase::Skipped => false,
        UpgradePhase::Restarting | UpgradePhase::Checking | UpgradePhase::Failed => true,
        UpgradePhase::Idle | UpgradePhase::Downloading | UpgradePhase::Waiting => {
            member.answers() || !is_tried
        }
    }
}

/// Why a member is not done, and the remedy.
pub fn lag(upgrade: &Upgrade, member: &UpgradeMember) -> (String, &'static str) {
    const BY_HAND: &str = "`raptor slave USER@HOST` upgrades a machine over SSH";
    const GOES_ON: &str = "the members go on by themselves";
    let reason = member.reason();
    match (member.obstacle(), upgrade.phase_of(member)) {
        (Some(obstacle), _) => (obstacle.to_owned(), BY_HAND),
        (_, UpgradePhase::Skipped | UpgradePhase::Failed) => (reason.to_owned(), BY_HAND),
        _ if member.is_lost_in_switch() => (
            "no answer since the agent restarted".to_owned(),
            "the others wait; check the machine, or go on without it with `raptor upgrade`",
        ),
        _ if !member.answers() => (
            "no answer".to_owned(),
            "a member catches up when it is back; `raptor upgrade` goes on without it",
        ),
        (_, UpgradePhase::Downloading) if !reason.is_empty() => {
            (format!("the program cannot be downloaded: {reason}"), "the member keeps trying")
        }
        _ => ("it is under way".to_owned(), GOES_ON),
    }
}

fn warning(reason: Reason, members: &[&UpgradeMember], message: String, remedy: &str) -> Problem {
    let subjects = members.iter().map(|member| Subject::member(&member.name));
    Problem::new(reason, subjects, message, remedy).warning()
}

pub fn names(members: &[&UpgradeMember]) -> String {
    abridged_list(members.iter().map(|member| &member.name), NAMES_MAX)
}

#[cfg(test)]
mod tests;
