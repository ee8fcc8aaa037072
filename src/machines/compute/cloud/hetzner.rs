//! The `hetzner` driver, which creates servers in Hetzner Cloud. <https://docs.hetzner.cloud/>
//!
//! A server's name is unique in its project, so the provider itself prevents two servers for one
//! request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use async_trait::async_trait;
use raptor_model::RequestId;
use serde_json::{Value, json};

use crate::compute::cloud::api::{
    CloudApi, CreateRequest, Order, Server, ServerState, SshKeyApi, SshKeyCache, id_to_json,
    json_array_items, json_to_string, missing_field_error, parse_ip_addresses, round_to_u64,
};
use crate::compute::cloud::client::{
    ApiClient, Paging, Request, RetryPolicy, TokenSources, TokenVariables,
};
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::tags::{self, IdentityTags, TagFilter};
use crate::compute::cloud::{CloudSettings, NetworkScope};
use crate::compute::{Catalog, CatalogEntry, MachineSize, Price};

const API: &str = "https://api.hetzner.cloud/v1";

/// The default location and its alternatives, which form the network zone `eu-central`.
const REGIONS: [&str; 3] = ["fsn1", "nbg1", "hel1"];

const TOKEN: TokenVariables =
    TokenVariables { variables: &["HCLOUD_TOKEN"], named: "HCLOUD_TOKEN" };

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

    fn regions(&self) -> Vec<&str> {
        self.settings.regions(&REGIONS, NetworkScope::AllDefaults)
    }

    async fn list(&self, request: Request, items: &'static str) -> Result<Vec<Value>, CloudCause> {
        self.client.fetch_all_pages(request, &paging(items)).await
    }
}

#[async_trait]
impl SshKeyApi for Hetzner {
    async fn register(&self, name: &str, key: &str) -> Result<String, CloudCause> {
        let body = json!({"name": name, "public_key": key});
        let response = self.client.send_json(Request::post("/ssh_keys", body)).await?;
        Ok(json_to_string(&response["ssh_key"]["name"]))
    }

    /// Returns the registered keys with their names as ids, because Hetzner accepts either when it
    /// creates a server.
    async fn registered(&self) -> Result<Vec<(String, String)>, CloudCause> {
        let keys = self.list(Request::get("/ssh_keys"), "ssh_keys").await?;
        Ok(keys
            .iter()
            .map(|key| (json_to_string(&key["name"]), json_to_string(&key["public_key"])))
            .collect())
    }
}

fn paging(items: &'static str) -> Paging {
    Paging {
        items,
        page: "page",
        size: Some(("per_page", "50")),
        next: |response, _| {
            response["meta"]["pagination"]["next_page"].as_u64().map(|page| page.to_string())
        },
    }
}

/// Returns whether Hetzner accepts this label. Keys and non-empty values must begin and end with a
/// letter or digit.
fn is_valid_label(key: &str, value: &str) -> bool {
    let is_valid = |text: &str| {
        let at_end = |character: char| character.is_ascii_alphanumeric();
        let inside = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        text.len() <= LABEL_LENGTH_MAX
            && text.starts_with(at_end)
            && text.ends_with(at_end)
            && text.bytes().all(inside)
    };
    is_valid(key) && (value.is_empty() || is_valid(value))
}

/// Converts Hetzner's description of a server. Returns `None` if raptor did not create the server.
pub(super) fn parse_server(server: &Value) -> Option<Server> {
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
        id: json_to_string(&server["id"]),
        tags: IdentityTags::from_pairs(&labels)?,
        state: match server["status"].as_str()? {
            "running" => ServerState::Running,
            "off" | "stopping" => ServerState::Stopped,
            "deleting" => ServerState::Gone,
            _ => ServerState::Starting,
        },
        created: json_to_string(&server["created"]),
        addresses: parse_ip_addresses(ipv4.into_iter().chain(ipv6.as_deref())),
    })
}

#[async_trait]
impl CloudApi for Hetzner {
    async fn account(&self) -> Result<String, CloudCause> {
        let locations = self.list(Request::get("/locations"), "locations").await?;
        Ok(format!("Hetzner Cloud project, {} locations", locations.len()))
    }

    fn has_stock_image(&self) -> bool {
        // Snapshots and backups have only numbers, and apps such as `docker-ce` have no version.
        let image = &self.settings.image;
        image.parse::<u64>().is_err() && image.ends_with(|last: char| last.is_ascii_digit())
    }

    fn rejects_duplicates(&self) -> bool {
        true
    }

    async fn prepare(&self, creation: &CreateRequest<'_>) -> Result<Vec<Order>, CloudCause> {
        let mut labels = creation.tags.to_pairs();
        labels.extend(tags::label_pairs(&creation.spec.labels, is_valid_label));
        labels.extend(self.settings.tags.iter().map(|tag| (tag.clone(), String::new())));
        let mut body = json!({
            "name": creation.name,
            "server_type": self.settings.size,
            "image": self.settings.image,
            "ssh_keys": self.keys.get_or_register_ids(&creation.spec.authorized_keys, self).await?,
            "labels": labels,
            "user_data": creation.user_data.as_str(),
            "public_net": {"enable_ipv4": true, "enable_ipv6": self.settings.ipv6},
            "start_after_create": true,
        });
        if let Some(network) = &self.settings.network {
            body["networks"] = json!([id_to_json(network)]);
        }
        if let Some(firewall) = &self.settings.firewall {
            body["firewalls"] = json!([{"firewall": id_to_json(firewall)}]);
        }
        Ok(Order::in_regions(&self.regions(), "location", &body))
    }

    async fn create(&self, _request_id: RequestId, order: &Order) -> Result<String, CloudCause> {
        let response = self.client.send_json(Request::post("/servers", order.body.clone())).await?;
        match json_to_string(&response["server"]["id"]) {
            id if id.is_empty() => Err(missing_field_error("POST /servers", "server")),
            id => Ok(id),
        }
    }

    async fn server(&self, id: &str) -> Result<Option<Server>, CloudCause> {
        let response =
            self.client.send_json_if_exists(Request::get(format!("/servers/{id}"))).await?;
        Ok(response.and_then(|response| parse_server(&response["server"])))
    }

    async fn tagged(&self, filter: TagFilter) -> Result<Vec<Server>, CloudCause> {
        let selector = format!("{}={}", filter.key(), filter.value());
        let request = Request::get("/servers").query("label_selector", selector);
        let listed = self.list(request, "servers").await?;
        Ok(listed.iter().filter_map(parse_server).collect())
    }

    async fn delete(&self, id: &str) -> Result<bool, CloudCause> {
        let request = Request::delete(format!("/servers/{id}"));
        Ok(self.client.send_json_if_exists(request).await?.is_some())
    }

    async fn catalog(&self) -> Result<Catalog, CloudCause> {
        let regions = self.list(Request::get("/locations"), "locations").await?;
        let sizes = self.list(Request::get("/server_types"), "server_types").await?;
        let request = Request::get("/images").query("type", "system");
        let images = self.list(request, "images").await?;
        let own_regions = self.regions();
        let now = SystemTime::now();
        let if_available = |size: &Value| {
            let region = own_regions.iter().find(|region| is_available(size, region, now))?;
            Some(parse_size(size, region))
        };
        Ok(Catalog {
            regions: regions.iter().map(catalog_entry).collect(),
            sizes: sizes.iter().filter_map(if_available).collect(),
            images: images.iter().map(catalog_entry).collect(),
        })
    }
}

/// Returns whether the server type `size` can be ordered in `region` at the time `now`.
fn is_available(size: &Value, region: &str, now: SystemTime) -> bool {
    json_array_items(&size["locations"]).any(|location| {
        let end = location["deprecation"]["unavailable_after"].as_str();
        let end = end.and_then(|time| humantime::parse_rfc3339(time).ok());
        location["name"] == region
            && location["available"] != false
            && end.is_none_or(|end| now < end)
    })
}

fn catalog_entry(value: &Value) -> CatalogEntry {
    CatalogEntry {
        name: json_to_string(&value["name"]),
        description: json_to_string(&value["description"]),
    }
}

/// Converts Hetzner's description of a server type. The price is the net price in `region`, in
/// euros, which is the currency of Hetzner's bills.
pub(super) fn parse_size(value: &Value, region: &str) -> MachineSize {
    let here = json_array_items(&value["prices"]).find(|price| price["location"] == region);
    let monthly = here.and_then(|price| price["price_monthly"]["net"].as_str()?.parse().ok());
    // Memory is in GB, with fractions.
    let memory = value["memory"].as_f64().unwrap_or_default() * 1024.0;
    MachineSize {
        name: json_to_string(&value["name"]),
        processors: value["cores"].as_u64().unwrap_or_default(),
        memory_mb: round_to_u64(memory),
        disk_gb: value["disk"].as_u64().unwrap_or_default(),
        price: monthly.map(|monthly| Price { monthly, currency: "EUR".to_owned() }),
    }
}
