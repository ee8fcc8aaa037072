//! Measures the latency that the mesh adds to a packet compared to the plain cable, without other
//! traffic.

use std::time::Duration;

use crate::support::Samples;
use crate::world::shell_in;

/// The number of pings.
const PINGS: u32 = 400;
/// The time between two pings, in seconds.
const PAUSE: &str = "0.01";

/// Measures the round-trip times from `a` to `address`.
fn round_trips(address: &str) -> Samples {
    let line = format!(
        "ping -q -c 20 -i {PAUSE} {address} >/dev/null; ping -c {PINGS} -i {PAUSE} {address}"
    );
    let text = shell_in("a", &line);
    let times = text.lines().filter_map(|line| {
        let (_, time) = line.split_once("time=")?;
        let millis: f64 = time.split(' ').next()?.parse().ok()?;
        Some(Duration::from_secs_f64(millis / 1_000.0))
    });
    Samples::from(times.collect::<Vec<_>>())
}

/// Measures the additional latency of a hop, which is half of the additional round-trip time,
/// divided by the number of `hops`. Returns the median and the 99th percentile, each compared to
/// the median of the plain cable.
pub fn added(wire: &str, address: &str, hops: u32) -> (Duration, Duration) {
    let wire = round_trips(wire).median() * hops;
    let over = round_trips(address);
    let part = |time: Duration| time.saturating_sub(wire) / (2 * hops);
    (part(over.median()), part(over.quantile(0.99)))
}
