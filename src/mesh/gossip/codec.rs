//! Encodes and decodes foca's packets. In memory each header is padded, so that the rest of the packet holds
//! a whole number of updates; the padding is not sent.
//!
//! Foca fills a packet to its last byte. While any byte is free, it searches all pending updates for one that
//! fits. When a cluster is created there are updates about every member, and these searches would take more
//! time than everything else. Without a partly filled space they are not needed.

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Member, PostcardCodec};

use crate::gossip::identity::MemberIdentity;
use crate::gossip::packet::SWIM_SIZE_MAX;

/// Length of a typical update: the address, a generation before the year 2109, an incarnation below 128 and
/// the state. Updates of another length work too, but take longer to find.
const UPDATE_SIZE: usize = 16 + 6 + 1 + 1;

/// Length of the update count, which comes before the updates.
const COUNT_SIZE: usize = 2;

/// Padding after a header of `length` bytes.
pub(super) fn padding(length: usize) -> usize {
    SWIM_SIZE_MAX.get().saturating_sub(length + COUNT_SIZE) % UPDATE_SIZE
}

/// Postcard with padded headers.
#[derive(Debug)]
pub(super) struct PaddedCodec;

impl Codec<MemberIdentity> for PaddedCodec {
    type Error = postcard::Error;

    fn encode_header(
        &mut self,
        header: &Header<MemberIdentity>,
        mut buffer: impl BufMut,
    ) -> Result<(), Self::Error> {
        let room = buffer.remaining_mut();
        PostcardCodec.encode_header(header, &mut buffer)?;
        let padding = padding(room - buffer.remaining_mut());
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
            let place = body.len() - rest.len();
            body[place..place + COUNT_SIZE].copy_from_slice(&updates.to_be_bytes());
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
