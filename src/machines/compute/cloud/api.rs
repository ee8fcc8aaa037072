//! What differs between providers: paths, words and answers. `cloud.rs` does the rest.

use std::cmp::Ordering;
use std::net::IpAddr;

use futures_util::future::BoxFuture;
use raptor_model::MachineSpec;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::compute::catalog::Catalog;
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::tags::{TagFilter, Tags};

/// The future answer of a provider.
pub(super) type ApiCall<'a, T> = BoxFuture<'a, Result<T, CloudCause>>;

/// One provider's API.
pub(super) trait CloudApi: Send + Sync {
    /// Checks the token and returns the name of its account.
    fn account(&self) -> ApiCall<'_, String>;

    /// Requests a machine once and returns its id.
    fn create<'a>(&'a self, order: &'a CreateRequest<'a>) -> ApiCall<'a, String>;

    /// The machine with this id; none when the provider does not know it.
    fn server<'a>(&'a self, id: &'a str) -> ApiCall<'a, Option<Server>>;

    /// The machines with a tag.
    fn marked(&self, mark: TagFilter) -> ApiCall<'_, Vec<Server>>;

    /// Destroys a machine. Returns whether the provider knew it.
    fn delete<'a>(&'a self, id: &'a str) -> ApiCall<'a, bool>;

    /// Removes what remains of a destroyed machine, such as its tags.
    fn forget<'a>(&'a self, _server: &'a Server) -> ApiCall<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    /// The available regions, sizes and images.
    fn catalog(&self) -> ApiCall<'_, Catalog>;
}

/// The machine to create.
pub(super) struct CreateRequest<'a> {
    pub(super) spec: &'a MachineSpec,
    /// Its unique name at the provider.
    pub(super) name: String,
    pub(super) marks: Tags,
    pub(super) user_data: Zeroizing<String>,
}

/// The state of a machine at the provider.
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

/// A machine as a provider lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) id: String,
    pub(super) marks: Tags,
    pub(super) state: ServerState,
    /// When it was created: any text that sorts by time.
    pub(super) created: String,
    /// Public addresses, the preferred one first.
    pub(super) addresses: Vec<IpAddr>,
}

impl Server {
    /// Sorts the oldest first, in the same order for everybody.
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

/// The error for an incomplete answer.
pub(super) fn lacks(request: &str, what: &str) -> CloudCause {
    CloudCause::Answer { request: request.to_owned(), why: format!("it has no {what}") }
}

/// A number without its fraction; 0 for anything else.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // Clamped to what fits.
pub(super) fn whole(number: f64) -> u64 {
    number.round().clamp(0.0, 1e15) as u64
}
