//! Tests that a replacement can run what the member that it replaces could run.

use std::time::Duration;

use raptor_model::pool::SpareState;
use raptor_model::{MachineCapability, Status};

use crate::machines::Vacancy;
use crate::machines::fleet::testing::{FleetScenario, NOW, node, request_id};
use crate::machines::fleet::tests::sources::servers;

/// Returns three servers with two spare hosts, and some more server types.
fn with_spares() -> FleetScenario {
    let mut fleet = servers();
    let needs = &mut fleet.view.sources.server_needs;
    needs.insert("web".to_owned(), [].into());
    needs.insert("hardened".to_owned(), [MachineCapability::Kernel].into());
    fleet.add_spare("attic", SpareState::Free);
    fleet.add_spare("cellar", SpareState::Free);
    fleet
}

impl FleetScenario {
    /// Lets a member with this server type, and perhaps an engine, have failed `seconds` ago.
    fn lose(mut self, number: u8, server_type: &str, has_engine: bool, seconds: u64) -> Self {
        server_type.clone_into(&mut self.record(number).server_type);
        self.member(number).has_engine = has_engine;
        self.status(number, Status::Failed, seconds)
    }

    /// Returns the server type of each requested machine, with `+engine` if it gets an engine.
    fn setups(&self) -> Vec<String> {
        let plan = self.plan();
        let engine = |needs_engine| if needs_engine { "+engine" } else { "" };
        plan.requests()
            .map(|request| format!("{}{}", request.server_type, engine(request.needs_engine)))
            .collect()
    }

    fn vacancy_of(&self, number: u8) -> Option<Vacancy> {
        let view = &self.view;
        Vacancy::left_by(node(number), &view.members, &view.machines, &view.rules, NOW)
    }
}

#[test]
fn replacement_gets_the_server_type_and_the_engine_of_its_predecessor() {
    for (server_type, has_engine, expected) in [
        ("headless", false, "headless"),
        ("headless", true, "headless+engine"),
        ("docker", true, "docker"),
        ("web", false, "web"),
        ("web", true, "web+engine"),
        ("deleted", true, "headless+engine"),
    ] {
        assert_eq!(with_spares().lose(2, server_type, has_engine, 100).setups(), [expected]);
    }
}

#[test]
fn each_of_several_replacements_follows_its_own_predecessor() {
    let fleet = with_spares().lose(2, "web", false, 200).lose(3, "headless", true, 100);
    assert_eq!(fleet.setups(), ["headless+engine", "web"]);
    assert_eq!(fleet.origins(), ["attic", "cellar"]);

    let mut fleet = fleet.request(4, 1, Duration::from_secs(2));
    fleet.record(4).lifecycle.replaces = Some(node(3));
    assert_eq!(fleet.setups(), ["web"]);

    fleet.retire(4, "it could not be created", true);
    assert_eq!(fleet.setups(), ["headless+engine", "web"]);
}

#[test]
fn replacement_that_dies_before_it_reports_passes_its_engine_on() {
    let mut fleet = with_spares().lose(2, "headless", true, 900);
    fleet.add(4);
    fleet.record(4).lifecycle.replaces = Some(node(2));
    fleet.record(4).lifecycle.needs_engine = true;

    let fleet = fleet.status(4, Status::Failed, 100);
    assert_eq!(fleet.setups(), ["headless+engine"]);
    assert_eq!(fleet.plan().requests().next().unwrap().replaces, Some(node(4)));
}

#[test]
fn default_server_type_applies_to_growth_and_replaces_only_the_plain_server_type() {
    let mut fleet = with_spares().rule("default", 4, Some(4)).lose(2, "hardened", false, 100);
    fleet.view.default_server_type = "web".to_owned();
    assert_eq!(fleet.setups(), ["hardened", "web"]);
    assert_eq!(fleet.lose(2, "headless", true, 100).setups(), ["web+engine", "web"]);
}

#[test]
fn evicted_member_is_remembered_only_if_a_rule_needs_its_replacement() {
    let mut fleet = with_spares().lose(2, "web", true, 100);
    let vacancy = fleet.vacancy_of(2).unwrap();

    fleet.add(4);
    assert_eq!(fleet.vacancy_of(2), None, "it has been replaced");

    for number in [2, 4] {
        fleet.view.members.remove(&node(number));
        fleet.view.machines.remove(&request_id(number));
    }
    fleet.view.vacancies.insert(node(2), vacancy);
    assert_eq!(fleet.setups(), ["web+engine"]);
}

#[test]
fn stand_in_gets_an_engine_only_with_consent_and_its_successor_gets_everything() {
    let mut fleet = with_spares().lose(2, "hardened", true, 100);
    fleet.view.sources.spare_hosts.clear();
    fleet.install(1, "docker");
    assert_eq!(fleet.setups(), ["headless"]);

    fleet.default_rule().privileged = Some(true);
    assert_eq!(fleet.setups(), ["docker"]);

    fleet.add_stand_in(4);
    fleet.record(4).lifecycle.replaces = Some(node(2));
    fleet.add_spare("attic", SpareState::Free);
    assert_eq!(fleet.setups(), ["hardened+engine"]);
}

#[test]
fn source_that_can_provide_the_engine_is_preferred() {
    let mut fleet = with_spares().lose(2, "headless", true, 100);
    fleet.view.sources.unsupported.insert("local".to_owned(), ["docker".to_owned()].into());
    fleet.install(1, "local");
    assert_eq!(fleet.origins(), ["attic"]);

    fleet.member(1).has_engine = true;
    assert_eq!(fleet.origins(), ["local"]);
    assert_eq!(fleet.setups(), ["headless"], "it uses the engine of its host");
}
