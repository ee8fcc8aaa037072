//! Scaling rules, which say how many machines the cluster keeps running, and the limits on
//! automatic changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::label::{Labels, Selectable, Selector};
use crate::member::Role;
use crate::pool::POOL_COMPUTE_TYPE;
use crate::purpose::Purpose;
use crate::service::is_default;
use crate::time::Timestamp;

/// The name of the rule that `raptor scale` writes.
pub const DEFAULT_RULE: &str = "default";

/// A placeholder in a rule's compute types. It stands for the default compute type, followed by `pool`, `vagrant`
/// and `docker`.
pub const AUTO_COMPUTE_TYPE: &str = "auto";

/// The compute types that [`AUTO_COMPUTE_TYPE`] tries after the default compute type. None of them costs money.
const AUTO_FALLBACKS: [&str; 3] = [POOL_COMPUTE_TYPE, "vagrant", "docker"];

/// A rule that says how many members to keep running, and where to create new machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "Rule")]
pub struct ScalingRule {
    /// Which machines count: `KEY=VALUE` and `KEY!=VALUE` joined by commas, where KEY is `compute_type`,
    /// `server_type` or a label such as `zone`. Empty: all.
    #[schemars(with = "String")]
    pub select: Selector,
    /// The role of the members that count, and of new machines.
    #[serde(skip_serializing_if = "is_default")]
    pub role: Role,
    /// The minimum number of members to keep running.
    pub min: u32,
    /// The maximum number of members to keep running; unlimited if absent. The newest members are removed first.
    pub max: Option<u32>,
    /// The compute types for new machines, best first. A later entry is used when no member can use the earlier
    /// entries, or when they keep failing. Empty means `auto`: the default compute type, `pool`, `vagrant`,
    /// `docker`.
    pub compute_types: Vec<String>,
    /// Whether the members may create privileged containers for this rule. Only those can run Docker
    /// themselves. This is absent until an operator has been asked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub privileged: Option<bool>,
    /// The minimum time between two requests for machines of this rule, in milliseconds.
    pub cooldown_ms: u64,
    /// The maximum number of machines to request for this rule in one hour.
    pub max_creates_per_hour: u32,
    /// The lifetime of this rule's machines in milliseconds; unlimited if absent.
    pub ttl_ms: Option<u64>,
    /// When the rule and the machines that it has created expire, such as `2030-01-31T12:00:00Z`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub expires_at: Option<Timestamp>,
    /// A free-text note, such as what the machines cost and who pays. `raptor plan` shows it with the rule.
    pub note: String,
}

impl Default for ScalingRule {
    fn default() -> Self {
        Self {
            select: Selector::default(),
            role: Role::Full,
            min: 0,
            max: None,
            compute_types: Vec::new(),
            privileged: None,
            cooldown_ms: 1_000,
            max_creates_per_hour: 60,
            ttl_ms: None,
            expires_at: None,
            note: String::new(),
        }
    }
}

impl ScalingRule {
    /// Returns whether `machine` counts towards this rule.
    ///
    /// The roles must match. If workers counted in place of full members, the last full member could be removed as
    /// surplus.
    pub fn counts(&self, machine: &impl Selectable) -> bool {
        machine.role() == self.role && self.select.matches(machine)
    }

    /// Returns the minimum time between two requests for machines of this rule.
    pub fn cooldown(&self) -> Duration {
        Duration::from_millis(self.cooldown_ms)
    }

    /// Returns whether the rule has expired at `now`.
    pub fn has_ended(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|end| end <= now)
    }

    /// Returns when a machine that the rule creates at `now` expires, or `None` if it never does.
    pub fn machine_expiry(&self, now: Timestamp) -> Option<Timestamp> {
        let own = self.ttl_ms.map(|ttl| now.after(Duration::from_millis(ttl)));
        own.into_iter().chain(self.expires_at).min()
    }

    /// Returns the labels that a new machine needs in order to match the rule's selector.
    pub fn required_labels(&self) -> Labels {
        let wanted = self.select.equalities();
        wanted
            .filter(|(key, _)| !SELECTABLE_KEYS.contains(key))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    /// Returns the compute type that the rule's selector requires, if any.
    pub fn compute_type(&self) -> Option<&str> {
        self.select.required_value("compute_type")
    }

    /// Returns the server type that the rule's selector requires, if any.
    pub fn server_type(&self) -> Option<&str> {
        self.select.required_value("server_type")
    }

    /// Returns the compute types to try for new machines, best first, with `auto` expanded and without duplicates.
    pub fn candidate_compute_types<'r>(&'r self, default_compute_type: &'r str) -> Vec<&'r str> {
        let listed = match (self.compute_types.as_slice(), self.compute_type()) {
            ([], only) => vec![only.unwrap_or(AUTO_COMPUTE_TYPE)],
            (listed, _) => listed.iter().map(String::as_str).collect(),
        };

        let mut sources = Vec::new();
        for compute_type in listed {
            if compute_type == AUTO_COMPUTE_TYPE {
                sources.push(default_compute_type);
                sources.extend(AUTO_FALLBACKS);
            } else {
                sources.push(compute_type);
            }
        }

        let mut seen = BTreeSet::new();
        sources.retain(|source| seen.insert(*source));
        sources
    }

    /// Returns whether the rule may create privileged containers. This is never true for workers, because a worker
    /// in a privileged container would be root on the full member that hosts it.
    pub fn allows_privileged(&self) -> bool {
        self.privileged == Some(true) && self.role.may(Purpose::RunPrivileged)
    }
}

/// The built-in keys that a rule's selector may use, in addition to labels.
pub(crate) const SELECTABLE_KEYS: [&str; 2] = ["compute_type", "server_type"];

/// The selector keys that a rule must not use, because they do not describe a machine that could be created.
pub const UNSELECTABLE_KEYS: [&str; 3] = ["name", "id", "status"];

/// The scaling rules, by name.
pub type ScalingRules = BTreeMap<String, ScalingRule>;

/// Limits and delays of automatic changes to the fleet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct FleetLimits {
    /// Whether automatic changes are paused, whatever the rules say.
    pub paused: bool,
    /// The maximum number of machines that may exist at once, including dead machines that are not destroyed yet.
    pub max: u32,
    /// The maximum number of machines to request in one hour, for all rules together.
    pub max_creates_per_hour: u32,
    /// Milliseconds after which a failed member is replaced, unless its machine is known to be stopped.
    /// Stopped machines are replaced at once.
    pub replace_after_ms: u64,
    /// Milliseconds after which a failed member is replaced while half of the members or more have failed. In that
    /// case the observing member may be the one that is cut off.
    pub mass_failure_hold_ms: u64,
    /// Milliseconds to wait for a member that announced a shutdown or a reboot.
    pub replace_stopped_after_ms: u64,
    /// Milliseconds without changes before surplus machines are removed.
    pub stabilization_window_ms: u64,
    /// Milliseconds for which a surplus machine is marked before it is removed. The mark must reach all members in
    /// this time, and is withdrawn if the machine is needed after all.
    pub removal_delay_ms: u64,
    /// Milliseconds after which another member takes over the creation of a machine if its creator is unreachable.
    pub claim_ms: u64,
    /// Milliseconds after which a dead machine is destroyed.
    pub destroy_stopped_after_ms: u64,
    /// Milliseconds that a machine created by a command may take to become a member once the command no longer waits.
    pub node_startup_timeout_ms: u64,
    /// Milliseconds after which a machine that a compute type lists for this cluster, and that the document
    /// does not know, becomes a member.
    pub adopt_after_ms: u64,
    /// How many milliseconds before a machine expires a warning is given.
    pub ttl_warning_ms: u64,
}

impl Default for FleetLimits {
    fn default() -> Self {
        Self {
            paused: false,
            max: 100,
            max_creates_per_hour: 200,
            replace_after_ms: 30_000,
            mass_failure_hold_ms: 60_000,
            replace_stopped_after_ms: 600_000,
            stabilization_window_ms: 10_000,
            removal_delay_ms: 2_000,
            claim_ms: 60_000,
            destroy_stopped_after_ms: 60_000,
            node_startup_timeout_ms: 600_000,
            adopt_after_ms: 600_000,
            ttl_warning_ms: 600_000,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_machine_outlives_its_rule() {
        let at = Timestamp::from_millis;
        let rule = ScalingRule { expires_at: Some(at(100)), ..ScalingRule::default() };
        assert!(!rule.has_ended(at(99)) && rule.has_ended(at(100)));
        assert_eq!(rule.machine_expiry(at(10)), Some(at(100)));
        let rule = ScalingRule { ttl_ms: Some(20), ..rule };
        assert_eq!(rule.machine_expiry(at(10)), Some(at(30)));
        assert_eq!(rule.machine_expiry(at(90)), Some(at(100)));
        assert_eq!(ScalingRule::default().machine_expiry(at(10)), None);
    }

    #[test]
    fn rule_selector_determines_labels_server_type_and_compute_type() {
        let rule = ScalingRule {
            select: "zone=home,server_type=web,rack!=3".parse().unwrap(),
            ..ScalingRule::default()
        };
        assert_eq!(rule.required_labels(), [("zone".to_owned(), "home".to_owned())].into());
        assert_eq!(rule.server_type(), Some("web"));
        assert_eq!(rule.candidate_compute_types("local"), ["local", "pool", "vagrant", "docker"]);
        assert_eq!(rule.candidate_compute_types("docker"), ["docker", "pool", "vagrant"]);
        let rule = ScalingRule {
            select: "compute_type=docker".parse().unwrap(),
            ..ScalingRule::default()
        };
        assert_eq!(rule.candidate_compute_types("local"), ["docker"]);
    }
}
