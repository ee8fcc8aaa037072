//! Tests of where published ports are open, and when a deploy asks for consent.

use raptor_model::ServiceSpec;
use raptor_model::identity::testing::key;
use raptor_model::service::Replicas;
use serde_json::{Value, json};

use super::*;

const NONE: [&str; 0] = [];

/// A cluster with a service `db` that publishes one port. At first it runs on `nas`, which is
/// behind a router.
struct World {
    record: AppRecord,
    old: Option<AppSpec>,
    spec: AppSpec,
    members: BTreeMap<NodeId, MemberNetwork>,
}

impl World {
    fn new(mut port: Value) -> Self {
        port["target"] = json!(5432);
        let ports = vec![serde_json::from_value(port).unwrap()];
        let services = [("db".into(), ServiceSpec { ports, ..ServiceSpec::default() })].into();
        let record = AppRecord::default();
        let spec = AppSpec { services, ..AppSpec::default() };
        let mut world = Self { record, old: None, spec, members: BTreeMap::new() };
        world.join("nas", "192.168.1.2");
        world.place("nas");
        world
    }

    fn id(name: &str) -> NodeId {
        key(name.bytes().map(u64::from).sum()).node_id()
    }

    /// Adds a member with this address, or adds the address if the member exists.
    fn join(&mut self, name: &str, address: &str) {
        let network = self.members.entry(Self::id(name)).or_default();
        name.clone_into(&mut network.name);
        network.is_local = name == "laptop";
        network.addresses.insert(address.parse().unwrap());
    }

    fn place(&mut self, name: &str) {
        self.record.observed.nodes.insert("db".into(), [Self::id(name)].into());
    }

    /// Deploys the app, consents to all public ports, and returns the questions that the deploy has
    /// asked.
    fn deploy(&mut self, can_ask: bool) -> Vec<String> {
        let plan =
            plan_exposure(&self.record, self.old.as_ref(), &self.spec, &self.members, can_ask);
        for ((service, node), consent) in plan.consents {
            self.record.intent.public_ports.entry(service).or_default().insert(node, consent);
        }
        self.old = Some(self.spec.clone());
        assert_eq!(plan.open["db"], self.open(), "the plan is what the members do");
        plan.questions
    }

    fn open(&self) -> Vec<OpenPorts> {
        let port = &self.spec.services["db"].ports[0];
        let members = self
            .members
            .iter()
            .filter(|(_, network)| port.host_ip.is_none_or(|ip| network.can_listen_on(ip)));
        summarise_open_ports(members.map(|(node, network)| {
            (ExposureContext::of(&self.record, &"db".into(), *node, network), port)
        }))
    }

    fn lines(&self) -> Vec<String> {
        self.open().iter().map(ToString::to_string).collect()
    }

    fn waiting(&self) -> Vec<String> {
        self.open()
            .into_iter()
            .filter(|ports| ports.awaits_consent)
            .flat_map(|ports| ports.members)
            .collect()
    }
}

#[test]
fn deploy_asks_once_about_public_members_that_do_not_run_the_service() {
    let mut world = World::new(json!({"published": 5432}));
    world.join("laptop", "2001:db8::7");
    world.join("pi", "192.168.1.3");
    world.join("vps", "203.0.113.5");
    assert_eq!(world.deploy(false), ["db 5432/tcp on vps (203.0.113.5)"]);
    assert_eq!(
        world.lines(),
        [
            "5432/tcp on laptop: loopback only",
            "5432/tcp on pi: private networks only",
            "5432/tcp on nas, vps (203.0.113.5): open to all",
        ]
    );
    assert_eq!(world.deploy(false), NONE);
    world.spec.services.get_mut("db").unwrap().ports[0].target = 5433;
    assert_eq!(world.deploy(false), NONE, "clients see the same port");
    world.spec.services.get_mut("db").unwrap().ports[0].published = Some(5433);
    assert_eq!(world.deploy(false).len(), 1);
}

#[test]
fn public_member_that_runs_the_service_opens_as_under_compose() {
    let mut world = World::new(json!({"published": 5432}));
    world.join("nas", "203.0.113.2");
    assert_eq!(world.deploy(false), NONE);
    assert_eq!(world.lines(), ["5432/tcp on nas (203.0.113.2): open to all"]);
}

#[test]
fn later_member_stays_closed_even_if_the_service_moves_there() {
    let mut world = World::new(json!({"published": 5432}));
    assert_eq!(world.deploy(true), NONE);
    world.join("vps", "203.0.113.5");
    assert_eq!(world.waiting(), ["vps"]);
    world.join("nas", "198.51.100.2");
    assert_eq!(world.waiting(), ["vps"], "a port that the router forwards goes on working");
    world.place("vps");
    assert_eq!(world.waiting(), ["nas", "vps"]);
    assert_eq!(world.deploy(true), ["db 5432/tcp on nas, vps (198.51.100.2, 203.0.113.5)"]);
    assert_eq!(world.waiting(), NONE);
}

#[test]
fn member_at_a_provider_keeps_its_neighbours_from_a_service_that_runs_elsewhere() {
    let mut world = World::new(json!({"published": 5432}));
    assert_eq!(world.deploy(true), NONE);
    world.join("pi", "192.168.1.3");
    world.join("pi", "100.64.0.3");
    world.join("shared", "100.64.0.4");
    world.join("vps", "10.0.0.5");
    world.join("vps", "203.0.113.5");
    assert_eq!(
        world.lines(),
        [
            "5432/tcp on shared: mesh only",
            "5432/tcp on vps (203.0.113.5): mesh only",
            "5432/tcp on pi: private networks only",
            "5432/tcp on nas: open to all",
        ]
    );
}

#[test]
fn private_host_name_needs_consent_everywhere_and_a_public_one_nowhere() {
    let mut world = World::new(json!({"http": {"host": "admin.home.arpa", "https": true}}));
    assert_eq!(world.deploy(true), NONE);
    assert_eq!(world.lines(), ["https://admin.home.arpa on nas: private networks only"]);
    world.join("nas", "203.0.113.2");
    assert_eq!(world.deploy(false), NONE);
    assert_eq!(world.waiting(), ["nas"]);
    assert_eq!(world.deploy(true), ["db https://admin.home.arpa on nas (203.0.113.2)"]);
    assert_eq!(world.waiting(), NONE);

    let mut world = World::new(json!({"http": {"host": "example.org"}}));
    world.join("vps", "203.0.113.5");
    assert_eq!(world.lines(), ["http://example.org on nas, vps (203.0.113.5): open to all"]);
}

#[test]
fn limits_in_the_file_leave_nothing_to_ask() {
    for (mut port, expected) in [
        (json!({"host_ip": "127.0.0.1"}), "laptop, nas, vps: loopback only"),
        (json!({"host_ip": "192.168.1.2"}), "nas: open to all, at 192.168.1.2"),
        (json!({"limits": {"members": ["nas"]}}), "nas: open to all"),
        (json!({"limits": {"is_host_mode": true}}), "nas: open to all"),
        (json!({"limits": {"scope": "mesh"}}), "laptop, nas, vps: mesh only"),
        (json!({"limits": {"scope": "private"}}), "laptop, nas, vps: private networks only"),
        (json!({"limits": {"scope": "public"}}), "laptop, nas, vps (2001:db8::5): open to all"),
    ] {
        port["published"] = json!(5432);
        let mut world = World::new(port);
        world.join("laptop", "192.168.1.7");
        world.join("vps", "2001:db8::5");
        assert_eq!(world.deploy(true), NONE, "{expected}");
        assert_eq!(world.lines(), [format!("5432/tcp on {expected}")]);
    }
    let mut world = World::new(json!({"host_ip": "0.0.0.0"}));
    world.join("vps", "2001:db8::5");
    assert_eq!(world.deploy(true), NONE);
}

#[test]
fn port_of_another_app_is_taken_where_both_need_one_socket() {
    let app = |name: &str, port: &Value| {
        let mut port = port.clone();
        port.as_object_mut().unwrap().entry("published").or_insert(json!(80));
        AppSpec { name: name.into(), ..World::new(port).spec }
    };
    let at = |ip| json!({"host_ip": ip});
    let on = |member| json!({"limits": {"members": [member]}});
    let plain = json!({});
    let http = json!({"http": {"host": "a"}});
    let with_task = json!({"limits": {"is_host_mode": true}});
    for (one, other, is_taken) in [
        (&plain, &plain, true),
        (&plain, &json!({"published": 81}), false),
        (&plain, &json!({"protocol": "udp"}), false),
        (&plain, &at("127.0.0.1"), true),
        (&at("0.0.0.0"), &at("10.0.0.1"), true),
        (&at("0.0.0.0"), &at("::"), false),
        (&at("10.0.0.2"), &at("10.0.0.1"), false),
        (&plain, &on("a"), true),
        (&on("a"), &on("a"), true),
        (&on("a"), &on("b"), false),
        (&on("a"), &at("10.0.0.1"), false),
        (&plain, &with_task, true),
        (&with_task, &with_task, false),
        (&plain, &http, true),
        (&http, &http, false),
    ] {
        for (one, other) in [(one, other), (other, one)] {
            let new = app("new", one);
            let first = app("first", other);
            let found = find_port_conflict(None, &new, &[&first, &new]);
            assert_eq!(found.is_some(), is_taken, "{one} {other}");
            assert_eq!(find_port_conflict(Some(&new), &new, &[&first]), None);

            // The same rules apply to two services of one app.
            let mut both = new.clone();
            let mut second = first.services.values().next().unwrap().clone();
            both.services.insert("second".into(), second.clone());
            assert_eq!(find_duplicate_port(&both).is_some(), is_taken, "{one} {other}");

            second.replicas = Replicas::Count(0);
            both.services.insert("second".into(), second);
            assert_eq!(find_duplicate_port(&both).is_some(), is_taken, "{one} {other}");
        }
    }
}
