//! The agent's metrics in the text format of Prometheus
//! (<https://prometheus.io/docs/instrumenting/exposition_formats/>). Pure.
//!
//! The number of lines is limited: at most one per neighbour, never one per pair of members.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

/// Media type of [`render`]'s text.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The kind of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MetricKind {
    /// Only increases, until the agent restarts.
    Counter,
    /// Can go up and down.
    Gauge,
}

/// One value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MetricSample {
    /// The labels.
    pub labels: Vec<(String, String)>,
    /// The value.
    pub value: f64,
}

/// All values of one metric.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MetricFamily {
    /// Starts with `raptor_` or `process_` and ends with the unit; counters end with `total`.
    pub name: String,
    /// The description, as a sentence.
    pub help: String,
    /// The kind.
    pub kind: MetricKind,
    /// The values.
    pub samples: Vec<MetricSample>,
}

impl MetricFamily {
    /// A metric without values.
    pub fn new(name: &str, kind: MetricKind, help: &str) -> Self {
        Self { name: name.to_owned(), help: help.to_owned(), kind, samples: Vec::new() }
    }

    /// Adds a value.
    pub fn with(mut self, labels: &[(&str, &str)], value: f64) -> Self {
        let labels =
            labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        self.samples.push(MetricSample { labels, value });
        self
    }
}

/// Converts a count; exact up to 2^53.
#[allow(clippy::cast_precision_loss)] // The format's numbers are floating-point.
pub fn count(value: u64) -> f64 {
    value as f64
}

/// The text format. Metrics without values are omitted.
pub fn render(families: &[MetricFamily]) -> String {
    let mut text = String::new();
    for family in families.iter().filter(|family| !family.samples.is_empty()) {
        let name = &family.name;
        let kind = match family.kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
        };
        let help = family.help.replace('\\', "\\\\").replace('\n', "\\n");
        let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
        for sample in &family.samples {
            let _ = writeln!(text, "{name}{} {}", labels(&sample.labels), sample.value);
        }
    }
    text
}

fn labels(labels: &[(String, String)]) -> String {
    if labels.is_empty() {
        return String::new();
    }
    let escape =
        |value: &str| value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let pairs: Vec<String> =
        labels.iter().map(|(key, value)| format!("{key}=\"{}\"", escape(value))).collect();
    format!("{{{}}}", pairs.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_rendered_in_the_prometheus_format() {
        let families = [
            MetricFamily::new("raptor_links", MetricKind::Gauge, "Working links.").with(&[], 2.0),
            MetricFamily::new("raptor_empty", MetricKind::Gauge, "Nothing."),
            MetricFamily::new(
                "raptor_sent_bytes_total",
                MetricKind::Counter,
                "Bytes\nsent \\ all.",
            )
            .with(&[("peer", "a"), ("way", "x\"y\\z\n")], count(1 << 40))
            .with(&[("peer", "b")], 0.25),
        ];
        assert_eq!(
            render(&families),
            "# HELP raptor_links Working links.\n\
             # TYPE raptor_links gauge\n\
             raptor_links 2\n\
             # HELP raptor_sent_bytes_total Bytes\\nsent \\\\ all.\n\
             # TYPE raptor_sent_bytes_total counter\n\
             raptor_sent_bytes_total{peer=\"a\",way=\"x\\\"y\\\\z\\n\"} 1099511627776\n\
             raptor_sent_bytes_total{peer=\"b\"} 0.25\n"
        );
    }
}
