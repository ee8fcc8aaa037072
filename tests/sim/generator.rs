//! Turns a seed into a random history.
//!
//! A history consists of a few episodes. An episode is a pattern that tends to provoke races,
//! filled with random commands, faults and victims. Each history uses only some apps and
//! operations, so that they interact often (Groce et al., "Swarm Testing", 2012).

use std::collections::BTreeSet;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::history::History;
use crate::workload::App;
use crate::{handovers, succession, topology};

// A name that appears several times is more likely.
const STATELESS_OPERATIONS: &[&str] = &[
    "deploy deploy deploy-crashing rollback",
    "deploy scale scale",
    "stop start",
    "deploy remove",
    "deploy restart move drain undrain evict",
    "deploy deploy-crashing scale stop start restart rollback remove move drain evict set-config set-secret status",
];
const DATA_OPERATIONS: &[&str] = &[
    "move move move recover",
    "move recover",
    "deploy deploy-crashing deploy-crashing",
    "deploy remove",
    "move drain undrain evict evict force-evict",
    "deploy deploy-crashing stop start restart rollback remove move recover drain evict set-config status",
];
const ROLLOUTS: &str =
    "deploy deploy deploy deploy deploy-crashing deploy-crashing deploy-crashing remove";
const SECRET_OPERATIONS: &str =
    "replace-recovery-key replace-recovery-key replace-recovery-key set-secret spawn evict";
const FLEET_OPERATIONS: &str = "resize resize spawn destroy destroy prune move set-secret status";

/// The faults during which a member misses what the others do.
const ABSENCES: &str =
    "kill-agent suspend-agent suspend-agent power-cut partition partition partition";
/// The faults that delay or break a step in the life of a task.
const TASK_FAULTS: &str = "hang-engine hang-engine hang-engine hang-gateway slow-gateway slow-gateway slow-streams slow-disk stall-agent stall-agent";
const RESTARTS: &str = "kill-agent restart-agent";
const OTHER_FAULTS: &str =
    "cut-link flaky-network full-disk kill-copiers wrong-clock crash-tasks kill-commands";
const FLEET_FAULTS: &str = "flaky-cloud flaky-cloud power-cut power-cut kill-commands";

struct Generator {
    rng: Xoshiro256PlusPlus,
    history: History,
    /// The app of the current episode.
    app: App,
    stateless_operations: &'static str,
    data_operations: &'static str,
    /// If set, every episode is a disturbed command, and always uses this fault.
    focus: Option<&'static str>,
    /// The apps that were removed, and not deployed again.
    removed: BTreeSet<App>,
    /// The two members whose direct link is cut, so that they need a relay.
    unlinked: Option<&'static str>,
    /// Whether a rule maintains the size of the cluster.
    has_rule: bool,
    /// How many more faults may last for ever. If every fault healed, a cluster that merely waits
    /// for that would pass.
    lasting_faults_left: u8,
}

pub fn generate(seed: u64) -> History {
    match seed % 16 {
        3 => succession::replacements(seed),
        4 => succession::late_return(seed),
        9 => topology::generate(seed),
        13 => handovers::outdated_coordinator(seed),
        14 => handovers::slow_rollouts(seed),
        15 => handovers::changing_owners(seed),
        _ => mix_episodes(seed),
    }
}

fn mix_episodes(seed: u64) -> History {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let app_count = if rng.random_ratio(1, 5) { 2 } else { 1 };
    let weighted =
        [App::Web, App::Web, App::Shop, App::Tool, App::Db, App::Db, App::Db, App::Queue];
    let mut apps: Vec<App> = weighted.sample(&mut rng, app_count).copied().collect();
    apps.dedup();

    // `failover` needs three members from the start.
    let has_rule = rng.random_ratio(1, 5) && !apps.contains(&App::Queue);
    let members = if has_rule {
        rng.random_range(1..=2)
    } else {
        [3, 3, 3, 3, 3, 4, 4, 5][rng.random_range(0..8)]
    };

    let mut generator = Generator {
        app: apps[0],
        stateless_operations: STATELESS_OPERATIONS.choose(&mut rng).unwrap(),
        data_operations: DATA_OPERATIONS.choose(&mut rng).unwrap(),
        focus: None,
        removed: BTreeSet::new(),
        unlinked: None,
        has_rule,
        lasting_faults_left: if has_rule { 2 } else { 1 },
        history: History { seed, members, apps, steps: Vec::new() },
        rng,
    };
    generator.prepare();

    // After several episodes, a volume rarely has the copy and the spare member that both sides
    // need.
    if generator.app.has_volume() && seed.is_multiple_of(5) {
        generator.volume_conflict();
        return generator.history;
    }
    if generator.app == App::Queue && seed.is_multiple_of(2) {
        generator.unshared_change();
        return generator.history;
    }

    for _ in 0..generator.rng.random_range(3..=4) {
        generator.episode();
    }
    // This comes last, because a later command would hide which side has won.
    if seed % 16 == 11 {
        generator.secret_race();
    } else if generator.rng.random_ratio(1, 4) {
        generator.conflict();
    } else if generator.app.has_volume() && generator.rng.random_ratio(1, 3) {
        generator.volume_conflict();
    } else if generator.rng.random_ratio(1, 8) {
        generator.secret_conflict();
    }
    generator.history
}

impl Generator {
    fn prepare(&mut self) {
        self.push("allow-misses");
        if self.history.seed % 16 == 8 {
            self.push("fast-network");
        }

        if self.has_rule {
            if self.history.seed.is_multiple_of(2) {
                self.push("cloud-reads-disks");
            }
            let size = self.rng.random_range(3..=4);
            self.push(format!("on m1 resize {size}"));
            self.push(format!("await members {size}"));
            // Wait until the new members have the document. Until then, they cannot outlive the
            // others.
            self.push("wait 1s");
        } else if self.rng.random_ratio(1, 5) {
            let pair = self.choose(&["m1 m2", "m2 m3", "m2 m3"]);
            let (left, right) = pair.split_once(' ').unwrap();
            self.unlinked = Some(pair);
            self.lasting_faults_left = 0;
            self.push(format!("cut-link {left} to {right} for ever"));
            self.push(format!("cut-link {right} to {left} for ever"));
            self.push("wait 15s");
        } else if self.rng.random_ratio(1, 3) {
            self.focus = Some(self.word(TASK_FAULTS));
        }
    }

    fn episode(&mut self) {
        self.app = *self.history.apps.choose(&mut self.rng).unwrap();
        if self.removed.contains(&self.app) {
            self.command("deploy", "any");
            self.push("await-commands");
        }

        match self.rng.random_range(0..10) {
            _ if self.focus.is_some() => self.disturbed_command(),
            0..4 if self.app == App::Tool => self.restart(),
            0..2 => self.random_overlap(),
            2..4 => self.disturbed_command(),
            4..7 => self.absence(),
            7 => self.loss(),
            8 if self.app.has_volume() => self.loss(),
            _ => self.restart(),
        }
    }

    /// Adds an episode in which commands and faults overlap freely.
    fn random_overlap(&mut self) {
        for _ in 0..self.rng.random_range(4..10) {
            if self.rng.random() {
                self.operation("any after-victim");
            } else {
                let group = self.choose(&[
                    ABSENCES,
                    TASK_FAULTS,
                    RESTARTS,
                    OTHER_FAULTS,
                    if self.has_rule { FLEET_FAULTS } else { OTHER_FAULTS },
                ]);
                let seconds_max = self.choose(&[5, 15, 40, 120]);
                self.fault(group, "any any coordinator host standby", seconds_max);
            }
            self.pause();
        }
    }

    /// Adds an episode in which faults hit a command just as one of its tasks changes state.
    fn disturbed_command(&mut self) {
        let task_faults = self.focus.unwrap_or(TASK_FAULTS);
        for _ in 0..2 {
            if self.rng.random() {
                self.fault(task_faults, "host host coordinator", 20);
            }
            self.rollout_or_operation("any after-coordinator");

            let event = self.word("created ready ready ready stopping");
            self.push(format!("wait-for {event}"));
            self.wait(200);
            self.fault(task_faults, "there there there coordinator", 20);
            if self.rng.random_ratio(1, 3) {
                self.fault(RESTARTS, "there coordinator coordinator", 10);
            }

            self.push("await-commands");
            self.push("heal");
        }
    }

    /// Adds an episode in which a command runs against an agent that has only just started.
    fn restart(&mut self) {
        if self.unlinked.is_none() {
            self.fault("slow-streams slow-streams slow-disk hang-engine", "host", 60);
        }
        self.fault(RESTARTS, self.unlinked.unwrap_or("host coordinator"), 3);
        self.wait(8000);

        self.rollout_or_operation(self.unlinked.unwrap_or("after-victim"));
        self.push("await-commands");
        self.push("heal");
    }

    /// Adds an episode in which a member is away while commands complete, and returns with an
    /// outdated document.
    fn absence(&mut self) {
        let name = self.word(ABSENCES);
        let victim = self.machine(if self.app.has_volume() {
            "coordinator host standby standby"
        } else {
            "coordinator coordinator host any"
        });
        self.push(format!("{name} {victim} for 2m"));
        self.wait(10_000);
        // An idle volume has the same content in several places.
        if self.app.has_volume() && self.rng.random_ratio(2, 3) {
            self.push("pause-writes");
        }

        if name == "partition" && self.rng.random_ratio(2, 3) {
            self.operation("victim");
            self.push("await-commands");
        }
        for _ in 0..self.rng.random_range(1..=2) {
            self.move_or_operation("after-victim");
            self.push("await-commands");
        }

        if name == "partition" && self.app.has_volume() && self.rng.random_ratio(3, 4) {
            self.command("recover", "victim");
            self.push("await-commands");
        }

        self.wait(12_000);
        self.push("heal");
        if self.rng.random() {
            // The member then hears from the others before it has stored their writes.
            self.push("slow-disk victim for 10s");
        }
        self.wait(12_000);
        if self.app.has_volume() {
            self.push("resume-writes");
        }
    }

    /// Adds an episode in which operators on both sides of a partition contradict each other.
    fn conflict(&mut self) {
        let [first, second] = self.choose(&[
            ["stop", "start"],
            ["stop", "start deploy"],
            ["remove", "deploy"],
            ["remove", "deploy rollback scale"],
            ["deploy scale", "deploy scale"],
        ]);

        self.split("any after-host");
        self.command(first, "victim");
        self.push("await-commands");
        self.command(second, "after-victim");
        self.push("await-commands");
    }

    /// Adds an episode in which each side of a partition gives a volume a different owner.
    fn volume_conflict(&mut self) {
        self.split("standby standby standby host");
        if self.rng.random_ratio(3, 4) {
            self.push("pause-writes");
        }

        if self.rng.random_ratio(2, 3) {
            // A random target is often on the other side, and the move then changes nothing.
            let app = self.app.name();
            self.push(format!("on after-victim move {app} bystander-of-{app}"));
        } else {
            self.command("move recover drain", "after-victim");
        }
        self.push("await-commands");
        self.command("recover", "victim");
        self.push("await-commands");
    }

    /// Adds an episode in which the owner is isolated between a command's checks and its write. The
    /// other members fail over without knowing of that write, and the owner's operator then tries
    /// to evict the standby.
    fn unshared_change(&mut self) {
        self.push("wait 20s");
        self.push("let owner = host-of-queue");
        self.push("let successor = standby-of-queue");

        let command = self.choose(&[
            "remove queue",
            "drain successor",
            "evict successor",
            "evict after-owner",
            "move queue after-owner",
        ]);
        self.push(format!("on owner {command}"));
        self.wait(1200);

        self.push("partition owner for 2m");
        self.push("wait 45s");
        self.push("on owner evict successor");
        self.push("await-commands");
    }

    /// Adds an episode in which one side of a partition replaces a secret, while the other side
    /// changes its readers.
    fn secret_conflict(&mut self) {
        self.command("set-secret", "any");
        self.split("any");

        self.command("set-secret", "victim");
        self.command("spawn evict set-secret", "after-victim");
        self.push("await-commands");
    }

    /// Adds an episode in which several commands change a secret and its readers at once, so that a
    /// command writes after the value that it has read was replaced.
    fn secret_race(&mut self) {
        self.push("heal");
        self.command("set-secret", "any");
        self.push("await-commands");
        self.wait(3000);

        self.fault("slow-disk", "any", 20);
        self.command("set-secret", "victim victim any");
        for _ in 0..self.rng.random_range(1..=2) {
            self.wait(300);
            self.command(SECRET_OPERATIONS, "victim victim any");
        }
        self.push("await-commands");
    }

    /// Heals the faults, waits for all commands, and then isolates one of `victims`.
    fn split(&mut self, victims: &'static str) {
        let victim = self.machine(victims);
        self.push("heal");
        self.push("await-commands");
        self.push(format!("partition {victim} for 3m"));
        self.wait(10_000);
    }

    /// Adds an episode in which a machine is lost just after some commands, before the cluster has
    /// settled.
    fn loss(&mut self) {
        for _ in 0..self.rng.random_range(1..=3) {
            self.pause();
            self.move_or_operation("any");
            self.push("await-commands");
        }

        self.fault("power-cut power-cut kill-agent partition", "host", 120);
        self.push("wait 8s");
        if self.app.has_volume() {
            self.command("recover", "after-victim");
            self.push("await-commands");
        }
        if self.rng.random_ratio(1, 4) {
            self.push("on after-victim force-evict victim");
            self.push("await-commands");
        }
    }

    fn move_or_operation(&mut self, operators: &'static str) {
        if self.app.has_volume() && self.rng.random() {
            self.command("move", operators);
        } else {
            self.operation(operators);
        }
    }

    fn rollout_or_operation(&mut self, operators: &'static str) {
        if self.rng.random_ratio(3, 4) && !self.has_rule {
            self.command(ROLLOUTS, operators);
        } else {
            self.operation(operators);
        }
    }

    /// Starts one of the commands that this history has chosen.
    fn operation(&mut self, operators: &'static str) {
        let names = if self.has_rule && self.rng.random_ratio(3, 4) {
            FLEET_OPERATIONS
        } else if self.app.has_volume() {
            self.data_operations
        } else {
            self.stateless_operations
        };
        self.command(names, operators);
    }

    /// Starts one of the commands `names` on one of `operators`.
    fn command(&mut self, names: &'static str, operators: &'static str) {
        let name = self.word(names);
        if name == "remove" {
            self.removed.insert(self.app);
        } else if name == "deploy" {
            self.removed.remove(&self.app);
        }

        let app = self.app.name();
        let number = self.history.steps.len();

        let arguments = match name {
            "deploy" | "deploy-crashing" => format!("{app} v{number}"),
            // As in Compose, several replicas would share one volume.
            "scale" if self.app.has_volume() => format!("{app} 1"),
            "scale" => format!("{app} {}", self.rng.random_range(1..=4)),
            "move" => format!("{app} {}", self.machine("any bystander former-host former-host")),
            "drain" | "undrain" | "evict" | "force-evict" => self.machine("any victim host host"),
            "destroy" => self.machine("any any host"),
            "resize" => self.rng.random_range(2..=5).to_string(),
            "set-config" | "set-secret" => format!("key{number}"),
            "status" | "spawn" | "prune" | "replace-recovery-key" => String::new(),
            _ => app.to_owned(),
        };
        let operator = self.machine(operators);
        self.push(format!("on {operator} {name} {arguments}").trim_end());
    }

    fn fault(&mut self, names: &'static str, victims: &'static str, seconds_max: u64) {
        let name = self.word(names);
        let victim = self.machine(victims);
        let mut duration = format!("{}ms", self.rng.random_range(100..seconds_max * 1000));

        // A cluster with a rule may shrink until no member can relay around a cut link.
        let may_last = name == "power-cut" || (name == "cut-link" && !self.has_rule);
        if may_last && self.lasting_faults_left > 0 && self.rng.random_ratio(1, 3) {
            self.lasting_faults_left -= 1;
            "ever".clone_into(&mut duration);
        }

        let step = match name {
            "kill-commands" => name.to_owned(),
            "restart-agent" | "crash-tasks" => format!("{name} {victim}"),
            "cut-link" => format!("{name} {victim} to {} for {duration}", self.machine("any")),
            "wrong-clock" => {
                let seconds = self.choose(&[-86_400, -3600, -30, 30, 3600]);
                format!("{name} {victim} by {seconds} for {duration}")
            }
            _ => format!("{name} {victim} for {duration}"),
        };
        self.push(step);
    }

    /// Picks one of `roles`, and returns the selector that names such a machine in a history.
    fn machine(&mut self, roles: &'static str) -> String {
        match self.word(roles) {
            "any" => format!("member-{}", self.rng.random_range(0..60)),
            role if role.ends_with("host") || matches!(role, "standby" | "bystander") => {
                format!("{role}-of-{}", self.app.name())
            }
            role => role.to_owned(),
        }
    }

    /// Waits for a random time. Short pauses put the next step into the middle of a write or a task
    /// order.
    fn pause(&mut self) {
        let millis_max = self.choose(&[400, 1000, 4000, 20_000]);
        self.wait(millis_max);
    }

    fn wait(&mut self, millis_max: u64) {
        let millis = self.rng.random_range(0..millis_max);
        self.push(format!("wait {millis}ms"));
    }

    fn push(&mut self, step: impl Into<String>) {
        self.history.steps.push(step.into());
    }

    fn word(&mut self, words: &'static str) -> &'static str {
        self.choose(&words.split_whitespace().collect::<Vec<_>>())
    }

    fn choose<T: Copy>(&mut self, options: &[T]) -> T {
        *options.choose(&mut self.rng).unwrap()
    }
}
