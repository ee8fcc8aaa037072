//! Derives what a worker may access: only what the apps' Compose files assign to it
//! (`docs/internals/security.md`).
//!
//! Every member derives the grants from the document, and checks a worker's requests and reports
//! against them.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::certificate::private_key_secret_name;
use raptor_model::display::printable_prefix;
use raptor_model::gateway::{Protocol, WorkerAccess, service_port_name};
use raptor_model::secret::{access_denial_reason, is_unmanaged_value};
use raptor_model::service::{Mount, PortProtocol, PublishedPort};
use raptor_model::{
    AppName, AppRecords, AppSpec, ImageReference, MemberAttributes, NodeId, Remedy, SecretRecords,
    ServiceName, ServiceSpec,
};

use crate::services::desired::owning_service;

/// The prefix for advice that a worker wrote. It is needed because users paste the commands in
/// raptor's messages into a root shell.
pub const WORKER_MARK: &str = "a worker wrote this, so check it first: ";

/// The maximum number of characters in a text from a worker. The longest file path fits.
const TEXT_LENGTH_MAX: usize = 4096;

/// A worker as the full members have recorded it in the document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Worker {
    /// The worker's id, name, role and labels.
    pub member: MemberAttributes,
    /// The resources that the worker may access.
    pub grant: Grant,
    /// Whether the worker's compute type is `local`. Only such a worker is believed to share a host
    /// with another member.
    pub is_local: bool,
}

/// How many steps of a worker's remedy are shown.
const STEPS_MAX: usize = 5;

/// Turns a worker's text into one line of limited length. Puts [`WORKER_MARK`] before it, if it has
/// the punctuation with which it could pass for raptor's advice or for a command.
pub fn mark_worker_text(text: &str) -> String {
    if text.contains([';', '`']) {
        mark_worker_advice(text)
    } else {
        printable_prefix(text, TEXT_LENGTH_MAX)
    }
}

/// Marks each step of a remedy that a worker may have chosen.
pub fn mark_worker_remedy(remedy: &Remedy) -> Remedy {
    remedy.steps().iter().take(STEPS_MAX).map(|step| mark_worker_advice(step)).collect()
}

/// Like [`mark_worker_text`], but marks the whole text as advice, however harmless it looks.
pub fn mark_worker_advice(advice: &str) -> String {
    format!("{WORKER_MARK}{}", printable_prefix(advice, TEXT_LENGTH_MAX))
}

/// The grant of each worker. A member without an entry is a full member, or unknown.
pub type Grants = BTreeMap<NodeId, Grant>;

/// The services, secrets, images and ports that one worker may access.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grant {
    /// The services that the worker may run, as `APP/SERVICE`.
    pub services: BTreeSet<String>,
    /// The names of the apps for which the worker runs a service or publishes a port.
    pub apps: BTreeSet<AppName>,
    /// The hostnames of the HTTP routes that the worker publishes.
    pub hosts: BTreeSet<String>,
    /// The secrets that each app asks for. [`Self::secrets`] decides which of them the worker gets.
    pub requested_secrets: BTreeMap<AppName, BTreeSet<String>>,
    /// The names of the secrets that hold the private keys of the worker's HTTPS hostnames.
    pub certificate_keys: BTreeSet<String>,
    /// The references of the images that the worker's services use.
    pub images: BTreeSet<String>,
    /// The manifests of the project directories that the worker's services mount.
    pub manifests: BTreeSet<String>,
    /// The services and ports on other members that the worker may connect to.
    pub access: WorkerAccess,
}

impl Grant {
    /// Derives a worker's grant from all apps. The grant also covers each last good revision, whose
    /// tasks run until their successors are ready.
    pub fn of(worker: &MemberAttributes, apps: &AppRecords) -> Self {
        let specs: Vec<&AppSpec> = apps.values().flat_map(|app| app.current_specs()).collect();
        Self::in_revisions(worker, &specs)
    }

    /// Derives a worker's grant from the given app revisions.
    pub fn in_revisions(worker: &MemberAttributes, specs: &[&AppSpec]) -> Self {
        let mut grant = Self::default();
        let mut networks = BTreeSet::new();
        for app in specs {
            for (name, service) in &app.services {
                if service.placement.allows(worker, "") {
                    grant.add_tasks(app, name, service);
                    networks.extend(networks_of(app, service));
                }
                for port in
                    service.ports.iter().filter(|port| service.may_be_published_by(port, worker))
                {
                    grant.add_port(&app.name, name, port);
                }
            }
        }

        // The worker's tasks may connect to every service with which they share a network.
        for app in specs {
            for (name, service) in &app.services {
                if networks_of(app, service).any(|network| networks.contains(&network)) {
                    grant.access.services.insert(format!("{}/{name}", app.name));
                }
            }
        }
        grant
    }

    /// Returns the names of the secrets that the worker may read. Some may not exist, such as the
    /// login of a public registry.
    ///
    /// The result leaves out the secrets that [`access_denial_reason`] denies to their app.
    /// `raptor deploy` makes the same check, but the owner of a secret can change after the deploy.
    pub fn secrets(&self, records: &SecretRecords) -> BTreeSet<String> {
        let mut secrets = self.certificate_keys.clone();
        secrets.retain(|name| !is_unmanaged_value(records, name));

        for (app, names) in &self.requested_secrets {
            let allowed =
                names.iter().filter(|name| access_denial_reason(records, name, app).is_none());
            secrets.extend(allowed.cloned());
        }
        secrets
    }

    /// Returns whether the worker may connect to the published ports of `service`, which is given
    /// as `APP/SERVICE`.
    pub fn may_reach(&self, service: &str) -> bool {
        self.services.contains(service) || self.access.services.contains(service)
    }

    /// Returns whether the worker may run the tasks of `service`, which may also name one of a
    /// service's hooks.
    pub fn runs(&self, app: &AppName, service: &ServiceName) -> bool {
        self.services.contains(&format!("{app}/{}", owning_service(service)))
    }

    fn add_tasks(&mut self, app: &AppSpec, name: &ServiceName, service: &ServiceSpec) {
        self.apps.insert(app.name.clone());
        self.services.insert(format!("{}/{name}", app.name));

        let secrets = self.requested_secrets.entry(app.name.clone()).or_default();
        secrets.extend(service.task_secrets().map(str::to_owned));
        for image in service.images() {
            secrets.insert(ImageReference::parse(image).login_secret());
            self.images.insert(image.to_owned());
        }
        if service.mounts.iter().any(Mount::is_of_project) {
            self.manifests.extend(app.manifest.clone());
            secrets.extend(app.files_key.clone());
        }
    }

    fn add_port(&mut self, app: &AppName, service: &ServiceName, port: &PublishedPort) {
        self.apps.insert(app.to_owned());
        self.access.ports.insert(service_port_name(app, service, port.target, task_protocol(port)));
        let Some(route) = &port.http else { return };

        let secrets = self.requested_secrets.entry(app.to_owned()).or_default();
        secrets.extend(route.secrets().map(str::to_owned));
        if !route.host.is_empty() {
            self.hosts.insert(route.host.clone());
            if route.https {
                self.certificate_keys.insert(private_key_secret_name(&route.host));
            }
        }
    }
}

/// Returns the protocol that the tasks behind a published port speak.
pub fn task_protocol(port: &PublishedPort) -> Protocol {
    match (&port.http, port.protocol) {
        (Some(_), _) => Protocol::Http,
        (None, PortProtocol::Tcp) => Protocol::Tcp,
        (None, PortProtocol::Udp) => Protocol::Udp,
    }
}

/// Returns the networks of `service` as pairs of app and network name. The app is `None` for a
/// network with an explicit name, which several apps can share.
fn networks_of<'a>(
    app: &'a AppSpec,
    service: &'a ServiceSpec,
) -> impl Iterator<Item = (Option<&'a str>, &'a str)> {
    let owner = service.network_of.as_ref().and_then(|other| app.services.get(other));
    owner.unwrap_or(service).network_keys().map(|key| {
        let shared = app.networks.get(key).and_then(|network| network.name.as_deref());
        shared.map_or((Some(app.name.as_str()), key), |name| (None, name))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raptor_model::Role;
    use raptor_model::identity::testing::key;
    use serde_json::{Value, json};

    use super::*;

    fn grant(services: &Value) -> Grant {
        let app = json!({"name": "shop", "services": services});
        let app: AppSpec = serde_json::from_value(app).unwrap();
        let worker = MemberAttributes {
            id: key(1).node_id(),
            name: "vps".parse().unwrap(),
            role: Role::Worker,
            labels: [("zone".to_owned(), "edge".to_owned())].into(),
        };
        Grant::in_revisions(&worker, &[&app])
    }

    fn list(names: &BTreeSet<String>) -> Vec<&str> {
        names.iter().map(String::as_str).collect()
    }

    #[test]
    fn worker_runs_only_services_whose_file_asks_for_it() {
        let equal =
            |subject: Value, value| json!({"constraints": [{"subject": subject, "value": value}]});
        for (placement, runs) in [
            (json!({}), false),
            (json!({"members": ["vps", "nas"]}), true),
            (json!({"members": ["nas"], "workers": ""}), false),
            (json!({"workers": ""}), true),
            (json!({"workers": "zone=edge"}), true),
            (json!({"workers": "zone=home"}), false),
            (json!({"ingress_workers": ""}), false),
            (equal(json!("name"), "vps"), true),
            (equal(json!("role"), "worker"), true),
            (equal(json!("role"), "full"), false),
            (equal(json!({"label": "zone"}), "edge"), false),
            (json!({"constraints": [{"subject": "name", "negated": true, "value": "nas"}]}), false),
        ] {
            let grant = grant(&json!({"web": {"placement": placement}}));
            assert_eq!(grant.runs(&"shop".into(), &"web.pre-start-1".into()), runs, "{placement}");
            assert_eq!(grant == Grant::default(), !runs, "{placement}");
        }
    }

    #[test]
    fn worker_gets_the_secrets_and_neighbours_of_its_services_and_none_of_raptors_keys() {
        let grant = grant(&json!({
            "web": {
                "runtime": {"type": "docker", "image": "example.org/web"},
                "placement": {"workers": ""},
                "environment": {"A": "secret://token", "B": "secret://tls-authority"},
                "networks": ["front"],
            },
            "api": {"networks": ["front", "back"], "environment": {"A": "secret://other"}},
            "db": {"networks": ["back"]},
        }));
        assert_eq!(list(&grant.secrets(&SecretRecords::new())), ["registry-example-org", "token"]);
        assert!(
            grant.access.may_connect_to("shop/api:0/tcp")
                && !grant.access.may_connect_to("shop/db:0/tcp")
        );
    }

    #[test]
    fn worker_gets_no_secret_that_its_app_may_not_use() {
        let grant = grant(&json!({"web": {
            "placement": {"workers": "", "ingress_workers": "vps"},
            "environment": {
                "A": "secret://own", "B": "secret://shared", "C": "secret://foreign",
                "D": "secret://ownerless", "E": "secret://tls-blog-test",
            },
            "ports": [{"target": 80, "http": {"host": "shop.test", "https": true}}],
        }}));
        let records: SecretRecords = [
            ("own", json!({"owner": {"app": "shop"}})),
            ("shared", json!({"owner": "user"})),
            ("foreign", json!({"owner": {"app": "blog"}})),
            ("ownerless", json!({})),
            ("tls-blog-test", json!({"owner": "members"})),
            ("tls-shop-test", json!({"owner": "members"})),
        ]
        .into_iter()
        .map(|(name, record)| {
            (name.parse().unwrap(), Arc::new(serde_json::from_value(record).unwrap()))
        })
        .collect();

        // The default image of the fixture is pulled with the login of its registry.
        let granted = ["own", "registry-docker-io", "shared", "tls-shop-test"];
        assert_eq!(list(&grant.secrets(&records)), granted);
    }

    #[test]
    fn ingress_worker_gets_no_secret_that_only_has_the_name_of_a_certificate_key() {
        let grant = grant(&json!({"web": {
            "placement": {"ingress_workers": "vps"},
            "ports": [{"target": 80, "http": {"host": "db.key", "https": true}}],
        }}));

        for (owner, is_granted) in
            [(json!("members"), true), (json!("user"), false), (json!({"app": "tls"}), false)]
        {
            let value = json!({"set_at": "2026-01-01T00:00:00Z", "sealed": "", "keys": {}});
            let record = json!({"owner": owner, "values": {"a": value}});
            let record = Arc::new(serde_json::from_value(record).unwrap());
            let records = [("tls-db-key".parse().unwrap(), record)].into();
            assert_eq!(grant.secrets(&records).contains("tls-db-key"), is_granted, "{owner}");
        }
    }

    #[test]
    fn ingress_worker_gets_only_the_ports_and_hosts_that_it_publishes() {
        let route = |host: &str| json!({"host": host, "https": true});
        let grant = grant(&json!({"web": {
            "placement": {"ingress_workers": "vps"},
            "environment": {"A": "secret://token"},
            "ports": [
                {"target": 80, "http": route("shop.test")},
                {"target": 81, "http": route("admin.test"), "limits": {"members": ["nas"]}},
            ],
        }}));
        assert_eq!(list(&grant.secrets(&SecretRecords::new())), ["tls-shop-test"]);
        for (port, is_reached) in [
            ("shop/web:80/http", true),
            ("shop/web:80/http/running", true),
            ("shop/web:80/tcp", false),
            ("shop/web:81/http", false),
            ("shop/web:0/tcp", false),
        ] {
            assert_eq!(grant.access.may_connect_to(port), is_reached, "{port}");
        }
    }
}
