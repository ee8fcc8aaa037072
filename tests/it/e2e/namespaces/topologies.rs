//! Tests clusters in networks of a given topology, in which most members cannot reach each other
//! directly.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::text;
use crate::support::namespace::Shape;
use crate::support::run::Invocation;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// How long it may take until a command runs on a member behind a dead link, even on a busy host.
/// The simulation in `mesh` measures how long new routes take.
const DETOUR_LIMIT: Duration = Duration::from_secs(15);

/// Members `m0`, `m1`, ... in the namespaces of a shape.
struct Cluster<'a> {
    sandbox: &'a Sandbox,
    shape: Shape,
    homes: Vec<PathBuf>,
}

impl<'a> Cluster<'a> {
    /// Starts `count` members that are connected as in `pairs`. Each member joins through its
    /// neighbour in the first pair that has the member as its second element.
    fn new(sandbox: &'a Sandbox, count: usize, pairs: &[(usize, usize)]) -> Self {
        Self::with_mesh_settings(sandbox, count, pairs, &[])
    }

    /// Like [`Self::new`], but `mesh_settings` has the `mesh` configuration of some members.
    fn with_mesh_settings(
        sandbox: &'a Sandbox,
        count: usize,
        pairs: &[(usize, usize)],
        mesh_settings: &[(usize, Value)],
    ) -> Self {
        let shape = Shape::new(sandbox, count, pairs);
        let raptor = env!("CARGO_BIN_EXE_raptor");
        shape.space(0).enter(sandbox, raptor).args(["spawn", "--name", "m0"]).success();
        let homes = vec![sandbox.machine("m0")];
        let mut cluster = Self { sandbox, shape, homes };
        for index in 1..count {
            let host = pairs.iter().find(|pair| pair.1 == index).unwrap().0;
            let ticket = cluster.raptor_at(host, &["ticket", "create"]).success().stdout;
            let home = sandbox.path().join(format!("m{index}"));
            std::fs::create_dir(&home).unwrap();
            for (_, config) in mesh_settings.iter().filter(|(which, _)| *which == index) {
                let file = home.join("mutable_config.json");
                std::fs::write(file, json!({ "mesh": config }).to_string()).unwrap();
            }
            // Use a separate UTS namespace too, so that members have their own host names.
            let named = "echo \"$0\" > /proc/sys/kernel/hostname && exec \"$@\"";
            let enter = cluster.shape.space(index).enter(sandbox, "unshare");
            let enter = enter.args(["-u", "sh", "-c", named, &format!("m{index}"), raptor]);
            enter.arg("--home").arg(&home).args(["join", "-"]).stdin(ticket).success();
            cluster.homes.push(home);
        }
        cluster.wait_for_all();
        cluster
    }

    /// Returns a raptor command that uses the agent of member `index`.
    fn raptor_at(&self, index: usize, arguments: &[&str]) -> Invocation {
        self.sandbox.raptor(["--home", self.homes[index].to_str().unwrap()]).args(arguments)
    }

    /// Returns the members as member `index` sees them.
    fn members(&self, index: usize) -> Vec<Value> {
        let run = self.raptor_at(index, &["-o", "json", "members"]).success();
        run.stdout_json().as_array().cloned().unwrap_or_default()
    }

    fn wait_for_all(&self) {
        for index in 0..self.homes.len() {
            self.wait_for_status(index, &|_| "alive");
        }
    }

    /// Waits until member `index` reports the expected status for all others.
    fn wait_for_status(&self, index: usize, expected: &dyn Fn(usize) -> &'static str) {
        wait_until(CONVERGENCE_LIMIT, &format!("m{index} sees who lives"), || {
            let members = self.members(index);
            let is_expected = (0..self.homes.len()).all(|other| {
                let name = format!("m{other}");
                members.iter().any(|row| row["name"] == name && row["status"] == expected(other))
            });
            if is_expected { Ok(()) } else { Err(format!("{members:?}")) }
        });
    }

    /// Runs a command on `to` through the agent of `from`, and returns how long it took.
    fn run_on(&self, from: usize, to: usize) -> Result<Duration, String> {
        let begun = Instant::now();
        let on = format!("name=m{to}");
        let hostname = "/proc/sys/kernel/hostname";
        let run =
            self.raptor_at(from, &["exec", "--timeout", "5s", "--on", &on, "--", "cat", hostname]);
        let run = run.run();
        // The first member has no UTS namespace of its own, so its host name is unknown.
        let expected = if to == 0 { "m0: ".to_owned() } else { format!("m{to}: m{to}\n") };
        let ran = run.stdout.contains(&expected);
        if ran { Ok(begun.elapsed()) } else { Err(format!("{run:?}")) }
    }

    /// Sets a value on one member and waits until another has it.
    fn write_through(&self, from: usize, to: usize, name: &str) {
        let path = format!("server_types.{name}.modules");
        self.raptor_at(from, &["config", "set", &path, "[]"]).success();
        self.wait_for_value(to, name);
    }

    fn wait_for_value(&self, index: usize, name: &str) {
        wait_until(CONVERGENCE_LIMIT, &format!("{name} on m{index}"), || {
            let run = self.raptor_at(index, &["config", "get", "--layer", "document"]).success();
            let found = run.stdout_json()["server_types"][name]["modules"].clone();
            if found == json!([]) { Ok(()) } else { Err(found.to_string()) }
        });
    }

    /// Waits for a route from `from` to `to`, and returns its first hop.
    fn via(&self, from: usize, to: usize) -> String {
        let name = format!("m{to}");
        wait_until(CONVERGENCE_LIMIT, &format!("a way from m{from} to {name}"), || {
            let members = self.members(from);
            let row = members.iter().find(|row| row["name"] == name && !row["via"].is_null());
            row.map(|row| text(&row["via"])).ok_or(format!("{members:?}"))
        })
    }

    /// Waits until the route starts with `first_hop`. If there are two paths, one slow probe can
    /// change the route for a moment.
    fn wait_for_route(&self, from: usize, to: usize, first_hop: usize) {
        wait_until(DETOUR_LIMIT, &format!("a route through m{first_hop}"), || {
            let via = self.via(from, to);
            if via == format!("m{first_hop}") { Ok(()) } else { Err(via) }
        });
    }

    fn swallow_both_ways(&self, one: usize, other: usize) {
        self.shape.swallow(self.sandbox, one, other);
        self.shape.swallow(self.sandbox, other, one);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn a_chain_of_five_members_recovers_from_a_partition() {
    let sandbox = Sandbox::new();
    let cluster = Cluster::new(&sandbox, 5, &[(0, 1), (1, 2), (2, 3), (3, 4)]);
    assert_eq!(cluster.via(0, 4), "m1");
    assert_eq!(cluster.via(4, 0), "m3");
    cluster.run_on(0, 4).unwrap();
    cluster.run_on(4, 0).unwrap();
    cluster.write_through(0, 4, "there");
    cluster.write_through(4, 0, "back");

    cluster.swallow_both_ways(1, 2);
    cluster.wait_for_status(0, &|other| if other < 2 { "alive" } else { "failed" });
    cluster.wait_for_status(4, &|other| if other < 2 { "failed" } else { "alive" });
    cluster.write_through(0, 1, "left");
    cluster.write_through(4, 2, "right");
    cluster.run_on(2, 4).unwrap();

    cluster.shape.restore(&sandbox, 1, 2);
    cluster.shape.restore(&sandbox, 2, 1);
    cluster.wait_for_all();
    for index in 0..5 {
        cluster.wait_for_value(index, "left");
        cluster.wait_for_value(index, "right");
    }
    cluster.run_on(0, 4).unwrap();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn members_with_restricted_link_modes_are_reached_through_others() {
    let sandbox = Sandbox::new();
    let cables = [(0, 1), (0, 2), (1, 2), (0, 3), (1, 3), (2, 3)];
    let mesh_settings =
        [(2, json!({"link_mode": "leaf", "parent": "m1"})), (3, json!({"link_mode": "outbound"}))];
    // All members are connected directly. The leaf joins through a member that is not its parent.
    let cluster = Cluster::with_mesh_settings(&sandbox, 4, &cables, &mesh_settings);
    let mesh = |index: usize| {
        cluster.raptor_at(index, &["-o", "json", "net", "links"]).success().stdout_json()
    };
    let links = |index: usize| {
        let view = mesh(index);
        let links = view["links"].as_array().unwrap().iter();
        links.map(|link| text(&link["node"])).collect::<Vec<_>>()
    };
    for (index, expected) in [(2, vec!["m1"]), (3, vec!["m0", "m1"]), (0, vec!["m1", "m3"])] {
        wait_until(CONVERGENCE_LIMIT, &format!("the links of m{index}"), || {
            let found = links(index);
            if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
        });
    }
    // Routes depend on measured latency, so on a busy host the path to the parent may lead through
    // m3.
    assert!(["m1", "m3"].contains(&cluster.via(0, 2).as_str()));
    assert!(["m0", "m1"].contains(&cluster.via(2, 3).as_str()));
    cluster.run_on(0, 2).unwrap();
    cluster.run_on(2, 3).unwrap();
    cluster.run_on(3, 2).unwrap();
    cluster.write_through(2, 3, "pinned");
    let view = mesh(2);
    assert_eq!((&view["link_mode"], &view["parent"]), (&json!("leaf"), &json!("m1")));
    let shown = cluster.raptor_at(0, &["-o", "wide", "net", "links"]).success().stdout;
    assert!(shown.contains("leaf: it only links to its parent; best path through m"), "{shown}");
    let set = cluster.raptor_at(0, &["config", "set", "mesh.link_mode", "\"outbound\""]).run();
    set.status(1).stderr_contains("mesh.link_mode is a per-machine setting");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn traffic_avoids_a_link_that_drops_packets() {
    let sandbox = Sandbox::new();
    let cluster = Cluster::new(&sandbox, 4, &[(0, 1), (1, 2), (0, 3), (2, 3)]);
    cluster.run_on(0, 2).unwrap();
    let middle = cluster.via(0, 2);
    let middle: usize = middle.trim_start_matches('m').parse().unwrap();
    let other = 4 - middle;
    // First the far link of the current path fails in one direction. Then the near link of the
    // other path fails in both directions.
    cluster.shape.swallow(&sandbox, middle, 2);
    let begun = Instant::now();
    wait_until(DETOUR_LIMIT, "a program runs behind the dead cable", || cluster.run_on(0, 2));
    println!("one way: a program ran after {:?}", begun.elapsed());
    cluster.wait_for_route(0, 2, other);

    cluster.shape.restore(&sandbox, middle, 2);
    cluster.wait_for_all();
    // The detour has kept all members alive, so wait for the link itself. Otherwise, the time for
    // the next detour would include reconnecting this link.
    wait_until(CONVERGENCE_LIMIT, "the link on the mended cable", || {
        let mesh =
            cluster.raptor_at(middle, &["-o", "json", "net", "links"]).success().stdout_json();
        let is_back = mesh["links"].as_array().unwrap().iter().any(|link| link["node"] == "m2");
        if is_back { Ok(()) } else { Err(mesh) }
    });
    cluster.swallow_both_ways(0, other);
    let begun = Instant::now();
    wait_until(DETOUR_LIMIT, "a program runs behind the dead cable", || cluster.run_on(0, 2));
    println!("both ways: a program ran after {:?}", begun.elapsed());
    cluster.wait_for_route(0, 2, middle);
    cluster.write_through(0, 2, "around");
}
