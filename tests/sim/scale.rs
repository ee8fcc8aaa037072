//! Measures the work that each kind of change causes in a large cluster. `docs/figures.md` has the
//! results.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use raptor_model::Status;
use serde_json::{Map, json};

use crate::invariants::{Invariant, Verdict};
use crate::run::STACK_BYTES;
use crate::timeline::Timeline;
use crate::world::World;

/// Each app has at least this many services. Beyond [`APPS_MAX`] apps, the apps grow instead.
const SERVICES_PER_APP_MIN: usize = 20;
const APPS_MAX: usize = 20;

/// The simulated time within which each change must have its effect.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a measurement continues after a change has taken effect, so that the last members learn
/// of the change.
const SETTLING_TIME: Duration = Duration::from_secs(5);

struct Size {
    members: usize,
    services: usize,
}

impl Size {
    fn from_environment() -> Self {
        let text = env::var("SCALE").unwrap_or_else(|_| "6x40".to_owned());
        let size = text.split_once('x').and_then(|(members, services)| {
            Some(Self { members: members.parse().ok()?, services: services.parse().ok()? })
        });
        size.expect("SCALE must be members and services, such as 500x2000")
    }

    fn services_per_app(&self) -> usize {
        (self.services / APPS_MAX).max(SERVICES_PER_APP_MIN)
    }
}

struct Cluster<'a> {
    world: World,
    directory: &'a Path,
    size: &'a Size,
    /// The version that each service must run, by `APP/SERVICE`. A second entry would be a
    /// duplicate task.
    wanted: BTreeMap<String, Vec<String>>,
}

impl Cluster<'_> {
    /// Makes a change, waits for its effect, and prints the work of all members in that time.
    fn measure(&mut self, title: &str, change: impl FnOnce(&mut Self) -> Verdict) -> Verdict {
        let real_start = Instant::now();
        let start = self.world.now;
        let datagrams_before = self.world.network.sent;
        let bytes_before = self.world.network.sent_bytes;

        change(self)?;
        self.wait_until("exactly the wanted tasks", |cluster| {
            Ok(cluster.running() == cluster.wanted)
        })?;
        let seconds = self.world.now.saturating_sub(start).as_secs_f64();
        self.world.wait(SETTLING_TIME)?;

        let datagrams = self.world.network.sent - datagrams_before;
        let kilobytes = (self.world.network.sent_bytes - bytes_before) / 1000;
        let cpu_seconds = real_start.elapsed().as_secs_f64();
        println!("{title:<24}{seconds:>12.1}{datagrams:>12}{kilobytes:>12}{cpu_seconds:>12.1}");
        Ok(())
    }

    fn wait_until(&mut self, what: &str, holds: impl Fn(&mut Self) -> Verdict<bool>) -> Verdict {
        let deadline = self.world.now + CHANGE_TIMEOUT;
        while !holds(self)? {
            if self.world.now >= deadline {
                return Invariant::Convergence.violated(format!("waited in vain for {what}"));
            }
            self.world.wait(Duration::from_millis(500))?;
        }
        Ok(())
    }

    /// Returns the versions of the running tasks of each service.
    fn running(&self) -> BTreeMap<String, Vec<String>> {
        let mut versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for machine in &self.world.machines {
            for task in machine.engine().running() {
                let name = format!("{}/{}", task.spec.id.app(), task.spec.id.service());
                let command = task.spec.service.command.as_ref().unwrap();
                versions.entry(name).or_default().push(command[1].clone());
            }
        }
        versions
    }

    fn form(&mut self, member_count: usize) -> Verdict {
        self.world.admit_machine()?.install();
        self.world.wait(Duration::from_secs(1))?;

        // All agents start at once. Otherwise each of them would see every later member join.
        let mut machines = Vec::new();
        for _ in 1..member_count {
            machines.push(self.world.admit_machine()?);
        }
        for machine in machines {
            machine.install();
        }

        self.wait_until("all members", |cluster| {
            let members = cluster.world.ask(0, async |api| api.members().await)?.unwrap();
            Ok(members.iter().all(|member| member.status == Status::Alive))
        })?;
        // The members are still choosing their neighbours.
        self.world.wait(Duration::from_secs(20))
    }

    /// Starts the deploy of an app whose first service has `version`.
    fn start_deploy(&mut self, app: usize, version: &str) -> Verdict {
        let mut services = Map::new();
        for number in 0..self.size.services_per_app() {
            let version = if number == 0 { version } else { "v0" };
            // Pass the version as an argument, because environment variables are encrypted for
            // every member. Hundreds of copies of such a document would not fit into the memory of
            // one host.
            let provider = json!({"type": "process", "options": {"command": ["serve", version]}});
            services.insert(format!("s{number}"), json!({"provider": provider}));
            self.wanted.insert(format!("app{app}/s{number}"), vec![version.to_owned()]);
        }

        let file = self.directory.join(format!("projects/app{app}/compose.yaml"));
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, json!({"services": services}).to_string()).unwrap();
        self.world.perform(&format!("on m1 raptor deploy --file={}", file.display()))
    }

    fn expect_all_commands_to_succeed(&mut self) -> Verdict {
        self.world.await_commands()?;
        match self.world.commands.iter().find(|command| !command.has_succeeded()) {
            Some(command) => Invariant::Expectation.violated(format!(
                "`{}` has failed: {:?}",
                command.operation.arguments(),
                command.output.as_ref().map(|output| &output.stderr)
            )),
            None => Ok(()),
        }
    }

    /// Cuts the power of the `count` members with the most tasks.
    fn kill_busiest(&mut self, count: usize) -> Verdict {
        let mut machines = self.world.machines.clone();
        machines.sort_by_key(|machine| machine.engine().running().count());
        for machine in machines.iter().rev().take(count) {
            self.world.perform(&format!("power-cut {} for ever", machine.name))?;
        }
        Ok(())
    }
}

fn measure_changes(size: &Size, directory: &Path) -> Verdict {
    let mut world = World::new(1, directory, Timeline::default());
    world.is_checked = false;
    let mut cluster = Cluster { world, directory, size, wanted: BTreeMap::new() };

    println!("{:<24}{:>12}{:>12}{:>12}{:>12}", "change", "simulated s", "datagrams", "kB", "CPU s");
    cluster.measure("start of all members", |cluster| cluster.form(size.members))?;
    cluster.measure("deploy of all apps", |cluster| {
        for app in 0..size.services.div_ceil(size.services_per_app()) {
            cluster.start_deploy(app, "v0")?;
            cluster.world.wait(Duration::from_millis(200))?;
        }
        cluster.expect_all_commands_to_succeed()
    })?;

    // Agents poll new tasks for 30 s.
    cluster.world.wait(Duration::from_secs(30))?;
    cluster.measure("none", |_| Ok(()))?;
    cluster.measure("unrelated write", |cluster| {
        cluster.world.perform("on m1 set-config note")?;
        cluster.expect_all_commands_to_succeed()
    })?;
    cluster.measure("update of one service", |cluster| {
        cluster.start_deploy(0, "v1")?;
        cluster.expect_all_commands_to_succeed()
    })?;

    let deaths = (size.members / 3).min(10);
    cluster.measure(&format!("death of {deaths} members"), |cluster| cluster.kill_busiest(deaths))
}

/// `SCALE=500x2000` sets the numbers of members and services.
#[test]
fn every_change_settles_in_a_cluster_of_many_services() {
    let size = Size::from_environment();
    let directory = tempfile::tempdir().unwrap();

    let verdict = thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(STACK_BYTES);
        thread.spawn_scoped(scope, || measure_changes(&size, directory.path())).unwrap().join()
    });
    if let Err(violation) = verdict.unwrap() {
        panic!("{violation}");
    }
}
