//! Tells a member that was evicted while it was unreachable, in response to its first handshake.
//!
//! A notice names the admission that has ended, so it has no effect once the key has been admitted
//! again. A full member is believed, because it could evict the receiver anyway. A worker can only
//! pass on the signature of the full member that wrote the eviction.

use std::collections::BTreeMap;

use raptor_api::request::DeliverEviction;
use raptor_model::{
    ClusterId, MemberRecord, NodeId, Purpose, SecretKey, Signature, SigningDomain, Timestamp,
};
use serde_json::{Value, json};

use crate::node::{Core, StopReason};

/// The field of a member's record that holds the signer and the signature of its eviction.
pub(super) const EVICTION_PROOF_FIELD: &str = "eviction_proof";

/// One admission of a key to a cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Admission {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) added_at: Timestamp,
}

/// A signature in a member's record. It is stored as an array, so that no merge mixes two
/// signatures.
pub(super) struct RecordedSignature {
    pub(super) signer: NodeId,
    pub(super) signature: Signature,
}

impl RecordedSignature {
    pub(super) fn sign(key: &SecretKey, domain: SigningDomain, message: &[u8]) -> Value {
        json!([key.node_id(), key.sign(domain, message).to_text()])
    }

    pub(super) fn read(value: &Value) -> Option<Self> {
        let signer = value[0].as_str()?.parse().ok()?;
        let signature = Signature::from_text(value[1].as_str()?)?;
        Some(Self { signer, signature })
    }
}

impl Admission {
    /// Returns the value of [`EVICTION_PROOF_FIELD`].
    pub(crate) fn sign_eviction(&self, key: &SecretKey) -> Value {
        RecordedSignature::sign(key, SigningDomain::Eviction, &self.signed_bytes())
    }

    pub(super) fn signed_bytes(&self) -> Vec<u8> {
        let added_at = self.added_at.as_millis().to_be_bytes();
        [&self.cluster.as_bytes()[..], self.node.as_bytes(), &added_at].concat()
    }

    /// Returns whether the eviction `notice` is valid for this admission. A full member must have
    /// sent the notice or signed its proof. `sender` is the authenticated member that sent it, if
    /// any.
    fn is_ended_by(
        &self,
        notice: &[u8],
        sender: Option<NodeId>,
        is_full_member: impl Fn(NodeId) -> bool,
    ) -> bool {
        let Some((added_at, proof)) = notice.split_first_chunk() else { return false };
        let added_at = Timestamp::from_millis(u64::from_be_bytes(*added_at));
        if added_at < self.added_at {
            return false;
        }

        sender.is_some_and(&is_full_member)
            || Self { added_at, ..*self }.verified_signer(proof).is_some_and(is_full_member)
    }

    fn verified_signer(&self, proof: &[u8]) -> Option<NodeId> {
        let (signer, signature) = proof.split_first_chunk()?;
        let signer = NodeId::from_bytes(signer).ok()?;
        let signature = Signature::from_bytes(signature.try_into().ok()?);
        let is_valid = signer.verify(SigningDomain::Eviction, &self.signed_bytes(), &signature);
        if is_valid { Some(signer) } else { None }
    }
}

/// Encodes `added_at (8) || signer (32) || signature (64)`. Without a proof, a notice has only the
/// time.
fn encode_notice(added_at: Timestamp, proof: Option<&Value>) -> Vec<u8> {
    let mut notice = added_at.as_millis().to_be_bytes().to_vec();
    if let Some(RecordedSignature { signer, signature }) = proof.and_then(RecordedSignature::read) {
        notice.extend_from_slice(signer.as_bytes());
        notice.extend_from_slice(&signature.to_bytes());
    }
    notice
}

/// Returns the notice for each evicted member.
pub(super) fn notices(evicted: &BTreeMap<NodeId, MemberRecord>) -> BTreeMap<NodeId, Vec<u8>> {
    evicted
        .iter()
        .map(|(node, record)| {
            (*node, encode_notice(record.added_at, record.rest.get(EVICTION_PROOF_FIELD)))
        })
        .collect()
}

impl Core {
    /// Returns the current admission of `node`, or `None` if the document does not list it as a
    /// member.
    pub(crate) fn admission_of(&self, node: NodeId) -> Option<Admission> {
        let added_at = self.document_members().members.get(&node)?.added_at;
        Some(Admission { cluster: self.parts.genesis.cluster_id(), node, added_at })
    }

    /// Handles a proof of eviction that a user's command has delivered. Returns whether this member
    /// is evicted.
    pub(crate) fn receive_eviction_proof(&mut self, proof: &DeliverEviction) -> bool {
        let notice = encode_notice(proof.added_at, Some(&proof.eviction_proof));
        self.receive_eviction_notice(None, &notice)
    }

    /// Verifies an eviction notice, and starts to leave the cluster if it is valid. Returns whether
    /// it is valid.
    pub(crate) fn receive_eviction_notice(
        &mut self,
        sender: Option<NodeId>,
        notice: &[u8],
    ) -> bool {
        // A machine that is joining cannot check a notice yet, and runs no tasks.
        let Some(admission) = self.admission_of(self.me()) else { return false };
        let members = &self.document_members().members;
        let is_full_member =
            |node| members.get(&node).is_some_and(|member| member.role.may(Purpose::AdmitAndEvict));

        let is_ended = admission.is_ended_by(notice, sender, is_full_member);
        if is_ended {
            tracing::warn!(?sender, "the cluster has evicted this machine");
            self.leave(StopReason::Evicted, false);
        }
        is_ended
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    const FULL: u64 = 1;
    const WORKER: u64 = 2;

    fn admission(added_ms: u64) -> Admission {
        Admission {
            cluster: ClusterId::derive(1, &"default".parse().unwrap()),
            node: key(3).node_id(),
            added_at: Timestamp::from_millis(added_ms),
        }
    }

    /// Returns whether the member with `admission(10)` accepts a notice from `sender`.
    fn is_believed(sender: u64, added_ms: u64, proof: Option<&Value>) -> bool {
        let notice = encode_notice(Timestamp::from_millis(added_ms), proof);
        admission(10)
            .is_ended_by(&notice, Some(key(sender).node_id()), |node| node == key(FULL).node_id())
    }

    #[test]
    fn eviction_notice_about_an_earlier_admission_is_ignored() {
        assert!(is_believed(FULL, 10, None));
        assert!(is_believed(FULL, 11, None));
        assert!(!is_believed(FULL, 9, None));
    }

    #[test]
    fn worker_can_pass_on_an_eviction_notice_but_cannot_forge_one() {
        let own = admission(10);
        assert!(is_believed(WORKER, 10, Some(&own.sign_eviction(&key(FULL)))));
        assert!(!is_believed(WORKER, 10, None));
        assert!(!is_believed(WORKER, 10, Some(&own.sign_eviction(&key(WORKER)))));

        let cluster = ClusterId::derive(2, &"default".parse().unwrap());
        for other in [
            admission(9),
            Admission { node: key(4).node_id(), ..own },
            Admission { cluster, ..own },
        ] {
            assert!(!is_believed(WORKER, 10, Some(&other.sign_eviction(&key(FULL)))), "{other:?}");
        }
    }
}
