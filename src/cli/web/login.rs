//! The secrets of the links with which a browser logs in. Each works once, and not for long. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use raptor_model::Timestamp;
use subtle::ConstantTimeEq as _;

pub const LINK_LIFETIME: Duration = Duration::from_secs(5 * 60);

/// Limit of unused links. A further one replaces the oldest.
const LINKS_MAX: usize = 16;

/// Times are those of the wall clock, which goes on while a laptop sleeps.
#[derive(Default)]
pub struct Links(VecDeque<(String, Timestamp)>);

impl Links {
    pub fn add(&mut self, secret: String, now: Timestamp) {
        if self.0.len() == LINKS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((secret, now));
    }

    /// A wrong secret changes nothing, so that a stranger cannot lock the user out.
    pub fn redeem(&mut self, secret: &str, now: Timestamp) -> bool {
        let index = self.0.iter().position(|(known, _)| is_same_secret(known, secret));
        let link = index.and_then(|index| self.0.remove(index));
        // The clock may have been set back.
        link.is_some_and(|(_, made_at)| now.since(made_at).max(made_at.since(now)) < LINK_LIFETIME)
    }
}

/// Takes the same time wherever the two differ.
pub fn is_same_secret(one: &str, other: &str) -> bool {
    one.as_bytes().ct_eq(other.as_bytes()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_millis(seconds * 1_000)
    }

    #[test]
    fn link_works_once_and_for_five_minutes() {
        let mut links = Links::default();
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
        let mut links = Links::default();
        for number in 0..=LINKS_MAX {
            links.add(number.to_string(), at(0));
        }
        assert!(!links.redeem("0", at(0)) && links.redeem("1", at(0)));
    }
}
