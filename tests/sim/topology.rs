//! Generates random histories in a sparse network, where many members need a relay to reach each
//! other.

use std::collections::BTreeSet;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IteratorRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::history::History;
use crate::workload::App;

/// The numbers of two machines, in ascending order.
type Link = [u8; 2];

struct Generator {
    rng: Xoshiro256PlusPlus,
    history: History,
    /// The links that work. They connect all members.
    links: BTreeSet<Link>,
}

/// Returns a history in which most links never work, agents restart, and the other links fail and
/// recover.
pub fn generate(seed: u64) -> History {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let members = rng.random_range(4..=5);
    let history = History { seed, members, apps: vec![App::Web], steps: Vec::new() };
    let mut generator = Generator { rng, history, links: BTreeSet::new() };

    generator.prepare();
    // The restarts come first, because a failed request is excused for a while after an outage.
    for _ in 0..2 {
        generator.restart();
    }
    for _ in 0..generator.rng.random_range(1..=2) {
        generator.outage();
    }
    generator.history
}

impl Generator {
    /// Cuts all links except a random spanning tree, and one more link that allows a detour.
    fn prepare(&mut self) {
        let members = self.history.members;
        let mut order: Vec<u8> = (1..=members).collect();
        order.shuffle(&mut self.rng);
        for index in 1..order.len() {
            let parent = order[self.rng.random_range(0..index)];
            self.links.insert([parent.min(order[index]), parent.max(order[index])]);
        }

        let all = (1..=members).flat_map(|low| (low + 1..=members).map(move |high| [low, high]));
        let mut missing: Vec<Link> = all.filter(|link| !self.links.contains(link)).collect();
        missing.shuffle(&mut self.rng);
        self.links.extend(missing.pop());

        if self.rng.random_ratio(3, 4) {
            self.push("fast-network");
        }
        for link in missing {
            self.cut(link, "ever");
        }
        self.push("wait 16s");
    }

    /// Adds an episode in which all members contact one member before and after its agent restarts.
    fn restart(&mut self) {
        let victim = self.rng.random_range(1..=self.history.members);
        self.reach(victim);

        let down_millis = self.rng.random_range(100..3000);
        if self.rng.random_ratio(3, 4) {
            self.push(format!("kill-agent m{victim} for {down_millis}ms"));
        } else {
            self.push(format!("restart-agent m{victim}"));
        }

        let millis = self.rng.random_range(6000..10_000);
        self.push(format!("wait {millis}ms"));
        self.reach(victim);
    }

    /// Adds an episode in which a link fails, perhaps during a deploy, and recovers.
    fn outage(&mut self) {
        let link = *self.links.iter().choose(&mut self.rng).unwrap();
        let millis = self.rng.random_range(2000..12_000);
        self.cut(link, &format!("{millis}ms"));

        if self.rng.random() {
            let operator = self.rng.random_range(1..=self.history.members);
            let version = self.history.steps.len();
            self.push(format!("on m{operator} deploy web v{version}"));
        }
        // The pause between two attempts to open the link grows with the outage.
        self.push(format!("wait {}ms", 2 * millis));
        self.push("await-commands");
    }

    fn reach(&mut self, target: u8) {
        for operator in (1..=self.history.members).filter(|operator| *operator != target) {
            self.push(format!("on m{operator} reach m{target}"));
        }
        self.push("await-commands");
    }

    fn cut(&mut self, [left, right]: Link, duration: &str) {
        self.push(format!("cut-link m{left} to m{right} for {duration}"));
        self.push(format!("cut-link m{right} to m{left} for {duration}"));
    }

    fn push(&mut self, step: impl Into<String>) {
        self.history.steps.push(step.into());
    }
}
