//! Kinds of address translation (NAT) between a machine and the others.

use std::fmt;

use serde::{Deserialize, Serialize};

/// How a router translates a machine's addresses, as far as it matters for who can dial it. In the words of
/// RFC 4787, *endpoint-independent mapping* is [`Easy`](Self::Easy), and every endpoint-dependent one is
/// [`Symmetric`](Self::Symmetric).
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum NatKind {
    /// No translation: peers see the machine's own address.
    None,
    /// One public address for all peers: a peer that knows it can connect, once this machine has sent to the
    /// peer.
    Easy,
    /// A different public port for every peer, so nobody can know the next one.
    Symmetric,
    /// Too few peers have reported an address, or a newer version uses another word.
    #[default]
    #[serde(other)]
    Unknown,
}

impl NatKind {
    /// Its byte in the network protocol.
    pub fn to_byte(self) -> u8 {
        match self {
            Self::Unknown => 0,
            Self::None => 1,
            Self::Easy => 2,
            Self::Symmetric => 3,
        }
    }

    /// Reads that byte; values of newer versions become unknown.
    pub fn from_byte(byte: u8) -> Self {
        match byte {
            1 => Self::None,
            2 => Self::Easy,
            3 => Self::Symmetric,
            _ => Self::Unknown,
        }
    }
}

impl fmt::Display for NatKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Unknown => "unknown",
            Self::None => "none",
            Self::Easy => "easy",
            Self::Symmetric => "symmetric",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nat_kind_round_trips_as_byte_and_json() {
        for kind in [NatKind::Unknown, NatKind::None, NatKind::Easy, NatKind::Symmetric] {
            assert_eq!(NatKind::from_byte(kind.to_byte()), kind);
            let json = serde_json::to_string(&kind).unwrap();
            assert_eq!(json, format!("\"{kind}\""));
            assert_eq!(serde_json::from_str::<NatKind>(&json).unwrap(), kind);
        }
        assert_eq!(NatKind::from_byte(9), NatKind::Unknown);
        assert_eq!(serde_json::from_str::<NatKind>("\"quantum\"").unwrap(), NatKind::Unknown);
    }
}
