//! Driver `hetzner`: servers of Hetzner Cloud. <https://docs.hetzner.cloud/>
//!
//! A server's name is unique in its project, so the provider itself prevents two servers for one request.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use serde_json::{Value, json};

use crate::compute::cloud::CloudSettings;
use crate::compute::cloud::api::{
    CloudApi, CreateRequest, Server, ServerState, SshKeyApi, SshKeyCache, addresses, items, lacks,
    number, text, whole,
};
use crate::compute::cloud::client::{
    ApiClient, Paging, Request, RetryPolicy, TokenSource, TokenSources,
};
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::tags::{self, TagFilter, Tags};
use crate::compute::{Catalog, CatalogEntry, MachineSize, Price};

const API: &str = "https://api.hetzner.cloud/v1";

const TOKEN: TokenSource = TokenSource { variables: &["HCLOUD_TOKEN"], named: "HCLOUD_TOKEN" };

const LABEL_LENGTH_MAX: usize = 63;

pub(super) struct Hetzner {
    client: ApiClient,
    settings: CloudSettings,
    keys: SshKeyCache,
}

impl Hetzner {
    pub(super) fn new(
        settings: CloudSettings,
        environment: Arc<TokenSources>,
        policy: RetryPolicy,
    ) -> Self {
        let client = ApiClient::new(API, TOKEN, settings.clone(), environment, policy);
        Self { client, settings, keys: SshKeyCache::default() }
    }

    async fn list(&self, request: Request, items: &'static str) -> Result<Vec<Value>, CloudCause> {
        self.client.all(request, &paging(items)).await
    }
}

#[async_trait]
impl SshKeyApi for Hetzner {
    async fn register(&self, name: &str, key: &str) -> Result<String, CloudCause> {
        let body = json!({"name": name, "public_key": key});
        let answer = self.client.json(Request::post("/ssh_keys", body)).await?;
        Ok(text(&answer["ssh_key"]["name"]))
    }

    /// New servers get keys by their names or numbers.
    async fn registered(&self) -> Result<Vec<(String, String)>, CloudCause> {
        let keys = self.list(Request::get("/ssh_keys"), "ssh_keys").await?;
        Ok(keys.iter().map(|key| (text(&key["name"]), text(&key["public_key"]))).collect())
    }
}

fn paging(items: &'static str) -> Paging {
    Paging {
        items,
        page: "page",
        size: Some(("per_page", "50")),
        next: |answer, _| {
            answer["meta"]["pagination"]["next_page"].as_u64().map(|page| page.to_string())
        },
    }
}

/// Names and values begin and end with a letter or digit.
fn is_label(key: &str, value: &str) -> bool {
    let sound = |text: &str| {
        let at_end = |character: char| character.is_ascii_alphanumeric();
        let inside = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        text.len() <= LABEL_LENGTH_MAX
            && text.starts_with(at_end)
            && text.ends_with(at_end)
            && text.bytes().all(inside)
    };
    sound(key) && (value.is_empty() || sound(value))
}

/// Reads a server; none if raptor did not create it.
pub(super) fn server(server: &Value) -> Option<Server> {
    let labels: BTreeMap<String, String> = server["labels"]
        .as_object()?
        .iter()
        .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
        .collect();
    let net = &server["public_net"];
    // The API returns an IPv6 network; the machine has its first address.
    let ipv6 = net["ipv6"]["ip"].as_str().map(|network| network.replacen("::/64", "::1", 1));
    let ipv4 = net["ipv4"]["ip"].as_str();
    Some(Server {
        id: text(&server["id"]),
        tags: Tags::from_pairs(&labels)?,
        state: match server["status"].as_str()? {
            "running" => ServerState::Running,
            "off" | "stopping" => ServerState::Stopped,
            "deleting" => ServerState::Gone,
            _ => ServerState::Starting,
        },
        created: text(&server["created"]),
        addresses: addresses(ipv4.into_iter().chain(ipv6.as_deref())),
    })
}

#[async_trait]
impl CloudApi for Hetzner {
    async fn account(&self) -> Result<String, CloudCause> {
        let locations = self.list(Request::get("/locations"), "locations").await?;
        Ok(format!("Hetzner Cloud project, {} locations", locations.len()))
    }

    async fn create(&self, order: &CreateRequest<'_>) -> Result<String, CloudCause> {
        let mut labels = order.tags.pairs();
        labels.extend(tags::label_pairs(&order.spec.labels, is_label));
        labels.extend(self.settings.tags.iter().map(|tag| (tag.clone(), String::new())));
        let mut body = json!({
            "name": order.name,
            "location": self.settings.region,
            "server_type": self.settings.size,
            "image": self.settings.image,
            "ssh_keys": self.keys.ids(&order.spec.authorized_keys, self).await?,
            "labels": labels,
            "user_data": order.user_data.as_str(),
            "public_net": {"enable_ipv4": true, "enable_ipv6": self.settings.ipv6},
            "start_after_create": true,
        });
        if let Some(network) = &self.settings.network {
            body["networks"] = json!([number(network)]);
        }
        if let Some(firewall) = &self.settings.firewall {
            body["firewalls"] = json!([{"firewall": number(firewall)}]);
        }
        let answer = self.client.json(Request::post("/servers", body)).await?;
        match text(&answer["server"]["id"]) {
            id if id.is_empty() => Err(lacks("POST /servers", "server")),
            id => Ok(id),
        }
    }

    async fn server(&self, id: &str) -> Result<Option<Server>, CloudCause> {
        let answer = self.client.json_if_exists(Request::get(format!("/servers/{id}"))).await?;
        Ok(answer.and_then(|answer| server(&answer["server"])))
    }

    async fn tagged(&self, filter: TagFilter) -> Result<Vec<Server>, CloudCause> {
        let selector = format!("{}={}", filter.key(), filter.value());
        let request = Request::get("/servers").query("label_selector", selector);
        let listed = self.list(request, "servers").await?;
        Ok(listed.iter().filter_map(server).collect())
    }

    async fn delete(&self, id: &str) -> Result<bool, CloudCause> {
        let request = Request::delete(format!("/servers/{id}"));
        Ok(self.client.json_if_exists(request).await?.is_some())
    }

    async fn catalog(&self) -> Result<Catalog, CloudCause> {
        let regions = self.list(Request::get("/locations"), "locations").await?;
        let sizes = self.list(Request::get("/server_types"), "server_types").await?;
        let request = Request::get("/images").query("type", "system");
        let images = self.list(request, "images").await?;
        let region = self.settings.region.as_str();
        Ok(Catalog {
            regions: regions.iter().map(offer).collect(),
            sizes: sizes.iter().map(|value| size(value, region)).collect(),
            images: images.iter().map(offer).collect(),
        })
    }
}

fn offer(value: &Value) -> CatalogEntry {
    CatalogEntry { name: text(&value["name"]), description: text(&value["description"]) }
}

/// Prices depend on the region: takes that of the configured one, before taxes, in the currency of the
/// provider's bills.
pub(super) fn size(value: &Value, region: &str) -> MachineSize {
    let here = items(&value["prices"]).find(|price| price["location"] == region);
    let monthly = here.and_then(|price| price["price_monthly"]["net"].as_str()?.parse().ok());
    // Memory is in GB, with fractions.
    let memory = value["memory"].as_f64().unwrap_or_default() * 1024.0;
    MachineSize {
        name: text(&value["name"]),
        processors: value["cores"].as_u64().unwrap_or_default(),
        memory_mb: whole(memory),
        disk_gb: value["disk"].as_u64().unwrap_or_default(),
        price: monthly.map(|monthly| Price { monthly, currency: "EUR".to_owned() }),
    }
}
