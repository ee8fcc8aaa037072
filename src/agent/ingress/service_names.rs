//! Service discovery inside containers.
//!
//! Many applications resolve a name only once. Each service therefore has a stable address, at
//! which the gateway listens, and which stays the same when tasks are replaced or moved. If the
//! agent does not run as root, containers use Docker's own DNS instead.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raptor_api::error::format_error_chain;
use raptor_model::gateway::{ContainerNetwork, Listener, SAME_PORT_AS_CLIENT};
use raptor_model::name::is_host_name;
use raptor_model::{AppName, AppSpec, ClusterId, ServiceName, ServiceSpec, TaskId};
use raptor_runtime::{RuntimeKind, TaskRuntime};
use raptor_sys::files::{self, FileError};
use raptor_sys::process::is_installed;
use tokio::task::{self, JoinSet};

use crate::ingress::gateway::PublishOutcome;
use crate::ingress::hosts_file::{self, Hosts};
use crate::ingress::publish::{ListenerKey, RouteBuilder, discovery_ports};

/// The sysfs directory that lists the machine's network devices.
const DEVICES_DIRECTORY: &str = "/sys/class/net";

/// The lowest host number that a service's address gets within a container network. Number 1 is
/// reserved for the gateway.
const FIRST_NUMBER: u32 = 2;

/// The maximum size of the file with the address numbers, in bytes.
const FILE_SIZE_MAX: u64 = 16 * 1024 * 1024;

/// The number that determines each service's address, keyed by the network's bridge and then by
/// `APP/SERVICE`.
type Numbers = BTreeMap<String, BTreeMap<String, u32>>;

/// Assigns stable addresses to services in container networks, and tells containers their names.
pub(crate) struct ServiceNames {
    /// The file that stores the address numbers. All members on a host share it, because they share
    /// the networks.
    file: PathBuf,
    numbers: Numbers,
    /// The container networks that have been found, keyed by app name and [`network_id`].
    networks: BTreeMap<(AppName, String), ContainerNetwork>,
    docker: Arc<dyn TaskRuntime>,
    cluster: ClusterId,
    /// The calls to the container engine that are in flight. Each returns the networks that it
    /// found for its app.
    calls: JoinSet<Vec<(String, ContainerNetwork)>>,
    /// The call in flight for each app. An app has at most one, so that the removal of its networks
    /// cannot race with its next deploy.
    busy: BTreeMap<AppName, task::Id>,
    /// The apps whose networks have been checked since the last change.
    checked: BTreeSet<AppName>,
    hosts_updates: JoinSet<()>,
    /// Serialises the updates of hosts files in the order of their start, so that the latest names
    /// win.
    hosts_lock: Arc<tokio::sync::Mutex<()>>,
}

impl ServiceNames {
    /// Creates an empty registry that stores its address numbers in the gateway's `directory`.
    pub(crate) fn new(directory: &Path, docker: Arc<dyn TaskRuntime>, cluster: ClusterId) -> Self {
        Self {
            file: directory.join("addresses.json"),
            numbers: Numbers::new(),
            networks: BTreeMap::new(),
            docker,
            cluster,
            calls: JoinSet::new(),
            busy: BTreeMap::new(),
            checked: BTreeSet::new(),
            hosts_updates: JoinSet::new(),
            hosts_lock: Arc::default(),
        }
    }

    /// Makes [`Self::find_networks`] check all apps again. Call this when an app or its tasks have
    /// changed.
    pub(crate) fn request_recheck(&mut self) {
        self.checked.clear();
    }

    /// Makes [`Self::find_networks`] check the apps without a call in flight again, in case the
    /// engine has restarted. Repeating calls in flight would keep tasks that wait for a slow engine
    /// from ever starting.
    pub(crate) fn request_idle_recheck(&mut self) {
        self.checked.retain(|app| self.busy.contains_key(app));
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.busy.is_empty()
    }

    pub(crate) fn is_busy_with(&self, app: &AppName) -> bool {
        self.busy.contains_key(app)
    }

    /// Starts finding or creating, in the background, the networks in which the services of `apps`
    /// reach each other.
    pub(crate) fn find_networks<'a>(&mut self, apps: impl Iterator<Item = &'a Arc<AppSpec>>) {
        for app in apps {
            if self.is_busy_with(&app.name) || !self.checked.insert(app.name.clone()) {
                continue;
            }
            let missing = self.missing_networks(app);
            if missing.is_empty() {
                continue;
            }

            let docker = Arc::clone(&self.docker);
            let cluster = self.cluster;
            let spec = Arc::clone(app);
            let call = self.calls.spawn(async move {
                let mut found = Vec::new();
                for key in missing {
                    match docker.shared_network(cluster, &spec, &key).await {
                        Ok(Some(network)) => found.push((network_id(&spec, &key), network)),
                        Ok(None) => {}
                        Err(error) => {
                            tracing::debug!(error = %format_error_chain(&error), "no names for services");
                        }
                    }
                }
                found
            });
            self.busy.insert(app.name.clone(), call.id());
        }
    }

    /// Forgets the app's networks whose bridge is gone, and returns the keys of those that must be
    /// looked up.
    fn missing_networks(&mut self, app: &AppSpec) -> Vec<String> {
        self.networks.retain(|(name, _), network| {
            *name != app.name || Path::new(DEVICES_DIRECTORY).join(&network.bridge).exists()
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

    /// Starts removing the networks of an app that has no tasks left.
    /// Returns `false` without doing anything if another call for the app is still in flight.
    pub(crate) fn remove_networks(&mut self, app: &AppName) -> bool {
        if self.is_busy_with(app) {
            return false;
        }
        self.networks.retain(|(name, _), _| name != app);

        let docker = Arc::clone(&self.docker);
        let cluster = self.cluster;
        let name = app.to_owned();
        let call = self.calls.spawn(async move {
            if let Err(error) = docker.remove_networks(cluster, &name).await {
                tracing::warn!(error = %format_error_chain(&error), app = name.as_str(), "cannot remove the networks of an app");
            }
            Vec::new()
        });
        self.busy.insert(app.to_owned(), call.id());
        true
    }

    /// Waits for a call to the container engine to finish, and stores the networks that it found.
    /// Cancel safe.
    pub(crate) async fn store_next_found_networks(&mut self) {
        let Some(result) = self.calls.join_next_with_id().await else { return pending().await };
        let (call, found) = result.unwrap_or_else(|error| (error.id(), Vec::new()));
        let Some((app, _)) = self.busy.extract_if(.., |_, id| *id == call).next() else { return };
        for (key, network) in found {
            self.networks.insert((app.clone(), key), network);
        }
    }

    /// Returns the app's network `key` on this machine. A shared network may have been found for
    /// another app.
    fn network(&self, app: &AppSpec, key: &str) -> Option<&ContainerNetwork> {
        let id = network_id(app, key);
        let own = self.networks.get(&(app.name.clone(), id.clone()));
        own.or_else(|| {
            let mut shared =
                self.networks.iter().filter(|((_, other), _)| id != key && *other == id);
            shared.next().map(|(_, network)| network)
        })
    }

    /// Returns the listeners through which containers reach the app's services by name.
    ///
    /// Containers resolve names only on their own host. An app without local tasks therefore gets
    /// listeners only in the networks that it shares with other apps.
    pub(crate) fn listeners(
        &mut self,
        publisher: &RouteBuilder<'_>,
        has_tasks: bool,
    ) -> Vec<Listener> {
        let app = publisher.app;
        let mut listeners = Vec::new();
        for (name, service) in &app.services {
            let ports = discovery_ports(service);
            for key in service.network_keys() {
                if !has_tasks && network_id(app, key) == key {
                    continue;
                }
                let Some(network) = self.network(app, key).cloned() else { continue };
                let number = self.number(&network.bridge, &service_key(app, name));
                let Some(address) = number.and_then(|number| network.gateway_address(number))
                else {
                    continue;
                };
                // A stopped service gets no listener, because its clients would wait for a task.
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
                        port: Some(port).filter(|port| *port != SAME_PORT_AS_CLIENT),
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

    /// Returns the hosts-file entries for a task of `service`.
    ///
    /// They name the other services of its app, and the services of the `others` apps in shared
    /// networks. If two services have the same name, the service of the task's own app wins.
    pub(crate) fn hosts_file_entries(
        &self,
        app: &AppSpec,
        service: &ServiceName,
        others: &[&AppSpec],
        published: &PublishOutcome,
    ) -> Hosts {
        let mut hosts = Hosts::new();
        let Some(own) = app.services.get(service) else { return hosts };

        // If the gateway cannot listen in a network, containers keep using Docker's DNS there.
        let is_open = |network: &&ContainerNetwork| {
            !published.outcomes().any(|(listener, report)| {
                listener.network.as_ref() == Some(*network) && report.address.is_none()
            })
        };
        let networks: Vec<_> =
            own.network_keys().filter_map(|key| self.network(app, key)).filter(is_open).collect();
        let others = others.iter().copied().filter(|other| other.name != app.name);
        // Docker resolves the task's own names, so the services of another app must not shadow
        // them.
        let own_names: BTreeSet<String> =
            own.network_keys().flat_map(|key| names_in(app, service, own, key)).collect();

        for owner in std::iter::once(app).chain(others) {
            let is_own_app = owner.name == app.name;
            let mut found = Vec::new();
            for (name, other) in &owner.services {
                if is_own_app && name == service {
                    continue;
                }
                for key in other.network_keys() {
                    if let Some(network) = self.network(owner, key)
                        && networks.contains(&network)
                        && let Some(address) = self.address(owner, name, network)
                    {
                        for host in names_in(owner, name, other, key) {
                            found.push(HostEntry {
                                is_alias: host != name.as_str(),
                                name: host,
                                address,
                            });
                        }
                    }
                }
            }

            // An alias must not shadow the name of a service of the same app.
            found.sort_by_key(|entry| entry.is_alias);
            for HostEntry { name, address, .. } in found {
                if is_own_app || !own_names.contains(&name) {
                    hosts.entry(name).or_insert(address);
                }
            }
        }

        // A task that listens on its own name needs an address of its own.
        hosts.retain(|name, _| {
            let given = format!("--add-host={name}:");
            name != service.as_str()
                && hostname(own) != Some(name)
                && !own.engine_options.iter().any(|option| option.starts_with(&given))
        });
        hosts
    }

    /// Starts adding missing names to the hosts file of a running container, in the background.
    pub(crate) fn update_hosts(&mut self, task: TaskId, hosts: Hosts) {
        while self.hosts_updates.try_join_next().is_some() {}
        let docker = Arc::clone(&self.docker);
        let turn = Arc::clone(&self.hosts_lock);
        self.hosts_updates.spawn(async move {
            let _turn = turn.lock().await;
            hosts_file::add_hosts_entries(docker, task, hosts).await;
        });
    }

    /// Returns the stable address of a service in one of its networks, or `None` if none has been
    /// assigned yet.
    fn address(
        &self,
        app: &AppSpec,
        service: &ServiceName,
        network: &ContainerNetwork,
    ) -> Option<IpAddr> {
        let number = self.numbers.get(&network.bridge)?.get(&service_key(app, service))?;
        network.gateway_address(*number).map(IpAddr::from)
    }

    /// Returns a service's address number in a network, and assigns one if necessary.
    /// Returns `None` if a new number cannot be saved.
    fn number(&mut self, bridge: &str, service: &str) -> Option<u32> {
        let known = self.numbers.get(bridge).and_then(|numbers| numbers.get(service)).copied();
        known.or_else(|| match self.assign(bridge, service) {
            Ok(number) => Some(number),
            Err(error) => {
                tracing::warn!(error = %format_error_chain(&error), service, "a service has no address");
                None
            }
        })
    }

    fn assign(&mut self, bridge: &str, service: &str) -> Result<u32, FileError> {
        if let Some(directory) = self.file.parent() {
            files::create_directory(directory)?;
        }
        let _lock = raptor_sys::file_lock::wait(&self.file.with_extension("lock"))?;
        if self.file.exists() {
            let text = files::read_bounded(&self.file, FILE_SIZE_MAX)?;
            self.numbers = serde_json::from_slice(&text)
                .map_err(|error| FileError::new("read", &self.file)(error.into()))?;
        }

        // A number must not be used before it is on disk, or another agent could give it to another
        // service.
        let mut updated = self.numbers.clone();
        let numbers = updated.entry(bridge.to_owned()).or_default();
        if let Some(number) = numbers.get(service) {
            return Ok(*number);
        }
        let number = numbers.values().max().map_or(FIRST_NUMBER, |last| last + 1);
        numbers.insert(service.to_owned(), number);

        let text = serde_json::to_vec(&updated)
            .map_err(|error| FileError::new("write", &self.file)(error.into()))?;
        files::write_atomic(&self.file, &text)?;
        self.numbers = updated;
        Ok(number)
    }
}

/// A candidate for an entry in a container's hosts file.
struct HostEntry {
    name: String,
    address: IpAddr,
    /// Whether `name` differs from the name of the service.
    is_alias: bool,
}

/// Returns the ID of the app's network `key`: the key itself, or `/NAME` for a named network that
/// apps can share.
fn network_id(app: &AppSpec, key: &str) -> String {
    let name = app.networks.get(key).and_then(|network| network.name.as_ref());
    name.map_or_else(|| key.to_owned(), |name| format!("/{name}"))
}

/// Returns the names of a service in the network `key`. As in Docker's DNS, each name also exists
/// with `.NETWORK`.
fn names_in(app: &AppSpec, name: &ServiceName, service: &ServiceSpec, key: &str) -> Vec<String> {
    let given = app.networks.get(key).and_then(|network| network.name.clone());
    let network = given.unwrap_or_else(|| format!("{}_{key}", app.name));
    let names = [name.as_str()].into_iter().chain(service.aliases_in(key)).chain(hostname(service));
    let names = names.flat_map(|name| [name.to_owned(), format!("{name}.{network}")]);
    names.filter(|name| is_fit_for_hosts_file(name)).collect()
}

/// Returns whether `name` may be written into hosts files, which include those of other apps. A
/// stored revision can have any text as an alias or as the name of a network.
fn is_fit_for_hosts_file(name: &str) -> bool {
    // Docker writes these names itself, and an entry for one of them would replace its line.
    const RESERVED: [&str; 7] = [
        "localhost",
        "ip6-localhost",
        "ip6-loopback",
        "ip6-localnet",
        "ip6-mcastprefix",
        "ip6-allnodes",
        "ip6-allrouters",
    ];
    is_host_name(name) && !RESERVED.iter().any(|reserved| name.eq_ignore_ascii_case(reserved))
}

/// Returns the service's `hostname`, which Docker's DNS also resolves. Returns `None` if it is
/// missing or unusable.
fn hostname(service: &ServiceSpec) -> Option<&str> {
    let name =
        service.engine_options.iter().find_map(|option| option.strip_prefix("--hostname="))?;
    is_fit_for_hosts_file(name).then_some(name)
}

fn service_key(app: &AppSpec, service: &ServiceName) -> String {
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

    fn in_directory(directory: &Path) -> ServiceNames {
        ServiceNames::new(directory, Arc::new(FakeRuntime::default()), cluster())
    }

    #[test]
    fn services_keep_their_numbers_and_members_of_a_host_agree() {
        let directory = tempfile::tempdir().unwrap();
        let [mut one, mut other] = [0, 1].map(|_| in_directory(directory.path()));
        assert_eq!(one.number("br-0", "shop/db"), Some(2));
        assert_eq!(other.number("br-0", "shop/api"), Some(3));
        assert_eq!(one.number("br-0", "shop/api"), Some(3));
        assert_eq!(other.number("br-0", "shop/db"), Some(2));
        assert_eq!(one.number("br-1", "shop/web"), Some(2));
    }

    #[test]
    fn stored_names_that_would_break_a_hosts_file_are_left_out() {
        let aliases = ["ok", "a\n10.0.0.6\tbank", "a:b", "a b", "localhost"].map(str::to_owned);
        let service = ServiceSpec { aliases: aliases.into(), ..ServiceSpec::default() };
        let networks = serde_json::json!({"default": {"name": "x\ny"}});
        let networks = serde_json::from_value(networks).unwrap();
        let app = AppSpec { networks, ..AppSpec::default() };

        assert_eq!(names_in(&app, &"web".into(), &service, "default"), ["web", "ok"]);
    }

    #[test]
    fn alias_of_the_own_app_wins_over_a_service_of_another_app() {
        let app = |name: &str, services| -> AppSpec {
            let networks = serde_json::json!({"default": {"name": "shared"}});
            let networks = serde_json::from_value(networks).unwrap();
            AppSpec { name: name.into(), services, networks, ..AppSpec::default() }
        };
        let service = |name: &str, aliases: &[&str]| {
            let aliases = aliases.iter().map(|alias| (*alias).to_owned()).collect();
            (name.into(), ServiceSpec { aliases, ..ServiceSpec::default() })
        };
        let shop = app("shop", [service("web", &[]), service("postgres", &["db"])].into());
        let blog = app("blog", [service("db", &[]), service("cache", &[])].into());
        let directory = tempfile::tempdir().unwrap();
        let mut names = in_directory(directory.path());
        let network = ContainerNetwork {
            bridge: "br-0".to_owned(),
            subnet: [172, 18, 0, 0].into(),
            prefix_length: 16,
        };
        for owner in [&shop, &blog] {
            names.networks.insert((owner.name.clone(), "/shared".to_owned()), network.clone());
            for service in owner.services.keys() {
                names.number("br-0", &service_key(owner, service));
            }
        }
        let hosts =
            names.hosts_file_entries(&shop, &"web".into(), &[&blog], &PublishOutcome::default());
        assert_eq!(hosts["db"], hosts["postgres"]);
        assert_eq!(hosts["db.shared"], hosts["postgres"]);
        assert!(hosts.contains_key("cache"));
        let hosts = names.hosts_file_entries(
            &shop,
            &"postgres".into(),
            &[&blog],
            &PublishOutcome::default(),
        );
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
        let services = services.map(|(name, service)| (name.into(), service)).into();
        let app = AppSpec { name: "shop".into(), services, ..AppSpec::default() };
        let mut names = in_directory(tempfile::tempdir().unwrap().path());
        for (key, subnet) in [("front", [172, 18, 0, 0]), ("back", [172, 19, 0, 0])] {
            let bridge = format!("br-{key}");
            let network = ContainerNetwork { bridge, subnet: subnet.into(), prefix_length: 16 };
            names.networks.insert(("shop".into(), key.to_owned()), network);
        }
        let record = &AppRecord::default();
        let me = key(1).node_id();
        let socket = Path::new("/agent.sock");
        let publisher = RouteBuilder {
            app: &app,
            tasks: &[],
            record,
            me,
            network: &MemberNetwork::default(),
            socket,
        };
        names.listeners(&publisher, true);
        let outcome = |key: &str, address: &str| {
            let network = names.networks.get(&("shop".into(), key.to_owned())).cloned();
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
                ListenerReport { address: address.parse().ok(), ..ListenerReport::default() };
            PublishOutcome {
                table: 1,
                listeners: vec![listener],
                reports: Some(vec![report]),
                ..PublishOutcome::default()
            }
        };
        let reports = outcome("front", "172.18.128.2:80");
        let found = |name: &str, reports| {
            let hosts = names.hosts_file_entries(&app, &name.into(), &[], reports);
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
