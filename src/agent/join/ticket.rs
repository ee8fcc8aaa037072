//! Tickets: signed, expiring invitations that fit on one line.
//!
//! Each ticket has its own secret key, and its public half is in the document. Members only accept join
//! requests with this key. They ignore it after the ticket has expired, is used up or was revoked.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use data_encoding::BASE32_NOPAD;
use raptor_model::{Genesis, NodeId, SecretKey, Signature, SigningDomain, Timestamp};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// Start of every ticket. The digit is the version of the format.
const PREFIX: &str = "raptor1-";

/// Longest accepted ticket, in bytes.
const TEXT_LENGTH_MAX: usize = 4096;

pub const ENDPOINTS_MAX: usize = 8;

#[derive(Clone)]
pub struct Ticket {
    pub genesis: Genesis,
    /// The member that accepts the join request.
    pub host: NodeId,
    pub endpoints: Vec<SocketAddr>,
    pub expires_at: Timestamp,
    /// The secret key for the join request.
    pub key: SecretKey,
}

#[derive(Serialize, Deserialize)]
struct TicketBody {
    genesis: Genesis,
    host: NodeId,
    endpoints: Vec<SocketAddr>,
    expires_at: Timestamp,
    seed: [u8; 32],
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTicket {
    #[error("this is not a complete ticket: copy all of it, starting with \"raptor1-\"")]
    Malformed,
    /// The ticket was changed after it was signed.
    #[error("this ticket was altered: its signature does not match")]
    Forged,
    #[error("this ticket expired at {at}; this machine's clock shows {now}")]
    Expired {
        at: Timestamp,
        /// The time of this machine's clock, which may be wrong.
        now: Timestamp,
    },
}

impl Ticket {
    /// The ticket's id in the document: its public key.
    pub fn id(&self) -> NodeId {
        self.key.node_id()
    }

    /// The ticket as text, signed by `issuer`, which must be the ticket's host.
    pub fn to_text(&self, issuer: &SecretKey) -> String {
        let body = TicketBody {
            genesis: self.genesis.clone(),
            host: self.host,
            endpoints: self.endpoints.iter().copied().take(ENDPOINTS_MAX).collect(),
            expires_at: self.expires_at,
            seed: *self.key.to_seed(),
        };
        // Encoding cannot fail; an empty ticket would be refused.
        let mut bytes = Zeroizing::new(postcard::to_allocvec(&body).unwrap_or_default());
        let signature = issuer.sign(SigningDomain::Ticket, &bytes);
        bytes.extend_from_slice(&signature.to_bytes());
        format!("{PREFIX}{}", BASE32_NOPAD.encode(&bytes).to_ascii_lowercase())
    }

    pub fn check_time(&self, now: Timestamp) -> Result<(), InvalidTicket> {
        let at = self.expires_at;
        if now > at { Err(InvalidTicket::Expired { at, now }) } else { Ok(()) }
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Ticket({})", self.id().short())
    }
}

impl FromStr for Ticket {
    type Err = InvalidTicket;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let digits = text.strip_prefix(PREFIX).ok_or(InvalidTicket::Malformed)?;
        if text.len() > TEXT_LENGTH_MAX {
            return Err(InvalidTicket::Malformed);
        }
        let bytes = Zeroizing::new(
            BASE32_NOPAD
                .decode(digits.to_ascii_uppercase().as_bytes())
                .map_err(|_| InvalidTicket::Malformed)?,
        );
        let (body, signature) = bytes
            .len()
            .checked_sub(Signature::LENGTH)
            .map(|length| bytes.split_at(length))
            .ok_or(InvalidTicket::Malformed)?;
        let signature: [u8; Signature::LENGTH] =
            signature.try_into().map_err(|_| InvalidTicket::Malformed)?;
        let (read, rest): (TicketBody, _) =
            postcard::take_from_bytes(body).map_err(|_| InvalidTicket::Malformed)?;
        if !rest.is_empty() || read.endpoints.len() > ENDPOINTS_MAX {
            return Err(InvalidTicket::Malformed);
        }
        let signature = Signature::from_bytes(signature);
        if !read.host.verify(SigningDomain::Ticket, body, &signature) {
            return Err(InvalidTicket::Forged);
        }
        let seed = Zeroizing::new(read.seed);
        let key = SecretKey::from_seed(&seed).map_err(|_| InvalidTicket::Malformed)?;
        Ok(Self {
            genesis: read.genesis,
            host: read.host,
            endpoints: read.endpoints,
            expires_at: read.expires_at,
            key,
        })
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    fn ticket() -> (SecretKey, Ticket) {
        let issuer = key(1);
        let genesis =
            Genesis { founder: issuer.node_id(), nonce: 7, name: "default".parse().unwrap() };
        let ticket = Ticket {
            genesis,
            host: issuer.node_id(),
            endpoints: vec!["192.0.2.1:4863".parse().unwrap()],
            expires_at: Timestamp::from_millis(1_000),
            key: key(2),
        };
        (issuer, ticket)
    }

    #[test]
    fn ticket_can_be_written_as_text_and_read_back() {
        let (issuer, ticket) = ticket();
        let text = ticket.to_text(&issuer);
        let read: Ticket = format!(" {text}\n").parse().unwrap();
        assert_eq!(read.id(), ticket.id());
        assert_eq!(read.genesis, ticket.genesis);
        assert_eq!(read.endpoints, ticket.endpoints);
        assert_eq!(read.check_time(Timestamp::from_millis(1_000)), Ok(()));
        assert_eq!(
            read.check_time(Timestamp::from_millis(1_001)),
            Err(InvalidTicket::Expired {
                at: Timestamp::from_millis(1_000),
                now: Timestamp::from_millis(1_001)
            })
        );
    }

    #[test]
    fn ticket_with_any_changed_character_is_refused() {
        let (issuer, ticket) = ticket();
        let text = ticket.to_text(&issuer);
        for position in PREFIX.len()..text.len() {
            let mut altered = text.clone().into_bytes();
            altered[position] = if altered[position] == b'a' { b'b' } else { b'a' };
            let altered = String::from_utf8(altered).unwrap();
            assert!(altered.parse::<Ticket>().is_err(), "{position}");
        }
        assert_eq!("raptor1-".parse::<Ticket>().unwrap_err(), InvalidTicket::Malformed);
        assert_eq!("hello".parse::<Ticket>().unwrap_err(), InvalidTicket::Malformed);
    }

    #[test]
    fn ticket_parser_never_panics() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let text = format!("{PREFIX}{}", BASE32_NOPAD.encode(bytes));
            let _ = text.parse::<Ticket>();
            let _ = String::from_utf8_lossy(bytes).parse::<Ticket>();
        });
    }
}
