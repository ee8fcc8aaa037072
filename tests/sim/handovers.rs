//! Generates short random histories in which a role passes from one member or task to another: the
//! coordinator, the owner of a volume, or the task that gets the traffic.
//!
//! These races need several steps to succeed in a row. That is rare among the overlapping faults of
//! [`crate::generator`], so each history here starts from a healthy cluster.

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::history::History;
use crate::workload::App;

struct Generator {
    rng: Xoshiro256PlusPlus,
    history: History,
}

/// Returns a history in which the coordinator misses commands, and returns with its old document.
pub fn outdated_coordinator(seed: u64) -> History {
    let mut generator = Generator::new(seed, &[App::Web, App::Db]);
    for _ in 0..2 {
        generator.absent_coordinator();
    }
    generator.history
}

/// Returns a history in which one part of several members is slow during rolling updates.
pub fn slow_rollouts(seed: u64) -> History {
    let mut generator = Generator::new(seed, &[App::Web, App::Web, App::Shop, App::Tool]);
    for _ in 0..2 {
        generator.slow_rollout();
    }
    generator.history
}

/// Returns a history in which a volume has several owners in turn, and is recovered.
pub fn changing_owners(seed: u64) -> History {
    let mut generator = Generator::new(seed, &[App::Db]);
    generator.push("let owner = host-of-db");
    if generator.rng.random() {
        generator.move_there_and_back();
    } else {
        generator.move_on_both_sides();
    }
    generator.history
}

impl Generator {
    /// Starts a history with one of `apps`.
    fn new(seed: u64, apps: &[App]) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let apps = vec![*apps.choose(&mut rng).unwrap()];
        let steps = vec!["allow-misses".to_owned()];
        Self { rng, history: History { seed, members: 4, apps, steps } }
    }

    fn absent_coordinator(&mut self) {
        let absence = self.choose(&["partition", "suspend-agent"]);
        self.push(format!("{absence} coordinator for 2m"));
        self.wait(5000, 10_000);

        if self.history.apps[0].has_volume() {
            // The recovery is rejected unless the coordinator is the owner.
            self.run("on after-victim recover db");
            self.run("on after-victim move db bystander-of-db");
        } else if self.rng.random() {
            self.run(format!("on after-victim deploy web v{}", self.history.steps.len()));
        } else {
            let replicas = self.rng.random_range(1..=4);
            self.run(format!("on after-victim scale web {replicas}"));
        }

        self.wait(5000, 12_000);
        self.push("heal");
        if self.rng.random_ratio(3, 4) {
            // The member then hears from the others before it has stored their writes.
            self.push("slow-disk victim for 10s");
        }
        self.push("wait 12s");
    }

    fn slow_rollout(&mut self) {
        let fault = self.choose(&["slow-gateway", "slow-gateway", "slow-disk", "slow-streams"]);
        for machine in 1..=self.history.members {
            if self.rng.random_ratio(3, 4) {
                self.push(format!("{fault} m{machine} for 30s"));
            }
        }

        let operator = self.rng.random_range(1..=self.history.members);
        let app = self.history.apps[0].name();
        self.run(format!("on m{operator} deploy {app} v{}", self.history.steps.len()));
        self.push("heal");
        self.wait(0, 5000);
    }

    /// The first owner gets the volume back, and is lost at about the time of its first snapshot.
    fn move_there_and_back(&mut self) {
        let target = self.choose(&["standby-of-db", "bystander-of-db", "after-standby-of-db"]);
        self.run(format!("on owner move db {target}"));
        self.wait(2000, 15_000);

        if self.rng.random() {
            self.push("fail-snapshots owner for 2m");
        }
        self.push("on owner move db owner");
        self.push("wait-for created");
        self.wait(0, 600);

        let loss = self.choose(&["power-cut", "kill-agent", "partition"]);
        self.push(format!("{loss} owner for 2m"));
        self.wait(8000, 12_000);
        self.run("on after-owner recover db");
    }

    /// Each side of a partition has two members, and moves the volume between them.
    fn move_on_both_sides(&mut self) {
        self.push("let standby = standby-of-db");
        self.push("partition standby for 3m");
        self.push("let companion = bystander-of-db");
        self.push("partition companion for 3m");
        self.wait(5000, 10_000);
        // An idle volume has the same content in several places.
        if self.rng.random_ratio(3, 4) {
            self.push("pause-writes");
        }

        self.run("on owner move db bystander-of-db");
        self.run("on standby recover db");
        // The side with more changes of the owner wins the merge.
        let moves = self.rng.random_range(0..=2);
        for target in &["companion", "standby"][..moves] {
            self.run(format!("on standby move db {target}"));
        }
    }

    /// Adds a command, and waits until it has exited.
    fn run(&mut self, command: impl Into<String>) {
        self.push(command);
        self.push("await-commands");
    }

    fn wait(&mut self, millis_min: u64, millis_max: u64) {
        let millis = self.rng.random_range(millis_min..millis_max);
        self.push(format!("wait {millis}ms"));
    }

    fn push(&mut self, step: impl Into<String>) {
        self.history.steps.push(step.into());
    }

    fn choose(&mut self, options: &[&'static str]) -> &'static str {
        options.choose(&mut self.rng).unwrap()
    }
}
