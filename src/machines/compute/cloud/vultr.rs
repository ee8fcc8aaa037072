//! The `vultr` driver, which creates instances at Vultr. <https://www.vultr.com/api/>
//!
//! The API cannot prevent two instances for one request, so duplicates are detected by their tags.

use std::sync::Arc;

use async_trait::async_trait;
use data_encoding::BASE64;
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

const API: &str = "https://api.vultr.com/v2";

/// The default region and its alternatives, which are all in the EU.
const REGIONS: [&str; 4] = ["fra", "ams", "cdg", "waw"];

const TOKEN: TokenVariables =
    TokenVariables { variables: &["VULTR_API_KEY"], named: "VULTR_API_KEY" };

pub(super) struct Vultr {
    client: ApiClient,
    settings: CloudSettings,
    keys: SshKeyCache,
}

impl Vultr {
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
}

#[async_trait]
impl SshKeyApi for Vultr {
    async fn register(&self, name: &str, key: &str) -> Result<String, CloudCause> {
        // The provider stores the same key several times, so look for it first.
        let known = self.registered().await?;
        if let Some((id, _)) = known.into_iter().find(|(_, other)| other.trim() == key.trim()) {
            return Ok(id);
        }
        let body = json!({"name": name, "ssh_key": key});
        let response = self.client.send_json(Request::post("/ssh-keys", body)).await?;
        Ok(json_to_string(&response["ssh_key"]["id"]))
    }

    async fn registered(&self) -> Result<Vec<(String, String)>, CloudCause> {
        let keys = self.list("/ssh-keys", "ssh_keys").await?;
        Ok(keys
            .iter()
            .map(|key| (json_to_string(&key["id"]), json_to_string(&key["ssh_key"])))
            .collect())
    }
}

fn paging(items: &'static str) -> Paging {
    Paging {
        items,
        page: "cursor",
        size: Some(("per_page", "500")),
        next: |response, _| {
            let cursor = response["meta"]["links"]["next"].as_str()?;
            if cursor.is_empty() { None } else { Some(cursor.to_owned()) }
        },
    }
}

/// Returns the key under which a create request names `image`. Operating systems have numbers,
/// snapshots have UUIDs, and marketplace applications have names.
fn image_key(image: &str) -> &'static str {
    if image.parse::<u64>().is_ok() {
        "os_id"
    } else if image.split('-').map(str::len).eq([8, 4, 4, 4, 12]) {
        "snapshot_id"
    } else {
        "image_id"
    }
}

/// Converts Vultr's description of an instance. Returns `None` if raptor did not create the
/// instance.
///
/// The field `server_status` is ignored, because it may never become `ok`.
pub(super) fn parse_server(instance: &Value) -> Option<Server> {
    let tags = json_array_items(&instance["tags"]).filter_map(Value::as_str);
    let status = instance["status"].as_str()?;
    let power = &instance["power_status"];
    let found = ["main_ip", "v6_main_ip"].map(|key| instance[key].as_str().unwrap_or_default());
    Some(Server {
        id: json_to_string(&instance["id"]),
        tags: IdentityTags::from_list(tags)?,
        state: match status {
            "active" if power == "running" => ServerState::Running,
            "active" | "suspended" => ServerState::Stopped,
            _ => ServerState::Starting,
        },
        created: json_to_string(&instance["date_created"]),
        addresses: parse_ip_addresses(found),
    })
}

#[async_trait]
impl CloudApi for Vultr {
    async fn account(&self) -> Result<String, CloudCause> {
        let response = self.client.send_json(Request::get("/account")).await?;
        Ok(format!("Vultr account {}", json_to_string(&response["account"]["email"])))
    }

    fn has_stock_image(&self) -> bool {
        image_key(&self.settings.image) == "os_id"
    }

    fn rejects_duplicates(&self) -> bool {
        false
    }

    async fn prepare(&self, creation: &CreateRequest<'_>) -> Result<Vec<Order>, CloudCause> {
        let mut tags = creation.tags.to_list();
        tags.extend(tags::label_tags(&creation.spec.labels, |_| true));
        tags.extend(self.settings.tags.iter().cloned());
        let mut body = json!({
            "label": creation.name,
            "hostname": creation.spec.name,
            "plan": self.settings.size,
            "sshkey_id": self.keys.get_or_register_ids(&creation.spec.authorized_keys, self).await?,
            "tags": tags,
            "user_data": BASE64.encode(creation.user_data.as_bytes()),
            "enable_ipv6": self.settings.ipv6,
            "activation_email": false,
            "backups": "disabled",
        });
        body[image_key(&self.settings.image)] = id_to_json(&self.settings.image);
        if let Some(network) = &self.settings.network {
            body["attach_vpc"] = json!([network]);
        }
        if let Some(firewall) = &self.settings.firewall {
            body["firewall_group_id"] = json!(firewall);
        }
        Ok(Order::in_regions(&self.regions(), "region", &body))
    }

    async fn create(&self, _request_id: RequestId, order: &Order) -> Result<String, CloudCause> {
        let response =
            self.client.send_json(Request::post("/instances", order.body.clone())).await?;
        match json_to_string(&response["instance"]["id"]) {
            id if id.is_empty() => Err(missing_field_error("POST /instances", "instance")),
            id => Ok(id),
        }
    }

    async fn server(&self, id: &str) -> Result<Option<Server>, CloudCause> {
        let response =
            self.client.send_json_if_exists(Request::get(format!("/instances/{id}"))).await?;
        Ok(response.and_then(|response| parse_server(&response["instance"])))
    }

    async fn tagged(&self, filter: TagFilter) -> Result<Vec<Server>, CloudCause> {
        let request = Request::get("/instances").query("tag", filter.tag());
        let listed = self.client.fetch_all_pages(request, &paging("instances")).await?;
        Ok(listed.iter().filter_map(parse_server).collect())
    }

    async fn delete(&self, id: &str) -> Result<bool, CloudCause> {
        let request = Request::delete(format!("/instances/{id}"));
        Ok(self.client.send_json_if_exists(request).await?.is_some())
    }

    async fn catalog(&self) -> Result<Catalog, CloudCause> {
        let regions = self.list("/regions", "regions").await?;
        let sizes = self.list("/plans", "plans").await?;
        let images = self.list("/os", "os").await?;
        let region = |value: &Value| CatalogEntry {
            name: json_to_string(&value["id"]),
            description: format!(
                "{}, {}",
                json_to_string(&value["city"]),
                json_to_string(&value["country"])
            ),
        };
        let image = |value: &Value| CatalogEntry {
            name: json_to_string(&value["id"]),
            description: json_to_string(&value["name"]),
        };
        let own_regions = self.regions();
        let is_offered = |plan: &&Value| is_offered_in(&plan["locations"], &own_regions);
        Ok(Catalog {
            regions: regions.iter().map(region).collect(),
            sizes: sizes.iter().filter(is_offered).map(parse_size).collect(),
            images: images.iter().map(image).collect(),
        })
    }
}

pub(super) fn parse_size(value: &Value) -> MachineSize {
    let number = |key: &str| value[key].as_u64().unwrap_or_default();
    let monthly = value["monthly_cost"].as_f64();
    MachineSize {
        name: json_to_string(&value["id"]),
        processors: number("vcpu_count"),
        memory_mb: number("ram"),
        disk_gb: number("disk"),
        price: monthly.map(|monthly| Price { monthly, currency: "USD".to_owned() }),
    }
}
