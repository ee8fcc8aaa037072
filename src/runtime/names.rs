//! Names of volumes and networks of an app.

use std::collections::BTreeMap;

use raptor_model::service::NetworkSpec;
use raptor_model::{ClusterId, TaskSpec};

/// The name of the volume `key`, as Compose names it: `APP_KEY`, unless it has a name of its own.
pub(super) fn volume_name(spec: &TaskSpec, key: &str) -> String {
    let volume = spec.volumes.get(key);
    let own = volume.and_then(|volume| volume.name.clone());
    let is_external = volume.is_some_and(|volume| volume.external);
    let composed = || if is_external { key.to_owned() } else { format!("{}_{key}", spec.id.app()) };
    own.unwrap_or_else(composed)
}

/// The name of the network `key`. Two clusters on one computer may have an app of the same name, whose
/// services must not meet.
pub(super) fn network_name(
    cluster: ClusterId,
    app: &str,
    networks: &BTreeMap<String, NetworkSpec>,
    key: &str,
) -> String {
    let own = networks.get(key).and_then(|network| network.name.clone());
    own.unwrap_or_else(|| {
        let cluster: String = cluster.to_string().chars().take(8).collect();
        format!("{app}_{key}_{cluster}")
    })
}
