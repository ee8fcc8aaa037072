//! Limits the trust in gossip from workers. SWIM believes whatever a member says about others. A
//! worker is believed only about itself, and a death that it reports is verified first.

use std::net::Ipv6Addr;

use foca::{Member, State};
use raptor_model::{Moment, NodeId};

use crate::gossip::core::{Gossip, LINKED_SUSPICION_MAX};
use crate::gossip::swim::{GENERATION_MAX, MemberIdentity};
use crate::gossip::timers::GossipTimer;
use crate::link_health::LinkHealth;

/// How many times this member tries to contact a member that a worker has reported as dead, before
/// it believes the report. Together the attempts take as long as a suspicion.
const CONTACT_ATTEMPTS: u8 = 6;

impl Gossip {
    /// Sets the members with the role worker, whose reports about other members are not trusted.
    pub fn set_workers(&mut self, workers: impl IntoIterator<Item = NodeId>) {
        self.workers = workers.into_iter().map(|node| node.address()).collect();
    }

    /// Returns whether to believe a report from `source` that this member has reached `generation`.
    /// Very high generations from workers are rejected, because a member that adopts the highest
    /// generation can never refute a suspicion again.
    pub(super) fn accepts_generation(&self, source: Ipv6Addr, generation: u64) -> bool {
        !self.workers.contains(&source) || generation < GENERATION_MAX / 2
    }

    /// Returns whether to apply an update from `source`. If a worker reports another member as
    /// dead, starts to verify that instead. Updates about this member are harmless, because they
    /// only make it refute them.
    pub(super) fn accepts_update(
        &mut self,
        now: Moment,
        source: Ipv6Addr,
        update: &Member<MemberIdentity>,
    ) -> bool {
        let identity = *update.id();
        if !self.workers.contains(&source) || identity.address == source {
            return true;
        }
        if identity.address == self.address {
            return self.accepts_generation(source, identity.generation);
        }

        let is_living = |known: &Member<_>| *known.id() == identity && known.state() != State::Down;
        if update.state() == State::Down
            && self.swim.get(identity.address).is_some_and(is_living)
            && !self.timers.is_verifying(identity.address)
        {
            self.accused.insert(identity.address, now);
            self.contact_accused(now, identity, CONTACT_ATTEMPTS - 1);
        }
        false
    }

    /// Contacts a member again that a worker has reported as dead, or declares it dead after the
    /// last attempt. Without the reports of workers, a few full members would need minutes to probe
    /// all of many workers.
    pub(super) fn verify_reported_death(
        &mut self,
        now: Moment,
        identity: MemberIdentity,
        greetings_left: u8,
        links: LinkHealth,
    ) {
        let Some(accused_at) = self.accused.get(&identity.address) else { return };
        let may_be_slow =
            links != LinkHealth::Closed && now.since(*accused_at) < LINKED_SUSPICION_MAX;
        if greetings_left > 0 || may_be_slow {
            self.contact_accused(now, identity, greetings_left.saturating_sub(1));
            return;
        }

        self.accused.remove(&identity.address);
        if self.members.contains(identity.address) {
            self.swim.apply(vec![Member::down(identity)], true);
        }
    }

    fn contact_accused(&mut self, now: Moment, identity: MemberIdentity, greetings_left: u8) {
        self.swim.announce(identity.address);

        let suspicion = self.settings.suspicion * self.suspicion_factor(identity.address);
        let delay = suspicion / u32::from(CONTACT_ATTEMPTS);
        self.timers.insert(
            now,
            delay,
            GossipTimer::VerifyReportedDead { identity, greetings: greetings_left },
        );
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raptor_model::Status;

    use super::*;
    use crate::gossip::broadcast::Broadcast;
    use crate::gossip::packet::GossipPacket;
    use crate::gossip::sim::{FaultProfile, GossipSimulation};

    /// Starts a cluster in which all but the first two members are workers.
    fn cluster(count: usize) -> GossipSimulation {
        let mut world = GossipSimulation::start_converged(count, FaultProfile::default(), 1);
        let workers: Vec<NodeId> = (2..count).map(|number| world.id(number)).collect();
        for number in 0..count {
            world.with_agent(number, |gossip, _| gossip.set_workers(workers.clone()));
        }
        world
    }

    #[test]
    fn worker_cannot_have_a_member_declared_dead() {
        let mut world = cluster(5);
        let address = world.id(1).address();
        let began = world.now;
        for round in 0..60 {
            // Through SWIM, the broadcasts and the exchanges; in the end with the last generation.
            world.with_agent(4, |liar, now| {
                let known = liar.swim.get(address).unwrap().id().generation;
                let generation = if round < 50 { known } else { GENERATION_MAX - 1 };
                liar.swim.apply(vec![Member::down(MemberIdentity { address, generation })], true);
                liar.queue_broadcast(now, &Broadcast::Left { address, generation });
                liar.send(address, GossipPacket::frame_superseded(generation));
                liar.process_swim_output(now);
            });
            world.run(Duration::from_millis(700));
        }
        for honest in &world.machines[..4] {
            let mut changes = honest.history.iter().filter(|(at, ..)| *at > began);
            let death = changes.find(|(_, node, status)| {
                node.address() == address && matches!(status, Status::Failed | Status::Left)
            });
            assert_eq!(death, None);
        }
    }

    #[test]
    fn two_full_members_soon_notice_the_death_of_one_of_many_workers() {
        let mut world = cluster(100);
        world.kill(50);
        assert!(
            world.run_until(Duration::from_secs(25), |world| world.all_see(50, Status::Failed))
        );
    }

    #[test]
    fn worker_cannot_shorten_the_wait_for_a_member_with_open_links() {
        let mut world = cluster(3);
        let address = world.id(1).address();
        world.link_health = LinkHealth::Suspect;
        world.kill(1);

        world.with_agent(2, |worker, now| {
            let identity = *worker.swim.get(address).unwrap().id();
            worker.swim.apply(vec![Member::down(identity)], true);
            worker.process_swim_output(now);
        });
        world.run(Duration::from_secs(20));
        assert_eq!(world.status(0, 1), Some(Status::Suspect));

        world.run(Duration::from_secs(15));
        assert_eq!(world.status(0, 1), Some(Status::Failed));
    }
}
