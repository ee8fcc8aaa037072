//! Measures one TCP stream from `a` with iperf3, at the receiver.

use serde_json::Value;

use crate::world::shell_in;

/// The length of one measurement, in seconds.
const SECONDS: u32 = 3;
/// The seconds of warm-up before a measurement, which do not count.
const OMITTED: u32 = 1;

/// The destination of a stream, and its results.
pub struct Target {
    /// The name of the transport.
    pub name: String,
    /// The destination's address.
    pub address: String,
    /// The throughput of each run, in Gbit/s.
    pub rates: Vec<f64>,
}

impl Target {
    /// Creates a target without results.
    pub fn new(name: &str, address: &str) -> Self {
        Self { name: name.to_owned(), address: address.to_owned(), rates: Vec::new() }
    }

    /// Returns the median throughput of the runs.
    pub fn median(&self) -> f64 {
        let mut rates = self.rates.clone();
        rates.sort_by(f64::total_cmp);
        rates[rates.len() / 2]
    }
}

/// Measures all targets `runs` times, one after the other in each run.
pub fn measure(targets: &mut [Target], runs: usize) {
    for _ in 0..runs {
        for target in &mut *targets {
            let line = format!("iperf3 -J -c {} -t {SECONDS} -O {OMITTED}", target.address);
            let report: Value = serde_json::from_str(&shell_in("a", &line)).unwrap();
            let rate = report["end"]["sum_received"]["bits_per_second"].as_f64().unwrap();
            target.rates.push(rate / 1e9);
        }
    }
}
