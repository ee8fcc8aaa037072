//! Tests of the topology simulator against known figures.

use proptest::prelude::*;

use super::*;

/// Expected statistics from networkx 3.6.1, for graphs that a Python script built by the same
/// rules. So the rows also pin what a seed means. The ring of five is worked out by hand: its
/// median lies between two values.
///
/// rule, hosts, hubs, k, p, seed, kill | edges, pieces, most hops, average, median, mode, spectral
/// gap
const NETWORKX: &str = "\
    Ring 5 0 1 0 1 0 | 5 1 2 1.500000 1.5 1 6.909830e-01
    Ring 20 0 1 0 1 0 | 20 1 10 5.263158 5 1 4.894348e-02
    Ring 1000 0 1 0 1 0 | 1000 1 500 250.250250 250 1 1.973914e-05
    Ring 1000 0 1 0 1 1 | 998 1 998 333.333333 293 1 4.954597e-06
    Ring 50 0 2 0 1 0 | 100 1 13 6.632653 7 1 1.965107e-02
    Raptor 20 0 3 0 1 0 | 57 1 3 1.800000 2 2 3.618059e-01
    Raptor 1000 0 3 0 1 0 | 2996 1 6 4.189101 4 4 2.608022e-01
    Raptor 100 0 3 0 7 60 | 44 3 11 4.539730 4 4 0.000000e+00
    Raptor 50 5 3 0 1 0 | 196 1 2 1.868013 2 2 6.506926e-01
    SmallWorld 20 0 1 0.8 1 0 | 32 1 5 2.552632 3 3 1.477095e-01
    SmallWorld 1000 0 1 0.01 1 0 | 1009 1 255 100.932873 95 53 5.644072e-05
    SmallWorld 1000 0 2 0.3 7 0 | 2305 1 13 6.897892 7 7 3.138716e-02
";

fn scenario(rule: NeighbourRule, hosts: usize) -> Scenario {
    Scenario { hosts, rule, ..Scenario::default() }
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

#[test]
fn statistics_are_those_of_networkx() {
    for line in NETWORKX.lines() {
        let (given, expected) = line.trim().split_once(" | ").unwrap();
        let given: Vec<&str> = given.split(' ').collect();
        let rule =
            NeighbourRule::ALL.into_iter().find(|rule| format!("{rule:?}") == given[0]).unwrap();
        let scenario = Scenario {
            hubs: given[2].parse().unwrap(),
            k: given[3].parse().ok(),
            p: if rule == NeighbourRule::SmallWorld { given[4].parse().ok() } else { None },
            seed: given[5].parse().ok(),
            kill: given[6].parse().unwrap(),
            ..scenario(rule, given[1].parse().unwrap())
        };
        let stats = simulate(&scenario).unwrap().statistics;
        let Statistics { edges, pieces, hops_max, hops_average, hops_median, hops_mode, .. } =
            stats;
        let found =
            format!("{edges} {pieces} {hops_max} {hops_average:.6} {hops_median} {hops_mode}");
        let (expected, gap) = expected.rsplit_once(' ').unwrap();
        assert_eq!(found, expected, "{line}");
        let gap: f64 = gap.parse().unwrap();
        assert!((stats.spectral_gap - gap).abs() <= gap * 1e-6, "{line}: {}", stats.spectral_gap);
    }
}

#[test]
fn ring_of_twenty_has_the_known_figures() {
    let stats = simulate(&scenario(NeighbourRule::Ring, 20)).unwrap().statistics;
    assert_eq!(format!("{:.2} {}", stats.hops_average, stats.hops_max), "5.26 10");
    assert_eq!((stats.extra_edges, stats.degree_max, stats.distribution[9].pairs), (0, 2, 10));
    assert_eq!(stats.links_changed_by_one_death.to_string(), "1");
    // Six deaths leave one piece only if they are in a row: 20 of 38,760 ways. On average they
    // leave 4.42.
    let MassFailure { dead, connected, pieces_average, .. } = stats.mass_failure;
    assert!(dead == 6 && connected < 3 && (pieces_average - 4.42).abs() < 0.3, "{stats:?}");
}

#[test]
fn one_death_changes_few_of_raptors_links_and_most_of_a_small_worlds() {
    let [raptor, _, small] = NeighbourRule::ALL.map(|rule| {
        simulate(&Scenario { remove: names(&["h9", "h3"]), ..scenario(rule, 100) }).unwrap()
    });
    assert!((2.0..=3.0).contains(&raptor.statistics.links_changed_by_one_death));
    assert!(small.statistics.links_changed_by_one_death > 100.0);
    assert_eq!(small.statistics.extra_edges, small.statistics.edges - 98);
    let HostRemovalEffect { name, lost, made } = raptor.last_removal.unwrap();
    assert!(name == "h3" && lost.iter().all(|link| link.contains(&name)), "{lost:?}");
    assert!(!lost.is_empty() && (1..=3).contains(&made.len()), "{made:?}");
}

#[test]
fn links_changed_by_one_death_are_the_average_of_all_removals() {
    for (rule, hubs) in
        NeighbourRule::ALL.into_iter().zip([0; 3]).chain([(NeighbourRule::Raptor, 7)])
    {
        let whole = Scenario { hubs, ..scenario(rule, 15) };
        let Simulation { hosts, statistics, .. } = simulate(&whole).unwrap();
        let mut changed = 0;
        for host in &hosts {
            let without = simulate(&Scenario { remove: names(&[&host.name]), ..whole.clone() });
            let HostRemovalEffect { name, lost, made } = without.unwrap().last_removal.unwrap();
            changed += lost.iter().chain(&made).filter(|link| !link.contains(&name)).count();
        }
        assert!((statistics.links_changed_by_one_death - mean(changed, hosts.len())).abs() < 1e-9);
    }
}

#[test]
fn new_host_moves_no_other_on_the_ring() {
    let order = |hosts| {
        let hosts = simulate(&scenario(NeighbourRule::Raptor, hosts)).unwrap().hosts.into_iter();
        hosts.map(|host| host.name).filter(|name| name != "h21").collect::<Vec<_>>()
    };
    assert_eq!(order(20), order(21));
}

#[test]
fn hosts_behind_routers_link_only_to_hubs() {
    let run = |rule, remove: &[&str]| {
        simulate(&Scenario { hubs: 1, remove: names(remove), ..scenario(rule, 10) })
            .unwrap()
            .statistics
    };
    let star = run(NeighbourRule::Raptor, &[]);
    assert_eq!((star.edges, star.degree_max, star.blocked_edges), (10, 10, 0));
    assert_eq!(run(NeighbourRule::Raptor, &["hub1"]).pieces, 10);
    assert_eq!(run(NeighbourRule::Ring, &[]).blocked_edges, 9);
}

#[test]
fn impossible_scenarios_are_refused() {
    let five = || scenario(NeighbourRule::SmallWorld, 5);
    for (scenario, error) in [
        (Scenario { hubs: usize::MAX, ..five() }, ScenarioError::TooMany),
        (Scenario { k: Some(0), ..five() }, ScenarioError::InvalidK),
        (Scenario { k: Some(K_MAX + 1), ..five() }, ScenarioError::InvalidK),
        (Scenario { p: Some(f64::NAN), ..five() }, ScenarioError::InvalidP),
        (Scenario { p: Some(0.5), rule: NeighbourRule::Ring, ..five() }, ScenarioError::UnusedP),
        (Scenario { remove: names(&["h6"]), ..five() }, ScenarioError::UnknownName("h6".into())),
        (
            Scenario { remove: names(&["h1"; 2]), ..five() },
            ScenarioError::RemovedTwice("h1".into()),
        ),
        (Scenario { kill: 6, ..five() }, ScenarioError::TooFewToKill { kill: 6, left: 5 }),
    ] {
        assert_eq!(simulate(&scenario), Err(error));
    }
}

proptest! {
    #[test]
    fn tiny_and_dead_networks_have_finite_figures(
        hosts in 0..6usize, hubs in 0..3usize, rule in 0..3usize, k in 1..=K_MAX, kill in 0..9usize,
        seed in any::<u64>(),
    ) {
        let k = Some(k);
        let seed = Some(seed);
        let kill = kill.min(hosts + hubs);
        let all = simulate(&Scenario { hubs, k, seed, kill, ..scenario(NeighbourRule::ALL[rule], hosts) }).unwrap();
        let stats = all.statistics;
        prop_assert_eq!(all.hosts.iter().filter(|host| host.is_dead).count(), kill);
        prop_assert_eq!(stats.nodes, hosts + hubs - kill);
        prop_assert_eq!(stats.spectral_gap > 0.0, stats.pieces == 1 && stats.nodes > 1);
        // JSON has `null` for what is not a number.
        prop_assert!(!serde_json::to_string(&stats).unwrap().contains("null"));
        if stats.nodes > 1 && stats.edges == stats.nodes * (stats.nodes - 1) / 2 {
            prop_assert!((stats.spectral_gap - mean(stats.nodes, stats.nodes - 1)).abs() < 1e-9);
        }
    }
}
