//! Round-trip times and routes, for the commands and the page.

use raptor_client::network::probe::TraceHop;

use crate::cli::output::table::Table;

/// Formats a time in milliseconds. An unknown time is empty.
pub fn millis(millis: Option<f64>) -> String {
    millis.map(|millis| format!("{millis:.2} ms")).unwrap_or_default()
}

pub fn hop_table(hops: &[TraceHop]) -> String {
    let mut table = Table::new(["Hop", "Node", "Address", "RTT"]).shortening(&["Address"]);
    for hop in hops {
        let shown = |rtt: &Option<f64>| rtt.map_or("*".to_owned(), |rtt| format!("{rtt:.2} ms"));
        let rtts: Vec<String> = hop.rtts_ms.iter().map(shown).collect();
        table.push([
            hop.distance.to_string(),
            hop.node.clone().unwrap_or_else(|| "*".to_owned()),
            hop.address.map(|address| address.to_string()).unwrap_or_default(),
            hop.error.clone().unwrap_or_else(|| rtts.join("  ")),
        ]);
    }
    table.render()
}
