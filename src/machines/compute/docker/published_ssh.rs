//! Decides whether the sshd of a container is published on 127.0.0.1, which is necessary if this
//! host cannot reach the addresses of containers. The members still reach each other at their own
//! addresses.
//!
//! The engine chooses the port at each start, so that a restart never fails because the port is
//! taken. Commands look the port up again as they do for a changed address, and the host key proves
//! which machine is behind it.

use std::path::Path;

use raptor_model::Platform;
use serde_json::Value;

use crate::compute::docker::DockerDriver;

/// The option of `docker run` that publishes port 22 on a free port of 127.0.0.1.
pub(super) const PUBLISH_SSH_OPTION: &str = "--publish=127.0.0.1::22";

impl DockerDriver {
    /// Returns whether to publish the SSH port of new containers, as configured or else as detected
    /// once.
    pub(super) async fn publishes_ssh(&self) -> bool {
        if let Some(chosen) = self.settings.publish_ssh {
            return chosen;
        }
        let detect = || async {
            let info = self.client.run_for_json("info").await.unwrap_or_default();
            why_unreachable(Platform::CURRENT, &info).is_some()
                && !is_in_docker_desktop_container(&info)
        };
        *self.needs_published_ssh.get_or_init(detect).await
    }
}

/// Returns whether raptor itself runs in a container of Docker Desktop, such as a development
/// container. From there it can reach the engine's other containers, but not the engine's
/// 127.0.0.1.
fn is_in_docker_desktop_container(info: &Value) -> bool {
    info["OperatingSystem"] == "Docker Desktop" && Path::new("/.dockerenv").exists()
}

/// Returns the reason why this host cannot reach the addresses of containers, or `None` if no
/// reason is known. `info` is the output of `docker info`.
pub(super) fn why_unreachable(platform: Platform, info: &Value) -> Option<&'static str> {
    let options = info["SecurityOptions"].as_array();
    let is_rootless = options
        .is_some_and(|options| options.iter().any(|option| *option == "name=rootless"))
        || info["host"]["security"]["rootless"] == true;
    if platform == Platform::MacOs || info["OperatingSystem"] == "Docker Desktop" {
        Some("the engine runs containers in a virtual machine")
    } else if is_rootless {
        Some("the engine is rootless")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_are_out_of_reach_on_a_mac_under_docker_desktop_and_without_root() {
        let plain = json!({"OperatingSystem": "Ubuntu", "SecurityOptions": ["name=seccomp"]});
        for info in [&plain, &Value::Null] {
            assert_eq!(why_unreachable(Platform::Linux, info), None);
            assert!(why_unreachable(Platform::MacOs, info).unwrap().contains("virtual machine"));
        }
        for (info, word) in [
            (json!({"OperatingSystem": "Docker Desktop"}), "virtual machine"),
            (json!({"SecurityOptions": ["name=rootless"]}), "rootless"),
            (json!({"host": {"security": {"rootless": true}}}), "rootless"),
        ] {
            assert!(why_unreachable(Platform::Linux, &info).unwrap().contains(word), "{info}");
        }
    }
}
