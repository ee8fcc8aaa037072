//! Creates and inspects the Docker networks of apps.
//!
//! A network is *shared* if containers get addresses only from the lower half of its subnet. The
//! gateway uses the upper half for the addresses of services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper::{Method, StatusCode};
use raptor_model::gateway::ContainerNetwork;
use raptor_model::{AppName, ClusterId};
use raptor_sys::docker::{DockerError, Engine, percent_encode};
use raptor_sys::error::SystemError;
use raptor_sys::file_lock::FileLock;
use raptor_sys::files::create_directory;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::docker::DockerRuntime;
use crate::docker::arguments::AppNetwork;
use crate::docker::status::{CLOUD_METADATA_LABEL, null_as_default};

const BRIDGE_OPTION: &str = "com.docker.network.bridge.name";

/// The engine names a bridge `br-` followed by this many characters of the network's ID.
const BRIDGE_ID_LENGTH: usize = 12;

/// A subnet with a prefix of at most this length is large enough for the gateway to use half of its
/// addresses, even if no IP range confines the containers. The engine assigns the lowest free
/// address, and 2,000 containers fit into the lower half.
const LARGE_PREFIX_LENGTH: u32 = 20;

/// How often to try [`reserve_gateway_addresses`]. It briefly frees a subnet, which the engine may
/// give to another new network.
const SHARE_ATTEMPTS: usize = 5;

/// How long to wait while another member creates networks. That member may be suspended.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The fields that raptor uses from the engine's response to `GET /networks/NAME`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Network {
    id: String,
    #[serde(default)]
    name: String,
    #[serde(default, deserialize_with = "null_as_default")]
    options: BTreeMap<String, String>,
    #[serde(default, rename = "IPAM")]
    addresses: Ipam,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Ipam {
    #[serde(default, deserialize_with = "null_as_default")]
    config: Vec<Subnet>,
}

#[derive(Debug, Deserialize)]
struct Subnet {
    #[serde(rename = "Subnet", default)]
    subnet: String,
    #[serde(rename = "IPRange", default)]
    range: String,
    #[serde(rename = "Gateway", default)]
    gateway: String,
}

impl Network {
    fn bridge(&self) -> String {
        let own = || format!("br-{}", self.id.chars().take(BRIDGE_ID_LENGTH).collect::<String>());
        self.options.get(BRIDGE_OPTION).cloned().unwrap_or_else(own)
    }

    /// Adds what Podman reports only through its own API: the bridge, and the range for containers.
    fn add_podman_details(&mut self, details: &Value) {
        if let Some(bridge) = details["network_interface"].as_str() {
            self.options.insert(BRIDGE_OPTION.to_owned(), bridge.to_owned());
        }

        let bridge = self.bridge();
        for (index, subnet) in self.addresses.config.iter_mut().enumerate() {
            let Some(network) = ContainerNetwork::new(&bridge, &subnet.subnet) else { continue };
            let last = details["subnets"][index]["lease_range"]["end_ip"].as_str();
            let last = last.and_then(|text| text.parse::<Ipv4Addr>().ok());
            if last.zip(network.gateway_address(1)).is_some_and(|(last, gateway)| last < gateway) {
                subnet.range = network.container_subnet();
            }
        }
    }

    /// Returns the first subnet whose addresses could be split between containers and the gateway.
    fn shareable(&self) -> Option<(ContainerNetwork, &Subnet)> {
        let bridge = self.bridge();
        let mut subnets = self.addresses.config.iter();
        subnets.find_map(|subnet| Some((ContainerNetwork::new(&bridge, &subnet.subnet)?, subnet)))
    }

    /// Returns the network if half of its addresses are free for the gateway, or `None` if
    /// containers may get any address.
    fn shared(&self) -> Option<ContainerNetwork> {
        let (network, subnet) = self.shareable()?;
        let is_large = subnet.range.is_empty() && network.prefix_length <= LARGE_PREFIX_LENGTH;
        (is_large || subnet.range == network.container_subnet()).then_some(network)
    }
}

impl DockerRuntime {
    async fn inspect_network(&self, name: &str) -> Result<Option<Network>, DockerError> {
        let path = format!("/networks/{}", percent_encode(name));
        let mut found: Option<Network> = self.engine().await?.get(&path).await?;
        if let Some(network) = &mut found {
            self.complete_network(network).await?;
        }
        Ok(found)
    }

    async fn complete_network(&self, network: &mut Network) -> Result<(), DockerError> {
        if !self.profile().await?.is_podman {
            return Ok(());
        }

        let path = format!("/v4.0.0/libpod/networks/{}/json", network.id);
        if let Some(details) = self.engine().await?.get::<Value>(&path).await? {
            network.add_podman_details(&details);
        }
        Ok(())
    }

    /// Creates `network` if necessary, and returns it if the gateway can have addresses in it.
    pub(super) async fn ensure_gateway_network(
        &self,
        cluster: ClusterId,
        app: &AppName,
        network: &AppNetwork,
    ) -> Result<Option<ContainerNetwork>, DockerError> {
        self.create_networks(cluster, app, std::slice::from_ref(network)).await?;
        let found = self.inspect_network(&network.name).await?;
        let Some(shared) = found.and_then(|found| found.shared()) else { return Ok(None) };

        // Podman creates the bridge with the first container. The agent asks again once that has
        // started.
        if self.profile().await?.is_podman
            && !Path::new("/sys/class/net").join(&shared.bridge).exists()
        {
            return Ok(None);
        }
        Ok(Some(shared))
    }

    /// Returns the bridges of the app networks in which no container may reach the cloud's metadata
    /// service. This covers all members that share the engine, so that they agree on the result.
    pub(super) async fn find_bridges_without_metadata(
        &self,
    ) -> Result<BTreeSet<String>, DockerError> {
        let engine = self.engine().await?;
        let label_filter = |label: &str| {
            format!("filters={}", percent_encode(&json!({"label": [label]}).to_string()))
        };

        let path = format!("/containers/json?all=1&{}", label_filter(CLOUD_METADATA_LABEL));
        let containers: Vec<Value> = engine.get(&path).await?.unwrap_or_default();
        let labels = containers
            .iter()
            .filter_map(|container| container["Labels"][CLOUD_METADATA_LABEL].as_str());
        let open: BTreeSet<&str> = labels.flat_map(|names| names.split(' ')).collect();

        let path = format!("/networks?{}", label_filter("raptor.app"));
        let mut all: Vec<Network> = engine.get(&path).await?.unwrap_or_default();
        for network in &mut all {
            self.complete_network(network).await?;
        }
        Ok(all
            .iter()
            .filter(|network| !open.contains(network.name.as_str()))
            .map(Network::bridge)
            .collect())
    }

    /// Returns the host path of the container's `/etc/hosts`. Returns `None` if the container does
    /// not exist, or if it mounts its own file there.
    pub(super) async fn find_hosts_file(
        &self,
        container: &str,
    ) -> Result<Option<PathBuf>, DockerError> {
        let path = format!("/containers/{}/json", percent_encode(container));
        let found: Option<Value> = self.engine().await?.get(&path).await?;
        let Some(found) = found else { return Ok(None) };

        let mounts = found["Mounts"].as_array().map_or(&[][..], Vec::as_slice);
        if mounts.iter().any(|mount| mount["Destination"] == "/etc/hosts") {
            return Ok(None);
        }
        Ok(found["HostsPath"].as_str().filter(|path| !path.is_empty()).map(PathBuf::from))
    }

    pub(super) async fn create_networks(
        &self,
        cluster: ClusterId,
        app: &AppName,
        networks: &[AppNetwork],
    ) -> Result<(), DockerError> {
        let engine = self.engine().await?;
        // Only root can give the gateway addresses.
        let should_share = rustix::process::geteuid().is_root();
        let is_podman = self.profile().await?.is_podman;

        for AppNetwork { name, is_internal, labels, .. } in networks {
            let path = format!("/networks/{}", percent_encode(name));
            // The creator of a network that is not shared yet may be about to replace it.
            let existing = self.inspect_network(name).await?;
            if existing.is_some_and(|network| !should_share || network.shared().is_some()) {
                continue;
            }

            let _member_lock = self.shared.networks.lock().await;
            let _host_lock = lock_networks(&self.shared.network_lock).await?;
            if engine.get::<IgnoredAny>(&path).await?.is_some() {
                continue;
            }

            let mut labels = labels.clone();
            labels.insert("raptor.cluster".to_owned(), cluster.to_string());
            labels.insert("raptor.app".to_owned(), app.to_string());
            let body = json!({
                "Name": name, "CheckDuplicate": true, "Driver": "bridge", "Internal": is_internal,
                "Labels": labels,
            });
            create(engine, name, &body).await?;
            if should_share {
                for _ in 0..SHARE_ATTEMPTS {
                    if reserve_gateway_addresses(engine, name, &body, is_podman).await? {
                        break;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Keeps other `local` members from creating networks. Docker 20.10 accepts concurrent requests for
/// the same name, and then rejects every use of that name as ambiguous.
///
/// Returns `None` if the lock file is unusable. Most hosts have only one member, so a full disk
/// must not keep tasks from starting. Fails if another member holds the lock for longer than
/// [`LOCK_TIMEOUT`].
async fn lock_networks(path: &Path) -> Result<Option<FileLock>, SystemError> {
    let lock = async {
        if let Some(directory) = path.parent() {
            create_directory(directory)?;
        }
        FileLock::wait(path).await
    };

    match timeout(LOCK_TIMEOUT, lock).await {
        Ok(Ok(lock)) => Ok(Some(lock)),
        Ok(Err(error)) => {
            tracing::warn!(%error, "creating a Docker network without the lock");
            Ok(None)
        }
        Err(_) => Err(SystemError::TimedOut {
            what: format!("waiting for another member to release {}", path.display()),
            after: LOCK_TIMEOUT,
        }),
    }
}

async fn create(engine: &Engine, name: &str, body: &Value) -> Result<(), DockerError> {
    let response = engine.call(Method::POST, "/networks/create", Some(body)).await?;
    // A conflict means that another task of the app has already created the network.
    if response.status() != StatusCode::CONFLICT {
        response.into_body(format!("create the network {name}")).await?;
    }
    Ok(())
}

/// Recreates a network so that containers use only half of its addresses.
///
/// This takes two steps, because the engine accepts an IP range only together with a subnet, and
/// only the engine knows which subnets are free. Returns `false` if another network took the subnet
/// in between. The network then has a new subnet, and the caller should try again.
async fn reserve_gateway_addresses(
    engine: &Engine,
    name: &str,
    body: &Value,
    is_podman: bool,
) -> Result<bool, DockerError> {
    let path = format!("/networks/{}", percent_encode(name));
    let Some(found) = engine.get::<Network>(&path).await? else { return Ok(true) };
    if found.shared().is_some() {
        return Ok(true);
    }
    let Some((network, subnet)) = found.shareable() else { return Ok(true) };

    let removed = engine.call(Method::DELETE, &format!("/networks/{}", found.id), None).await?;
    if !removed.status().is_success() {
        // Another member on this host already uses the network.
        return Ok(true);
    }

    let mut range = json!({"Subnet": subnet.subnet, "IPRange": network.container_subnet()});
    if !subnet.gateway.is_empty() {
        range["Gateway"] = json!(subnet.gateway);
    }
    let mut shared = body.clone();
    shared["IPAM"] = json!({"Driver": "default", "Config": [range]});
    if is_podman {
        // The mesh recognises container bridges by the names that Docker gives them.
        shared["Options"][BRIDGE_OPTION] = json!(network.bridge);
    }
    match create(engine, name, &shared).await {
        Err(DockerError::Refused { .. }) => create(engine, name, body).await.map(|()| false),
        created => created.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(subnet: &str, range: &str) -> Network {
        serde_json::from_value(json!({
            "Name": "shop_default", "Id": "af05e4d07a3a0011223344", "Options": null,
            "IPAM": {"Driver": "default", "Config": [
                {"Subnet": "fd00::/64"},
                {"Subnet": subnet, "IPRange": range, "Gateway": "172.18.0.1"},
            ]},
        }))
        .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn held_lock_is_an_error_but_an_unusable_lock_file_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("gateway/networks.lock");
        let _held = lock_networks(&path).await.unwrap().unwrap();

        assert!(matches!(lock_networks(&path).await, Err(SystemError::TimedOut { .. })));
        assert!(matches!(lock_networks(&path.join("below-a-file")).await, Ok(None)));
    }

    #[test]
    fn podman_reports_bridge_and_range_separately() {
        let mut found = network("10.89.0.0/24", "");
        found.add_podman_details(&json!({
            "network_interface": "podman1",
            "subnets": [{}, {"lease_range": {"start_ip": "10.89.0.1", "end_ip": "10.89.0.127"}}],
        }));
        assert_eq!(found.shared().unwrap().bridge, "podman1");
    }

    #[test]
    fn gateway_has_addresses_only_where_containers_have_the_other_half() {
        let shared = network("172.18.0.0/16", "172.18.0.0/17").shared().unwrap();
        assert_eq!(shared.bridge, "br-af05e4d07a3a");
        assert_eq!(shared.gateway_address(2).unwrap().to_string(), "172.18.128.2");
        assert_eq!(network("172.18.0.0/16", "").shared(), Some(shared));
        assert_eq!(network("172.18.0.0/16", "172.18.128.0/24").shared(), None);
        assert_eq!(network("172.18.0.0/24", "").shared(), None);
        assert!(network("172.18.0.0/24", "").shareable().is_some());
    }
}
