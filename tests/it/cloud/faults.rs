//! Injects faults and delays between a client and a provider, drawn from a seed.

use std::time::Duration;

/// The fault of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The rate limit is exceeded, and nothing is done.
    Limited,
    /// The provider fails without doing anything.
    BrokenBefore,
    /// The provider performs the request and then returns an error.
    BrokenAfter,
    /// The provider does nothing and never responds.
    SilentBefore,
    /// The provider performs the request and never responds.
    SilentAfter,
    /// The account has reached its quota (only for create requests).
    Quota,
    /// The server size is not available (only for create requests).
    SoldOut,
}

/// A seeded source of the faults and delays that the stub injects.
#[derive(Debug, Clone)]
pub struct Weather {
    state: u64,
    /// The number of faults per thousand requests.
    per_mille: u64,
    /// The number of faults that may still occur. The limit ensures that every test finishes.
    left: u32,
    /// The longest delay until a change is visible in lists or in queries by id, or until a server
    /// starts.
    lag_max: Duration,
}

impl Weather {
    /// Injects no faults and no delays.
    pub fn fair() -> Self {
        Self { state: 1, per_mille: 0, left: 0, lag_max: Duration::ZERO }
    }

    /// Fails about a third of the requests for a while, and delays all changes by up to `lag_max`.
    pub fn rough(seed: u64, lag_max: Duration) -> Self {
        Self { state: seed, per_mille: 330, left: 14, lag_max }
    }

    /// Returns a random number below `bound`, using SplitMix64 (Steele, Lea, Flood 2014).
    pub fn draw(&mut self, bound: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % bound
    }

    /// Draws the fault of the next request, if any.
    pub fn fault(&mut self, is_create: bool) -> Option<Fault> {
        if self.left == 0 || self.draw(1000) >= self.per_mille {
            return None;
        }
        self.left -= 1;
        Some(match self.draw(if is_create { 12 } else { 7 }) {
            0 | 1 => Fault::Limited,
            2 => Fault::BrokenBefore,
            3 | 4 | 8 | 9 => Fault::BrokenAfter,
            5 => Fault::SilentBefore,
            6 | 7 => Fault::SilentAfter,
            10 => Fault::Quota,
            _ => Fault::SoldOut,
        })
    }

    /// Draws the delay of the next change.
    pub fn lag(&mut self) -> Duration {
        let most = u64::try_from(self.lag_max.as_millis()).unwrap();
        Duration::from_millis(if most == 0 { 0 } else { self.draw(most + 1) })
    }
}
