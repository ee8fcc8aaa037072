//! The problems of an upgrade, and of members that run different versions.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::version::is_newer;
use raptor_model::{Problem, Purpose, Reason, Remedy, Subject, steps};

use crate::upgrade::{Upgrade, UpgradeMember, UpgradePhase, UpgradeView, format_member_names};

/// Returns why a member has not finished the upgrade, and what the operator can do about it.
pub fn delay_reason_and_remedy(upgrade: &Upgrade, member: &UpgradeMember) -> (String, Remedy) {
    const BY_HAND: &str = "run `raptor slave USER@HOST` to upgrade the machine over SSH";
    const GOES_ON: &str = "the upgrade continues automatically";
    let reason = member.reason();
    match (member.skip_reason(), upgrade.phase_of(member)) {
        (Some(obstacle), _) => (obstacle.to_owned(), BY_HAND.into()),
        (_, UpgradePhase::Skipped | UpgradePhase::Failed) => (reason.to_owned(), BY_HAND.into()),
        _ if member.is_lost_in_switch() => (
            "unreachable since the agent restarted".to_owned(),
            steps![
                "the other members are waiting for it",
                "check the machine, or run `raptor upgrade` to continue without it"
            ],
        ),
        _ if !member.is_reachable() => (
            "unreachable".to_owned(),
            steps![
                "the member catches up when it is back",
                "run `raptor upgrade` to continue without it"
            ],
        ),
        (_, UpgradePhase::Downloading) if !reason.is_empty() => {
            (format!("the binary cannot be downloaded: {reason}"), "the member keeps trying".into())
        }
        _ => ("it is in progress".to_owned(), GOES_ON.into()),
    }
}

fn warning(
    reason: Reason,
    members: &[&UpgradeMember],
    message: String,
    remedy: impl Into<Remedy>,
) -> Problem {
    let subjects = members.iter().map(|member| Subject::member(&member.name));
    Problem::new(reason, subjects, message, remedy).into_warning()
}

impl UpgradeView {
    /// Returns the problems with the upgrade and with mixed versions. All are warnings, because
    /// members of two versions work together, and a member whose upgrade has failed runs its old
    /// binary.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut named = BTreeSet::new();
        if let Some(upgrade) = &self.upgrade {
            let lags = |member: &&UpgradeMember| {
                !member.build.is_empty()
                    && upgrade.applies_to(member)
                    && upgrade.phase_of(member) != UpgradePhase::Done
            };
            let lagging: Vec<_> = self.members.iter().filter(lags).collect();
            named.extend(lagging.iter().map(|member| member.id));
            problems = self.upgrade_problems(upgrade, &lagging);
        }

        // Only full members define the newest version, because a worker could claim any version.
        let full = self
            .members
            .iter()
            .filter(|member| member.role.may(Purpose::ReportVersion) && !member.build.is_empty());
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
            let message = format!(
                "raptor {build} on {} is older than {newest} on other members",
                format_member_names(&members)
            );
            let remedy = "run `raptor upgrade` to bring all members to the same version";
            problems.push(warning(Reason::VersionOlder, &members, message, remedy));
        }
        problems
    }

    fn upgrade_problems(&self, upgrade: &Upgrade, lagging: &[&UpgradeMember]) -> Vec<Problem> {
        let subject = format!("the upgrade to raptor {}", upgrade.version);
        if let Some(failure) = self.failure() {
            let behind = if lagging.is_empty() {
                String::new()
            } else {
                format!(" (not upgraded: {})", format_member_names(lagging))
            };
            let remedy = "run `raptor upgrade` again, or cancel it with `raptor upgrade --cancel`";
            let message = format!("{subject} has stopped at {failure}{behind}");
            return vec![warning(Reason::UpgradeStopped, lagging, message, remedy)];
        }

        let mut groups = BTreeMap::<(String, Remedy), Vec<&UpgradeMember>>::new();
        for member in lagging {
            groups.entry(delay_reason_and_remedy(upgrade, member)).or_default().push(member);
        }

        let mut problems = Vec::new();
        for ((reason, remedy), members) in groups {
            let message =
                format!("{subject} is not done on {}: {reason}", format_member_names(&members));
            problems.push(warning(Reason::UpgradeUnfinished, &members, message, remedy));
        }
        problems
    }
}
