//! Removes the service containers of an agent that has been stopped permanently.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use raptor_sys::docker::{DockerClient, DockerCommand, HOME_LABEL};
use raptor_sys::pinned_mounts::MountPins;

use crate::compute::ComputeCause;

/// The timeout for each Docker command. `docker stop` gives each container ten seconds to exit by
/// itself.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Stops and removes the service containers of the agent in `home`, and the cluster's networks that
/// are then unused.
///
/// Named volumes are kept. Without a Docker engine, no containers are found and the call succeeds.
///
/// # Errors
///
/// Fails if the containers cannot be stopped or removed.
pub async fn remove_service_containers(home: &Path) -> Result<(), ComputeCause> {
    // A running container keeps its own mounts. Pins that cannot be removed disappear at the next
    // boot.
    for pins in MountPins::of_home(home) {
        let _ = pins.remove();
    }

    let client = DockerClient::new("docker");
    let run = async |words: &[&str]| {
        let output = client.run(DockerCommand::new(words).timeout(TIMEOUT)).await?;
        let text = String::from_utf8_lossy(&output).into_owned();
        Ok::<_, ComputeCause>(text.lines().map(str::to_owned).collect::<Vec<String>>())
    };

    let of_home = format!("label={HOME_LABEL}={}", home.display());
    let format = "{{.ID}} {{.Label \"raptor.cluster\"}}";
    let listed = run(&["ps", "--all", "--filter", &of_home, "--format", format]).await;
    let listed = listed.unwrap_or_default();
    let listed = listed.iter().filter_map(|line| line.split_once(' '));
    let (containers, clusters): (Vec<&str>, BTreeSet<&str>) = listed.unzip();
    if containers.is_empty() {
        return Ok(());
    }

    run(&[&["stop"], &containers[..]].concat()).await?;
    run(&[&["rm", "--force", "--volumes"], &containers[..]].concat()).await?;
    for cluster in clusters {
        let of_cluster = format!("label=raptor.cluster={cluster}");
        let networks = run(&["network", "ls", "--quiet", "--filter", &of_cluster]).await;
        for network in networks.unwrap_or_default() {
            // The engine rejects this while other containers still use the network.
            let _used = run(&["network", "rm", &network]).await;
        }
    }
    Ok(())
}
