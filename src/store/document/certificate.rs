//! Admission certificates: the permission to write, signed by somebody who has it.

use std::collections::BTreeSet;

use raptor_model::{ClusterId, NodeId, SecretKey, Signature, SigningDomain};

use crate::document::Document;
use crate::document::batch::Batch;

/// Says that `issuer` admits `subject`. It has no time: it stays valid when the batch that brought it is
/// replaced because its author's clock was wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AdmissionProof([u8; Self::LENGTH]);

impl AdmissionProof {
    /// Two keys and a signature.
    pub(super) const LENGTH: usize = 32 + 32 + Signature::LENGTH;

    pub(super) fn issue(subject: NodeId, cluster: ClusterId, key: &SecretKey) -> Self {
        let signature =
            key.sign(SigningDomain::Admission, &message(cluster, subject.as_bytes())).to_bytes();
        let mut bytes = [0; Self::LENGTH];
        bytes[..32].copy_from_slice(subject.as_bytes());
        bytes[32..64].copy_from_slice(key.node_id().as_bytes());
        bytes[64..].copy_from_slice(&signature);
        Self(bytes)
    }

    pub(super) fn from_bytes(bytes: &[u8; Self::LENGTH]) -> Self {
        Self(*bytes)
    }

    pub(super) fn as_bytes(&self) -> &[u8; Self::LENGTH] {
        &self.0
    }

    fn part(&self, start: usize) -> [u8; 32] {
        let mut part = [0; 32];
        part.copy_from_slice(&self.0[start..start + 32]);
        part
    }

    /// The admitted public key.
    pub(super) fn subject(&self) -> [u8; 32] {
        self.part(0)
    }

    /// The public key of whoever admits it.
    pub(super) fn issuer(&self) -> [u8; 32] {
        self.part(32)
    }

    pub(super) fn is_signed(&self, cluster: ClusterId) -> bool {
        let mut signature = [0; Signature::LENGTH];
        signature.copy_from_slice(&self.0[64..]);
        let message = message(cluster, &self.subject());
        NodeId::from_bytes(&self.issuer()).is_ok_and(|issuer| {
            issuer.verify(SigningDomain::Admission, &message, &Signature::from_bytes(signature))
        })
    }
}

fn message(cluster: ClusterId, subject: &[u8; 32]) -> Vec<u8> {
    [cluster.as_bytes().as_slice(), subject].concat()
}

impl Document {
    /// Admits authors of `batches` whose own batches have the certificates for it. This is so after somebody
    /// has dated back the batch that admitted them.
    pub(super) fn admit_certified(&mut self, batches: &[Batch]) {
        let unknown: BTreeSet<&[u8; 32]> = batches
            .iter()
            .filter(|batch| batch.certificates().next().is_some())
            .map(Batch::author)
            .filter(|author| !self.admitted.contains_key(*author))
            .collect();
        for author in unknown {
            let own = batches.iter().filter(|batch| batch.author() == author);
            let certificates: Vec<AdmissionProof> = own.flat_map(Batch::certificates).collect();
            if self.is_certified(author, &certificates)
                && let Ok(node) = NodeId::from_bytes(author)
            {
                self.admitted.insert(*author, node);
            }
        }
    }

    /// Whether a chain of `certificates` leads from somebody who is admitted to `author`.
    fn is_certified(&self, author: &[u8; 32], certificates: &[AdmissionProof]) -> bool {
        let mut reached = BTreeSet::new();
        loop {
            let count = reached.len();
            for certificate in certificates {
                let issuer = certificate.issuer();
                if self.admitted.contains_key(&issuer) || reached.contains(&issuer) {
                    reached.insert(certificate.subject());
                }
            }
            if reached.len() == count || reached.contains(author) {
                return reached.contains(author);
            }
        }
    }
}
