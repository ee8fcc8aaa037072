//! The differences between container engines that matter to tasks.

use serde_json::Value;

/// The properties of a container engine that affect how tasks must be run. The default describes
/// Docker with its default settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // They are independent of each other.
pub struct EngineProfile {
    /// Whether the engine is Podman instead of Docker.
    pub is_podman: bool,
    /// Whether `SELinux` is in use, so that containers can read only files that are labelled for
    /// them.
    pub uses_selinux: bool,
    /// Whether systemd stops the containers at a shutdown, because the engine leaves them running.
    pub systemd_stops_containers: bool,
    /// Whether `:ro` also covers the file systems below the source. That needs Docker 25 and Linux
    /// 5.12.
    pub is_read_only_recursive: bool,
}

/// An engine, or a setting of an engine, with which raptor cannot run tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedEngine {
    /// The engine runs without root.
    #[error("a rootless engine is not supported, because the gateway cannot reach its containers")]
    Rootless,
    /// The engine is Docker Desktop, which runs containers inside a virtual machine.
    #[error("Docker Desktop is not supported, because the gateway cannot reach its containers")]
    Desktop,
    /// The engine has `userns-remap` enabled.
    #[error("userns-remap is not supported, because it shifts the owners of secrets and volumes")]
    UserRemapping,
    /// Neither Docker's nor Podman's socket exists.
    #[error("the container engine has no socket")]
    NoSocket,
    /// Podman is installed without its `docker` command.
    #[error("Podman is installed, but the command `docker` is missing")]
    NoClient,
}

impl UnsupportedEngine {
    /// Returns advice for the operator on how to get a supported engine.
    pub fn hint(self) -> &'static str {
        match self {
            Self::Rootless | Self::Desktop | Self::UserRemapping => {
                "use Docker Engine or Podman as root, without userns-remap"
            }
            Self::NoSocket => {
                "start Docker, or for Podman run `systemctl enable --now podman.socket`"
            }
            Self::NoClient => "install the package podman-docker",
        }
    }
}

impl EngineProfile {
    /// Derives the profile from the engine's response to `GET /info`.
    ///
    /// # Errors
    ///
    /// Fails if raptor cannot run tasks on this engine.
    pub fn from_info(info: &Value) -> Result<Self, UnsupportedEngine> {
        let has_option = |name: &str| {
            let options = info["SecurityOptions"].as_array().into_iter().flatten();
            options.filter_map(Value::as_str).any(|option| option.split(',').next() == Some(name))
        };

        if has_option("name=rootless") {
            return Err(UnsupportedEngine::Rootless);
        }
        if has_option("name=userns") {
            return Err(UnsupportedEngine::UserRemapping);
        }
        if info["OperatingSystem"] == "Docker Desktop" {
            return Err(UnsupportedEngine::Desktop);
        }

        // Podman adds this field to Docker's API.
        let is_podman = info["Rootless"].is_boolean();
        let outlive_engine = is_podman || info["LiveRestoreEnabled"] == true;
        Ok(Self {
            is_podman,
            uses_selinux: has_option("name=selinux"),
            systemd_stops_containers: outlive_engine && info["CgroupDriver"] == "systemd",
            is_read_only_recursive: !is_podman
                && is_at_least(&info["ServerVersion"], [25, 0])
                && is_at_least(&info["KernelVersion"], [5, 12]),
        })
    }
}

/// Returns whether the major and minor number of a version such as `6.1.0-18-amd64` are at least
/// `minimum`.
fn is_at_least(version: &Value, minimum: [u32; 2]) -> bool {
    let parts = version.as_str().unwrap_or_default().split(['.', '-']);
    parts.map_while(|part| part.parse::<u32>().ok()).ge(minimum)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unsupported_engines_are_rejected_by_name() {
        for (info, name) in [
            (json!({"SecurityOptions": ["name=cgroupns", "name=rootless"]}), "rootless"),
            (json!({"SecurityOptions": ["name=userns"]}), "userns-remap"),
            (json!({"OperatingSystem": "Docker Desktop"}), "Docker Desktop"),
        ] {
            assert!(EngineProfile::from_info(&info).unwrap_err().to_string().contains(name));
        }
    }

    #[test]
    fn read_only_mounts_are_recursive_only_with_a_recent_engine_and_kernel() {
        for (engine, kernel, expected) in [
            ("26.1.5+dfsg1", "6.1.0-18-amd64", true),
            ("20.10.24", "6.1.0", false),
            ("25.0.0", "5.4.0", false),
        ] {
            let info = json!({"ServerVersion": engine, "KernelVersion": kernel});
            assert_eq!(EngineProfile::from_info(&info).unwrap().is_read_only_recursive, expected);
        }
    }

    #[test]
    fn systemd_stops_dockers_containers_only_with_live_restore() {
        for (driver, live_restore, expected) in
            [("systemd", true, true), ("systemd", false, false), ("cgroupfs", true, false)]
        {
            let info = json!({"CgroupDriver": driver, "LiveRestoreEnabled": live_restore});
            assert_eq!(EngineProfile::from_info(&info).unwrap().systemd_stops_containers, expected);
        }
    }

    #[test]
    fn podman_and_selinux_are_recognized() {
        let docker = json!({"SecurityOptions": ["name=seccomp,profile=default"]});
        assert_eq!(EngineProfile::from_info(&docker), Ok(EngineProfile::default()));

        let podman = json!({"Rootless": false, "SecurityOptions": ["name=selinux"], "CgroupDriver": "systemd"});
        let expected = EngineProfile {
            is_podman: true,
            uses_selinux: true,
            systemd_stops_containers: true,
            is_read_only_recursive: false,
        };
        assert_eq!(EngineProfile::from_info(&podman), Ok(expected));
    }
}
