//! Measures packet loss from gaps in the packet numbers.

/// Loss is computed over at least this many packets, and smoothed with this weight.
const LOSS_PACKETS: u64 = 32;
const LOSS_WEIGHT: i32 = 4;

/// Counts received and missing packets.
#[derive(Debug, Default)]
pub struct LossTracker {
    expected: u64,
    received: u64,
    /// Lost packets of 65,536, smoothed. The value is negative while more packets arrive late than are lost.
    /// Cutting it at zero would count reordered packets as lost for ever.
    loss: Option<i32>,
}

impl LossTracker {
    /// Counts `received` packets of `expected` that were sent.
    pub fn counted(&mut self, expected: u64, received: u64) {
        self.expected = self.expected.saturating_add(expected);
        self.received = self.received.saturating_add(received);
    }

    /// Excludes this many expected packets from the loss.
    pub fn excluded(&mut self, packets: u64) {
        self.expected = self.expected.saturating_sub(packets);
    }

    /// Updates the loss once enough packets were counted.
    pub fn judge(&mut self) {
        if self.expected < LOSS_PACKETS {
            return;
        }
        let share = |count: u64| {
            let share = u128::from(count) * 65_536 / u128::from(self.expected);
            i32::try_from(share.min(2 * 65_536)).unwrap_or(0)
        };
        let sample = 65_536 - share(self.received);
        let before = self.loss.unwrap_or(0);
        self.loss = Some(before - before / LOSS_WEIGHT + sample / LOSS_WEIGHT);
        (self.expected, self.received) = (0, 0);
    }

    /// Lost packets of 65,536; None before enough packets were counted.
    pub fn loss(&self) -> Option<u32> {
        self.loss.map(|loss| u32::try_from(loss).unwrap_or(0))
    }
}
