//! The identity of a member in SWIM: its address and its generation.

use std::net::Ipv6Addr;

use foca::Identity;
use serde::{Deserialize, Serialize};

/// Highest accepted generation. Milliseconds since 1970 reach it in the year 10889. A higher limit would
/// allow generations that the owner could never exceed.
pub(super) const GENERATION_MAX: u64 = 1 << 48;

/// One generation of a member: from the start of its agent until it is declared dead.
///
/// In SWIM a dead member cannot return. If a member is restarted, or declared dead by mistake, it continues
/// with the next generation, which replaces the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct MemberIdentity {
    /// The member's mesh address. It is derived from the member's key and identifies it.
    pub(super) address: Ipv6Addr,
    /// When its agent started, in milliseconds since 1970, plus one for every renewal.
    pub(super) generation: u64,
}

impl MemberIdentity {
    /// Whether the owner can still exceed the generation.
    pub(super) fn is_sound(&self) -> bool {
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
