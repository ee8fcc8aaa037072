//! The `linode` driver, which creates instances at Linode (Akamai).
//! <https://techdocs.akamai.com/linode-api/>
//!
//! A label is unique in its account, so the provider itself prevents two instances for one request.

use std::sync::Arc;

use async_trait::async_trait;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use raptor_model::RequestId;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::compute::cloud::api::{
    CloudApi, CreateRequest, Order, Server, ServerState, id_to_json, json_array_items,
    json_to_string, missing_field_error, parse_ip_addresses,
};
use crate::compute::cloud::client::{
    ApiClient, Paging, Request, RetryPolicy, TokenSources, TokenVariables,
};
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::tags::{self, IdentityTags, TagFilter};
use crate::compute::cloud::{CloudSettings, NetworkScope};
use crate::compute::{Catalog, CatalogEntry, MachineSize, Price};

const API: &str = "https://api.linode.com/v4";

/// The default region and its alternatives, which are all in the EU.
const REGIONS: [&str; 4] = ["eu-central", "de-fra-2", "nl-ams", "fr-par"];

const TOKEN: TokenVariables =
    TokenVariables { variables: &["LINODE_TOKEN"], named: "LINODE_TOKEN" };

/// The firewall id of an interface without a firewall, as linodego sends it. Without an id, the
/// request fails unless the account has a default firewall.
const NO_FIREWALL: i64 = -1;

pub(super) struct Linode {
    client: ApiClient,
    settings: CloudSettings,
}

impl Linode {
    pub(super) fn new(
        settings: CloudSettings,
        environment: Arc<TokenSources>,
        policy: RetryPolicy,
    ) -> Self {
        let client = ApiClient::new(API, TOKEN, settings.clone(), environment, policy);
        Self { client, settings }
    }

    fn regions(&self) -> Vec<&str> {
        self.settings.regions(&REGIONS, NetworkScope::Region)
    }

    /// Returns whether the account forbids the older generation of network interfaces, which every
    /// region supports. No account does by default, so the token need not be able to read this.
    async fn forbids_legacy_interfaces(&self) -> Result<bool, CloudCause> {
        match self.client.send_json(Request::get("/account/settings")).await {
            Ok(account) => Ok(account["interfaces_for_new_linodes"] == "linode_only"),
            Err(CloudCause::Unauthorized { .. } | CloudCause::Forbidden { .. }) => Ok(false),
            Err(cause) => Err(cause),
        }
    }

    /// Adds the network and the firewall to a create request, as legacy configuration interfaces.
    fn add_legacy_interfaces(&self, body: &mut Value) {
        body["interface_generation"] = json!("legacy_config");
        if let Some(firewall) = &self.settings.firewall {
            body["firewall_id"] = id_to_json(firewall);
        }
        if let Some(subnet) = &self.settings.network {
            let inside = json!({"purpose": "vpc", "subnet_id": id_to_json(subnet)});
            body["interfaces"] = json!([{"purpose": "public"}, inside]);
        }
    }

    /// Adds the network and the firewall to a create request, as Linode interfaces.
    fn add_linode_interfaces(&self, body: &mut Value) {
        let firewall = self.settings.firewall.as_deref().map_or(json!(NO_FIREWALL), id_to_json);
        let route = json!({"ipv4": true, "ipv6": true});
        let mut interfaces =
            vec![json!({"public": {}, "default_route": route, "firewall_id": firewall})];
        if let Some(subnet) = &self.settings.network {
            interfaces
                .push(json!({"vpc": {"subnet_id": id_to_json(subnet)}, "firewall_id": firewall}));
        }
        body["interface_generation"] = json!("linode");
        body["interfaces"] = Value::Array(interfaces);
    }
}

/// Describes Linode's pagination. `is_paged` says whether the list accepts a page size, which two
/// short lists do not.
fn paging(is_paged: bool) -> Paging {
    Paging {
        items: "data",
        page: "page",
        size: if is_paged { Some(("page_size", "200")) } else { None },
        next: |response, page| {
            let pages = response["pages"].as_u64()?;
            if u64::from(page) < pages { Some((page + 1).to_string()) } else { None }
        },
    }
}

fn is_valid_tag(tag: &str) -> bool {
    (3..=50).contains(&tag.len())
}

/// Generates a random root password that is never shown. Linode requires one, although logins use
/// keys.
fn password() -> Result<Zeroizing<String>, CloudCause> {
    let mut bytes = Zeroizing::new([0; 32]);
    getrandom::fill(bytes.as_mut_slice()).map_err(|_| CloudCause::Lost {
        what: "needs a password, but the system provides no random numbers",
    })?;
    // The provider also requires several kinds of characters.
    Ok(Zeroizing::new(format!("{}aA1!", BASE64URL_NOPAD.encode(bytes.as_slice()))))
}

/// Converts Linode's description of an instance. Returns `None` if raptor did not create the
/// instance.
pub(super) fn parse_server(instance: &Value) -> Option<Server> {
    let tags = json_array_items(&instance["tags"]).filter_map(Value::as_str);
    let ipv4 = json_array_items(&instance["ipv4"]).filter_map(Value::as_str);
    // The list also contains private addresses.
    let public = ipv4.filter(|address| !address.starts_with("192.168."));
    Some(Server {
        id: json_to_string(&instance["id"]),
        tags: IdentityTags::from_list(tags)?,
        state: match instance["status"].as_str()? {
            "running" => ServerState::Running,
            "offline" | "stopped" | "billing_suspension" | "shutting_down" => ServerState::Stopped,
            "deleting" => ServerState::Gone,
            _ => ServerState::Starting,
        },
        created: json_to_string(&instance["created"]),
        addresses: parse_ip_addresses(public.chain(instance["ipv6"].as_str())),
    })
}

#[async_trait]
impl CloudApi for Linode {
    async fn account(&self) -> Result<String, CloudCause> {
        let request = Request::get("/linode/instances").query("page_size", "25");
        let response = self.client.send_json(request).await?;
        Ok(format!("Linode account with {} instances", json_to_string(&response["results"])))
    }

    fn has_stock_image(&self) -> bool {
        self.settings.image.starts_with("linode/")
    }

    fn rejects_duplicates(&self) -> bool {
        true
    }

    async fn prepare(&self, creation: &CreateRequest<'_>) -> Result<Vec<Order>, CloudCause> {
        let mut tags = creation.tags.to_list();
        tags.extend(tags::label_tags(&creation.spec.labels, is_valid_tag));
        tags.extend(self.settings.tags.iter().cloned());
        let password = password()?;
        let mut body = json!({
            "label": creation.name,
            "type": self.settings.size,
            "image": self.settings.image,
            "root_pass": password.as_str(),
            "authorized_keys": creation.spec.authorized_keys,
            "tags": tags,
            "metadata": {"user_data": BASE64.encode(creation.user_data.as_bytes())},
            "booted": true,
        });
        if self.forbids_legacy_interfaces().await? {
            self.add_linode_interfaces(&mut body);
        } else {
            self.add_legacy_interfaces(&mut body);
        }
        Ok(Order::in_regions(&self.regions(), "region", &body))
    }

    async fn create(&self, _request_id: RequestId, order: &Order) -> Result<String, CloudCause> {
        let response =
            self.client.send_json(Request::post("/linode/instances", order.body.clone())).await?;
        match json_to_string(&response["id"]) {
            id if id.is_empty() => Err(missing_field_error("POST /linode/instances", "id")),
            id => Ok(id),
        }
    }

    async fn server(&self, id: &str) -> Result<Option<Server>, CloudCause> {
        let request = Request::get(format!("/linode/instances/{id}"));
        Ok(self.client.send_json_if_exists(request).await?.as_ref().and_then(parse_server))
    }

    async fn tagged(&self, filter: TagFilter) -> Result<Vec<Server>, CloudCause> {
        let filter = json!({"tags": filter.tag()}).to_string();
        let request = Request::get("/linode/instances").header("x-filter", filter);
        let listed = self.client.fetch_all_pages(request, &paging(true)).await?;
        Ok(listed.iter().filter_map(parse_server).collect())
    }

    async fn delete(&self, id: &str) -> Result<bool, CloudCause> {
        let request = Request::delete(format!("/linode/instances/{id}"));
        Ok(self.client.send_json_if_exists(request).await?.is_some())
    }

    async fn catalog(&self) -> Result<Catalog, CloudCause> {
        let regions = self.client.fetch_all_pages(Request::get("/regions"), &paging(false)).await?;
        let sizes =
            self.client.fetch_all_pages(Request::get("/linode/types"), &paging(false)).await?;
        let images = self.client.fetch_all_pages(Request::get("/images"), &paging(true)).await?;
        Ok(Catalog {
            regions: regions.iter().map(catalog_entry).collect(),
            sizes: sizes.iter().map(parse_size).collect(),
            images: images.iter().map(catalog_entry).collect(),
        })
    }
}

fn catalog_entry(value: &Value) -> CatalogEntry {
    CatalogEntry {
        name: json_to_string(&value["id"]),
        description: json_to_string(&value["label"]),
    }
}

pub(super) fn parse_size(value: &Value) -> MachineSize {
    let number = |key: &str| value[key].as_u64().unwrap_or_default();
    let monthly = value["price"]["monthly"].as_f64();
    MachineSize {
        name: json_to_string(&value["id"]),
        processors: number("vcpus"),
        memory_mb: number("memory"),
        disk_gb: number("disk") / 1024,
        price: monthly.map(|monthly| Price { monthly, currency: "USD".to_owned() }),
    }
}
