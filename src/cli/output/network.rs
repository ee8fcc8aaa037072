//! Formats round-trip times and routes, for both the commands and the web UI.

use raptor_client::network::probe::TraceHop;

use crate::cli::output::table::Table;

/// Formats a time in milliseconds, or returns an empty string if the time is unknown.
pub fn format_millis(millis: Option<f64>) -> String {
    millis.map_or_default(|millis| format!("{millis:.2} ms"))
}

pub fn hop_table(hops: &[TraceHop]) -> String {
    let mut table =
        Table::new(["Hop", "Node", "Address", "RTT"]).with_shortenable_columns(&["Address"]);
    for hop in hops {
        let shown = |rtt: &Option<f64>| rtt.map_or("*".to_owned(), |rtt| format!("{rtt:.2} ms"));
        let rtts: Vec<String> = hop.rtts_ms.iter().map(shown).collect();
        table.push([
            hop.distance.to_string(),
            hop.node.clone().unwrap_or_else(|| "*".to_owned()),
            hop.address.map_or_default(|address| address.to_string()),
            hop.error.clone().unwrap_or_else(|| rtts.join("  ")),
        ]);
    }
    table.render()
}
