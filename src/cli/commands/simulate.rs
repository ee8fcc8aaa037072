//! `raptor net simulate`: compares rules for choosing neighbours, without a cluster.

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use raptor_api::metrics::count;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_mesh::simulator::{HopCount, Rule, Scenario, Simulation, simulate};
use serde::Serialize;

use crate::cli::output::{Report, Style, Table, Text, print_report};

/// Without `-o wide`, paths of this many hops and more share a row.
const HOP_ROWS_MAX: usize = 12;

/// Simulate a network, and compare raptor's choice of neighbours with others
///
/// It needs no cluster. The rule raptor is the code that members run: each links to its neighbours on K
/// rings. In a ring each links to the K nearest on both sides. A small world (Watts-Newman) is a ring in
/// which each has, with probability P, one more link to a random other, drawn anew after each change.
///
/// Without --rule, the other two rules get as many links as raptor has. With --p, the small world sets that
/// number, and raptor gets the number of rings that comes closest.
///
/// The spectral gap is the second-smallest eigenvalue of the normalised Laplacian: 0 for a network in pieces,
/// and the larger, the harder the network is to cut.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net simulate --hosts 100                       the three rules side by side
  raptor net simulate --hosts 20 --rule small-world --k 2 --p 0.3
  raptor net simulate --hosts 1000 --kill 300           what is left before any repair
  raptor net simulate --hosts 20 --hubs 3 --remove hub1
  raptor net simulate --hosts 20 --rule raptor -o json  with all hosts and links")]
pub struct SimulateArguments {
    /// Number of hosts, named h1, h2, ...; at most 2000 with the hubs
    #[arg(long, value_name = "N")]
    pub hosts: usize,

    /// Add machines with a public address, named hub1, hub2, ..., and put the hosts behind routers that let
    /// nothing in
    #[arg(long, value_name = "M", default_value_t = 0)]
    pub hubs: usize,

    /// Rule for choosing neighbours [default: all three]
    #[arg(long, value_parser = PossibleValuesParser::new(Rule::ALL.map(Rule::name)).map(|it| rule(&it)))]
    pub rule: Option<Rule>,

    /// Rings for raptor [default: 3]; otherwise neighbours on each side [default: 1]
    #[arg(long)]
    pub k: Option<u8>,

    /// Probability of an extra link in the small world, from 0 to 1 [default: 0.8]
    #[arg(long)]
    pub p: Option<f64>,

    /// Let this host or hub leave, and make the links anew; can be repeated
    #[arg(long, value_name = "NAME")]
    pub remove: Vec<String>,

    /// Let N random ones die at once, and repair nothing
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub kill: usize,

    /// The same seed gives the same network [default: 1]
    #[arg(long, value_name = "S")]
    pub seed: Option<u64>,
}

fn rule(name: &str) -> Rule {
    Rule::ALL.into_iter().find(|rule| rule.name() == name).unwrap_or_default()
}

pub fn run(arguments: SimulateArguments, style: Style) -> Result<ExitStatus, CommandError> {
    print_report(&compare(arguments)?, style)
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Simulated {
    One(Box<Simulation>),
    All(Vec<Simulation>),
}

fn compare(arguments: SimulateArguments) -> Result<Simulated, CommandError> {
    let SimulateArguments { hosts, hubs, rule, k, p, remove, kill, seed } = arguments;
    let run = |scenario: &Scenario| {
        simulate(scenario).map_err(|error| CommandError::usage(error.to_string()))
    };

    // Only the small world has a p.
    let leading_rule = rule.unwrap_or(if p.is_some() { Rule::SmallWorld } else { Rule::Raptor });
    let scenario =
        Scenario { hosts, hubs, rule: leading_rule, k, p, links: None, seed, remove, kill };
    let leader = run(&scenario)?;
    if rule.is_some() {
        return Ok(Simulated::One(Box::new(leader)));
    }

    let links = Some(leader.links.len());
    let mut all = Vec::new();
    for rule in Rule::ALL {
        if rule == leading_rule {
            all.push(leader.clone());
        } else {
            all.push(run(&Scenario { rule, k: None, p: None, links, ..scenario.clone() })?);
        }
    }
    Ok(Simulated::All(all))
}

impl Report for Simulated {
    fn text(&self, text: &mut Text) {
        let all = match self {
            Self::One(one) => std::slice::from_ref(one.as_ref()),
            Self::All(all) => all.as_slice(),
        };
        text.push(figures(all));
        if !text.is_quiet() && all.iter().any(|it| it.statistics.hops_max > 0) {
            text.line("");
            text.push(distribution(all, if text.is_wide() { usize::MAX } else { HOP_ROWS_MAX }));
        }
    }
}

/// A heading, and a cell for each rule.
fn row(heading: &str, all: &[Simulation], cell: impl Fn(&Simulation) -> String) -> Vec<String> {
    std::iter::once(heading.to_owned()).chain(all.iter().map(cell)).collect()
}

fn figures(all: &[Simulation]) -> String {
    let mut table = Table::new(row("Rule", all, |it| it.rule.name().to_owned()));
    let mut add = |heading: &str, cell: fn(&Simulation) -> String| {
        let cells = row(heading, all, cell);
        if cells.iter().skip(1).any(|cell| !cell.is_empty()) {
            table.push(cells);
        }
    };
    add("k", |it| it.k.to_string());
    add("p", |it| it.p.map(|p| p.to_string()).unwrap_or_default());
    add("Nodes", |it| it.statistics.nodes.to_string());
    add("Edges", |it| it.statistics.edges.to_string());
    add("Extra edges", |it| it.statistics.extra_edges.to_string());
    if all.iter().any(|it| it.statistics.blocked_edges > 0) {
        add("Edges that routers would block", |it| it.statistics.blocked_edges.to_string());
    }
    add("Links of a node, average", |it| format!("{:.2}", it.statistics.degree_average));
    add("Links of a node, most", |it| it.statistics.degree_max.to_string());
    add("Hops, range", |it| format!("{}-{}", it.statistics.hops_min, it.statistics.hops_max));
    add("Hops, average", |it| format!("{:.2}", it.statistics.hops_average));
    add("Hops, median", |it| it.statistics.hops_median.to_string());
    add("Hops, mode", |it| it.statistics.hops_mode.to_string());
    add("Pieces", |it| it.statistics.pieces.to_string());
    add("Links changed by one death", |it| {
        format!("{:.2}", it.statistics.links_changed_by_one_death)
    });
    if let Some(first) = all.first() {
        if let Some(removal) = &first.last_removal {
            add(&format!("Links when {} left", removal.name), |it| {
                let removal = it.last_removal.iter();
                let counts = removal.map(|last| (last.lost.len(), last.made.len())).next();
                counts.map(|(lost, made)| format!("{lost} lost, {made} made")).unwrap_or_default()
            });
        }
        let dead = first.statistics.mass_failure.dead;
        add(&format!("Pieces after {dead} die at once, average"), |it| {
            format!("{:.2}", it.statistics.mass_failure.pieces_average)
        });
        add(&format!("One piece after {dead} die at once"), |it| {
            let failure = it.statistics.mass_failure;
            format!("{} of {}", failure.connected, failure.trials)
        });
    }
    add("Spectral gap", |it| format!("{:.6}", it.statistics.spectral_gap));
    table.render()
}

fn distribution(all: &[Simulation], rows_max: usize) -> String {
    let mut table = Table::new(row("Pairs by hops", all, |it| it.rule.name().to_owned()));
    let longest = all.iter().map(|it| it.statistics.hops_max).max().unwrap_or_default();
    for hops in 1..=longest.min(rows_max) {
        let last = if hops == rows_max { longest } else { hops };
        let heading = if last == hops { hops.to_string() } else { format!("{hops}-{last}") };
        table.push(row(&heading, all, |it| share(&it.statistics.distribution, hops, last)));
    }
    table.render()
}

/// The pairs that are `first` to `last` hops apart, and their part of all.
fn share(distribution: &[HopCount], first: usize, last: usize) -> String {
    let total: usize = distribution.iter().map(|it| it.pairs).sum();
    let within = distribution.iter().filter(|it| (first..=last).contains(&it.hops));
    match within.map(|it| it.pairs).sum::<usize>() {
        0 => String::new(),
        pairs => format!("{pairs} ({:.1} %)", 100.0 * count(pairs as u64) / count(total as u64)),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        arguments: SimulateArguments,
    }

    fn compared(words: &str) -> Result<Simulated, CommandError> {
        compare(Line::parse_from(format!("simulate {words}").split(' ')).arguments)
    }

    #[test]
    fn compared_rules_have_equal_numbers_of_links() {
        for hosts in
            ["0", "1", "2", "5", "100", "30 --k 10", "20 --hubs 1", "20 --hubs 3 --remove h3"]
        {
            let Ok(Simulated::All(all)) = compared(&format!("--hosts {hosts}")) else {
                panic!("{hosts}")
            };
            let edges: Vec<usize> =
                all.iter().map(|simulation| simulation.statistics.edges).collect();
            assert_eq!(edges, [edges[0]; 3], "{hosts}");
        }
    }

    #[test]
    fn without_a_rule_all_three_are_compared_and_p_goes_to_the_small_world() {
        let Ok(Simulated::All(all)) = compared("--hosts 30 --p 0.5") else { panic!("one or none") };
        let words = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let text = words(figures(&all));
        assert!(text.contains(" p - - 0.5 "), "{text}");

        let Ok(Simulated::All(all)) = compared("--hosts 30 --k 1") else { panic!("one or none") };
        let text = words(distribution(&all, HOP_ROWS_MAX));
        assert!(text.ends_with(&format!(" 12-15{}", " 105 (24.1 %)".repeat(3))), "{text}");
        let refused = compared("--hosts 30 --rule ring --p 0.5").unwrap_err();
        assert_eq!(refused, CommandError::usage("only the rule small-world has a p"));
    }
}
