//! Turns a seed into a random history.
//!
//! Each history uses only some apps, operations and faults, so that the chosen ones meet each other often
//! (Groce et al., "Swarm Testing", 2012).

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::history::History;
use crate::workload::App;

/// A name that appears several times is more likely.
const OPERATIONS: &str = "deploy deploy deploy deploy-crashing scale stop start restart rollback remove move move \
    recover drain undrain evict set-config status";
const FAULTS: &str = "kill-agent suspend-agent suspend-agent power-cut power-cut partition partition cut-link \
    flaky-network slow-streams slow-disk full-disk hang-engine hang-gateway kill-copiers wrong-clock \
    restart-agent crash-tasks kill-commands";

struct Generator {
    rng: Xoshiro256PlusPlus,
    history: History,
    has_lasting_fault: bool,
}

pub fn generate(seed: u64) -> History {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let members = [3, 3, 3, 4, 5][rng.random_range(0..5)];
    let app_count = [1, 1, 2][rng.random_range(0..3)];
    let apps = App::ALL.sample(&mut rng, app_count).copied().collect();
    let history = History { seed, members, apps, steps: Vec::new() };

    let mut generator = Generator { rng, history, has_lasting_fault: false };
    let operations = generator.subset(OPERATIONS, 6);
    let faults = generator.subset(FAULTS, 4);
    for _ in 0..generator.rng.random_range(12..28) {
        let step = if generator.rng.random_ratio(1, 2) {
            generator.operation(&operations)
        } else {
            generator.fault(&faults)
        };

        // Short waits put the next step into the middle of a write or an order.
        let wait_ms_max = generator.choose(&[400, 1000, 4000, 20_000]);
        let wait = format!("wait {}ms", generator.rng.random_range(0..wait_ms_max));
        generator.history.steps.extend([step, wait]);
    }
    generator.history
}

impl Generator {
    fn choose<T: Copy>(&mut self, options: &[T]) -> T {
        *options.choose(&mut self.rng).unwrap()
    }

    fn subset(&mut self, names: &'static str, count: usize) -> Vec<&'static str> {
        let names: Vec<&str> = names.split_whitespace().collect();
        names.sample(&mut self.rng, count).copied().collect()
    }

    fn app(&mut self) -> App {
        *self.history.apps.choose(&mut self.rng).unwrap()
    }

    fn member(&mut self) -> String {
        format!("m{}", self.rng.random_range(1..=self.history.members))
    }

    /// Half of the victims are the coordinator or the host of an app.
    fn victim(&mut self) -> String {
        match self.rng.random_range(0..4) {
            0 => "coordinator".to_owned(),
            1 => format!("host-of-{}", self.app().name()),
            _ => self.member(),
        }
    }

    fn operation(&mut self, names: &[&str]) -> String {
        let app = self.app();
        let number = self.history.steps.len() / 2 + 1;
        let name = match self.choose(names) {
            "scale" | "recover" if app.has_volume() => "recover",
            "recover" => "scale",
            name => name,
        };

        let arguments = match name {
            "deploy" | "deploy-crashing" => format!("{} v{number}", app.name()),
            "scale" => format!("{} {}", app.name(), self.rng.random_range(1..=4)),
            "move" => format!("{} {}", app.name(), self.member()),
            "drain" | "undrain" | "evict" => self.victim(),
            "set-config" => format!("key{number}"),
            "status" => String::new(),
            _ => app.name().to_owned(),
        };
        // The member after the last victim is usually up, and is on the other side of a partition.
        let operator = if self.rng.random() { self.member() } else { "after-victim".to_owned() };
        format!("on {operator} {name} {arguments}").trim_end().to_owned()
    }

    fn fault(&mut self, names: &[&str]) -> String {
        let name = self.choose(names);
        let victim = self.victim();
        let duration_ms_max = self.choose(&[5000, 15_000, 40_000, 120_000]);
        let mut duration = format!("{}ms", self.rng.random_range(100..duration_ms_max));

        // If every fault healed, a cluster that merely waits for that would pass.
        if matches!(name, "power-cut" | "cut-link")
            && !self.has_lasting_fault
            && self.rng.random_ratio(1, 3)
        {
            self.has_lasting_fault = true;
            "ever".clone_into(&mut duration);
        }

        match name {
            "kill-commands" => name.to_owned(),
            "restart-agent" | "crash-tasks" => format!("{name} {victim}"),
            "cut-link" => format!("{name} {victim} to {} for {duration}", self.member()),
            "wrong-clock" => {
                let seconds = self.choose(&[-86_400, -3600, -30, 30, 3600]);
                format!("{name} {victim} by {seconds} for {duration}")
            }
            _ => format!("{name} {victim} for {duration}"),
        }
    }
}
