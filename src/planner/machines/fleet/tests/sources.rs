//! Tests where the machines of a rule come from, and what the forecasts say about that.

use std::time::Duration;

use raptor_model::pool::{POOL_COMPUTE_TYPE, SpareState};
use raptor_model::{MachineCapability, Role, ScalingRule, Status};
use serde_json::json;

use crate::machines::fleet::forecast::{forecast_machines_without, plan_with_replacements};
use crate::machines::fleet::testing::{FleetScenario, NOW, ago, node, request_id};
use crate::machines::fleet::tests::lines_without_listings;
use crate::machines::{ADOPTED_COMPUTE_TYPE, GuestKind, SeenMember};

/// Returns three servers that were added with `slave`, and the rule of `raptor scale 3`.
pub(super) fn servers() -> FleetScenario {
    let mut fleet = FleetScenario::of(3).rule("default", 3, Some(3));
    let sources = &mut fleet.view.sources;
    sources.guest_kinds.insert("docker".to_owned(), GuestKind::Container);
    sources.guest_kinds.insert("vagrant".to_owned(), GuestKind::VirtualMachine);
    sources.server_needs.insert("headless".to_owned(), [].into());
    sources.server_needs.insert("docker".to_owned(), [MachineCapability::Nesting].into());

    for number in 1..=3 {
        ADOPTED_COMPUTE_TYPE.clone_into(&mut fleet.record(number).compute_type);
        fleet.member(number).driver_scopes = Some([].into());
        fleet.member(number).capacity.guest_memory_bytes = 1_500_000_000;
    }
    fleet
}

/// Returns the fleet of [`servers`] in which only the first is left, and has Docker.
fn survivor() -> FleetScenario {
    let mut fleet = servers().status(2, Status::Failed, 100).status(3, Status::Failed, 100);
    fleet.install(1, "docker");
    fleet
}

impl FleetScenario {
    pub(super) fn member(&mut self, number: u8) -> &mut SeenMember {
        self.view.members.get_mut(&node(number)).unwrap()
    }

    pub(super) fn default_rule(&mut self) -> &mut ScalingRule {
        self.view.rules.get_mut("default").unwrap()
    }

    pub(super) fn install(&mut self, number: u8, compute_type: &str) {
        let driver_scopes = self.member(number).driver_scopes.as_mut().unwrap();
        driver_scopes.insert(compute_type.to_owned(), format!("{compute_type} {number}"));
    }

    /// Adds a pool host, which member 1 finds in `state`.
    pub(super) fn add_spare(&mut self, name: &str, state: SpareState) {
        let host = json!({"destination": name, "host_keys": [], "added_at": NOW});
        self.view
            .sources
            .spare_hosts
            .insert(name.to_owned(), serde_json::from_value(host).unwrap());
        self.install(1, POOL_COMPUTE_TYPE);
        self.member(1).capacity.spare_hosts.insert(name.to_owned(), state);
    }

    pub(super) fn add_stand_in(&mut self, number: u8) {
        self.add(number);
        self.member(number).driver_scopes = Some([].into());
        let record = self.record(number);
        "docker".clone_into(&mut record.compute_type);
        record.lifecycle.driver_scope = Some("docker 1".to_owned());
        record.lifecycle.rule = Some("default".to_owned());
        record.lifecycle.stand_in = true;
    }

    /// Returns the pool host or the compute type of each requested machine.
    pub(super) fn origins(&self) -> Vec<String> {
        let plan = self.plan();
        plan.requests()
            .map(|request| request.spare_host.as_ref().unwrap_or(&request.compute_type).clone())
            .collect()
    }
}

#[test]
fn auto_prefers_the_default_then_spare_hosts_then_guests_and_rents_nothing_else() {
    let mut fleet = survivor();
    fleet.install(1, "hetzner");
    assert_eq!(fleet.origins(), ["docker", "docker"]);

    fleet.install(1, "vagrant");
    assert_eq!(fleet.origins(), ["vagrant", "docker"], "only one virtual machine fits");

    fleet.add_spare("attic", SpareState::Free);
    assert_eq!(fleet.origins(), ["attic", "vagrant"]);

    fleet.view.default_compute_type = "hetzner".to_owned();
    assert_eq!(fleet.origins(), ["hetzner", "hetzner"]);
}

#[test]
fn stand_in_needs_a_full_member_with_memory_and_must_count_for_its_rule() {
    let obstacles: [fn(&mut FleetScenario); 5] = [
        |fleet| fleet.member(1).capacity.guest_memory_bytes = 100_000_000,
        |fleet| fleet.member(1).role = Role::Worker,
        |fleet| fleet.record(1).lifecycle.stand_in = true,
        |fleet| fleet.default_rule().select = "compute_type!=docker".parse().unwrap(),
        |fleet| fleet.default_rule().select = "zone=cloud".parse().unwrap(),
    ];
    for (index, add_obstacle) in obstacles.into_iter().enumerate() {
        let mut fleet = survivor();
        add_obstacle(&mut fleet);
        assert!(fleet.origins().is_empty(), "{index}");
    }
}

#[test]
fn stand_in_is_privileged_only_with_consent_and_never_as_a_worker() {
    let server_type =
        |fleet: &FleetScenario| fleet.plan().requests().next().unwrap().server_type.clone();
    let mut fleet = survivor();
    fleet.view.default_server_type = "docker".to_owned();
    assert_eq!(server_type(&fleet), "headless");

    fleet.default_rule().privileged = Some(true);
    assert_eq!(server_type(&fleet), "docker");

    fleet.default_rule().role = Role::Worker;
    fleet.add_spare("attic", SpareState::Free);
    assert_eq!(server_type(&fleet), "headless");
    assert_eq!(fleet.origins(), ["docker"; 3]);
}

#[test]
fn spare_host_is_taken_only_if_it_is_free_or_can_be_woken() {
    let mut fleet = survivor();
    fleet.default_rule().min = 9;
    fleet.default_rule().compute_types = vec![POOL_COMPUTE_TYPE.to_owned()];
    for name in ["asleep", "off"] {
        fleet.add_spare(name, SpareState::Unreachable);
    }
    for name in ["free", "quarantined", "failed"] {
        fleet.add_spare(name, SpareState::Free);
    }
    fleet.add_spare("dirty", SpareState::HasVolumes);
    fleet.add_spare("replaced", SpareState::Unusable);

    let hosts = &mut fleet.view.sources.spare_hosts;
    hosts.get_mut("asleep").unwrap().wake = "00:11:22:aa:bb:cc".parse().ok();
    hosts.get_mut("quarantined").unwrap().quarantined = true;
    let mut failure = fleet.record(1).tombstone(NOW, "no disk", true);
    failure.compute_type = POOL_COMPUTE_TYPE.to_owned();
    fleet.view.tombstones.insert(request_id(9).bound_to("failed"), failure);
    assert_eq!(fleet.origins(), ["free", "asleep"]);

    fleet.view.now = NOW.after(Duration::from_secs(3));
    assert_eq!(fleet.origins(), ["free", "asleep", "failed"]);
}

#[test]
fn better_source_replaces_only_stand_ins_without_data() {
    let mut fleet = survivor();
    fleet.add_stand_in(4);
    fleet.add_stand_in(5);
    fleet.view.data.insert(node(5), "shop_db".to_owned());
    assert!(lines_without_listings(&fleet).is_empty());

    fleet.add_spare("attic", SpareState::Free);
    fleet.add_spare("cellar", SpareState::Free);
    assert_eq!(fleet.origins(), ["attic"]);

    let fleet = fleet.request(6, 1, Duration::from_secs(2));
    assert_eq!(
        lines_without_listings(&fleet),
        ["create local-6 (rule default: it is assigned to this member)"]
    );
}

#[test]
fn stand_in_is_drained_and_removed_even_without_a_maximum() {
    let mut fleet = servers().rule("default", 3, None);
    fleet.install(1, "docker");
    fleet.add_stand_in(4);
    assert_eq!(
        lines_without_listings(&fleet),
        ["remove local-4 (rule default: 1 too many, stand-ins are removed first)"]
    );

    fleet.retire(4, "surplus", false);
    fleet.view.members_with_tasks.insert(node(4));
    fleet.view.mark_known_for.insert(request_id(4), Duration::from_secs(60));
    assert_eq!(
        lines_without_listings(&fleet),
        ["waiting: local-4 will be removed once its tasks have moved or finished (rule default)"]
    );

    fleet.view.members_with_tasks.clear();
    assert!(
        lines_without_listings(&fleet)[0].starts_with("destroy local-4"),
        "{:?}",
        lines_without_listings(&fleet)
    );
}

#[test]
fn check_names_exactly_the_machines_that_the_planner_would_not_replace() {
    let mut fleet = servers();
    for (number, expected) in [(1, "local-1 local-2 local-3"), (2, "local-1"), (3, "")] {
        let state = plan_with_replacements(&fleet.view).rules.remove(0);
        assert_eq!(state.to_string().ends_with(": ok"), expected.is_empty(), "{state}");

        let irreplaceable = state.replacements.unwrap().irreplaceable;
        for (node, member) in &fleet.view.members {
            let is_expected = expected.contains(member.name.as_str());
            let forecast = forecast_machines_without(fleet.view.clone(), &[*node].into());
            assert_eq!(irreplaceable.contains(&member.name), is_expected);
            assert_eq!(forecast.created.is_empty(), is_expected);
            assert_eq!(forecast.blocked.is_empty(), !is_expected);
        }
        fleet.install(number, "docker");
    }
}

#[test]
fn hosts_that_do_not_wake_up_give_way_to_the_next_compute_type() {
    let mut fleet = survivor();
    for (name, seconds) in [("attic", 200), ("cellar", 10)] {
        fleet.add_spare(name, SpareState::Unreachable);
        fleet.view.sources.spare_hosts.get_mut(name).unwrap().wake =
            "00:11:22:aa:bb:cc".parse().ok();

        let mut failure = fleet.record(1).tombstone(ago(seconds), "unreachable", true);
        failure.compute_type = POOL_COMPUTE_TYPE.to_owned();
        fleet.view.tombstones.insert(request_id(9).bound_to(name), failure);
    }
    assert_eq!(fleet.origins(), ["docker", "docker"]);
}

#[test]
fn spare_host_that_a_rule_is_about_to_use_replaces_nobody() {
    let irreplaceable = |fleet: &FleetScenario| {
        plan_with_replacements(&fleet.view)
            .rules
            .remove(0)
            .replacements
            .unwrap()
            .irreplaceable
            .len()
    };
    let mut fleet = servers().rule("default", 4, Some(4));
    fleet.add_spare("attic", SpareState::Free);
    assert_eq!(irreplaceable(&fleet), 3);

    fleet.add_spare("cellar", SpareState::Free);
    assert_eq!(irreplaceable(&fleet), 0);
}

#[test]
fn first_compute_type_needs_consent_for_privileged_containers() {
    let mut fleet = survivor();
    fleet.view.default_server_type = "docker".to_owned();
    fleet.default_rule().compute_types = vec!["docker".to_owned()];
    assert_eq!(fleet.origins().len(), 2);

    fleet.member(1).capacity.unprivileged_types.insert("docker".to_owned());
    assert!(fleet.origins().is_empty());
    assert!(
        fleet.plan().waits.iter().any(|wait| wait.message.contains("rules.default.privileged"))
    );

    fleet.default_rule().privileged = Some(true);
    assert_eq!(fleet.origins().len(), 2);
}

#[test]
fn two_rules_do_not_count_on_the_same_spare_host() {
    let mut fleet = servers();
    fleet.view.rules.clear();
    for label in ["db", "web"] {
        fleet.record(2).labels.insert(label.to_owned(), "yes".to_owned());
        fleet.member(2).labels.insert(label.to_owned(), "yes".to_owned());
        let select = format!("{label}=yes").parse().unwrap();
        fleet
            .view
            .rules
            .insert(label.to_owned(), ScalingRule { select, min: 1, ..ScalingRule::default() });
    }
    let warnings = |fleet: &FleetScenario| {
        let rules = plan_with_replacements(&fleet.view).rules;
        rules.iter().filter(|rule| rule.replacement_warning().is_some()).count()
    };

    fleet.add_spare("attic", SpareState::Free);
    assert_eq!(warnings(&fleet), 1);

    fleet.add_spare("cellar", SpareState::Free);
    assert_eq!(warnings(&fleet), 0);
}
