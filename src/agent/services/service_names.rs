//! The names of services inside containers. Many programs look a name up only once, so each service has an
//! address that stays when its tasks are replaced or run elsewhere: the gateway answers there. Docker's own
//! names remain for services with UDP ports, and where the agent does not run as root.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use raptor_api::error::chain;
use raptor_model::gateway::{ContainerNetwork, Listener, ListenerReport, Protocol};
use raptor_model::service::Runtime;
use raptor_model::{AppSpec, ClusterId};
use raptor_runtime::DockerRuntime;
use raptor_sys::files::{self, FileError};

use crate::exec::is_installed;
use crate::services::publish::{Publisher, is_named_by_gateway};

/// The machine's network devices.
const DEVICES: &str = "/sys/class/net";

/// The first number of a service. The gateway itself has number 1.
const FIRST_NUMBER: u32 = 2;

/// Largest file with numbers that is read, in bytes.
const FILE_SIZE_MAX: u64 = 16 * 1024 * 1024;

/// Numbers of services, by bridge and by `APP/SERVICE`.
type Numbers = BTreeMap<String, BTreeMap<String, u32>>;

/// The addresses of services in the networks of their apps.
pub(super) struct ServiceNames {
    /// Where the numbers are kept. All members of a computer share it, as they share the networks.
    file: PathBuf,
    numbers: Numbers,
    /// By app and key.
    networks: BTreeMap<(String, String), ContainerNetwork>,
}

impl ServiceNames {
    /// `folder` is that of the gateway.
    pub(super) fn new(folder: &Path) -> Self {
        let file = folder.join("addresses.json");
        Self { file, numbers: Numbers::new(), networks: BTreeMap::new() }
    }

    /// Finds or creates the networks in which services of the app look for each other.
    pub(super) async fn find_networks(
        &mut self,
        docker: &DockerRuntime,
        cluster: ClusterId,
        app: &AppSpec,
    ) {
        let is_docker = |runtime: &Runtime| matches!(runtime, Runtime::Docker { .. });
        let mut services: BTreeMap<&str, (usize, bool)> = BTreeMap::new();
        for service in app.services.values() {
            for key in service.network_keys() {
                let (count, has_containers) = services.entry(key).or_default();
                *count += 1;
                *has_containers |= is_docker(&service.runtime);
            }
        }
        // Otherwise, the gateway can have no address there.
        let can_name = rustix::process::geteuid().is_root() && is_installed("ip");
        for (key, (count, has_containers)) in services {
            let place = (app.name.clone(), key.to_owned());
            let known = self.networks.get(&place);
            if known.is_some_and(|network| Path::new(DEVICES).join(&network.bridge).exists()) {
                continue;
            }
            self.networks.remove(&place);
            if !can_name || !has_containers || count < 2 {
                continue;
            }
            match docker.container_network(cluster, app, key).await {
                Ok(Some(network)) => drop(self.networks.insert(place, network)),
                Ok(None) => {}
                Err(error) => tracing::debug!(error = %chain(&error), "no names for services"),
            }
        }
    }

    /// A listener for each port of each service, in the networks of the app.
    pub(super) fn listeners(&mut self, publisher: &Publisher<'_>) -> Vec<Listener> {
        let app = publisher.app;
        let mut listeners = Vec::new();
        for (name, service) in app.services.iter().filter(|(_, it)| is_named_by_gateway(it)) {
            let ports = publisher.name_ports(name, service);
            for key in service.network_keys() {
                let network = self.networks.get(&(app.name.clone(), key.to_owned())).cloned();
                let Some(network) = network else { continue };
                let number = self.number(&network.bridge, &service_key(app, name));
                let Some(address) = number.and_then(|number| network.address(number)) else {
                    continue;
                };
                listeners.extend(ports.iter().map(|port| Listener {
                    name: format!("{}{port}", listener_prefix(&app.name, name, key)),
                    address: address.into(),
                    port: Some(*port),
                    protocol: Protocol::Tcp,
                    routes: vec![publisher.route(name, *port, Protocol::Tcp)],
                    is_internal: false,
                    network: Some(network.clone()),
                }));
            }
        }
        listeners
    }

    /// The other services that a task of `service` finds at the gateway. It may not know their ports yet.
    /// `reports` say where it answers.
    pub(super) fn hosts(
        &self,
        app: &AppSpec,
        service: &str,
        reports: &[ListenerReport],
    ) -> BTreeMap<String, IpAddr> {
        let mut hosts = BTreeMap::new();
        let Some(own) = app.services.get(service) else { return hosts };
        let given = |name: &str| {
            let begin = format!("--add-host={name}:");
            own.engine_options.iter().any(|option| option.starts_with(&begin))
        };
        for key in own.network_keys() {
            // A task that listens on its own name needs an address of its own.
            let others = app.services.iter().filter(|(name, _)| *name != service);
            for (name, other) in
                others.filter(|(_, other)| other.network_keys().any(|it| it == key))
            {
                let address = self.address(app, name, key);
                let Some(address) = address.filter(|_| is_open(&app.name, key, reports)) else {
                    continue;
                };
                for name in std::iter::once(name).chain(&other.aliases).filter(|name| !given(name))
                {
                    hosts.entry(name.clone()).or_insert(address);
                }
            }
        }
        hosts
    }

    /// The address of a service in one of its networks.
    fn address(&self, app: &AppSpec, service: &str, key: &str) -> Option<IpAddr> {
        let network = self.networks.get(&(app.name.clone(), key.to_owned()))?;
        let number = self.numbers.get(&network.bridge)?.get(&service_key(app, service))?;
        network.address(*number).map(IpAddr::from)
    }

    /// The number of a service in a network. None: it cannot be written down.
    fn number(&mut self, bridge: &str, service: &str) -> Option<u32> {
        let known = self.numbers.get(bridge).and_then(|numbers| numbers.get(service)).copied();
        known.or_else(|| match self.assign(bridge, service) {
            Ok(number) => Some(number),
            Err(error) => {
                tracing::warn!(error = %chain(&error), service, "a service has no address");
                None
            }
        })
    }

    fn assign(&mut self, bridge: &str, service: &str) -> Result<u32, FileError> {
        if let Some(folder) = self.file.parent() {
            files::create_folder(folder)?;
        }
        let _lock = raptor_sys::file_lock::wait(&self.file.with_extension("lock"))?;
        if self.file.exists() {
            let text = files::read_bounded(&self.file, FILE_SIZE_MAX)?;
            self.numbers = serde_json::from_slice(&text)
                .map_err(|error| FileError::new("read", &self.file)(error.into()))?;
        }
        let numbers = self.numbers.entry(bridge.to_owned()).or_default();
        if let Some(number) = numbers.get(service) {
            return Ok(*number);
        }
        let number = numbers.values().max().map_or(FIRST_NUMBER, |last| last + 1);
        numbers.insert(service.to_owned(), number);
        let text = serde_json::to_vec(&self.numbers)
            .map_err(|error| FileError::new("write", &self.file)(error.into()))?;
        files::write_atomic(&self.file, &text)?;
        Ok(number)
    }
}

fn service_key(app: &AppSpec, service: &str) -> String {
    format!("{}/{service}", app.name)
}

fn listener_prefix(app: &str, service: &str, network: &str) -> String {
    format!("{app}/{service} in {network}:")
}

/// Whether the gateway can have addresses in a network.
fn is_open(app: &str, network: &str, reports: &[ListenerReport]) -> bool {
    let (begin, end) = (format!("{app}/"), format!(" in {network}"));
    let is_there = |report: &&ListenerReport| {
        let place = report.name.rsplit_once(':').map_or("", |(place, _)| place);
        place.starts_with(&begin) && place.ends_with(&end)
    };
    reports.iter().filter(is_there).all(|report| report.address.is_some())
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{AppRecord, ServiceSpec};

    use super::*;

    #[test]
    fn services_keep_their_numbers_and_members_of_a_computer_agree() {
        let folder = tempfile::tempdir().unwrap();
        let [mut one, mut other] = [0, 1].map(|_| ServiceNames::new(folder.path()));
        assert_eq!(one.number("br-0", "shop/db"), Some(2));
        assert_eq!(other.number("br-0", "shop/api"), Some(3));
        assert_eq!(one.number("br-0", "shop/api"), Some(3));
        assert_eq!(other.number("br-0", "shop/db"), Some(2));
        assert_eq!(one.number("br-1", "shop/web"), Some(2));
    }

    #[test]
    fn task_finds_the_others_in_its_networks_but_not_itself() {
        let service = |networks: &[&str], options: &[&str]| ServiceSpec {
            networks: networks.iter().map(|name| (*name).to_owned()).collect(),
            aliases: ["other".to_owned()].into(),
            engine_options: options.iter().map(|option| (*option).to_owned()).collect(),
            ..ServiceSpec::default()
        };
        let services = [
            ("web", service(&["front"], &["--add-host=other:1.2.3.4"])),
            ("api", service(&["front", "back"], &[])),
            ("db", service(&["back"], &[])),
        ];
        let services = services.map(|(name, service)| (name.to_owned(), service)).into();
        let app = AppSpec { name: "shop".to_owned(), services, ..AppSpec::default() };
        let mut names = ServiceNames::new(tempfile::tempdir().unwrap().path());
        for (key, subnet) in [("front", [172, 18, 0, 0]), ("back", [172, 19, 0, 0])] {
            let bridge = format!("br-{key}");
            let network = ContainerNetwork { bridge, subnet: subnet.into(), prefix_length: 16 };
            names.networks.insert(("shop".to_owned(), key.to_owned()), network);
        }
        let record = &AppRecord::default();
        let (me, socket) = (key(1).node_id(), Path::new("/agent.sock"));
        names.listeners(&Publisher { app: &app, tasks: &[], record, me, socket });
        let report = |name: &str, address: &str| ListenerReport {
            name: name.to_owned(),
            address: address.parse().ok(),
            error: None,
        };
        let reports = [report("shop/api in front:80", "172.18.128.2:80")];
        let found = |name, reports| {
            let hosts = names.hosts(&app, name, reports);
            hosts.into_keys().collect::<Vec<String>>()
        };
        assert_eq!(found("web", &reports), ["api"]);
        // Nobody knows the ports of `db` yet.
        assert_eq!(found("api", &reports), ["db", "other", "web"]);
        assert_eq!(found("db", &reports), ["api", "other"]);
        let reports = [report("shop/db in back:5432", "")];
        assert_eq!(found("api", &reports), ["other", "web"], "Docker's names remain");
    }
}
