//! Removes the service containers of an agent that has been stopped permanently.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use raptor_model::ClusterId;
use raptor_sys::docker::{DockerClient, DockerCommand, HOME_LABEL};
use raptor_sys::pinned_mounts::MountPins;

use crate::compute::ComputeCause;
use crate::config::Home;
use crate::initialise::load_machine_file;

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
    let Ok(listed) = listed else { return Ok(()) };
    let listed = listed.iter().filter_map(|line| line.split_once(' '));
    let (containers, mut clusters): (Vec<&str>, BTreeSet<&str>) = listed.unzip();
    if !containers.is_empty() {
        run(&[&["stop"], &containers[..]].concat()).await?;
        run(&[&["rm", "--force", "--volumes"], &containers[..]].concat()).await?;
    }

    // A member that was drained or evicted has no containers left, but it still has their networks.
    let own_cluster = cluster_of(home).map(|cluster| cluster.to_string());
    clusters.extend(own_cluster.as_deref());
    for cluster in clusters {
        let of_cluster = format!("--filter=label=raptor.cluster={cluster}");
        let list =
            ["network", "ls", "--format={{.Name}}", "--filter=label=raptor.app", &of_cluster];
        for network in run(&list).await.unwrap_or_default() {
            // The engine protects only running containers. A stopped container of another member
            // needs its network too.
            let users =
                run(&["ps", "--all", "--quiet", &format!("--filter=network={network}")]).await;
            if users.is_ok_and(|users| users.is_empty()) {
                let _used = run(&["network", "rm", &network]).await;
            }
        }
    }
    Ok(())
}

/// Returns the cluster of the member in `home`. The home of a `local` member may be gone already,
/// but its parent directory is named after the cluster.
fn cluster_of(home: &Path) -> Option<ClusterId> {
    if let Ok(Some(file)) = load_machine_file(&Home::new(home))
        && let Some(genesis) = file.genesis
    {
        return Some(genesis.cluster_id());
    }
    home.parent()?.file_name()?.to_str()?.parse().ok()
}
