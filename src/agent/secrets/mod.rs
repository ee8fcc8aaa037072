//! The cluster's secrets and keys as an agent holds them.

pub(crate) mod authorized_keys;
pub mod managed_secret;
pub mod new_recovery_key;
pub mod rewrap;
pub mod vault;

pub use rewrap::RewrappedKeys;
pub use vault::Vault;
