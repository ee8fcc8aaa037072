//! Finds out why an engine's containers cannot be reached, or cannot reach each other.

use std::net::IpAddr;
use std::time::Duration;

use raptor_model::{Machine, MachineAccess};
use raptor_sys::docker::DockerCommand;
use raptor_sys::retry::retry_until;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::compute::docker::DockerDriver;
use crate::compute::error::ComputeCause;

/// How long a new container may be unreachable: another one may have had its address a moment ago.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit of one connection attempt, and the pause after it.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);

/// Since this version, engines report unknown system calls as missing (moby/moby #42681). Programs of Debian
/// 12 and later cannot start threads under older ones.
const THREADS_SINCE: [u64; 3] = [20, 10, 10];

/// The default network of containers.
const DEFAULT_NETWORK: &str = "bridge";

impl DockerDriver {
    /// Waits until this computer can connect to the sshd of a container.
    pub(super) async fn reach(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let Some(MachineAccess::Ssh { destination, .. }) = &machine.access else { return Ok(()) };
        let Ok(address) = destination.host.parse::<IpAddr>() else { return Ok(()) };
        let place = (address, destination.port.unwrap_or(22));
        let connect =
            || async move { timeout(ATTEMPT_TIMEOUT, TcpStream::connect(place)).await.ok()?.ok() };
        if retry_until(REACH_TIMEOUT, ATTEMPT_PAUSE, connect).await.is_some() {
            return Ok(());
        }
        let mut why = self.obstacles().await;
        if why.is_empty() {
            why.push("this computer's firewall may drop packets to containers".to_owned());
        }
        Err(ComputeCause::ContainerUnreachable { address, why: why.join("; ") })
    }

    /// Known problems of the engine's setup.
    pub(super) async fn obstacles(&self) -> Vec<String> {
        let info = self.client.query("info").await.unwrap_or_default();
        let endpoint = self.client.endpoint().await.unwrap_or_default();
        let name = self.settings.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        let network = ["network", "inspect", name];
        let network = self.client.run(DockerCommand::new(&network)).await.unwrap_or_default();
        let network = serde_json::from_slice(&network).unwrap_or_default();
        obstacles(&info, &endpoint, name, &network)
    }
}

fn obstacles(info: &Value, endpoint: &str, network_name: &str, network: &Value) -> Vec<String> {
    let mut found = Vec::new();
    let text = |key: &str| info.get(key).and_then(Value::as_str).unwrap_or_default();
    let options = info.get("SecurityOptions").and_then(Value::as_array);
    let is_rootless = options.is_some_and(|all| all.iter().any(|one| *one == "name=rootless"))
        || info.pointer("/host/security/rootless") == Some(&Value::Bool(true));
    if is_rootless {
        found.push(
            "the engine is rootless, so this computer cannot reach its containers' addresses"
                .to_owned(),
        );
    }
    if text("OperatingSystem") == "Docker Desktop" {
        found.push("Docker Desktop runs containers in a virtual machine".to_owned());
    }
    if !endpoint.is_empty() && !endpoint.starts_with("unix://") {
        found.push(format!("the engine is on another computer ({endpoint})"));
    }
    let apart = network.pointer("/0/Options/com.docker.network.bridge.enable_icc");
    if apart.and_then(Value::as_str) == Some("false") {
        found.push(format!(
            "the network {network_name} isolates containers from each other (enable_icc=false): \
             set `network` of the compute type to another one"
        ));
    }
    let version = text("ServerVersion");
    if is_too_old(version) {
        found.push(format!(
            "the engine ({version}) is too old for Debian 12 and later: their programs cannot start \
             threads; update it, or set `base_image` to debian:bullseye"
        ));
    }
    found
}

fn is_too_old(version: &str) -> bool {
    let plain = version.split(['-', '+']).next().unwrap_or_default();
    let parts: Vec<u64> = plain.split('.').map_while(|part| part.parse().ok()).collect();
    parts.len() == THREADS_SINCE.len() && parts[..] < THREADS_SINCE[..]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unsupported_docker_engine_settings_are_reported() {
        let sound = json!({"ServerVersion": "28.2.2", "OperatingSystem": "Debian GNU/Linux 12",
            "SecurityOptions": ["name=seccomp,profile=builtin"]});
        let local = "unix:///var/run/docker.sock";
        let bridge = json!([{"Options": {"com.docker.network.bridge.enable_icc": "true"}}]);
        assert_eq!(obstacles(&sound, local, "bridge", &bridge), Vec::<String>::new());
        assert_eq!(obstacles(&Value::Null, "", "bridge", &Value::Null), Vec::<String>::new());

        let odd = json!({"ServerVersion": "20.10.8", "OperatingSystem": "Docker Desktop",
            "SecurityOptions": ["name=rootless"]});
        let apart = json!([{"Options": {"com.docker.network.bridge.enable_icc": "false"}}]);
        let found = obstacles(&odd, "ssh://root@far", "apart", &apart).join("\n");
        for word in ["rootless", "virtual machine", "ssh://root@far", "network apart", "20.10.8"] {
            assert!(found.contains(word), "{word}: {found}");
        }
    }

    #[test]
    fn too_old_docker_versions_are_detected() {
        for (version, old) in [
            ("20.10.8", true),
            ("19.03.15", true),
            ("20.10.9-ce", true),
            ("20.10.10", false),
            ("20.10.24+dfsg1", false),
            ("5.4.2", true),
            ("", false),
            ("master", false),
        ] {
            assert_eq!(is_too_old(version), old, "{version}");
        }
    }
}
