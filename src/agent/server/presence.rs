//! Tracks which operators have a long-running command open, on any member.
//!
//! The running full member with the lowest id, the *keeper*, holds the list in memory. Each member
//! renews an expiring entry there for each of its operators, and gets the list in response. The
//! cost therefore depends on the number of operators, not of members, and nothing is sent while
//! nobody is present.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use raptor_api::Presence;
use raptor_api::request::RenewPresence;
use raptor_model::{Member, NodeId, Purpose, Status};
use raptor_sys::clock;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::server::context::AgentContext;

const RENEW_INTERVAL: Duration = Duration::from_secs(2);
const RENEW_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an operator stays in the list without a renewal, for example after their member has
/// died.
const ENTRY_LIFETIME: Duration = Duration::from_secs(10);

const ENTRIES_MAX: usize = 256;

/// The maximum number of entries from one member, so that a script there cannot crowd out the
/// others.
const ENTRIES_PER_MEMBER_MAX: usize = 32;

/// The maximum size of an entry's id, operator and activity, in bytes.
const TEXT_SIZE_MAX: usize = 128;

/// The keeper's list of the operators who are present, keyed by the id that the renewing member
/// chose.
#[derive(Debug, Default)]
pub struct PresenceTable(BTreeMap<String, PresenceEntry>);

#[derive(Debug)]
struct PresenceEntry {
    presence: Presence,
    expires_at: Instant,
}

impl PresenceTable {
    /// Renews the entry that `request` names, or removes it if the request has no presence. Returns
    /// all operators who are present afterwards.
    pub fn renew(&mut self, request: RenewPresence, now: Instant) -> Vec<Presence> {
        let RenewPresence { entry_id, presence } = request;
        self.0.retain(|id, entry| *id != entry_id && entry.expires_at > now);

        if let Some(mut presence) = presence
            && entry_id.len() <= TEXT_SIZE_MAX
        {
            for text in [&mut presence.operator, &mut presence.activity] {
                *text = text[..text.floor_char_boundary(TEXT_SIZE_MAX)].to_owned();
            }
            let of_member =
                self.0.values().filter(|entry| entry.presence.member == presence.member);
            if self.0.len() < ENTRIES_MAX && of_member.count() < ENTRIES_PER_MEMBER_MAX {
                self.0
                    .insert(entry_id, PresenceEntry { presence, expires_at: now + ENTRY_LIFETIME });
            }
        }

        let people: BTreeSet<_> = self.0.values().map(|entry| entry.presence.clone()).collect();
        people.into_iter().collect()
    }
}

/// An operator on this member, and what they are doing.
#[derive(Debug, Clone)]
pub(super) struct LocalOperator {
    pub(super) operator: String,
    pub(super) activity: String,
}

/// Streams the list of present operators, first at once and then after each change. `me` counts as
/// present for as long as the stream is polled.
pub(super) fn follow(
    agent: &AgentContext,
    me: Option<LocalOperator>,
) -> BoxStream<'static, Vec<Presence>> {
    // Without a random id, the worst outcome is that two operators replace each other in the list.
    let entry_id = clock::random_id().unwrap_or_default();
    let follower = Follower {
        agent: agent.clone(),
        entry_id,
        me,
        keeper: None,
        complete_at: Instant::now(),
        last: None,
    };
    stream::unfold(follower, |mut follower| async move { Some((follower.next().await?, follower)) })
        .boxed()
}

struct Follower {
    agent: AgentContext,
    entry_id: String,
    me: Option<LocalOperator>,
    /// The member that was last asked for the list.
    keeper: Option<NodeId>,
    /// The time by which all members will have found a new keeper. Until then, its list may lack
    /// present operators.
    complete_at: Instant,
    last: Option<Vec<Presence>>,
}

impl Follower {
    /// Waits for the next change of the list. Returns `None` if the agent stops.
    async fn next(&mut self) -> Option<Vec<Presence>> {
        loop {
            if self.last.is_some() {
                sleep(RENEW_INTERVAL).await;
            }
            let members = self.agent.cluster().members().await.ok()?;
            let people = Some(self.renew(&members).await);
            if people != self.last {
                self.last.clone_from(&people);
                return people;
            }
        }
    }

    async fn renew(&mut self, members: &[Member]) -> Vec<Presence> {
        let own = self.agent.me();
        let running = members
            .iter()
            .filter(|member| matches!(member.status, Status::Alive | Status::Suspect));
        let full = running.filter(|member| member.role.may(Purpose::ServeOperator));
        let keeper = full.map(|member| member.id).fold(own, Ord::min);
        if self.keeper.replace(keeper).is_some_and(|before| before != keeper) {
            self.complete_at = Instant::now() + ENTRY_LIFETIME;
        }

        let own_member = members.iter().find(|member| member.id == own);
        let presence = match (self.me.clone(), own_member) {
            (Some(LocalOperator { operator, activity }), Some(member)) => {
                Some(Presence { operator, activity, member: member.name.clone() })
            }
            _ => None,
        };
        let request = RenewPresence { entry_id: self.entry_id.clone(), presence };
        let response = timeout(RENEW_TIMEOUT, self.agent.api().call(keeper, &request)).await;
        let Ok(Ok(mut people)) = response else {
            // A keeper that restarts has forgotten its list.
            self.complete_at = Instant::now() + ENTRY_LIFETIME;
            return self.last.clone().unwrap_or_else(|| request.presence.into_iter().collect());
        };

        if Instant::now() < self.complete_at {
            people.extend(self.last.iter().flatten().cloned());
        }
        people.sort();
        people.dedup();
        people.truncate(ENTRIES_MAX);
        people
    }
}

impl Drop for Follower {
    /// Removes the operator's entry at once. If that fails, the entry expires by itself.
    fn drop(&mut self) {
        if let (Some(keeper), Some(_), Ok(runtime)) = (self.keeper, &self.me, Handle::try_current())
        {
            let request = RenewPresence { entry_id: self.entry_id.clone(), presence: None };
            let agent = self.agent.clone();
            runtime.spawn(async move {
                timeout(RENEW_TIMEOUT, agent.api().call(keeper, &request)).await
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(entry_id: &str, operator: &str, member: &str) -> RenewPresence {
        let operator = operator.to_owned();
        let member = member.parse().unwrap();
        let presence = Some(Presence { operator, activity: "chat".to_owned(), member });
        RenewPresence { entry_id: entry_id.to_owned(), presence }
    }

    fn operators(people: &[Presence]) -> Vec<&str> {
        people.iter().map(|presence| presence.operator.as_str()).collect()
    }

    #[test]
    fn operator_is_present_until_the_entry_is_removed_or_expires() {
        let mut table = PresenceTable::default();
        let start = Instant::now();
        table.renew(request("1", "ann", "web-1"), start);
        table.renew(request("2", "cy", "web-1"), start);
        let people = table.renew(request("3", "bob", "web-2"), start + ENTRY_LIFETIME / 2);
        assert_eq!(operators(&people), ["ann", "bob", "cy"]);
        let end = RenewPresence { entry_id: "2".to_owned(), presence: None };
        assert_eq!(operators(&table.renew(end, start + ENTRY_LIFETIME / 2)), ["ann", "bob"]);
        assert_eq!(
            operators(&table.renew(request("3", "bob", "web-2"), start + ENTRY_LIFETIME)),
            ["bob"]
        );
    }

    #[test]
    fn the_list_is_bounded_and_one_member_cannot_fill_it() {
        let mut table = PresenceTable::default();
        let now = Instant::now();
        for index in 0..1_000 {
            table.renew(request(&index.to_string(), &"€".repeat(500), "web-1"), now);
        }
        assert_eq!(table.0.len(), ENTRIES_PER_MEMBER_MAX);
        let people = table.renew(request("a", "ann", "web-2"), now);
        assert_eq!(operators(&people), ["ann", &"€".repeat(42)]);
        for index in 0..1_000 {
            table.renew(request(&format!("b{index}"), "bob", &format!("db-{index}")), now);
        }
        assert_eq!(table.0.len(), ENTRIES_MAX);
    }
}
