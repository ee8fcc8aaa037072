//! What differs between providers: paths, words, answers, and the SSH keys that some want registered before
//! they create a machine. `cloud.rs` does the rest.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;

use async_trait::async_trait;
use data_encoding::HEXLOWER;
use raptor_model::MachineSpec;
use ring::digest;
use serde_json::Value;
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use crate::compute::Catalog;
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::tags::{TagFilter, Tags};

#[async_trait]
pub(super) trait CloudApi: Send + Sync {
    /// Checks the token and returns the name of its account.
    async fn account(&self) -> Result<String, CloudCause>;

    /// Requests a machine once and returns its id.
    async fn create(&self, order: &CreateRequest<'_>) -> Result<String, CloudCause>;

    /// The machine with this id; none when the provider does not know it.
    async fn server(&self, id: &str) -> Result<Option<Server>, CloudCause>;

    async fn tagged(&self, filter: TagFilter) -> Result<Vec<Server>, CloudCause>;

    /// Destroys a machine. Returns whether the provider knew it.
    async fn delete(&self, id: &str) -> Result<bool, CloudCause>;

    /// Removes what remains of a destroyed machine, such as its tags.
    async fn forget(&self, _server: &Server) -> Result<(), CloudCause> {
        Ok(())
    }

    async fn catalog(&self) -> Result<Catalog, CloudCause>;
}

pub(super) struct CreateRequest<'a> {
    pub(super) spec: &'a MachineSpec,
    /// Its unique name at the provider.
    pub(super) name: String,
    pub(super) tags: Tags,
    pub(super) user_data: Zeroizing<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServerState {
    /// It is being created, or boots.
    Starting,
    Running,
    /// It exists and does not run.
    Stopped,
    /// It is being removed, or is only still listed.
    Gone,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) id: String,
    pub(super) tags: Tags,
    pub(super) state: ServerState,
    /// When it was created: any text that sorts by time.
    pub(super) created: String,
    /// Public addresses, the preferred one first.
    pub(super) addresses: Vec<IpAddr>,
}

impl Server {
    pub(super) fn by_age(&self, other: &Self) -> Ordering {
        (&self.created, self.id.len(), &self.id).cmp(&(&other.created, other.id.len(), &other.id))
    }
}

/// A JSON number or string as text: providers use both for ids.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        _ => String::new(),
    }
}

/// A configured string as a number, if it is one.
pub(super) fn number(text: &str) -> Value {
    text.parse::<u64>().map_or_else(|_| Value::from(text), Value::from)
}

/// The items of a JSON list; none if it is not a list.
pub(super) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Public addresses, in their order and without prefix lengths.
pub(super) fn addresses<'t>(texts: impl IntoIterator<Item = &'t str>) -> Vec<IpAddr> {
    let parsed =
        texts.into_iter().filter_map(|text| text.split('/').next()?.parse::<IpAddr>().ok());
    parsed.filter(|address| !address.is_unspecified()).collect()
}

pub(super) fn lacks(request: &str, what: &str) -> CloudCause {
    CloudCause::Answer { request: request.to_owned(), why: format!("it has no {what}") }
}

/// A number without its fraction; 0 for anything else.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // Clamped to what fits.
pub(super) fn whole(number: f64) -> u64 {
    number.round().clamp(0.0, 1e15) as u64
}

#[async_trait]
pub(super) trait SshKeyApi: Send + Sync {
    /// Registers a key and returns its id.
    async fn register(&self, name: &str, key: &str) -> Result<String, CloudCause>;

    /// All registered keys: id and key.
    async fn registered(&self) -> Result<Vec<(String, String)>, CloudCause>;
}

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
