//! The metric of a link, in four bytes, and the cost that routes compute from it.

/// The fixed cost of every hop, in microseconds. Of two equally fast paths the one with fewer hops
/// wins, and differences of a few hundred microseconds change nothing. No member can advertise a
/// link for less.
pub const HOP_COST_US: u32 = 1_000;

/// The extra cost of a suspect link in microseconds, so that routes use the link only if there is
/// no other.
pub const SUSPECT_COST_US: u32 = 10_000_000;

/// Cost of one lost packet: the minimum retransmission timeout of TCP on Linux.
const RETRANSMISSION_US: u32 = 200_000;

/// The loss value that marks a link as suspect.
const LOSS_SUSPECT: u8 = u8::MAX;
/// The highest loss in 256ths. Its cost is far below the cost of a suspect link.
const LOSS_MAX: u8 = 230;
const RTT_UNIT_US: u32 = 10;
const RTT_MAX: u32 = (1 << 24) - 1;

/// Round-trip time and loss of a link, measured at one end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    /// The round-trip time in units of 10 microseconds, below 2^24.
    rtt: u32,
    /// The packet loss in 256ths, or [`LOSS_SUSPECT`] for a suspect link.
    loss: u8,
}

impl Metric {
    /// Creates the metric of a link with this round-trip time that loses `loss` of every 65,536
    /// packets.
    pub fn new(rtt_us: u32, loss: u32) -> Self {
        let loss = u8::try_from((loss + 128) / 256).unwrap_or(LOSS_MAX).min(LOSS_MAX);
        Self { rtt: (rtt_us / RTT_UNIT_US).min(RTT_MAX), loss }
    }

    /// Returns this metric marked as suspect, so that routes avoid the link.
    pub fn marked_suspect(self) -> Self {
        Self { loss: LOSS_SUSPECT, ..self }
    }

    /// Decodes a metric. Any four bytes are valid.
    pub fn from_bits(bits: u32) -> Self {
        let [_, _, _, loss] = bits.to_be_bytes();
        let loss = if loss == LOSS_SUSPECT { loss } else { loss.min(LOSS_MAX) };
        Self { rtt: bits >> 8, loss }
    }

    /// Encodes the metric: the round-trip time in the upper 24 bits, and the loss in the lower 8.
    pub fn to_bits(self) -> u32 {
        (self.rtt << 8) | u32::from(self.loss)
    }

    /// Returns the round-trip time in microseconds, rounded down to a multiple of 10.
    pub fn rtt_us(self) -> u32 {
        self.rtt * RTT_UNIT_US
    }

    /// Returns the fraction of packets lost, from 0.0 to 1.0. Returns 0.0 for a suspect link, whose
    /// loss is unknown.
    pub fn loss(self) -> f64 {
        if self.is_suspect() { 0.0 } else { f64::from(self.loss) / 256.0 }
    }

    /// Returns whether the link is suspect, that is, probably dead.
    pub fn is_suspect(self) -> bool {
        self.loss == LOSS_SUSPECT
    }

    /// Returns the cost of loss in microseconds: the expected number of retransmissions times the
    /// cost of each (after De Couto and others, "A high-throughput path metric for multi-hop
    /// wireless routing", 2003).
    pub fn loss_cost_us(self) -> u32 {
        match self.loss {
            LOSS_SUSPECT => SUSPECT_COST_US,
            loss => RETRANSMISSION_US * u32::from(loss) / (256 - u32::from(loss)),
        }
    }

    /// Returns the routing cost in microseconds: a fixed cost per hop, plus the round-trip time and
    /// the cost of loss.
    pub fn cost_us(self) -> u32 {
        HOP_COST_US + self.rtt_us() + self.loss_cost_us()
    }

    /// Returns whichever metric costs more. Routing rates a link by the end that measures it as
    /// worse.
    pub fn worse(self, other: Self) -> Self {
        if other.cost_us() > self.cost_us() { other } else { self }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_four_bytes_decode_to_a_metric_with_a_valid_cost(bits: u32) {
            let metric = Metric::from_bits(bits);
            prop_assert!(metric.cost_us() >= HOP_COST_US + metric.rtt_us());
            prop_assert_eq!(metric.is_suspect(), metric.cost_us() >= SUSPECT_COST_US + metric.rtt_us());
            prop_assert_eq!(Metric::from_bits(metric.to_bits()), metric);
        }

        #[test]
        fn higher_packet_loss_raises_the_link_cost(
            rtt_us in 0u32..10_000_000, loss in 0u32..=65_536, more in 0u32..=65_536,
        ) {
            let lower = Metric::new(rtt_us, loss.min(more));
            let higher = Metric::new(rtt_us, loss.max(more));
            prop_assert!(lower.cost_us() <= higher.cost_us());
            prop_assert_eq!(lower.worse(higher).cost_us(), higher.cost_us());
            prop_assert!(higher.cost_us() < higher.marked_suspect().cost_us());
            prop_assert!(lower.rtt_us().abs_diff(rtt_us) < RTT_UNIT_US);
        }
    }

    #[test]
    fn five_percent_packet_loss_costs_as_much_as_ten_milliseconds() {
        let metric = Metric::new(2_000, 65_536 / 20);
        assert!((10_000..12_000).contains(&metric.loss_cost_us()), "{metric:?}");
        assert_eq!(Metric::new(2_000, 0).cost_us(), 3_000);
    }
}
