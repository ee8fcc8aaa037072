//! Tracks the secrets of the web UI's login links. Each link works once, and expires after a few
//! minutes.

use std::collections::VecDeque;
use std::time::Duration;

use raptor_model::Timestamp;
use subtle::ConstantTimeEq as _;

pub const LINK_LIFETIME: Duration = Duration::from_secs(5 * 60);

/// The maximum number of unused links. Another link replaces the oldest.
const LINKS_MAX: usize = 16;

/// The secrets of the unused login links, oldest first, each with its creation time.
///
/// The times come from the wall clock, which keeps running while a laptop sleeps.
#[derive(Default)]
pub struct UnusedLoginLinks(VecDeque<(String, Timestamp)>);

impl UnusedLoginLinks {
    pub fn add(&mut self, secret: String, now: Timestamp) {
        if self.0.len() == LINKS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((secret, now));
    }

    /// Consumes the link with this secret. Returns `false` if there is no such link, or if it has
    /// expired.
    ///
    /// A wrong secret changes nothing, so that an attacker cannot lock the user out.
    pub fn redeem(&mut self, secret: &str, now: Timestamp) -> bool {
        let index = self.0.iter().position(|(known, _)| is_same_secret(known, secret));
        let link = index.and_then(|index| self.0.remove(index));
        // The clock may have been set back.
        link.is_some_and(|(_, made_at)| now.since(made_at).max(made_at.since(now)) < LINK_LIFETIME)
    }
}

/// Compares two secrets in constant time.
pub fn is_same_secret(left: &str, right: &str) -> bool {
    left.as_bytes().ct_eq(right.as_bytes()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_millis(seconds * 1_000)
    }

    #[test]
    fn link_works_once_and_for_five_minutes() {
        let mut links = UnusedLoginLinks::default();
        for secret in ["one", "late", "early"] {
            links.add(secret.to_owned(), at(1_000));
        }
        assert!(!links.redeem("", at(1_001)) && !links.redeem("on", at(1_001)));
        assert!(links.redeem("one", at(1_299)));
        assert!(!links.redeem("one", at(1_299)));
        assert!(!links.redeem("late", at(1_300)));
        assert!(!links.redeem("early", at(0)));
    }

    #[test]
    fn newest_links_replace_the_oldest() {
        let mut links = UnusedLoginLinks::default();
        for number in 0..=LINKS_MAX {
            links.add(number.to_string(), at(0));
        }
        assert!(!links.redeem("0", at(0)) && links.redeem("1", at(0)));
    }
}
