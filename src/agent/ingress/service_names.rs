//! The names of services inside containers. Many programs look a name up only once, so each service has an
//! address that stays when its tasks are replaced or run elsewhere: the gateway answers there. Docker's own
//! names remain where the agent does not run as root.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raptor_api::error::chain;
use raptor_model::gateway::{ContainerNetwork, EVERY_PORT, Listener};
use raptor_model::{AppSpec, ClusterId, ServiceSpec, TaskId};
use raptor_runtime::{RuntimeKind, TaskRuntime};
use raptor_sys::files::{self, FileError};
use tokio::task::{self, JoinSet};

use crate::ingress::gateway::Published;
use crate::ingress::hosts_file::{self, Hosts};
use crate::ingress::publish::{ListenerKey, Publisher, name_ports};
use crate::process::program::is_installed;

/// The machine's network devices.
const DEVICES: &str = "/sys/class/net";

/// The first number of a service. The gateway itself has number 1.
const FIRST_NUMBER: u32 = 2;

/// Largest file with numbers that is read, in bytes.
const FILE_SIZE_MAX: u64 = 16 * 1024 * 1024;

/// Numbers of services, by bridge and by `APP/SERVICE`.
type Numbers = BTreeMap<String, BTreeMap<String, u32>>;

pub(crate) struct ServiceNames {
    /// Where the numbers are kept. All members of a computer share it, as they share the networks.
    file: PathBuf,
    numbers: Numbers,
    /// By app and [`network_id`].
    networks: BTreeMap<(String, String), ContainerNetwork>,
    docker: Arc<dyn TaskRuntime>,
    cluster: ClusterId,
    /// The calls to the engine. Each gives the networks of its app that it has found.
    calls: JoinSet<Vec<(String, ContainerNetwork)>>,
    /// The apps with a call under way. One at a time, so that the removal of an app's networks cannot
    /// overtake its next deploy.
    busy: BTreeMap<String, task::Id>,
    /// The apps whose networks were checked since the last reason to do so.
    checked: BTreeSet<String>,
    hosts_updates: JoinSet<()>,
    /// They take turns in the order of their start, so that the latest names stay.
    hosts_turn: Arc<tokio::sync::Mutex<()>>,
}

impl ServiceNames {
    /// `folder` is that of the gateway.
    pub(crate) fn new(folder: &Path, docker: Arc<dyn TaskRuntime>, cluster: ClusterId) -> Self {
        Self {
            file: folder.join("addresses.json"),
            numbers: Numbers::new(),
            networks: BTreeMap::new(),
            docker,
            cluster,
            calls: JoinSet::new(),
            busy: BTreeMap::new(),
            checked: BTreeSet::new(),
            hosts_updates: JoinSet::new(),
            hosts_turn: Arc::default(),
        }
    }

    /// Makes [`Self::find_networks`] check again: an app or its tasks have changed.
    pub(crate) fn check_networks(&mut self) {
        self.checked.clear();
    }

    /// The same because the engine may have restarted. Calls under way are not repeated for that, or tasks
    /// that wait for a slow engine would never start.
    pub(crate) fn check_idle_networks(&mut self) {
        self.checked.retain(|app| self.busy.contains_key(app));
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.busy.is_empty()
    }

    pub(crate) fn is_busy_with(&self, app: &str) -> bool {
        self.busy.contains_key(app)
    }

    /// Begins to find or create the networks in which the services of `apps` look for each other.
    pub(crate) fn find_networks<'a>(&mut self, apps: impl Iterator<Item = &'a Arc<AppSpec>>) {
        for app in apps {
            if self.is_busy_with(&app.name) || !self.checked.insert(app.name.clone()) {
                continue;
            }
            let missing = self.missing_networks(app);
            if missing.is_empty() {
                continue;
            }
            let (docker, cluster, spec) = (Arc::clone(&self.docker), self.cluster, Arc::clone(app));
            let call = self.calls.spawn(async move {
                let mut found = Vec::new();
                for key in missing {
                    match docker.shared_network(cluster, &spec, &key).await {
                        Ok(network) => {
                            found.extend(network.map(|it| (network_id(&spec, &key), it)));
                        }
                        Err(error) => {
                            tracing::debug!(error = %chain(&error), "no names for services");
                        }
                    }
                }
                found
            });
            self.busy.insert(app.name.clone(), call.id());
        }
    }

    fn missing_networks(&mut self, app: &AppSpec) -> Vec<String> {
        self.networks.retain(|(name, _), network| {
            *name != app.name || Path::new(DEVICES).join(&network.bridge).exists()
        });
        let mut members: BTreeMap<&str, Vec<RuntimeKind>> = BTreeMap::new();
        for service in app.services.values() {
            for key in service.network_keys() {
                members.entry(key).or_default().push(RuntimeKind::of(service));
            }
        }
        let mut missing = Vec::new();
        for (key, services) in members {
            let id = network_id(app, key);
            let needs_names =
                (services.len() > 1 || id != key) && services.contains(&RuntimeKind::Docker);
            if needs_names
                && !self.networks.contains_key(&(app.name.clone(), id))
                && can_add_addresses()
            {
                missing.push(key.to_owned());
            }
        }
        missing
    }

    /// Begins to remove the networks of an app that has no tasks left. False if that must wait for another
    /// call.
    pub(crate) fn remove_networks(&mut self, app: &str) -> bool {
        if self.is_busy_with(app) {
            return false;
        }
        self.networks.retain(|(name, _), _| name != app);
        let (docker, cluster, name) = (Arc::clone(&self.docker), self.cluster, app.to_owned());
        let call = self.calls.spawn(async move {
            if let Err(error) = docker.remove_networks(cluster, &name).await {
                tracing::warn!(error = %chain(&error), app = name, "the networks of an app stay");
            }
            Vec::new()
        });
        self.busy.insert(app.to_owned(), call.id());
        true
    }

    /// Waits for the end of a call, and takes in its result. May be dropped.
    pub(crate) async fn next_result(&mut self) {
        let Some(result) = self.calls.join_next_with_id().await else { return pending().await };
        let (call, found) = result.unwrap_or_else(|error| (error.id(), Vec::new()));
        let Some((app, _)) = self.busy.extract_if(.., |_, id| *id == call).next() else { return };
        for (key, network) in found {
            self.networks.insert((app.clone(), key), network);
        }
    }

    /// The network `key` of an app on this machine. One that apps share may have been found for another.
    fn network(&self, app: &AppSpec, key: &str) -> Option<&ContainerNetwork> {
        let id = network_id(app, key);
        let own = self.networks.get(&(app.name.clone(), id.clone()));
        own.or_else(|| {
            let mut shared =
                self.networks.iter().filter(|((_, other), _)| id != key && *other == id);
            shared.next().map(|(_, network)| network)
        })
    }

    /// The listeners of each service, in the networks of the app. Containers look for names only where they
    /// run, so an app without tasks here gets them only in networks that it shares with others.
    pub(crate) fn listeners(
        &mut self,
        publisher: &Publisher<'_>,
        has_tasks: bool,
    ) -> Vec<Listener> {
        let app = publisher.app;
        let mut listeners = Vec::new();
        for (name, service) in &app.services {
            let ports = name_ports(service);
            for key in service.network_keys() {
                let network =
                    self.network(app, key).filter(|_| has_tasks || network_id(app, key) != key);
                let Some(network) = network.cloned() else { continue };
                let number = self.number(&network.bridge, &service_key(app, name));
                let Some(address) = number.and_then(|number| network.address(number)) else {
                    continue;
                };
                // Its callers would wait for a task.
                if publisher.record.is_stopped(name) {
                    continue;
                }
                listeners.extend(ports.iter().map(|&(port, protocol)| {
                    Listener {
                        name: ListenerKey::Named {
                            app: &app.name,
                            service: name,
                            network: key,
                            port,
                            protocol,
                        }
                        .to_string(),
                        address: address.into(),
                        port: Some(port).filter(|port| *port != EVERY_PORT),
                        protocol,
                        routes: vec![publisher.route(name, port, protocol, true)],
                        is_internal: false,
                        network: Some(network.clone()),
                    }
                }));
            }
        }
        listeners
    }

    /// The other services that a task of `service` finds at the gateway: those of its app, and of the
    /// `others` in networks that they share. If two have one name, that of its own app counts.
    pub(crate) fn hosts(
        &self,
        app: &AppSpec,
        service: &str,
        others: &[&AppSpec],
        published: &Published,
    ) -> Hosts {
        let mut hosts = Hosts::new();
        let Some(own) = app.services.get(service) else { return hosts };
        // If the gateway cannot have addresses there, Docker's own names remain.
        let is_open = |network: &&ContainerNetwork| {
            !published.outcomes().any(|(listener, report)| {
                listener.network.as_ref() == Some(*network) && report.address.is_none()
            })
        };
        let networks: Vec<_> =
            own.network_keys().filter_map(|key| self.network(app, key)).filter(is_open).collect();
        let others = others.iter().copied().filter(|other| other.name != app.name);
        // Docker answers for these, so another app must not get them.
        let own_names: BTreeSet<String> =
            own.network_keys().flat_map(|key| names_in(app, service, own, key)).collect();
        for owner in std::iter::once(app).chain(others) {
            let is_own_app = owner.name == app.name;
            let mut found = Vec::new();
            for (name, other) in owner.services.iter().filter(|it| !is_own_app || it.0 != service) {
                for key in other.network_keys() {
                    let common = self.network(owner, key).filter(|it| networks.contains(it));
                    if let Some(address) = common.and_then(|it| self.address(owner, name, it)) {
                        let names = names_in(owner, name, other, key).into_iter();
                        found.extend(names.map(|it| (it != *name, it, address)));
                    }
                }
            }
            // No alias hides the name of a service of the same app.
            found.sort_by_key(|(is_alias, ..)| *is_alias);
            for (_, name, address) in found {
                if is_own_app || !own_names.contains(&name) {
                    hosts.entry(name).or_insert(address);
                }
            }
        }
        // A task that listens on its own name needs an address of its own.
        hosts.retain(|name, _| {
            let given = format!("--add-host={name}:");
            name != service
                && hostname(own) != Some(name)
                && !own.engine_options.iter().any(|option| option.starts_with(&given))
        });
        hosts
    }

    /// Begins to add the names that a running container lacks.
    pub(crate) fn update_hosts(&mut self, task: TaskId, hosts: Hosts) {
        while self.hosts_updates.try_join_next().is_some() {}
        let (docker, turn) = (Arc::clone(&self.docker), Arc::clone(&self.hosts_turn));
        self.hosts_updates.spawn(async move {
            let _turn = turn.lock().await;
            hosts_file::update(docker, task, hosts).await;
        });
    }

    /// The address of a service in one of its networks.
    fn address(&self, app: &AppSpec, service: &str, network: &ContainerNetwork) -> Option<IpAddr> {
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

/// Its key; for a network that other apps may use, too, its name after a `/`.
fn network_id(app: &AppSpec, key: &str) -> String {
    let name = app.networks.get(key).and_then(|network| network.name.as_ref());
    name.map_or_else(|| key.to_owned(), |name| format!("/{name}"))
}

/// The names of a service in the network `key`. Docker's name server takes each also with `.NETWORK`.
fn names_in(app: &AppSpec, name: &str, service: &ServiceSpec, key: &str) -> Vec<String> {
    let given = app.networks.get(key).and_then(|network| network.name.clone());
    let network = given.unwrap_or_else(|| format!("{}_{key}", app.name));
    let names = [name].into_iter().chain(service.aliases_in(key)).chain(hostname(service));
    names.flat_map(|name| [name.to_owned(), format!("{name}.{network}")]).collect()
}

/// Docker's name server knows a container by its `hostname`, too.
fn hostname(service: &ServiceSpec) -> Option<&str> {
    let name = service.engine_options.iter().find_map(|it| it.strip_prefix("--hostname="))?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    (!["", "localhost"].contains(&name) && name.bytes().all(is_allowed)).then_some(name)
}

fn service_key(app: &AppSpec, service: &str) -> String {
    format!("{}/{service}", app.name)
}

fn can_add_addresses() -> bool {
    rustix::process::geteuid().is_root() && is_installed("ip")
}

#[cfg(test)]
mod tests {
    use raptor_model::AppRecord;
    use raptor_model::exposure::MemberNetwork;
    use raptor_model::gateway::{ListenerReport, Protocol};
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::scheduler::testing::{FakeRuntime, cluster};

    fn in_folder(folder: &Path) -> ServiceNames {
        ServiceNames::new(folder, Arc::new(FakeRuntime::default()), cluster())
    }

    #[test]
    fn services_keep_their_numbers_and_members_of_a_computer_agree() {
        let folder = tempfile::tempdir().unwrap();
        let [mut one, mut other] = [0, 1].map(|_| in_folder(folder.path()));
        assert_eq!(one.number("br-0", "shop/db"), Some(2));
        assert_eq!(other.number("br-0", "shop/api"), Some(3));
        assert_eq!(one.number("br-0", "shop/api"), Some(3));
        assert_eq!(other.number("br-0", "shop/db"), Some(2));
        assert_eq!(one.number("br-1", "shop/web"), Some(2));
    }

    #[test]
    fn alias_of_the_own_app_wins_over_a_service_of_another_app() {
        let app = |name: &str, services| -> AppSpec {
            let networks = serde_json::json!({"default": {"name": "shared"}});
            let networks = serde_json::from_value(networks).unwrap();
            AppSpec { name: name.to_owned(), services, networks, ..AppSpec::default() }
        };
        let service = |name: &str, aliases: &[&str]| {
            let aliases = aliases.iter().map(|alias| (*alias).to_owned()).collect();
            (name.to_owned(), ServiceSpec { aliases, ..ServiceSpec::default() })
        };
        let shop = app("shop", [service("web", &[]), service("postgres", &["db"])].into());
        let blog = app("blog", [service("db", &[]), service("cache", &[])].into());
        let folder = tempfile::tempdir().unwrap();
        let mut names = in_folder(folder.path());
        let (bridge, subnet) = ("br-0".to_owned(), [172, 18, 0, 0].into());
        let network = ContainerNetwork { bridge, subnet, prefix_length: 16 };
        for owner in [&shop, &blog] {
            names.networks.insert((owner.name.clone(), "/shared".to_owned()), network.clone());
            for service in owner.services.keys() {
                names.number("br-0", &service_key(owner, service));
            }
        }
        let hosts = names.hosts(&shop, "web", &[&blog], &Published::default());
        assert_eq!(hosts["db"], hosts["postgres"]);
        assert_eq!(hosts["db.shared"], hosts["postgres"]);
        assert!(hosts.contains_key("cache"));
        let hosts = names.hosts(&shop, "postgres", &[&blog], &Published::default());
        assert!(!hosts.contains_key("db") && !hosts.contains_key("db.shared"), "{hosts:?}");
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
            ("db", service(&["back"], &["--hostname=pg"])),
        ];
        let services = services.map(|(name, service)| (name.to_owned(), service)).into();
        let app = AppSpec { name: "shop".to_owned(), services, ..AppSpec::default() };
        let mut names = in_folder(tempfile::tempdir().unwrap().path());
        for (key, subnet) in [("front", [172, 18, 0, 0]), ("back", [172, 19, 0, 0])] {
            let bridge = format!("br-{key}");
            let network = ContainerNetwork { bridge, subnet: subnet.into(), prefix_length: 16 };
            names.networks.insert(("shop".to_owned(), key.to_owned()), network);
        }
        let record = &AppRecord::default();
        let (me, socket) = (key(1).node_id(), Path::new("/agent.sock"));
        let publisher = Publisher {
            app: &app,
            tasks: &[],
            record,
            me,
            network: &MemberNetwork::default(),
            socket,
        };
        names.listeners(&publisher, true);
        let outcome = |key: &str, address: &str| {
            let network = names.networks.get(&("shop".to_owned(), key.to_owned())).cloned();
            let listener = Listener {
                name: String::new(),
                address: [0; 4].into(),
                port: None,
                protocol: Protocol::Tcp,
                routes: Vec::new(),
                is_internal: false,
                network,
            };
            let report =
                ListenerReport { name: String::new(), address: address.parse().ok(), error: None };
            Published {
                table: 1,
                listeners: vec![listener],
                reports: Some(vec![report]),
                ..Published::default()
            }
        };
        let reports = outcome("front", "172.18.128.2:80");
        let found = |name, reports| {
            let hosts = names.hosts(&app, name, &[], reports);
            hosts.into_keys().collect::<Vec<String>>().join(" ")
        };
        assert_eq!(found("web", &reports), "api api.shop_front other.shop_front");
        assert_eq!(
            found("api", &reports),
            "db db.shop_back other other.shop_back other.shop_front pg pg.shop_back web web.shop_front"
        );
        assert_eq!(found("db", &reports), "api api.shop_back other other.shop_back");
        let reports = outcome("back", "");
        let left = "other other.shop_front web web.shop_front";
        assert_eq!(found("api", &reports), left, "Docker's names remain");
    }
}
