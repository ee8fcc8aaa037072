//! The agent's metrics, and their rendering in the [text format of
//! Prometheus](https://prometheus.io/docs/instrumenting/exposition_formats/).
//!
//! To limit the output, a metric has at most one sample per neighbour, and never one per pair of
//! members.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

/// The HTTP content type of the text that [`render`] returns.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The Prometheus type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MetricKind {
    /// A value that only increases, until the agent restarts.
    Counter,
    /// A value that can go up and down.
    Gauge,
}

/// The value of a metric for one combination of labels.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MetricSample {
    /// The sample's labels, as pairs of name and value.
    pub labels: Vec<(String, String)>,
    /// The measured value, in the unit that the metric's name ends with.
    pub value: f64,
}

/// One Prometheus metric with all its samples.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MetricFamily {
    /// The metric's name. It starts with `raptor_` or `process_`, and ends with the unit, or with
    /// `total` for a counter.
    pub name: String,
    /// The sentence that describes the metric in the `# HELP` line.
    pub help: String,
    /// Whether the metric is a counter or a gauge.
    pub kind: MetricKind,
    /// One sample for each combination of labels.
    pub samples: Vec<MetricSample>,
}

impl MetricFamily {
    /// Creates a metric that has no samples yet.
    pub fn new(name: &str, kind: MetricKind, help: &str) -> Self {
        Self { name: name.to_owned(), help: help.to_owned(), kind, samples: Vec::new() }
    }

    /// Adds a sample. `labels` are pairs of name and value.
    pub fn with_sample(mut self, labels: &[(&str, &str)], value: f64) -> Self {
        let labels =
            labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        self.samples.push(MetricSample { labels, value });
        self
    }
}

/// Converts a count to a sample's value. The conversion is exact up to 2^53.
#[allow(clippy::cast_precision_loss)] // The format's numbers are floating-point.
pub fn count_to_sample_value(value: u64) -> f64 {
    value as f64
}

/// Renders metrics in the text format of Prometheus. Metrics without samples are omitted.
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
            let _ = writeln!(text, "{name}{} {}", render_labels(&sample.labels), sample.value);
        }
    }
    text
}

fn render_labels(labels: &[(String, String)]) -> String {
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
            MetricFamily::new("raptor_links", MetricKind::Gauge, "Working links.")
                .with_sample(&[], 2.0),
            MetricFamily::new("raptor_empty", MetricKind::Gauge, "Nothing."),
            MetricFamily::new(
                "raptor_sent_bytes_total",
                MetricKind::Counter,
                "Bytes\nsent \\ all.",
            )
            .with_sample(&[("peer", "a"), ("way", "x\"y\\z\n")], count_to_sample_value(1 << 40))
            .with_sample(&[("peer", "b")], 0.25),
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
