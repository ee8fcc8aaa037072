//! Containers as `docker inspect` shows them, and the labels that identify a machine.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use raptor_model::{ClusterId, Machine, MachineAccess, MachineSpec, RequestId, SshDestination};
use serde::Deserialize;

pub(super) const REQUEST_LABEL: &str = "raptor.request_id";
pub(crate) const CLUSTER_LABEL: &str = "raptor.cluster";
pub(super) const NAME_LABEL: &str = "raptor.name";
const USER_LABEL_PREFIX: &str = "raptor.label.";

/// The fields of a container that raptor reads from the output of `docker inspect`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Container {
    pub(super) id: String,
    pub(super) state: State,
    /// The number of times that the engine has restarted the container after it exited.
    #[serde(default)]
    pub(super) restart_count: u64,
    config: Config,
    #[serde(default)]
    network_settings: NetworkSettings,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct State {
    /// The container's status, such as `created`, `running`, `paused`, `restarting`, `exited` or
    /// `dead`.
    #[serde(default)]
    pub(super) status: String,
    #[serde(default)]
    pub(super) running: bool,
    /// Why the engine could not start the container, or empty.
    #[serde(default)]
    pub(super) error: String,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    #[serde(default)]
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    #[serde(default)]
    networks: Option<BTreeMap<String, Network>>,
    /// The published ports, in the form
    /// `{"22/tcp": [{"HostIp": "127.0.0.1", "HostPort": "32768"}]}`.
    #[serde(default)]
    ports: serde_json::Value,
}

#[derive(Debug, Clone, Deserialize)]
struct Network {
    #[serde(rename = "IPAddress", default)]
    ipv4: String,
    #[serde(rename = "GlobalIPv6Address", default)]
    ipv6: String,
}

impl Container {
    fn label(&self, key: &str) -> Option<&str> {
        self.config.labels.as_ref()?.get(key).map(String::as_str)
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.label(CLUSTER_LABEL)?.parse().ok()
    }

    fn request_id(&self) -> Option<RequestId> {
        self.label(REQUEST_LABEL)?.parse().ok()
    }

    /// Returns the container's first IPv4 address, or else its first IPv6 address.
    fn address(&self) -> Option<IpAddr> {
        let networks = self.network_settings.networks.as_ref()?;
        let addresses = |pick: fn(&Network) -> &String| {
            networks.values().find_map(|network| pick(network).parse().ok())
        };
        addresses(|network| &network.ipv4).or_else(|| addresses(|network| &network.ipv6))
    }

    /// Returns the loopback address and port at which the container's sshd is published, if it is.
    fn published_ssh(&self) -> Option<(IpAddr, u16)> {
        let mut bindings = self.network_settings.ports["22/tcp"].as_array()?.iter();
        let binding = bindings.find(|binding| binding["HostIp"] == "127.0.0.1")?;
        Some((Ipv4Addr::LOCALHOST.into(), binding["HostPort"].as_str()?.parse().ok()?))
    }

    /// Converts the container to a machine. Returns `None` if one of raptor's labels is missing or
    /// invalid.
    pub(super) fn to_machine(&self, host_keys: Vec<String>) -> Option<Machine> {
        let endpoint = self.published_ssh().or_else(|| Some((self.address()?, 22)));
        let access = endpoint.map(|(address, port)| MachineAccess::Ssh {
            destination: SshDestination {
                user: Some("root".to_owned()),
                host: address.to_string(),
                port: Some(port),
            },
            via: None,
            identity_file: None,
            host_keys,
        });
        Some(Machine {
            id: self.id.clone(),
            request_id: self.request_id()?,
            cluster: self.cluster()?,
            name: self.label(NAME_LABEL)?.parse().ok()?,
            running: self.state.running && self.state.status == "running",
            access,
        })
    }
}

/// Returns the container labels for the machine that `spec` describes, each as `KEY=VALUE`.
pub(super) fn labels_for(spec: &MachineSpec) -> Vec<String> {
    let mut labels = vec![
        format!("{REQUEST_LABEL}={}", spec.request_id),
        format!("{CLUSTER_LABEL}={}", spec.cluster),
        format!("{NAME_LABEL}={}", spec.name),
    ];
    let given = spec.labels.iter();
    labels.extend(given.map(|(key, value)| format!("{USER_LABEL_PREFIX}{key}={value}")));
    labels
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::compute::conformance::spec;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ1v0ZZ0S5K3cV0q5yHc0m2Yp0q3V7i3v9V1l2s3t4u5";

    fn inspected_container(networks: &serde_json::Value, status: &str) -> Container {
        let spec = spec("web-1", 1, 2);
        let labels: BTreeMap<String, String> = labels_for(&spec)
            .iter()
            .filter_map(|label| label.split_once('='))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        serde_json::from_value(json!({
            "Id": "0123", "Name": "/raptor-x", "Unknown": [1],
            "State": {"Status": status, "Running": status != "exited", "Pid": 7},
            "Config": {"Labels": labels, "Image": "x"},
            "NetworkSettings": {"Networks": networks, "Ports": {}},
        }))
        .unwrap()
    }

    #[test]
    fn docker_container_is_converted_to_a_machine() {
        let networks = json!({"a": {"IPAddress": ""}, "b": {"IPAddress": "10.1.2.3"}});
        let machine =
            inspected_container(&networks, "running").to_machine(vec![KEY.to_owned()]).unwrap();
        let spec = spec("web-1", 1, 2);
        assert_eq!((machine.request_id, machine.cluster), (spec.request_id, spec.cluster));
        assert!(machine.running);
        let Some(MachineAccess::Ssh { destination, host_keys, .. }) = machine.access else {
            panic!()
        };
        assert_eq!(destination.to_string(), "root@10.1.2.3:22");
        assert_eq!(host_keys, [KEY]);
    }

    #[test]
    fn only_a_port_on_loopback_replaces_the_address() {
        for (host, expected) in
            [("127.0.0.1", "root@127.0.0.1:4022"), ("0.0.0.0", "root@10.1.2.3:22")]
        {
            let mut container =
                inspected_container(&json!({"a": {"IPAddress": "10.1.2.3"}}), "running");
            container.network_settings.ports =
                json!({"22/tcp": [{"HostIp": host, "HostPort": "4022"}]});
            let access = container.to_machine(Vec::new()).unwrap().access;
            let Some(MachineAccess::Ssh { destination, .. }) = access else { panic!() };
            assert_eq!(destination.to_string(), expected);
        }
    }

    #[test]
    fn stopped_container_has_no_endpoint_and_unlabelled_one_is_ignored() {
        for status in ["exited", "paused", "restarting"] {
            let machine = inspected_container(&json!({}), status).to_machine(Vec::new()).unwrap();
            assert!(!machine.running && machine.access.is_none(), "{status}");
        }
        let bare = json!({"Id": "1", "State": {}, "Config": {"Labels": null}});
        let bare: Container = serde_json::from_value(bare).unwrap();
        assert_eq!(bare.to_machine(Vec::new()), None);
    }
}
