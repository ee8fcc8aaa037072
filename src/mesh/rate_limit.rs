//! Rate limits by source, so that one source cannot use up the others' share.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use raptor_model::Moment;

use crate::token_bucket::{Rate, TokenBucket};

/// Rate limit for all messages. Each costs a handshake or the check of a signature.
const TOTAL: Rate = Rate { burst: 512, per_second: 256 };
/// Rate limit for messages that one neighbour delivers, its own and others'.
const PER_NEIGHBOUR: Rate = Rate { burst: 256, per_second: 128 };
/// Rate limit for messages from one source through one neighbour.
const PER_SOURCE: Rate = Rate { burst: 8, per_second: 2 };
/// Most sources remembered at once.
pub(super) const SOURCES_MAX: usize = 1_024;

/// A token bucket for each source.
pub(super) struct SourceBuckets {
    rate: Rate,
    buckets: BTreeMap<Ipv6Addr, TokenBucket>,
}

impl SourceBuckets {
    /// Each source may send at `rate`.
    pub(super) fn new(rate: Rate) -> Self {
        Self { rate, buckets: BTreeMap::new() }
    }

    /// Takes a token of `source`. Returns false if it has none, or if too many other sources are active.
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
    neighbours: BTreeMap<Ipv6Addr, (TokenBucket, SourceBuckets)>,
}

impl SourceRateLimit {
    pub(super) fn new(now: Moment) -> Self {
        Self { total: TokenBucket::new(TOTAL, now), neighbours: BTreeMap::new() }
    }

    /// Whether to process a message from `source` that `neighbour` has delivered. The narrowest limit is
    /// checked first, so that one source cannot use up the others' share.
    pub(super) fn take(&mut self, now: Moment, neighbour: Ipv6Addr, source: Ipv6Addr) -> bool {
        let (bucket, sources) = self.neighbours.entry(neighbour).or_insert_with(|| {
            (TokenBucket::new(PER_NEIGHBOUR, now), SourceBuckets::new(PER_SOURCE))
        });
        sources.take(now, source) && bucket.take(now) && self.total.take(now)
    }

    /// Deletes the state of a neighbour that is gone.
    pub(super) fn forget(&mut self, neighbour: Ipv6Addr) {
        self.neighbours.remove(&neighbour);
    }
}
