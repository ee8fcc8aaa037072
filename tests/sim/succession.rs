//! Generates random histories in which all original members die, one after the other.

use std::collections::BTreeMap;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::cloud::COMPUTE_TYPE;
use crate::history::History;
use crate::workload::App;

/// Returns a history in which a rule replaces three different members. Their successors must have
/// the same server types and engines.
pub fn replacements(seed: u64) -> History {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut steps = vec![
        format!("on m1 raptor spawn --compute-type {COMPUTE_TYPE} --server-type workstation"),
        "expect success".to_owned(),
    ];

    let mut equipment = BTreeMap::<String, usize>::new();
    for (machine, server_type) in [("m1", "headless"), ("m2", "headless"), ("m3", "workstation")] {
        let has_engine = machine == "m1" || rng.random();
        if has_engine {
            steps.push(format!("install-engine {machine}"));
        }
        let engine = if has_engine { "+engine" } else { "" };
        *equipment.entry(format!("{server_type}{engine}")).or_default() += 1;
    }
    steps.extend(["on m1 resize 3", "expect success", "wait 5s"].map(str::to_owned));

    let mut victims = vec!["m1", "m2", "m3"];
    victims.shuffle(&mut rng);
    // The first replacement passes on what it has inherited.
    if rng.random() {
        victims.push("m4");
    }
    for victim in victims {
        steps.push(format!("power-cut {victim} for ever"));
        match rng.random_range(0..3) {
            // The facts of the dead member are gone when all agents have restarted.
            0 => steps.extend((0..2).map(|index| format!("kill-agent member-{index} for 3s"))),
            1 => steps.extend(["wait 10s".to_owned(), format!("on member-0 force-evict {victim}")]),
            _ => {}
        }
        steps.push("await members 3".to_owned());
        steps.push(format!("wait {}ms", rng.random_range(5_000..20_000)));
    }

    steps.extend(equipment.iter().map(|(kind, count)| format!("await equipped {count} {kind}")));
    History { seed, members: 2, apps: vec![App::Web], steps }
}

/// Returns a history in which a member returns after all members that it knew have died. It must
/// find their last successor without an operator.
pub fn late_return(seed: u64) -> History {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut originals = ["m1", "m2"];
    originals.shuffle(&mut rng);
    let [away, other] = originals;
    let absence =
        ["power-cut", "kill-agent", "suspend-agent", "partition"].choose(&mut rng).unwrap();

    let mut steps = vec![format!("{absence} {away} for 1h"), "wait 10s".to_owned()];
    let mut last = other.to_owned();
    for number in 3..=rng.random_range(3..=5) {
        steps.extend([
            format!("on {last} spawn"),
            "expect success".to_owned(),
            format!("wait {}ms", rng.random_range(2_000..10_000)),
            format!("power-cut {last} for ever"),
        ]);
        last = format!("m{number}");
    }

    steps.extend([
        format!("on {last} set-config later"),
        "expect success".to_owned(),
        format!("wait {}ms", rng.random_range(0..60_000)),
        "heal".to_owned(),
        // A member dials a failed member at least every 40 seconds.
        "wait 50s".to_owned(),
        format!("on {away} query config get user.later"),
        "expect output true".to_owned(),
    ]);
    History { seed, members: 2, apps: vec![App::Web], steps }
}
