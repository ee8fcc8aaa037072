//! Proof of possession: a machine signs a challenge to prove that it has the secret key of the public key it
//! names.

use serde::{Deserialize, Serialize};

use crate::cluster::ClusterId;
use crate::identity::{NodeId, SecretKey, Signature, SigningDomain};

/// The challenge to sign. Each machine gets a new one, so an old answer is useless, and it contains the
/// cluster, so an answer is not valid for another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    /// The cluster to join.
    cluster: ClusterId,
    /// The random part.
    nonce: String,
}

impl Challenge {
    /// Creates a challenge for one machine from 32 random bytes.
    pub fn new(cluster: ClusterId, random: &[u8; 32]) -> Self {
        Self { cluster, nonce: data_encoding::BASE32_NOPAD.encode(random) }
    }

    /// Signs the challenge with `key`.
    pub fn answer(&self, key: &SecretKey) -> String {
        key.sign(SigningDomain::Possession, &self.message()).to_text()
    }

    /// Whether the key `node` signed this challenge as `proof`.
    pub fn is_met(&self, node: NodeId, proof: &str) -> bool {
        Signature::from_text(proof)
            .is_some_and(|proof| node.verify(SigningDomain::Possession, &self.message(), &proof))
    }

    fn message(&self) -> Vec<u8> {
        [b"slave\0".as_slice(), self.cluster.as_bytes(), self.nonce.as_bytes()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::testing::key;

    #[test]
    fn proof_of_possession_is_valid_for_one_key_and_one_challenge() {
        let cluster = |nonce| ClusterId::derive(nonce, &"a".parse().unwrap());
        let challenge = Challenge::new(cluster(1), &[1; 32]);
        let (holder, other) = (key(1), key(2));
        let proof = challenge.answer(&holder);
        assert!(challenge.is_met(holder.node_id(), &proof));
        assert!(!challenge.is_met(other.node_id(), &proof), "another key's proof");
        for strange in [Challenge::new(cluster(2), &[1; 32]), Challenge::new(cluster(1), &[2; 32])]
        {
            assert!(!strange.is_met(holder.node_id(), &proof), "an old answer was accepted again");
        }
        for nonsense in ["", "A", "====", &"A".repeat(103)] {
            assert!(!challenge.is_met(holder.node_id(), nonsense));
        }
        let text = serde_json::to_string(&challenge).unwrap();
        assert_eq!(serde_json::from_str::<Challenge>(&text).unwrap(), challenge);
    }
}
