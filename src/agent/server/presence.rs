//! Presence: who has a long-running command open, on any member.
//!
//! The running member with the lowest id keeps the list, in memory. A member renews a lease there for each of
//! its people, and gets the list as the answer. So the cost depends on the people, not on the members, and
//! nothing is sent while nobody is present.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use raptor_api::Presence;
use raptor_api::request::RenewPresence;
use raptor_model::{Member, NodeId, Status};
use raptor_sys::clock;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::server::context::AgentContext;

const RENEW_INTERVAL: Duration = Duration::from_secs(2);
const RENEW_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a person stays in the list after their member has died.
const LEASE: Duration = Duration::from_secs(10);

const LEASES_MAX: usize = 256;

/// Limit of the leases of one member, so that a script there leaves room for others.
const LEASES_OF_ONE_MAX: usize = 32;

/// Longest id, operator and activity, in bytes.
const TEXT_SIZE_MAX: usize = 128;

/// The people who are present, with the end of their leases, by the id of the lease.
#[derive(Debug, Default)]
pub struct Leases(BTreeMap<String, (Presence, Instant)>);

impl Leases {
    /// Returns all who are present afterwards.
    pub fn renew(&mut self, request: RenewPresence, now: Instant) -> Vec<Presence> {
        let RenewPresence { lease, presence } = request;
        self.0.retain(|id, (_, end)| *id != lease && *end > now);
        if let Some(mut presence) = presence.filter(|_| lease.len() <= TEXT_SIZE_MAX) {
            for text in [&mut presence.operator, &mut presence.activity] {
                *text = text[..text.floor_char_boundary(TEXT_SIZE_MAX)].to_owned();
            }
            let of_member = self.0.values().filter(|(other, _)| other.member == presence.member);
            if self.0.len() < LEASES_MAX && of_member.count() < LEASES_OF_ONE_MAX {
                self.0.insert(lease, (presence, now + LEASE));
            }
        }
        let people: BTreeSet<_> = self.0.values().map(|(presence, _)| presence.clone()).collect();
        people.into_iter().collect()
    }
}

/// Who is present: at once, and after each change. `me` is an operator and their activity; they are present
/// while the stream lives and is polled.
pub fn follow(
    agent: &AgentContext,
    me: Option<(String, String)>,
) -> BoxStream<'static, Vec<Presence>> {
    // Without random numbers, two people would only hide each other.
    let lease = clock::value_id().unwrap_or_default();
    let follower = Follower {
        agent: agent.clone(),
        lease,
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
    lease: String,
    me: Option<(String, String)>,
    /// The member that was last asked for the list.
    keeper: Option<NodeId>,
    /// When all members have found a new keeper. Until then, its list lacks people who have not left.
    complete_at: Instant,
    last: Option<Vec<Presence>>,
}

impl Follower {
    /// None if the agent stops.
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
        let running =
            members.iter().filter(|it| matches!(it.status, Status::Alive | Status::Suspect));
        let full = running.filter(|member| !member.role.is_worker());
        let keeper = full.map(|member| member.id).fold(own, Ord::min);
        if self.keeper.replace(keeper).is_some_and(|before| before != keeper) {
            self.complete_at = Instant::now() + LEASE;
        }
        let name = members.iter().find(|member| member.id == own).map(|it| it.name.clone());
        let me = self.me.clone().zip(name);
        let presence =
            me.map(|((operator, activity), member)| Presence { operator, activity, member });
        let request = RenewPresence { lease: self.lease.clone(), presence };
        let answer = timeout(RENEW_TIMEOUT, self.agent.api().call(keeper, &request)).await;
        let Ok(Ok(mut people)) = answer else {
            // A keeper that restarts has forgotten its list.
            self.complete_at = Instant::now() + LEASE;
            return self.last.clone().unwrap_or_else(|| request.presence.into_iter().collect());
        };
        if Instant::now() < self.complete_at {
            people.extend(self.last.iter().flatten().cloned());
        }
        people.sort();
        people.dedup();
        people.truncate(LEASES_MAX);
        people
    }
}

impl Drop for Follower {
    /// Ends the lease early. If that fails, it runs out.
    fn drop(&mut self) {
        if let (Some(keeper), Some(_), Ok(runtime)) = (self.keeper, &self.me, Handle::try_current())
        {
            let request = RenewPresence { lease: self.lease.clone(), presence: None };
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

    fn request(lease: &str, operator: &str, member: &str) -> RenewPresence {
        let (operator, member) = (operator.to_owned(), member.parse().unwrap());
        let presence = Some(Presence { operator, activity: "chat".to_owned(), member });
        RenewPresence { lease: lease.to_owned(), presence }
    }

    fn operators(people: &[Presence]) -> Vec<&str> {
        people.iter().map(|person| person.operator.as_str()).collect()
    }

    #[test]
    fn a_person_is_present_until_the_lease_is_ended_or_runs_out() {
        let (mut leases, start) = (Leases::default(), Instant::now());
        leases.renew(request("1", "ann", "web-1"), start);
        leases.renew(request("2", "cy", "web-1"), start);
        let people = leases.renew(request("3", "bob", "web-2"), start + LEASE / 2);
        assert_eq!(operators(&people), ["ann", "bob", "cy"]);
        let end = RenewPresence { lease: "2".to_owned(), presence: None };
        assert_eq!(operators(&leases.renew(end, start + LEASE / 2)), ["ann", "bob"]);
        assert_eq!(operators(&leases.renew(request("3", "bob", "web-2"), start + LEASE)), ["bob"]);
    }

    #[test]
    fn the_list_is_bounded_and_one_member_cannot_fill_it() {
        let (mut leases, now) = (Leases::default(), Instant::now());
        for index in 0..1_000 {
            leases.renew(request(&index.to_string(), &"€".repeat(500), "web-1"), now);
        }
        assert_eq!(leases.0.len(), LEASES_OF_ONE_MAX);
        let people = leases.renew(request("a", "ann", "web-2"), now);
        assert_eq!(operators(&people), ["ann", &"€".repeat(42)]);
        for index in 0..1_000 {
            leases.renew(request(&format!("b{index}"), "bob", &format!("db-{index}")), now);
        }
        assert_eq!(leases.0.len(), LEASES_MAX);
    }
}
