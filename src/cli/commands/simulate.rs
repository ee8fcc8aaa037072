//! `raptor net simulate`: compares mesh topologies in a simulation that needs no cluster.

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use raptor_api::metrics::count_to_sample_value;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_mesh::simulator::{HopCount, NeighbourRule, Scenario, Simulation, simulate};
use serde::Serialize;

use crate::cli::output::{Report, ReportText, Style, Table, print_report};

/// The number of rows in the table of path lengths without `-o wide`. All longer paths share the
/// last row.
const HOP_ROWS_MAX: usize = 12;

/// Simulate a mesh, and compare raptor's topology with others
///
/// This command needs no cluster. It compares three rules for choosing neighbours. `raptor` is the
/// code that real members run, where each host links to its neighbours on `K` rings. With `ring`,
/// each host links to its `K` nearest neighbours on both sides. `small-world` (Watts-Newman) is a
/// ring in which each host has one extra random link with probability `P`. The random links are
/// chosen again after each change.
///
/// Without `--rule`, the other two rules get the same number of links as `raptor`. If you pass
/// `--p`, the small world determines the number of links, and `raptor` gets the number of rings
/// that comes closest.
///
/// The spectral gap in the output is the second-smallest eigenvalue of the normalised Laplacian. It
/// is 0 for a partitioned network, and a larger value means that the network is harder to
/// partition.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net simulate --hosts 100                          Compare the three rules
  raptor net simulate --hosts 1000 --kill 300              See what survives a mass failure
  raptor net simulate --hosts 20 --hubs 3 --remove hub1    Remove a hub from a mesh behind NAT
  raptor net simulate --hosts 20 --rule raptor -o json     Print every host and link
  raptor net simulate --hosts 20 --rule small-world --k 2 --p 0.3")]
pub struct SimulateArguments {
    /// Number of hosts, which are named `h1`, `h2` and so on (at most 2000, including hubs)
    #[arg(long, value_name = "N")]
    pub hosts: usize,

    /// Add this many public machines, named `hub1`, `hub2` and so on, and put the hosts behind
    /// routers that block incoming connections
    #[arg(long, value_name = "M", default_value_t = 0)]
    pub hubs: usize,

    /// Simulate only this rule for choosing neighbours [default: all three]
    #[arg(long, value_parser = PossibleValuesParser::new(NeighbourRule::ALL.map(NeighbourRule::name)).map(|name| rule(&name)))]
    pub rule: Option<NeighbourRule>,

    /// Number of rings for the `raptor` rule (3 by default), or of neighbours on each side for the
    /// other rules (1 by default)
    #[arg(long)]
    pub k: Option<u8>,

    /// Probability that a host has an extra link in the small world, from 0 to 1 [default: 0.8]
    #[arg(long)]
    pub p: Option<f64>,

    /// Remove this host or hub, and rebuild the links (can be repeated)
    #[arg(long, value_name = "NAME")]
    pub remove: Vec<String>,

    /// Make `N` random machines fail at once, without repairing any links
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub kill: usize,

    /// Seed for the random numbers (the same seed gives the same network) [default: 1]
    #[arg(long, value_name = "S")]
    pub seed: Option<u64>,
}

fn rule(name: &str) -> NeighbourRule {
    NeighbourRule::ALL.into_iter().find(|rule| rule.name() == name).unwrap_or_default()
}

pub fn run(arguments: SimulateArguments, style: Style) -> Result<ExitStatus, CommandError> {
    print_report(&compare(arguments)?, style)
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum SimulationReport {
    One(Box<Simulation>),
    All(Vec<Simulation>),
}

fn compare(arguments: SimulateArguments) -> Result<SimulationReport, CommandError> {
    let SimulateArguments { hosts, hubs, rule, k, p, remove, kill, seed } = arguments;
    let run = |scenario: &Scenario| {
        simulate(scenario).map_err(|error| CommandError::usage(error.to_string()))
    };

    // Only the small world has the parameter `p`, so with `--p` it determines the number of links.
    let leading_rule =
        rule.unwrap_or(if p.is_some() { NeighbourRule::SmallWorld } else { NeighbourRule::Raptor });
    let scenario =
        Scenario { hosts, hubs, rule: leading_rule, k, p, links: None, seed, remove, kill };
    let leader = run(&scenario)?;
    if rule.is_some() {
        return Ok(SimulationReport::One(Box::new(leader)));
    }

    let links = Some(leader.links.len());
    let mut all = Vec::new();
    for rule in NeighbourRule::ALL {
        if rule == leading_rule {
            all.push(leader.clone());
        } else {
            all.push(run(&Scenario { rule, k: None, p: None, links, ..scenario.clone() })?);
        }
    }
    Ok(SimulationReport::All(all))
}

impl Report for SimulationReport {
    fn text(&self, text: &mut ReportText) {
        let all = match self {
            Self::One(one) => std::slice::from_ref(one.as_ref()),
            Self::All(all) => all.as_slice(),
        };
        text.push(statistics_table(all));
        if !text.is_quiet() && all.iter().any(|simulation| simulation.statistics.hops_max > 0) {
            text.line("");
            text.push(distribution(all, if text.is_wide() { usize::MAX } else { HOP_ROWS_MAX }));
        }
    }
}

/// Builds a table row that has `heading` in the first column, followed by one cell for each
/// simulation.
fn row(heading: &str, all: &[Simulation], cell: impl Fn(&Simulation) -> String) -> Vec<String> {
    std::iter::once(heading.to_owned()).chain(all.iter().map(cell)).collect()
}

/// Renders the table of statistics, with one column for each simulation.
fn statistics_table(all: &[Simulation]) -> String {
    let mut table = Table::new(row("Rule", all, |simulation| simulation.rule.name().to_owned()));
    let mut add = |heading: &str, cell: fn(&Simulation) -> String| {
        let cells = row(heading, all, cell);
        if cells.iter().skip(1).any(|cell| !cell.is_empty()) {
            table.push(cells);
        }
    };
    add("k", |simulation| simulation.k.to_string());
    add("p", |simulation| simulation.p.map_or_default(|p| p.to_string()));
    add("Nodes", |simulation| simulation.statistics.nodes.to_string());
    add("Edges", |simulation| simulation.statistics.edges.to_string());
    add("Extra edges", |simulation| simulation.statistics.extra_edges.to_string());
    if all.iter().any(|simulation| simulation.statistics.blocked_edges > 0) {
        add("Edges that routers would block", |simulation| {
            simulation.statistics.blocked_edges.to_string()
        });
    }
    add("Links of a node, average", |simulation| {
        format!("{:.2}", simulation.statistics.degree_average)
    });
    add("Links of a node, most", |simulation| simulation.statistics.degree_max.to_string());
    add("Hops, range", |simulation| {
        format!("{}-{}", simulation.statistics.hops_min, simulation.statistics.hops_max)
    });
    add("Hops, average", |simulation| format!("{:.2}", simulation.statistics.hops_average));
    add("Hops, median", |simulation| simulation.statistics.hops_median.to_string());
    add("Hops, mode", |simulation| simulation.statistics.hops_mode.to_string());
    add("Pieces", |simulation| simulation.statistics.pieces.to_string());
    add("Links changed by one death", |simulation| {
        format!("{:.2}", simulation.statistics.links_changed_by_one_death)
    });
    if let Some(first) = all.first() {
        if let Some(removal) = &first.last_removal {
            add(&format!("Links when {} left", removal.name), |simulation| {
                match &simulation.last_removal {
                    Some(last) => format!("{} lost, {} made", last.lost.len(), last.made.len()),
                    None => String::new(),
                }
            });
        }
        let dead = first.statistics.mass_failure.dead;
        add(&format!("Pieces after {dead} die at once, average"), |simulation| {
            format!("{:.2}", simulation.statistics.mass_failure.pieces_average)
        });
        add(&format!("One piece after {dead} die at once"), |simulation| {
            let failure = simulation.statistics.mass_failure;
            format!("{} of {}", failure.connected, failure.trials)
        });
    }
    add("Spectral gap", |simulation| format!("{:.6}", simulation.statistics.spectral_gap));
    table.render()
}

/// Renders the table that shows how many pairs of hosts are each number of hops apart.
fn distribution(all: &[Simulation], rows_max: usize) -> String {
    let mut table =
        Table::new(row("Pairs by hops", all, |simulation| simulation.rule.name().to_owned()));
    let longest =
        all.iter().map(|simulation| simulation.statistics.hops_max).max().unwrap_or_default();
    for hops in 1..=longest.min(rows_max) {
        let last = if hops == rows_max { longest } else { hops };
        let heading = if last == hops { hops.to_string() } else { format!("{hops}-{last}") };
        table.push(row(&heading, all, |simulation| {
            share(&simulation.statistics.distribution, hops, last)
        }));
    }
    table.render()
}

/// Formats how many pairs of hosts are `first` to `last` hops apart, with their percentage of all
/// pairs.
fn share(distribution: &[HopCount], first: usize, last: usize) -> String {
    let total: usize = distribution.iter().map(|entry| entry.pairs).sum();
    let within = distribution.iter().filter(|entry| (first..=last).contains(&entry.hops));
    match within.map(|entry| entry.pairs).sum::<usize>() {
        0 => String::new(),
        pairs => format!(
            "{pairs} ({:.1} %)",
            100.0 * count_to_sample_value(pairs as u64) / count_to_sample_value(total as u64)
        ),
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

    fn compared(words: &str) -> Result<SimulationReport, CommandError> {
        compare(Line::parse_from(format!("simulate {words}").split(' ')).arguments)
    }

    #[test]
    fn compared_rules_have_equal_numbers_of_links() {
        for hosts in
            ["0", "1", "2", "5", "100", "30 --k 10", "20 --hubs 1", "20 --hubs 3 --remove h3"]
        {
            let Ok(SimulationReport::All(all)) = compared(&format!("--hosts {hosts}")) else {
                panic!("{hosts}")
            };
            let edges: Vec<usize> =
                all.iter().map(|simulation| simulation.statistics.edges).collect();
            assert_eq!(edges, [edges[0]; 3], "{hosts}");
        }
    }

    #[test]
    fn without_a_rule_all_three_are_compared_and_p_goes_to_the_small_world() {
        let Ok(SimulationReport::All(all)) = compared("--hosts 30 --p 0.5") else {
            panic!("one or none")
        };
        let words = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let text = words(statistics_table(&all));
        assert!(text.contains(" p - - 0.5 "), "{text}");

        let Ok(SimulationReport::All(all)) = compared("--hosts 30 --k 1") else {
            panic!("one or none")
        };
        let text = words(distribution(&all, HOP_ROWS_MAX));
        assert!(text.ends_with(&format!(" 12-15{}", " 105 (24.1 %)".repeat(3))), "{text}");
        let error = compared("--hosts 30 --rule ring --p 0.5").unwrap_err();
        assert_eq!(error, CommandError::usage("p applies only to the rule small-world"));
    }
}
