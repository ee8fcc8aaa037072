//! The interface that each cloud provider implements, and helpers for reading responses and for the
//! SSH keys that some providers require to be registered in advance. The provider-independent logic
//! is in `cloud.rs`.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;

use async_trait::async_trait;
use data_encoding::HEXLOWER;
use raptor_model::{MachineSpec, RequestId};
use ring::digest;
use serde_json::Value;
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use crate::compute::Catalog;
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::tags::{IdentityTags, TagFilter};

/// The operations of one cloud provider's API. Implementations do not wait for machines to start or
/// disappear.
#[async_trait]
pub(super) trait CloudApi: Send + Sync {
    /// Checks that the provider accepts the token, and returns a short description of the account
    /// for users.
    async fn account(&self) -> Result<String, CloudCause>;

    /// Returns whether the configured image is one of the operating systems that the provider
    /// offers to everybody, and not a snapshot or an appliance that somebody has set up.
    fn has_stock_image(&self) -> bool;

    /// Returns whether sending an [`Order`] twice creates at most one server.
    fn rejects_duplicates(&self) -> bool;

    /// Creates what a machine needs and what costs nothing, such as keys and a security group.
    /// Returns an order for each location in which the machine may be, the preferred one first.
    async fn prepare(&self, creation: &CreateRequest<'_>) -> Result<Vec<Order>, CloudCause>;

    /// Requests a machine, and returns the provider's id for the machine.
    async fn create(&self, request_id: RequestId, order: &Order) -> Result<String, CloudCause>;

    /// Returns the server with this id, or `None` if the provider does not know it or raptor did
    /// not create it.
    async fn server(&self, id: &str) -> Result<Option<Server>, CloudCause>;

    /// Returns the servers whose tags match `filter`, in any order.
    async fn tagged(&self, filter: TagFilter) -> Result<Vec<Server>, CloudCause>;

    /// Requests the deletion of a server. Returns `false` if the provider does not know the id.
    async fn delete(&self, id: &str) -> Result<bool, CloudCause>;

    /// Removes what [`Self::prepare`] has created for this request alone. It waits while a server
    /// that is being deleted still uses those objects.
    async fn clean_up(&self, _request_id: RequestId) -> Result<(), CloudCause> {
        Ok(())
    }

    /// Removes the tags of a server that is gone.
    async fn forget(&self, _server: &Server) -> Result<(), CloudCause> {
        Ok(())
    }

    /// Returns the regions, sizes and images that the provider offers.
    async fn catalog(&self) -> Result<Catalog, CloudCause>;
}

/// The data that a provider needs to create one machine.
pub(super) struct CreateRequest<'a> {
    pub(super) spec: &'a MachineSpec,
    /// The unique name that the machine gets at the provider.
    pub(super) name: String,
    pub(super) tags: IdentityTags,
    /// The cloud-init configuration, which contains the machine's private host key.
    pub(super) user_data: Zeroizing<String>,
}

/// A complete request for a machine in one location.
pub(super) struct Order {
    /// The region, or the availability zone at EC2.
    pub(super) location: String,
    /// The body or the parameters of the provider's create request.
    pub(super) body: Value,
}

impl Order {
    /// Returns an order for each of `regions`, which consists of `body` with the region under `key`.
    pub(super) fn in_regions(regions: &[&str], key: &str, body: &Value) -> Vec<Self> {
        let in_region = |region: &&str| {
            let mut body = body.clone();
            body[key] = Value::from(*region);
            Self { location: (*region).to_owned(), body }
        };
        regions.iter().map(in_region).collect()
    }
}

/// The lifecycle state of a server at a cloud provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServerState {
    /// The server is being created or is booting.
    Starting,
    Running,
    /// The server exists, but is powered off or suspended.
    Stopped,
    /// The server is being removed, or has been removed but is still listed.
    Gone,
}

/// A virtual machine at a cloud provider that has raptor's tags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Server {
    /// The id that the provider has assigned to the server.
    pub(super) id: String,
    pub(super) tags: IdentityTags,
    pub(super) state: ServerState,
    /// The creation time in the provider's own format, which must sort chronologically as a string.
    pub(super) created: String,
    /// The public IP addresses of the server, with the preferred address first.
    pub(super) addresses: Vec<IpAddr>,
}

impl Server {
    /// Orders servers from oldest to newest. Servers with the same creation time are ordered by id.
    pub(super) fn cmp_oldest_first(&self, other: &Self) -> Ordering {
        (&self.created, self.id.len(), &self.id).cmp(&(&other.created, other.id.len(), &other.id))
    }
}

/// Converts a JSON string or number to a string, because providers use both for ids. Other values
/// become empty.
pub(super) fn json_to_string(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        _ => String::new(),
    }
}

/// Converts a configured id to a JSON number if it is numeric, and otherwise to a JSON string.
pub(super) fn id_to_json(text: &str) -> Value {
    text.parse::<u64>().map_or_else(|_| Value::from(text), Value::from)
}

/// Iterates over the items of a JSON list. Any other value counts as an empty list.
pub(super) fn json_array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns whether the JSON list `offered` contains one of `regions`.
pub(super) fn is_offered_in(offered: &Value, regions: &[&str]) -> bool {
    json_array_items(offered).filter_map(Value::as_str).any(|region| regions.contains(&region))
}

/// Parses IP addresses, ignoring any prefix length. Invalid and unspecified addresses (`0.0.0.0`)
/// are skipped.
pub(super) fn parse_ip_addresses<'t>(texts: impl IntoIterator<Item = &'t str>) -> Vec<IpAddr> {
    let parsed =
        texts.into_iter().filter_map(|text| text.split('/').next()?.parse::<IpAddr>().ok());
    parsed.filter(|address| !address.is_unspecified()).collect()
}

/// Creates the error for a response to `request` that lacks the field `what`.
pub(super) fn missing_field_error(request: &str, what: &str) -> CloudCause {
    CloudCause::InvalidResponse { request: request.to_owned(), why: format!("it has no {what}") }
}

/// Rounds `number` to the nearest integer from 0 to 10^15.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // Clamped to what fits.
pub(super) fn round_to_u64(number: f64) -> u64 {
    number.round().clamp(0.0, 1e15) as u64
}

/// The operations of a provider that requires SSH keys to be registered before a machine can use
/// them.
#[async_trait]
pub(super) trait SshKeyApi: Send + Sync {
    /// Registers the public `key` under `name`, and returns the provider's id for it.
    async fn register(&self, name: &str, key: &str) -> Result<String, CloudCause>;

    /// Returns the id and the public key of every key that is registered with the provider.
    async fn registered(&self) -> Result<Vec<(String, String)>, CloudCause>;
}

/// Remembers the ids of the SSH keys that are registered with a provider.
#[derive(Default)]
pub(super) struct SshKeyCache {
    /// The provider's id for each public key.
    known: Mutex<BTreeMap<String, String>>,
}

impl SshKeyCache {
    /// Returns the provider's ids for `keys`, and registers the keys that are not in the cache.
    ///
    /// If a registration fails because the key exists, or its outcome is unknown, the id is looked
    /// up instead.
    pub(super) async fn get_or_register_ids(
        &self,
        keys: &[String],
        api: &dyn SshKeyApi,
    ) -> Result<Vec<String>, CloudCause> {
        let mut known = self.known.lock().await;
        let mut ids = Vec::new();
        for key in keys {
            if let Some(id) = known.get(key) {
                ids.push(id.clone());
                continue;
            }
            let id = match api.register(&registration_name(key), key).await {
                Ok(id) if !id.is_empty() => id,
                Ok(_) => return Err(missing_field_error("the registration of an SSH key", "id")),
                Err(cause)
                    if cause.may_have_succeeded()
                        || matches!(cause, CloudCause::NameTaken { .. }) =>
                {
                    let listed = api.registered().await?;
                    let mut listed = listed.into_iter();
                    match listed.find(|(_, other)| without_comment(other) == without_comment(key)) {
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

/// Returns the type and the base64 data of a public SSH key, without its comment.
fn without_comment(key: &str) -> Vec<&str> {
    key.split_ascii_whitespace().take(2).collect()
}

/// Returns the name under which `key` is registered. It depends only on the key, so all members use
/// the same name.
fn registration_name(key: &str) -> String {
    let hash = digest::digest(&digest::SHA256, without_comment(key).join(" ").as_bytes());
    format!("raptor-{}", &HEXLOWER.encode(hash.as_ref())[..16])
}
