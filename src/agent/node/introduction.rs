//! Lets a member that was away accept the members that were admitted meanwhile, even if all
//! members that it knows are gone.
//!
//! The member that admits a machine signs that admission. A member introduces itself with the chain
//! of these proofs: its own, its admitter's, and so on. The receiver believes a chain that begins
//! at one of its full members and contains no key that it has evicted. It then talks to the sender
//! for long enough to get the document, which decides from there on.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use raptor_api::BootstrapPeer;
use raptor_mesh::INTRODUCTION_PART_MAX;
use raptor_model::{
    ClusterId, MemberRecord, Moment, NodeId, Purpose, Role, SecretKey, Signature, SigningDomain,
    Timestamp,
};
use serde_json::Value;

use crate::cluster::document::DocumentMembers;
use crate::node::Core;
use crate::node::endpoints::BOOTSTRAP_PEERS_MAX;
use crate::node::eviction_notice::{Admission, RecordedSignature};

/// The field of a member's record that holds the signer and the signature of its admission.
pub(super) const ADMISSION_PROOF_FIELD: &str = "admission_proof";

/// How long introduced members are trusted before the document lists them.
const INTRODUCED_FOR: Duration = Duration::from_secs(60);

/// The maximum number of proofs in a chain, and thus of generations that a member may have missed.
const CHAIN_MAX: usize = 112;

/// The maximum number of verified proofs that are remembered.
const VERIFIED_MAX: usize = 1_024;

/// A full member's signature over the admission of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AdmissionProof {
    node: NodeId,
    added_at: Timestamp,
    role: Role,
    signer: NodeId,
    signature: [u8; Signature::LENGTH],
}

impl AdmissionProof {
    /// The length of `node (32) || added_at (8) || role (1) || signer (32) || signature (64)`.
    const LENGTH: usize = 137;

    fn of_record(node: NodeId, record: &MemberRecord) -> Option<Self> {
        let RecordedSignature { signer, signature } =
            RecordedSignature::read(record.rest.get(ADMISSION_PROOF_FIELD)?)?;
        let signature = signature.to_bytes();
        Some(Self { node, added_at: record.added_at, role: record.role, signer, signature })
    }

    fn encode(&self) -> Vec<u8> {
        let added_at = self.added_at.as_millis().to_be_bytes();
        let role = [role_byte(self.role)];
        [&self.node.as_bytes()[..], &added_at, &role, self.signer.as_bytes(), &self.signature]
            .concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (node, rest) = bytes.split_first_chunk()?;
        let (added_at, rest) = rest.split_first_chunk()?;
        let (role, rest) = rest.split_first()?;
        let (signer, signature) = rest.split_first_chunk()?;
        Some(Self {
            node: NodeId::from_bytes(node).ok()?,
            added_at: Timestamp::from_millis(u64::from_be_bytes(*added_at)),
            role: [Role::Full, Role::Worker]
                .into_iter()
                .find(|known| role_byte(*known) == *role)?,
            signer: NodeId::from_bytes(signer).ok()?,
            signature: signature.try_into().ok()?,
        })
    }

    fn is_signed(&self, cluster: ClusterId) -> bool {
        let admission = Admission { cluster, node: self.node, added_at: self.added_at };
        let message = signed_bytes(admission, self.role);
        let signature = Signature::from_bytes(self.signature);
        self.signer.verify(SigningDomain::Introduction, &message, &signature)
    }
}

fn role_byte(role: Role) -> u8 {
    match role {
        Role::Full => 0,
        Role::Worker => 1,
    }
}

fn signed_bytes(admission: Admission, role: Role) -> Vec<u8> {
    let mut bytes = admission.signed_bytes();
    bytes.push(role_byte(role));
    bytes
}

/// Returns the value of [`ADMISSION_PROOF_FIELD`].
pub(super) fn sign_admission(admission: Admission, role: Role, key: &SecretKey) -> Value {
    RecordedSignature::sign(key, SigningDomain::Introduction, &signed_bytes(admission, role))
}

/// Returns the parts of the introduction of `me`. The oldest proof is first, because the receiver
/// verifies a proof only if it already believes its signer.
pub(super) fn own_introduction(me: NodeId, document: &DocumentMembers) -> Vec<Vec<u8>> {
    let mut chain: Vec<AdmissionProof> = Vec::new();
    let mut node = me;
    // A member that was admitted again by its own successor closes a cycle.
    while chain.len() < CHAIN_MAX && chain.iter().all(|proof| proof.node != node) {
        let record = document.members.get(&node).or_else(|| document.evicted.get(&node));
        let Some(proof) = record.and_then(|record| AdmissionProof::of_record(node, record)) else {
            break;
        };
        node = proof.signer;
        chain.push(proof);
    }

    chain.reverse();
    let parts = chain.chunks(INTRODUCTION_PART_MAX / AdmissionProof::LENGTH);
    parts.map(|part| part.iter().flat_map(AdmissionProof::encode).collect()).collect()
}

/// What this member's document says about a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Member(Role),
    /// The admission of this time has ended. A later admission counts.
    Evicted(Timestamp),
    /// No admission counts, because the key was stolen or its record is missing.
    Barred,
    Unknown,
}

impl Standing {
    fn of(node: NodeId, document: &DocumentMembers) -> Self {
        if let Some(member) = document.members.get(&node) {
            return Self::Member(member.role);
        }
        match document.evicted.get(&node) {
            Some(former) if former.stolen => Self::Barred,
            Some(former) => Self::Evicted(former.added_at),
            None => Self::Unknown,
        }
    }

    /// Returns whether an admission at `added_at` is news that the document does not contradict.
    fn may_have_missed(self, added_at: Timestamp) -> bool {
        match self {
            Self::Unknown => true,
            Self::Evicted(ended) => added_at > ended,
            Self::Member(_) | Self::Barred => false,
        }
    }
}

/// The verified proofs of admissions that the document lacks, by the admitted key. They are
/// remembered because a long chain arrives in several parts.
///
/// Only the signatures count as settled. The chain is judged anew each time, so that an eviction
/// also ends the trust in every key below the evicted key.
#[derive(Debug, Default)]
pub(crate) struct VerifiedProofs(BTreeMap<NodeId, AdmissionProof>);

impl VerifiedProofs {
    /// Remembers the proofs in `part` whose signers may admit members.
    fn add(&mut self, part: &[u8], cluster: ClusterId, standing: &impl Fn(NodeId) -> Standing) {
        for proof in part.chunks(AdmissionProof::LENGTH).map_while(AdmissionProof::decode) {
            let is_news = standing(proof.node).may_have_missed(proof.added_at)
                && self.0.get(&proof.node) != Some(&proof);
            if !is_news || !self.may_admit(proof.signer, standing) {
                continue;
            }
            if !proof.is_signed(cluster) {
                return;
            }

            if self.0.len() >= VERIFIED_MAX {
                self.0.clear();
            }
            self.0.insert(proof.node, proof);
        }
    }

    /// Returns when `node` was admitted, if a chain of proofs leads to it from a full member.
    fn admitted_at(
        &self,
        node: NodeId,
        standing: &impl Fn(NodeId) -> Standing,
    ) -> Option<Timestamp> {
        let proof = self.uncontradicted(node, standing)?;
        if self.may_admit(proof.signer, standing) { Some(proof.added_at) } else { None }
    }

    fn may_admit(&self, mut signer: NodeId, standing: &impl Fn(NodeId) -> Standing) -> bool {
        for _ in 0..CHAIN_MAX {
            if standing(signer) == Standing::Member(Role::Full) {
                return true;
            }
            match self.uncontradicted(signer, standing) {
                Some(proof) if proof.role.may(Purpose::AdmitAndEvict) => signer = proof.signer,
                _ => return false,
            }
        }
        false
    }

    fn uncontradicted(
        &self,
        node: NodeId,
        standing: &impl Fn(NodeId) -> Standing,
    ) -> Option<&AdmissionProof> {
        self.0.get(&node).filter(|proof| standing(node).may_have_missed(proof.added_at))
    }
}

/// The temporary trust in a member that the document does not list yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Introduced {
    pub(super) until: Moment,
    /// The time of the admission that the member has proved. `None` if a user has introduced it.
    added_at: Option<Timestamp>,
}

impl Introduced {
    /// Returns whether `document` records the end of the admission of `node`.
    pub(super) fn is_evicted(self, node: NodeId, document: &DocumentMembers) -> bool {
        document.evicted.contains_key(&node)
            && !self.added_at.is_some_and(|at| Standing::of(node, document).may_have_missed(at))
    }
}

/// The members that this machine trusts by a proof, and not by the document.
#[derive(Default)]
pub(super) struct Introductions {
    /// The members that are trusted although the document does not list them yet.
    pub(super) trusted: BTreeMap<NodeId, Introduced>,
    verified_proofs: VerifiedProofs,
}

impl Core {
    /// Handles a part of the introduction of `sender`, and dials `sender` at `source` once its
    /// admission is proved.
    pub(crate) fn receive_introduction(&mut self, sender: NodeId, source: SocketAddr, part: &[u8]) {
        let mut proofs = std::mem::take(&mut self.introductions.verified_proofs);
        let standing = |node| self.standing_of(node);
        proofs.add(part, self.parts.genesis.cluster_id(), &standing);
        let added_at = proofs.admitted_at(sender, &standing);
        self.introductions.verified_proofs = proofs;

        if added_at.is_some() && !self.introductions.trusted.contains_key(&sender) {
            tracing::info!(node = %sender.short(), "a member that was admitted meanwhile has introduced itself");
            self.trust_for_a_while(BootstrapPeer { id: sender, endpoints: vec![source] }, added_at);
            self.refresh_members_soon();
        }
    }

    fn standing_of(&self, node: NodeId) -> Standing {
        let document = self.document_members();
        let standing = Standing::of(node, document);
        if standing != Standing::Unknown {
            return standing;
        }

        // Until it has the document, this machine knows only the founder and the members that were
        // named when it joined.
        if !document.members.contains_key(&self.me()) {
            let is_named = self.parts.file.peers.iter().any(|peer| peer.id == node);
            if is_named || node == self.parts.genesis.founder {
                return Standing::Member(Role::Full);
            }
        }
        // A thief may have deleted its own record.
        if self.parts.document.is_admitted(node) { Standing::Barred } else { Standing::Unknown }
    }

    /// Talks to `peer` for [`INTRODUCED_FOR`], even if the document does not list it. `added_at` is
    /// the time of its admission, if the peer has proved that.
    pub(super) fn trust_for_a_while(&mut self, peer: BootstrapPeer, added_at: Option<Timestamp>) {
        let until = self.now() + INTRODUCED_FOR;
        self.introductions.trusted.insert(peer.id, Introduced { until, added_at });
        if self.introductions.trusted.len() > BOOTSTRAP_PEERS_MAX {
            self.introductions.trusted.pop_first();
        }

        let known = &mut self.parts.file.peers;
        known.retain(|known| known.id != peer.id);
        known.push(peer);
        let surplus = known.len().saturating_sub(BOOTSTRAP_PEERS_MAX);
        known.drain(..surplus);
    }
}

#[cfg(test)]
mod tests;
