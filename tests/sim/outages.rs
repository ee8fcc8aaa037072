//! Turns a seed into a history of outages that are long enough to cause notifications.
//!
//! The faults of [`crate::generator`] last for seconds, because they look for races.

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::history::History;
use crate::workload::App;

// A name that appears several times is more likely.
const FAULTS: &[&str] = &[
    "power-cut",
    "power-cut",
    "kill-agent",
    "suspend-agent",
    "partition",
    "full-disk",
    "no-internet",
    "failing-target",
];
const VICTIMS: &[&str] = &["coordinator", "coordinator", "member-0", "member-1", "member-2"];
const FAULT_SECONDS: &[u64] = &[5, 25, 65, 75, 100, 100, 130];

/// Routine steps that must not cause a notification.
const ROUTINE: &[&str] =
    &["on member-0 scale web 3", "on member-1 restart web", "restart-agent coordinator"];

pub fn generate(seed: u64) -> History {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut steps = vec![
        "allow-misses".to_owned(),
        "on m1 query notify add pager http://pager.test/ --format json".to_owned(),
        "expect success".to_owned(),
        ROUTINE.choose(&mut rng).unwrap().to_string(),
        "wait 20s".to_owned(),
    ];

    let mut now = 0;
    let mut healed_at = 0;
    for _ in 0..rng.random_range(0..=3) {
        let fault = FAULTS.choose(&mut rng).unwrap();
        let victim = VICTIMS.choose(&mut rng).unwrap();
        let seconds = FAULT_SECONDS.choose(&mut rng).unwrap();
        steps.push(format!("{fault} {victim} for {seconds}s"));
        healed_at = healed_at.max(now + seconds);

        let pause = rng.random_range(0..90);
        steps.push(format!("wait {pause}s"));
        now += pause;
    }

    // A flapping problem is reported as resolved after five minutes, but `await` waits for only
    // three.
    steps.push(format!("wait {}s", healed_at.saturating_sub(now) + 180));
    steps.push("await all-resolved".to_owned());
    steps.push("expect messages-match-faults".to_owned());

    let apps = if rng.random() { vec![App::Web] } else { vec![App::Web, App::Db] };
    History { seed, members: rng.random_range(3..=4), apps, steps }
}
