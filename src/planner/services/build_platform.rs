//! Chooses the CPU architectures for which `build:` builds an image. Its tasks run only on
//! compatible members.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::ServiceSpec;
use raptor_model::service::is_architecture_compatible;

use crate::services::survey::MemberInventory;

/// The members that a service's placement rules allow, grouped by CPU architecture.
#[derive(Debug)]
pub struct EligibleMembers<'a> {
    by_architecture: BTreeMap<&'a str, Vec<&'a str>>,
    /// Whether the architecture of some member is unknown, because it has not responded.
    is_incomplete: bool,
}

impl<'a> EligibleMembers<'a> {
    /// Finds the `members` that have Docker and may run `service`.
    pub fn of(service: &ServiceSpec, members: &'a [MemberInventory]) -> Self {
        let mut by_architecture: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let mut is_incomplete = false;
        for member in members {
            let Some(inventory) = &member.inventory else {
                is_incomplete |= service.placement.allows(&member.attributes(), "");
                continue;
            };
            let Some(architecture) = inventory.docker_architecture.as_deref() else { continue };
            if service.placement.allows(&member.attributes(), architecture) {
                by_architecture.entry(architecture).or_default().push(member.name.as_str());
            }
        }
        Self { by_architecture, is_incomplete }
    }

    /// Returns the architectures to build for, by Docker's names. The result is empty if no member
    /// is eligible. `running` is the service in the running revision.
    pub fn architectures(&self, running: Option<&ServiceSpec>) -> BTreeSet<String> {
        let mut wanted: BTreeSet<String> =
            self.by_architecture.keys().map(|name| (*name).to_owned()).collect();
        // A member that is away must still find its image when it returns.
        if self.is_incomplete
            && let Some(running) = running
        {
            wanted.extend(running.placement.architectures.iter().cloned());
        }
        wanted
    }

    /// Lists the members that can run none of the `built` architectures, such as `m1, m3 (arm64)`.
    /// Returns `None` if there is no such member.
    pub fn left_out(&self, built: &BTreeSet<String>) -> Option<String> {
        let mut groups = Vec::new();
        for (architecture, names) in &self.by_architecture {
            if !built.iter().any(|image| is_architecture_compatible(architecture, image)) {
                groups.push(format!("{} ({architecture})", names.join(", ")));
            }
        }
        if groups.is_empty() { None } else { Some(groups.join(", ")) }
    }
}

/// Returns the architecture of a platform, such as `arm64` for `linux/arm64/v8`.
pub fn architecture_of(platform: &str) -> &str {
    match platform.split('/').nth(1).unwrap_or(platform) {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        "armhf" | "armel" => "arm",
        "i386" => "386",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::Role;
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::services::survey::Inventory;

    /// Creates one member for each architecture. An empty string stands for a member without
    /// Docker.
    fn members(architectures: &[&str]) -> Vec<MemberInventory> {
        let member = |(number, architecture): (u8, &&str)| MemberInventory {
            role: Role::Full,
            node: key(number.into()).node_id(),
            name: format!("m{number}").parse().unwrap(),
            labels: raptor_model::Labels::new(),
            is_alive: true,
            inventory: Some(Inventory {
                docker_architecture: Some((*architecture).to_owned())
                    .filter(|name| !name.is_empty()),
                ..Inventory::default()
            }),
        };
        (1..).zip(architectures).map(member).collect()
    }

    fn set(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn image_is_built_for_every_member_and_those_left_out_are_named() {
        let cluster = members(&["arm64", "amd64", "arm64", ""]);
        let eligible = EligibleMembers::of(&ServiceSpec::default(), &cluster);

        assert_eq!(eligible.architectures(None), set(&["amd64", "arm64"]));
        assert_eq!(eligible.left_out(&set(&["amd64"])).unwrap(), "m1, m3 (arm64)");
        assert_eq!(eligible.left_out(&set(&["amd64", "arm"])), None);
    }

    #[test]
    fn placement_rules_limit_the_architectures_but_an_absent_member_does_not() {
        let mut cluster = members(&["amd64", "amd64", "arm64"]);
        let mut running = ServiceSpec::default();
        running.placement.architectures = set(&["amd64", "arm64"]);
        let mut placed = ServiceSpec::default();
        placed.placement.members = set(&["m1"]);
        cluster[2].inventory = None;
        cluster[2].is_alive = false;

        let wanted = |service| EligibleMembers::of(service, &cluster).architectures(Some(&running));
        assert_eq!(wanted(&placed), set(&["amd64"]));
        assert_eq!(wanted(&running), set(&["amd64", "arm64"]));
    }
}
