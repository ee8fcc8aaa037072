//! Public SSH keys that must be registered at a provider before it creates a machine.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use ring::digest;
use tokio::sync::Mutex;

use crate::compute::cloud::api::{ApiCall, lacks};
use crate::compute::cloud::error::CloudCause;

/// A provider's list of keys.
pub(super) trait SshKeyApi: Send + Sync {
    /// Registers a key and returns its id.
    fn register<'a>(&'a self, name: &'a str, key: &'a str) -> ApiCall<'a, String>;

    /// All registered keys: id and key.
    fn registered(&self) -> ApiCall<'_, Vec<(String, String)>>;
}

/// Caches the provider's ids of keys.
#[derive(Default)]
pub(super) struct SshKeyCache {
    known: Mutex<BTreeMap<String, String>>,
}

impl SshKeyCache {
    /// The ids of `keys`. Unknown keys are registered. If the provider has a key already, or may have it, its
    /// id is looked up.
    pub(super) async fn ids(
        &self,
        keys: &[String],
        ring: &dyn SshKeyApi,
    ) -> Result<Vec<String>, CloudCause> {
        let mut known = self.known.lock().await;
        let mut ids = Vec::new();
        for key in keys {
            if let Some(id) = known.get(key) {
                ids.push(id.clone());
                continue;
            }
            let id = match ring.register(&name_of(key), key).await {
                Ok(id) if !id.is_empty() => id,
                Ok(_) => return Err(lacks("the registration of an SSH key", "id")),
                Err(cause) if cause.is_uncertain() || matches!(cause, CloudCause::Taken { .. }) => {
                    let listed = ring.registered().await?;
                    let mut listed = listed.into_iter();
                    match listed.find(|(_, other)| body_of(other) == body_of(key)) {
                        Some((id, _)) => id,
                        None => return Err(cause),
                    }
                }
                Err(cause) => return Err(cause),
            };
            known.insert(key.clone(), id.clone());
            ids.push(id);
        }
        Ok(ids)
    }
}

/// Type and key, without the comment.
fn body_of(key: &str) -> Vec<&str> {
    key.split_ascii_whitespace().take(2).collect()
}

/// The key's name at the provider: the same for everybody who has the key.
fn name_of(key: &str) -> String {
    let hash = digest::digest(&digest::SHA256, body_of(key).join(" ").as_bytes());
    format!("raptor-{}", &HEXLOWER.encode(hash.as_ref())[..16])
}
