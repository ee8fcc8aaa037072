//! A wrapper around foca, which implements SWIM. It adds a table for fast member lookups, the
//! members' identities, and a codec.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::time::Duration;

use bytes::{Buf, BufMut};
use foca::{
    Codec, Config, Foca, Header, Identity, Incarnation, Member, NoCustomBroadcast, Notification,
    PostcardCodec, Runtime, State, Timer,
};
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use crate::gossip::member_list::PrehashedMap;
use crate::gossip::packet::{SWIM_SIZE_MAX, SwimPacket};

/// The packets, timers and notifications that foca has produced since they were last taken.
#[derive(Debug, Default)]
pub(super) struct SwimOutput {
    pub(super) sends: Vec<(Ipv6Addr, Vec<u8>)>,
    /// The timers that foca has requested, each with its delay.
    pub(super) timers: Vec<(Timer<MemberIdentity>, Duration)>,
    /// The members that did not respond to this member's probe.
    pub(super) suspected: Vec<(MemberIdentity, Incarnation)>,
    touched: BTreeSet<Ipv6Addr>,
    is_connected: bool,
    is_renewed: bool,
}

impl Runtime<MemberIdentity> for SwimOutput {
    fn notify(&mut self, notification: Notification<'_, MemberIdentity>) {
        match notification {
            Notification::MemberUp(identity)
            | Notification::MemberDown(identity)
            | Notification::Rename(_, identity) => {
                self.touched.insert(identity.address);
            }
            Notification::Active => self.is_connected = true,
            Notification::Idle | Notification::Defunct => self.is_connected = false,
            Notification::Rejoin(_) => self.is_renewed = true,
        }
    }

    fn send_to(&mut self, to: MemberIdentity, data: &[u8]) {
        self.sends.push((to.address, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<MemberIdentity>, after: Duration) {
        if let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = &event {
            self.touched.insert(member_id.address);
            self.suspected.push((*member_id, *incarnation));
        }
        self.timers.push((event, after));
    }
}

/// A foca instance whose outputs are collected. Foca's errors mean that a packet was invalid or
/// that a timer is obsolete. Both are harmless and are ignored.
pub(super) struct Swim {
    foca: Foca<MemberIdentity, PaddedCodec, SmallRng, NoCustomBroadcast>,
    effects: SwimOutput,
    table: PrehashedMap<Ipv6Addr, Member<MemberIdentity>>,
}

impl Swim {
    pub(super) fn new(me: MemberIdentity, config: Config, random: SmallRng) -> Self {
        Self {
            foca: Foca::new(me, config, random, PaddedCodec),
            effects: SwimOutput::default(),
            table: PrehashedMap::default(),
        }
    }

    pub(super) fn me(&self) -> MemberIdentity {
        *self.foca.identity()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.effects.is_connected
    }

    pub(super) fn has_news(&self) -> bool {
        self.foca.updates_backlog() > 0
    }

    pub(super) fn get(&self, address: Ipv6Addr) -> Option<&Member<MemberIdentity>> {
        self.table.get(&address)
    }

    /// Returns whether `update` would change foca's state, by the rules in section 4.2 of the SWIM
    /// paper. This is faster than asking foca, and most updates are known already.
    pub(super) fn is_news(&self, update: &Member<MemberIdentity>) -> bool {
        let Some(known) = self.get(update.id().address) else { return true };
        let later = update.incarnation();
        let earlier = known.incarnation();
        match update.id().generation.cmp(&known.id().generation) {
            Ordering::Greater => true,
            Ordering::Less => false,
            Ordering::Equal => match (known.state(), update.state()) {
                (State::Down, _) => false,
                (_, State::Down) => true,
                (State::Alive, State::Suspect) => later >= earlier,
                (State::Alive | State::Suspect, _) => later > earlier,
            },
        }
    }

    /// Returns the identity and incarnation of the member at `address`, if it is suspected.
    pub(super) fn suspected_identity(
        &self,
        address: Ipv6Addr,
    ) -> Option<(MemberIdentity, Incarnation)> {
        let suspected = self.get(address).filter(|member| member.state() == State::Suspect)?;
        Some((*suspected.id(), suspected.incarnation()))
    }

    pub(super) fn configure(&mut self, config: Config) {
        let _unchanged_on_error = self.foca.set_config(config);
    }

    pub(super) fn receive(&mut self, packet: &SwimPacket) {
        let Some(bytes) = packet.encode() else { return };
        let header = &packet.header;
        let sender = Member::new(header.src, header.src_incarnation, State::Alive);
        for update in packet.updates.iter().flatten().chain([&sender]) {
            if self.table.get(&update.id().address) != Some(update) {
                self.effects.touched.insert(update.id().address);
            }
        }
        let _bad_packet = self.foca.handle_data(&bytes, &mut self.effects);
        self.reconnect();
    }

    pub(super) fn handle_timer(&mut self, timer: Timer<MemberIdentity>) {
        if let Timer::ChangeSuspectToDown { member_id, .. } = &timer {
            self.effects.touched.insert(member_id.address);
        }
        let _outlived = self.foca.handle_timer(timer, &mut self.effects);
        self.reconnect();
    }

    /// Announces this member to the member at `address`, whatever that member's generation is, and
    /// asks for its member list.
    pub(super) fn announce(&mut self, address: Ipv6Addr) {
        let generation = self.table.get(&address).map_or(0, |member| member.id().generation);
        let _cannot_encode =
            self.foca.announce(MemberIdentity { address, generation }, &mut self.effects);
    }

    /// Merges updates from another member.
    pub(super) fn apply(&mut self, updates: Vec<Member<MemberIdentity>>, should_gossip: bool) {
        self.effects.touched.extend(updates.iter().map(|update| update.id().address));
        let _cannot_encode =
            self.foca.apply_many(updates.into_iter(), should_gossip, &mut self.effects);
        self.reconnect();
    }

    /// Sets this member's generation to `generation + 1`.
    pub(super) fn set_generation_after(&mut self, generation: u64) {
        let identity = MemberIdentity { generation: generation.saturating_add(1), ..self.me() };
        let _same_identity = self.foca.change_identity(identity, &mut self.effects);
        self.effects.is_renewed = true;
        self.reconnect();
    }

    /// Removes a member as if it had never been seen. Foca itself only removes dead members.
    pub(super) fn forget(&mut self, address: Ipv6Addr) {
        let Some(identity) = self.table.swap_remove(&address).map(|member| *member.id()) else {
            return;
        };
        self.apply(vec![Member::down(identity)], false);
        let _not_down = self.foca.handle_timer(Timer::RemoveDown(identity), &mut self.effects);
    }

    /// Restores the known members after this member's generation has changed. Foca would otherwise
    /// assume that no other member is alive until it receives a packet.
    fn reconnect(&mut self) {
        if std::mem::take(&mut self.effects.is_renewed) {
            self.effects.is_connected = false;
            let _nothing_to_apply =
                self.foca.apply_many(std::iter::empty(), false, &mut self.effects);
        }
    }

    /// Copies foca's changes into the lookup table. Returns the members whose entries have changed.
    pub(super) fn sync_lookup_table(&mut self) -> Vec<Ipv6Addr> {
        if self.effects.touched.is_empty() {
            return Vec::new();
        }
        let touched = std::mem::take(&mut self.effects.touched);
        let mut changed = Vec::new();
        for member in self.foca.iter_membership_state() {
            let address = member.id().address;
            if touched.contains(&address) && self.table.get(&address) != Some(member) {
                self.table.insert(address, member.clone());
                changed.push(address);
            }
        }
        changed
    }

    pub(super) fn take_effects(&mut self) -> SwimOutput {
        let is_connected = self.effects.is_connected;
        let touched = std::mem::take(&mut self.effects.touched);
        std::mem::replace(
            &mut self.effects,
            SwimOutput { touched, is_connected, ..SwimOutput::default() },
        )
    }
}

/// The upper limit for generations. Milliseconds since 1970 reach it in the year 10889. Without a
/// limit, a forged generation could be so high that its owner could never exceed it.
pub(super) const GENERATION_MAX: u64 = 1 << 48;

/// One generation of a member: from the start of its agent until it is declared dead.
///
/// In SWIM a dead member cannot return. If a member is restarted, or declared dead by mistake, it
/// continues with the next generation, which replaces the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct MemberIdentity {
    /// The member's mesh address. It is derived from the member's key and identifies it.
    pub(super) address: Ipv6Addr,
    /// When the member's agent started, in milliseconds since 1970, plus one for every renewal.
    pub(super) generation: u64,
}

impl MemberIdentity {
    /// Returns whether the generation is low enough for its owner to supersede it.
    pub(super) fn has_valid_generation(&self) -> bool {
        self.generation < GENERATION_MAX
    }
}

impl Identity for MemberIdentity {
    type Addr = Ipv6Addr;

    fn renew(&self) -> Option<Self> {
        Some(Self { address: self.address, generation: self.generation.saturating_add(1) })
    }

    fn addr(&self) -> Ipv6Addr {
        self.address
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.generation > adversary.generation
    }
}

/// The size of a typical update in bytes: the address, a generation before the year 2109, an
/// incarnation below 128 and the state. Updates of another size work too, but foca takes longer to
/// select them.
const UPDATE_SIZE: usize = 16 + 6 + 1 + 1;

/// Length of the update count, which comes before the updates.
const COUNT_SIZE: usize = 2;

/// Returns the number of padding bytes after a header of `length` bytes.
pub(super) fn padding(length: usize) -> usize {
    SWIM_SIZE_MAX.get().saturating_sub(length + COUNT_SIZE) % UPDATE_SIZE
}

/// The codec for `foca`'s packets: Postcard, with headers padded so that the rest of a packet holds
/// a whole number of updates. The padding is not sent.
///
/// Foca fills a packet to its last byte. While any byte is free, it searches all pending updates
/// for one that fits. When a cluster is created there are updates about every member, and these
/// searches would take more time than everything else. Without a partly filled space they are not
/// needed.
#[derive(Debug)]
pub(super) struct PaddedCodec;

impl Codec<MemberIdentity> for PaddedCodec {
    type Error = postcard::Error;

    fn encode_header(
        &mut self,
        header: &Header<MemberIdentity>,
        mut buffer: impl BufMut,
    ) -> Result<(), Self::Error> {
        let free_bytes = buffer.remaining_mut();
        PostcardCodec.encode_header(header, &mut buffer)?;
        let padding = padding(free_bytes - buffer.remaining_mut());
        if padding > buffer.remaining_mut() {
            return Err(postcard::Error::SerializeBufferFull);
        }
        buffer.put_bytes(0, padding);
        Ok(())
    }

    fn decode_header(
        &mut self,
        mut buffer: impl Buf,
    ) -> Result<Header<MemberIdentity>, Self::Error> {
        let size = buffer.remaining();
        let header = PostcardCodec.decode_header(&mut buffer)?;
        let padding = padding(size - buffer.remaining());
        if padding > buffer.remaining() {
            return Err(postcard::Error::DeserializeUnexpectedEnd);
        }
        buffer.advance(padding);
        Ok(header)
    }

    fn encode_member(
        &mut self,
        member: &Member<MemberIdentity>,
        buffer: impl BufMut,
    ) -> Result<(), Self::Error> {
        PostcardCodec.encode_member(member, buffer)
    }

    fn decode_member(&mut self, buffer: impl Buf) -> Result<Member<MemberIdentity>, Self::Error> {
        PostcardCodec.decode_member(buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use foca::{Message, State};

    use super::*;
    use crate::gossip::packet::GossipPacket;

    fn identity(last: u16) -> MemberIdentity {
        // A time of the year 2026.
        let generation = 1_795_246_200_000;
        MemberIdentity { address: Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, last), generation }
    }

    #[test]
    fn gossip_packet_holds_whole_updates_and_padding_is_not_sent() {
        let origin = identity(3);
        for message in [
            Message::Ping(7),
            Message::Gossip,
            Message::Feed,
            Message::ForwardedAck { origin, probe_number: 200 },
        ] {
            let header = Header { src: identity(1), src_incarnation: 3, dst: identity(2), message };
            let mut written = Vec::new().limit(SWIM_SIZE_MAX.get());
            PaddedCodec.encode_header(&header, &mut written).unwrap();
            written.put_u16(0);
            let mut updates = 0;
            while written.has_remaining_mut() {
                let update = Member::new(identity(updates), 127, State::Down);
                PaddedCodec.encode_member(&update, &mut written).unwrap();
                updates += 1;
            }
            let mut body = written.into_inner();
            assert!(updates > 45 && body.len() == SWIM_SIZE_MAX.get());
            let mut rest = body.as_slice();
            assert_eq!(PaddedCodec.decode_header(&mut rest).unwrap(), header);
            assert_eq!(rest.len(), COUNT_SIZE + usize::from(updates) * UPDATE_SIZE);
            let offset = body.len() - rest.len();
            body[offset..offset + COUNT_SIZE].copy_from_slice(&updates.to_be_bytes());
            let Some(GossipPacket::Swim(read)) =
                GossipPacket::decode(&GossipPacket::frame_swim(&body))
            else {
                panic!("not read");
            };
            assert_eq!(
                (&read.header, read.updates.as_ref().map(Vec::len)),
                (&header, Some(updates.into()))
            );
            assert_eq!(read.encode().unwrap(), body);
        }
    }
}
