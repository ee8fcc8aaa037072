//! Token buckets, and rate limits by source, so that one source cannot use up the others' share.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::time::Duration;

use raptor_model::Moment;

/// The rate limit for the messages from all sources together. Each message costs a handshake or the
/// check of a signature.
const TOTAL: Rate = Rate { burst: 512, per_second: 256 };
/// Rate limit for messages that one neighbour delivers, its own and others'.
const PER_NEIGHBOUR: Rate = Rate { burst: 256, per_second: 128 };
/// Rate limit for messages from one source through one neighbour.
const PER_SOURCE: Rate = Rate { burst: 8, per_second: 2 };
/// The maximum number of sources that have a token bucket at the same time.
pub(super) const SOURCES_MAX: usize = 1_024;

/// The parameters of a token bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// The capacity of the bucket: how many events are allowed at once after an idle period.
    pub burst: u32,
    /// The number of tokens that are added to the bucket per second.
    pub per_second: u32,
}

#[derive(Debug, Clone)]
pub struct TokenBucket {
    rate: Rate,
    tokens: u32,
    counted_at: Moment,
}

impl TokenBucket {
    pub fn new(rate: Rate, now: Moment) -> Self {
        Self { rate, tokens: rate.burst, counted_at: now }
    }

    /// Takes a token. Returns `false` if the bucket is empty.
    pub fn take(&mut self, now: Moment) -> bool {
        self.fill(now);
        let Some(rest) = self.tokens.checked_sub(1) else { return false };
        self.tokens = rest;
        true
    }

    pub fn is_full(&mut self, now: Moment) -> bool {
        self.fill(now);
        self.tokens == self.rate.burst
    }

    fn fill(&mut self, now: Moment) {
        let interval = Duration::from_secs(1) / self.rate.per_second.max(1);
        let elapsed = now.since(self.counted_at).as_nanos();
        let gained = u32::try_from(elapsed / interval.as_nanos().max(1)).unwrap_or(u32::MAX);
        self.tokens = self.tokens.saturating_add(gained).min(self.rate.burst);
        self.counted_at =
            if self.tokens == self.rate.burst { now } else { self.counted_at + interval * gained };
    }
}

/// A separate token bucket for each source address.
pub(super) struct SourceBuckets {
    rate: Rate,
    buckets: BTreeMap<Ipv6Addr, TokenBucket>,
}

impl SourceBuckets {
    pub(super) fn new(rate: Rate) -> Self {
        Self { rate, buckets: BTreeMap::new() }
    }

    /// Takes a token from the bucket of `source`. Returns `false` if that bucket is empty, or if
    /// too many other sources are active.
    pub(super) fn take(&mut self, now: Moment, source: Ipv6Addr) -> bool {
        if !self.buckets.contains_key(&source) && self.buckets.len() >= SOURCES_MAX {
            self.buckets.retain(|_, bucket| !bucket.is_full(now));
            if self.buckets.len() >= SOURCES_MAX {
                return false;
            }
        }
        let rate = self.rate;
        self.buckets.entry(source).or_insert_with(|| TokenBucket::new(rate, now)).take(now)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.buckets.len()
    }
}

/// The rate limit for one kind of message that members send, directly or through a neighbour.
pub(super) struct SourceRateLimit {
    total: TokenBucket,
    /// The overall bucket and the per-source buckets of each neighbour.
    neighbours: BTreeMap<Ipv6Addr, (TokenBucket, SourceBuckets)>,
}

impl SourceRateLimit {
    pub(super) fn new(now: Moment) -> Self {
        Self { total: TokenBucket::new(TOTAL, now), neighbours: BTreeMap::new() }
    }

    /// Returns whether to process a message from `source` that `neighbour` has delivered. The
    /// narrowest limit is checked first, so that one source cannot use up the others' share.
    pub(super) fn take(&mut self, now: Moment, neighbour: Ipv6Addr, source: Ipv6Addr) -> bool {
        let (bucket, sources) = self.neighbours.entry(neighbour).or_insert_with(|| {
            (TokenBucket::new(PER_NEIGHBOUR, now), SourceBuckets::new(PER_SOURCE))
        });
        sources.take(now, source) && bucket.take(now) && self.total.take(now)
    }

    pub(super) fn forget(&mut self, neighbour: Ipv6Addr) {
        self.neighbours.remove(&neighbour);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_bucket_allows_a_burst_and_then_a_steady_rate() {
        let at = |millis| Moment::at(Duration::from_millis(millis));
        let mut bucket = TokenBucket::new(Rate { burst: 3, per_second: 10 }, at(0));
        assert!(bucket.is_full(at(0)));
        let taken = (0..=1_000).filter(|millis| bucket.take(at(*millis))).count();
        assert_eq!(taken, 13);
        assert!(!bucket.is_full(at(1_001)));
        assert!(bucket.is_full(at(2_000)));
        assert_eq!((0..10).filter(|_| bucket.take(at(100_000))).count(), 3);
    }
}
