//! The values that a deploy stores encrypted: the secrets of the Compose file, the sensitive
//! settings of each service, and the key of the app's project files.
//!
//! The name of each secret depends on its value. A new value therefore makes a new revision, and
//! every revision finds its own values after a rollback or a merge.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raptor_compose::ParsedProject;
use raptor_gateway::check_certificate;
use raptor_machines::cluster_key::full_members;
use raptor_model::gateway::{PrivateKeyPem, TlsCertificate};
use raptor_model::route_options::BasicAuth;
use raptor_model::sealed::SealedValues;
use raptor_model::secret::access_denial_reason;
use raptor_model::service::{HttpRoute, Placement};
use raptor_model::{
    AppName, AppSpec, ClusterRecords, Name, SecretRecords, ServiceName, ServiceSpec,
};
use raptor_store::secrets::AppKey;
use raptor_store::secrets::names::{SECRET_ID_SIZE, compose_secret_name, secret_name_with_id};
use serde_json::json;
use zeroize::Zeroizing;

use crate::error::CommandError;

/// The maximum number of encrypted keys that one deploy adds. Each new secret has one key for each
/// full member, and this many keys take up half of the deploy's single write.
const MAX_RECIPIENT_KEYS: usize = 1000;

/// The secrets of one app during a deploy: those that the cluster has, and those that the deploy
/// will add.
#[derive(Clone)]
pub struct AppSecrets {
    app: AppName,
    /// The number of full members, each of which can decrypt every secret.
    recipient_count: usize,
    /// The app's key, from which the names of its secrets are derived.
    key: AppKey,
    /// The records of all secrets in the cluster, including those of other apps.
    records: SecretRecords,
    /// The revisions that the document still has, with the current revisions first.
    kept: Arc<Vec<AppSpec>>,
    /// The decrypted values of the app's existing secrets, by name. Secrets that cannot be
    /// decrypted are missing.
    stored: BTreeMap<String, Zeroizing<String>>,
    /// The values that this deploy needs, by secret name. Some of them may already be stored.
    new: BTreeMap<Name, Zeroizing<String>>,
}

impl AppSecrets {
    /// Starts with the secrets that `app` has in `document`. `stored` has their decrypted values.
    pub fn new(
        app: &AppName,
        key: AppKey,
        stored: BTreeMap<String, Zeroizing<String>>,
        document: &ClusterRecords,
    ) -> Self {
        let record = document.deployed_app(app).unwrap_or_default();
        Self {
            app: app.to_owned(),
            recipient_count: full_members(document).len(),
            key,
            records: document.secrets(),
            kept: Arc::new(record.current_specs().chain(record.all_specs()).cloned().collect()),
            stored,
            new: BTreeMap::new(),
        }
    }

    /// Chooses a value-dependent name for each secret of the Compose file. Returns the app of
    /// `reading`, with its services and routes referring to those names.
    pub fn name_compose_secrets(
        &mut self,
        reading: &ParsedProject,
    ) -> Result<AppSpec, CommandError> {
        check_route_secrets(reading)?;

        let stored: BTreeMap<&str, &str> =
            self.stored.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let mut chosen = BTreeMap::new();
        for new in &reading.secrets {
            let name = compose_secret_name(&self.key, &new.name, &new.value, &stored);
            self.new.insert(name.clone(), new.value.clone());
            chosen.insert(new.name.clone(), name.to_string());
        }

        let mut app = reading.app.clone();
        for service in app.services.values_mut() {
            let routes = service.ports.iter_mut().filter_map(|port| port.http.as_mut());
            let files = service.secrets.iter_mut().map(|mount| &mut mount.secret);
            for secret in files.chain(routes.flat_map(HttpRoute::secrets_mut)) {
                if let Some(name) = chosen.get(secret) {
                    secret.clone_from(name);
                }
            }
        }
        Ok(app)
    }

    /// Returns the key that encrypts the app's project files. The key of an earlier revision is
    /// reused, so that unchanged files need no new upload.
    pub fn project_files_key(&self) -> AppKey {
        let mut kept =
            self.kept.iter().filter_map(|spec| self.stored.get(spec.files_key.as_ref()?));
        kept.find_map(|text| AppKey::from_text(text)).unwrap_or_else(|| self.key.derive("files"))
    }

    /// Adds the secret with [`Self::project_files_key`], and returns its name.
    pub fn add_project_files_key(&mut self) -> String {
        let key = self.project_files_key();
        self.add("files", &key.keyed_hash::<SECRET_ID_SIZE>(b"name"), key.to_text())
    }

    /// Returns the values that `spec` needs and the cluster does not have yet, by secret name.
    pub fn missing_values(&self, spec: &AppSpec) -> BTreeMap<Name, Zeroizing<String>> {
        let needed = spec.secrets();
        let mut values = self.new.clone();
        values.retain(|name, text| {
            needed.contains(name.as_str()) && self.stored.get(name.as_str()) != Some(text)
        });
        values
    }

    /// Moves the sensitive settings of the services in `only` (of all services if it is empty) out
    /// of `spec` into encrypted secrets.
    ///
    /// Each value is replaced with an id. A value that an earlier revision has keeps its id, even
    /// if the app's key has changed, because a new id would replace the tasks of the service.
    pub fn seal_sensitive_settings(
        &mut self,
        spec: &mut AppSpec,
        only: &[ServiceName],
    ) -> Result<(), CommandError> {
        let mut ids = BTreeMap::new();
        let services = self.kept.iter().flat_map(|spec| spec.services.values());
        for text in services.filter_map(|service| self.stored.get(service.sealed.as_ref()?)) {
            for (id, value) in serde_json::from_str::<SealedValues>(text).unwrap_or_default() {
                ids.entry(value).or_insert(id);
            }
        }

        let id_of = |place: &str, text: &str| {
            let known = ids.get(&(place.to_owned(), text.to_owned())).cloned();
            known.unwrap_or_else(|| {
                self.key.keyed_hash::<SECRET_ID_SIZE>(json!([place, text]).to_string().as_bytes())
            })
        };
        let sealed = spec.seal(|name| only.is_empty() || only.contains(name), id_of);
        self.store_values(spec, sealed);

        match spec
            .secrets()
            .into_iter()
            .find_map(|name| access_denial_reason(&self.records, name, &self.app))
        {
            Some(reason) => {
                Err(CommandError::user(format!("{} cannot be deployed: {reason}", self.app))
                    .with_hint(
                        "to share a value between apps, store it with `raptor secret set NAME`",
                    ))
            }
            None => Ok(()),
        }
    }

    /// Stores each service's `sealed` (sensitive) values in a secret, and records the secret's name
    /// in `spec`. Each secret needs one encrypted key per member, so in a large cluster several new
    /// services share a secret.
    fn store_values(&mut self, spec: &mut AppSpec, sealed: BTreeMap<ServiceName, SealedValues>) {
        let mut groups = Vec::new();
        let mut shared = Vec::new();
        for (name, values) in sealed {
            let service = spec.services.entry(name.clone()).or_default();
            // A worker gets the secrets of the services that it may run, and must not get more.
            let Placement { members, constraints, workers, .. } = &service.placement;
            if !members.is_empty() || !constraints.is_empty() || workers.is_some() {
                groups.push(vec![(name, values)]);
            } else if let Some(kept) = self.kept_secret(&name, &values) {
                service.sealed = Some(kept);
            } else {
                shared.push((name, values));
            }
        }

        let group_size =
            shared.len().div_ceil((MAX_RECIPIENT_KEYS / self.recipient_count.max(1)).max(1));
        groups.extend(shared.chunks(group_size.max(1)).map(<[_]>::to_vec));

        for group in groups {
            let (names, values): (Vec<ServiceName>, Vec<SealedValues>) = group.into_iter().unzip();
            let values: SealedValues = values.into_iter().flatten().collect();
            // The ids are in the document anyway, so their hash needs no key.
            let id = AppKey::new(&[], &"".into()).keyed_hash::<SECRET_ID_SIZE>(
                json!([names.join(" "), values.keys().collect::<Vec<_>>()]).to_string().as_bytes(),
            );
            let part = if let [only] = names.as_slice() { only } else { "services" };
            let secret = self.add(part, &id, Zeroizing::new(json!(values).to_string()));
            for name in names {
                spec.services.entry(name).or_default().sealed = Some(secret.clone());
            }
        }
    }

    /// Returns the name of the secret in which an earlier revision has the same `values` for
    /// `service`. Using a different secret would replace the tasks of the service.
    fn kept_secret(&self, service: &ServiceName, values: &SealedValues) -> Option<String> {
        let own_prefix = format!("service {service} ");
        let is_same = |secret: &&String| {
            let Some(text) = self.stored.get(*secret) else { return false };
            let Ok(stored) = serde_json::from_str::<SealedValues>(text) else { return false };

            values.keys().all(|id| stored.contains_key(id))
                && stored.iter().all(|(id, (place, _))| {
                    !place.starts_with(&own_prefix) || values.contains_key(id)
                })
        };
        let mut kept =
            self.kept.iter().filter_map(|spec| spec.services.get(service)?.sealed.as_ref());
        kept.find(is_same).cloned()
    }

    /// Adds a new secret whose name is made of the app's name, `part` and `id`. Returns that name.
    fn add(&mut self, part: &str, id: &str, text: Zeroizing<String>) -> String {
        let name = secret_name_with_id(&format!("{}-{part}", self.app), id);
        self.new.insert(name.clone(), text);
        name.to_string()
    }

    /// Returns the names of the secrets whose values this deploy provides.
    pub fn provided_names(&self) -> BTreeSet<String> {
        self.new.keys().map(Name::to_string).collect()
    }

    /// Returns the names of all existing and new secrets, except those that raptor generated for
    /// `spec`.
    pub fn user_visible_names(&self, spec: &AppSpec) -> BTreeSet<String> {
        let mut names: BTreeSet<String> =
            self.records.keys().chain(self.new.keys()).map(Name::to_string).collect();
        for name in spec
            .services
            .values()
            .filter_map(|service| service.sealed.as_ref())
            .chain(&spec.files_key)
        {
            names.remove(name);
        }
        names
    }
}

/// Rejects basic-auth passwords and TLS certificates from the user's files that the gateway could
/// not use.
fn check_route_secrets(reading: &ParsedProject) -> Result<(), CommandError> {
    let value = |name: &str| {
        reading.secrets.iter().find(|secret| secret.name == name).map(|secret| &secret.value)
    };
    for route in reading.app.services.values().flat_map(ServiceSpec::http_routes) {
        if let Some(BasicAuth { secret, .. }) = &route.options.basic_auth
            && let Some(Err(error)) = value(secret).map(|text| BasicAuth::parse_logins(text))
        {
            let rejection = CommandError::user(format!(
                "the secret {secret} cannot be used for basic_auth: {error}"
            ));
            return Err(rejection
                .with_hint("write a line USER:PASSWORD for each user; it is stored encrypted"));
        }
        if let Some(own) = &route.certificate
            && let (Some(chain), Some(key)) = (value(&own.chain), value(&own.key))
        {
            let host = &route.host;
            let key = PrivateKeyPem::new(key.to_string());
            check_certificate(host, &TlsCertificate { chain: chain.to_string(), key }).map_err(
                |error| {
                    CommandError::user(format!(
                        "the certificate for {host} cannot be used: {error}"
                    ))
                },
            )?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {

    use super::*;

    /// Deploys 300 services to 100 members, and returns the secret of each.
    fn deploy(secrets: &mut AppSecrets, change: fn(&mut ServiceSpec)) -> Vec<String> {
        let mut spec = AppSpec { name: "shop".into(), ..AppSpec::default() };
        for number in 0..300 {
            let environment = [("WORD".to_owned(), number.to_string())].into();
            let mut service = ServiceSpec { environment, ..ServiceSpec::default() };
            if number == 0 {
                change(&mut service);
            }
            spec.services.insert(format!("s{number:03}").into(), service);
        }
        secrets.seal_sensitive_settings(&mut spec, &[]).unwrap();
        let new = std::mem::take(&mut secrets.new);
        secrets.stored.extend(new.into_iter().map(|(name, text)| (name.to_string(), text)));
        let names: Vec<String> =
            spec.services.values().filter_map(|service| service.sealed.clone()).collect();
        Arc::make_mut(&mut secrets.kept).insert(0, spec.clone());
        spec.unseal(&"s299".into(), &secrets.stored[&names[299]]);
        assert_eq!(spec.services["s299"].environment["WORD"], "299");
        names
    }

    #[test]
    fn services_of_a_large_cluster_share_secrets_unless_they_change_or_a_worker_may_run_them() {
        let secrets = &mut AppSecrets {
            app: "shop".into(),
            recipient_count: 100,
            key: AppKey::new(b"key", &"shop".into()),
            records: SecretRecords::new(),
            kept: Arc::default(),
            stored: BTreeMap::new(),
            new: BTreeMap::new(),
        };
        let first = deploy(secrets, |_| {});
        assert_eq!(secrets.stored.len(), 10);
        let changes: [fn(&mut ServiceSpec); 2] = [
            |service| service.placement.members = ["worker".to_owned()].into(),
            |service| service.command = Some(vec!["new".to_owned()]),
        ];
        for change in changes {
            let next = deploy(secrets, change);
            assert_eq!(next[1..], first[1..]);
            assert!(next[0].starts_with("shop-s000-"), "{}", next[0]);
            assert!(!secrets.stored[&next[0]].contains("s001"));
            assert_eq!(deploy(secrets, change), next);
        }
    }
}
