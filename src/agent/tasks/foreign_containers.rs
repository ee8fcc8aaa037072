//! Lists the Docker containers on this host that are not tasks of this cluster.

use std::collections::BTreeMap;
use std::path::Path;

use raptor_model::{ClusterId, Takeover};
use raptor_planner::services::survey::{Container, ContainerMount};
use raptor_sys::docker::{DockerError, Engine};
use serde::Deserialize;
use serde_json::Value;

/// The label in which Docker Compose stores the project name of a container or volume.
pub(crate) const PROJECT_LABEL: &str = "com.docker.compose.project";

/// A Docker container that is not a task of this cluster, with its Compose project if it has any.
pub(crate) struct ForeignContainer {
    pub(crate) container: Container,
    /// The name of the container's Compose project, or an empty string if it has no project.
    pub(crate) project: String,
    /// The Compose project directory, or an empty string if the container has no project.
    pub(crate) directory: String,
    /// The project's first Compose file.
    pub(crate) file: String,
    /// Whether the container runs a service of its Compose project. This is `false` for
    /// `docker compose run`.
    pub(crate) is_service: bool,
}

/// An entry in Docker's response to `GET /containers/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedContainer {
    id: String,
    names: Option<Vec<String>>,
    state: String,
    labels: Option<BTreeMap<String, String>>,
    mounts: Option<Vec<ListedMount>>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
struct ListedMount {
    r#type: String,
    name: String,
    source: String,
    destination: String,
    #[serde(rename = "RW")]
    is_written: bool,
}

/// Lists all containers that do not belong to `cluster`, including stopped containers.
pub(crate) async fn list(
    engine: &Engine,
    cluster: ClusterId,
) -> Result<Vec<ForeignContainer>, DockerError> {
    let listed =
        engine.get::<Vec<ListedContainer>>("/containers/json?all=true").await?.unwrap_or_default();
    let cluster = cluster.to_string();
    Ok(listed
        .into_iter()
        .filter_map(|listed| ForeignContainer::from_listed(listed, &cluster))
        .collect())
}

/// Returns the `docker inspect` output for the container `id`, or JSON null if the container does
/// not exist.
pub(crate) async fn inspect(engine: &Engine, id: &str) -> Result<Value, DockerError> {
    Ok(engine.get::<Value>(&format!("/containers/{id}/json")).await?.unwrap_or_default())
}

impl ForeignContainer {
    /// Converts an entry of Docker's container list. Returns `None` if the container is a task of
    /// `cluster`.
    fn from_listed(listed: ListedContainer, cluster: &str) -> Option<Self> {
        let labels = listed.labels.unwrap_or_default();
        let owner = labels.get("raptor.cluster");
        if owner.is_some_and(|owner| owner == cluster) {
            return None;
        }

        // A task of another cluster may carry Compose's labels, too.
        let label = |name: &str| {
            if owner.is_some() {
                return String::new();
            }
            labels.get(&format!("com.docker.compose.{name}")).cloned().unwrap_or_default()
        };
        let mounts = listed.mounts.into_iter().flatten().filter_map(|mount| {
            let source = match mount.r#type.as_str() {
                "volume" => mount.name,
                "bind" => mount.source,
                _ => return None,
            };
            Some(ContainerMount { source, target: mount.destination, is_written: mount.is_written })
        });

        // Names with more slashes are the aliases of legacy container links.
        let name = listed.names.into_iter().flatten().min_by_key(|name| name.matches('/').count());
        let container = Container {
            id: listed.id,
            name: name.unwrap_or_default().trim_start_matches('/').to_owned(),
            image: String::new(),
            is_running: ["running", "restarting", "paused"].contains(&listed.state.as_str()),
            service: label("service").into(),
            number: label("container-number").parse().unwrap_or_default(),
            mounts: mounts.collect(),
        };

        let project = label("project");
        let directory = label("project.working_dir");
        let files = label("project.config_files");
        let file = Path::new(&directory).join(files.split(',').next().unwrap_or_default());
        let is_service =
            directory.starts_with('/') && !label("oneoff").eq_ignore_ascii_case("true");
        Some(Self { container, project, directory, file: file.display().to_string(), is_service })
    }

    /// Returns whether this container runs a service of the Compose project that `takeover`
    /// replaces.
    pub(crate) fn is_replaced_by(&self, takeover: &Takeover) -> bool {
        self.is_service && self.project == takeover.project && self.directory == takeover.directory
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses a container of Compose 5.5, as Docker 20.10 lists it, with `extra_labels` added.
    fn read(extra_labels: &[(&str, &str)]) -> Option<ForeignContainer> {
        let mut listed = json!({
            "Id": "953a", "Names": ["/web/db", "/shop-db-1"], "State": "running",
            "Labels": {
                "com.docker.compose.container-number": "1",
                "com.docker.compose.oneoff": "False",
                "com.docker.compose.project": "shop",
                "com.docker.compose.project.config_files": "/srv/shop/compose.yaml,/srv/shop/more.yaml",
                "com.docker.compose.project.working_dir": "/srv/shop",
                "com.docker.compose.service": "db",
            },
            "Mounts": [
                {"Type": "volume", "Name": "shop_db", "Source": "/v/_data", "Destination": "/db", "RW": true},
                {"Type": "bind", "Source": "/srv/up", "Destination": "/up", "RW": false},
                {"Type": "tmpfs", "Destination": "/t", "RW": true},
            ],
        });
        for (label, value) in extra_labels {
            listed["Labels"][*label] = json!(value);
        }
        ForeignContainer::from_listed(serde_json::from_value(listed).unwrap(), "ours")
    }

    #[test]
    fn labels_and_mounts_of_compose_are_read() {
        let ForeignContainer { container, file, is_service, .. } = read(&[]).unwrap();
        assert_eq!((container.name.as_str(), container.number), ("shop-db-1", 1));
        assert_eq!((file.as_str(), is_service), ("/srv/shop/compose.yaml", true));
        assert_eq!(container.mounts.len(), 2);
        assert!(container.writes("shop_db") && !container.writes("/srv/up"));
    }

    #[test]
    fn tasks_and_one_off_containers_are_no_services_of_compose() {
        assert!(read(&[("raptor.cluster", "ours")]).is_none());
        assert!(!read(&[("raptor.cluster", "theirs")]).unwrap().is_service);
        assert!(!read(&[("com.docker.compose.oneoff", "True")]).unwrap().is_service);
    }
}
