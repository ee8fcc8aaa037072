//! The `digitalocean` driver, which creates droplets.
//! <https://docs.digitalocean.com/reference/api/>
//!
//! The API cannot prevent two droplets for one request, so duplicates are detected by their tags.

use std::sync::Arc;

use async_trait::async_trait;
use raptor_model::RequestId;
use serde_json::{Value, json};

use crate::compute::cloud::api::{
    CloudApi, CreateRequest, Order, Server, ServerState, SshKeyApi, SshKeyCache, id_to_json,
    is_offered_in, json_array_items, json_to_string, missing_field_error, parse_ip_addresses,
};
use crate::compute::cloud::client::{
    ApiClient, Paging, Request, RetryPolicy, TokenSources, TokenVariables,
};
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::tags::{self, IdentityTags, TagFilter};
use crate::compute::cloud::{CloudSettings, NetworkScope};
use crate::compute::{Catalog, CatalogEntry, MachineSize, Price};

const API: &str = "https://api.digitalocean.com";

/// The default region and its alternatives, which are all in the EU.
const REGIONS: [&str; 2] = ["fra1", "ams3"];

const TOKEN: TokenVariables = TokenVariables {
    variables: &["DIGITALOCEAN_TOKEN", "DIGITALOCEAN_ACCESS_TOKEN"],
    named: "DIGITALOCEAN_TOKEN",
};

const TAG_LENGTH_MAX: usize = 255;

pub(super) struct DigitalOcean {
    client: ApiClient,
    settings: CloudSettings,
    keys: SshKeyCache,
}

impl DigitalOcean {
    pub(super) fn new(
        settings: CloudSettings,
        environment: Arc<TokenSources>,
        policy: RetryPolicy,
    ) -> Self {
        let client = ApiClient::new(API, TOKEN, settings.clone(), environment, policy);
        Self { client, settings, keys: SshKeyCache::default() }
    }

    fn regions(&self) -> Vec<&str> {
        self.settings.regions(&REGIONS, NetworkScope::Region)
    }

    async fn list(&self, path: &str, items: &'static str) -> Result<Vec<Value>, CloudCause> {
        self.client.fetch_all_pages(Request::get(path), &paging(items)).await
    }

    /// Returns DigitalOcean's ids for the SSH `keys`. A droplet without registered keys would get a
    /// password that must be changed at the first login.
    async fn key_ids(&self, keys: &[String]) -> Result<Vec<Value>, CloudCause> {
        let ids = self.keys.get_or_register_ids(keys, self).await?;
        // Numbers are ids, and strings are fingerprints.
        Ok(ids.iter().map(|id| id_to_json(id)).collect())
    }
}

#[async_trait]
impl SshKeyApi for DigitalOcean {
    async fn register(&self, name: &str, key: &str) -> Result<String, CloudCause> {
        let body = json!({"name": name, "public_key": key});
        let response = self.client.send_json(Request::post("/v2/account/keys", body)).await?;
        Ok(json_to_string(&response["ssh_key"]["id"]))
    }

    async fn registered(&self) -> Result<Vec<(String, String)>, CloudCause> {
        let keys = self.list("/v2/account/keys", "ssh_keys").await?;
        Ok(keys
            .iter()
            .map(|key| (json_to_string(&key["id"]), json_to_string(&key["public_key"])))
            .collect())
    }
}

fn paging(items: &'static str) -> Paging {
    Paging {
        items,
        page: "page",
        size: Some(("per_page", "200")),
        next: |response, page| {
            response["links"]["pages"]["next"].as_str().map(|_| (page + 1).to_string())
        },
    }
}

fn is_valid_tag(tag: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_:-".contains(&byte);
    tag.len() <= TAG_LENGTH_MAX && tag.bytes().all(is_valid)
}

/// Converts DigitalOcean's description of a droplet. Returns `None` if raptor did not create the
/// droplet.
pub(super) fn parse_server(droplet: &Value) -> Option<Server> {
    let tags = json_array_items(&droplet["tags"]).filter_map(Value::as_str);
    let networks = &droplet["networks"];
    let public = |version: &str| {
        let all =
            json_array_items(&networks[version]).filter(|network| network["type"] == "public");
        all.filter_map(|network| network["ip_address"].as_str()).collect::<Vec<_>>()
    };
    Some(Server {
        id: json_to_string(&droplet["id"]),
        tags: IdentityTags::from_list(tags)?,
        state: match droplet["status"].as_str()? {
            "active" => ServerState::Running,
            "off" => ServerState::Stopped,
            "archive" => ServerState::Gone,
            _ => ServerState::Starting,
        },
        created: json_to_string(&droplet["created_at"]),
        addresses: parse_ip_addresses(public("v4").into_iter().chain(public("v6"))),
    })
}

#[async_trait]
impl CloudApi for DigitalOcean {
    async fn account(&self) -> Result<String, CloudCause> {
        let response = self.client.send_json(Request::get("/v2/account")).await?;
        let account = &response["account"];
        let who = json_to_string(&account["email"]);
        let limit = json_to_string(&account["droplet_limit"]);
        Ok(format!("DigitalOcean account {who}, at most {limit} droplets"))
    }

    fn has_stock_image(&self) -> bool {
        // Only the slugs of distributions end with the architecture.
        self.settings.image.ends_with("-x64")
    }

    fn rejects_duplicates(&self) -> bool {
        false
    }

    async fn prepare(&self, creation: &CreateRequest<'_>) -> Result<Vec<Order>, CloudCause> {
        let mut tags = creation.tags.to_list();
        tags.extend(tags::label_tags(&creation.spec.labels, is_valid_tag));
        tags.extend(self.settings.tags.iter().cloned());
        let image = &self.settings.image;
        let mut body = json!({
            "name": creation.name,
            "size": self.settings.size,
            "image": id_to_json(image),
            "ssh_keys": self.key_ids(&creation.spec.authorized_keys).await?,
            "tags": tags,
            "user_data": creation.user_data.as_str(),
            "ipv6": self.settings.ipv6,
            // The droplet agent's web console would be another way to log in.
            "with_droplet_agent": false,
        });
        if let Some(network) = &self.settings.network {
            body["vpc_uuid"] = json!(network);
        }
        Ok(Order::in_regions(&self.regions(), "region", &body))
    }

    async fn create(&self, _request_id: RequestId, order: &Order) -> Result<String, CloudCause> {
        let response =
            self.client.send_json(Request::post("/v2/droplets", order.body.clone())).await?;
        match json_to_string(&response["droplet"]["id"]) {
            id if id.is_empty() => Err(missing_field_error("POST /v2/droplets", "droplet")),
            id => Ok(id),
        }
    }

    async fn server(&self, id: &str) -> Result<Option<Server>, CloudCause> {
        let response =
            self.client.send_json_if_exists(Request::get(format!("/v2/droplets/{id}"))).await?;
        Ok(response.and_then(|response| parse_server(&response["droplet"])))
    }

    async fn tagged(&self, filter: TagFilter) -> Result<Vec<Server>, CloudCause> {
        let request = Request::get("/v2/droplets").query("tag_name", filter.tag());
        let mut listed = self.client.fetch_all_pages(request, &paging("droplets")).await?;
        // Droplets with GPUs have their own list, which cannot be filtered by tag.
        if listed.is_empty() || matches!(filter, TagFilter::Cluster(_)) {
            let request = Request::get("/v2/droplets").query("type", "gpus");
            let mut with_gpus = self.client.fetch_all_pages(request, &paging("droplets")).await?;
            with_gpus.retain(|droplet| listed.iter().all(|known| known["id"] != droplet["id"]));
            listed.extend(with_gpus);
        }
        Ok(listed.iter().filter_map(parse_server).collect())
    }

    async fn delete(&self, id: &str) -> Result<bool, CloudCause> {
        let request = Request::delete(format!("/v2/droplets/{id}"));
        Ok(self.client.send_json_if_exists(request).await?.is_some())
    }

    /// Deletes the tags that only this droplet can have, because DigitalOcean keeps tags after
    /// their droplet is gone.
    async fn forget(&self, server: &Server) -> Result<(), CloudCause> {
        let own = |tag: &String| {
            ["raptor-request_id:", "raptor-key:", "raptor-key-2:"]
                .iter()
                .any(|prefix| tag.starts_with(prefix))
        };
        for tag in server.tags.to_list().into_iter().filter(own) {
            self.client.send_json_if_exists(Request::delete(format!("/v2/tags/{tag}"))).await?;
        }
        Ok(())
    }

    async fn catalog(&self) -> Result<Catalog, CloudCause> {
        let regions = self.list("/v2/regions", "regions").await?;
        let sizes = self.list("/v2/sizes", "sizes").await?;
        let request = Request::get("/v2/images").query("type", "distribution");
        let images = self.client.fetch_all_pages(request, &paging("images")).await?;
        let is_available = |entry: &&Value| entry["available"] == true;
        let own_regions = self.regions();
        let is_offered = |size: &&Value| is_offered_in(&size["regions"], &own_regions);
        Ok(Catalog {
            regions: regions
                .iter()
                .filter(is_available)
                .map(|entry| catalog_entry(entry, "name"))
                .collect(),
            sizes: sizes.iter().filter(is_available).filter(is_offered).map(parse_size).collect(),
            images: images.iter().map(|entry| catalog_entry(entry, "description")).collect(),
        })
    }
}

fn catalog_entry(value: &Value, description: &str) -> CatalogEntry {
    CatalogEntry {
        name: json_to_string(&value["slug"]),
        description: json_to_string(&value[description]),
    }
}

pub(super) fn parse_size(value: &Value) -> MachineSize {
    let number = |key: &str| value[key].as_u64().unwrap_or_default();
    let monthly = value["price_monthly"].as_f64();
    MachineSize {
        name: json_to_string(&value["slug"]),
        processors: number("vcpus"),
        memory_mb: number("memory"),
        disk_gb: number("disk"),
        price: monthly.map(|monthly| Price { monthly, currency: "USD".to_owned() }),
    }
}
