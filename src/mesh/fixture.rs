//! Keys and clusters for tests, the same in every run.

use raptor_model::identity::testing;
use raptor_model::{ClusterId, Genesis, SecretKey};

pub fn key(index: usize) -> SecretKey {
    testing::key(index as u64)
}

pub fn cluster(nonce: u64) -> ClusterId {
    Genesis { founder: key(0).node_id(), nonce, name: "test".parse().unwrap() }.cluster_id()
}
