//! Reads the logins of routes with `basic_auth` from their secrets.

use std::collections::BTreeSet;

use raptor_model::gateway::Listener;
use raptor_model::route_options::BasicAuth;
use raptor_model::service::PublishedPort;
use raptor_model::{AppSpec, Name, Problem, Purpose, SecretRecord};
use raptor_planner::problems::apps::AppCondition;
use raptor_planner::services::deploy::running_spec;
use raptor_store::secrets::{SecretReadError, Vault};

use crate::cluster::document::{DocumentMembers, DocumentView};

/// Adds the digests of the allowed logins to each route with `basic_auth`.
/// If the secret cannot be read, the route has no digests and rejects every client.
pub(crate) fn add_basic_auth_digests(listeners: &mut [Listener], vault: &Vault) {
    let routes = listeners.iter_mut().flat_map(|listener| &mut listener.routes);
    let options = routes.flat_map(|route| {
        let inherited = route.protected_paths.iter_mut().map(|path| &mut path.options);
        inherited.chain([&mut route.options])
    });
    for auth in options.filter_map(|options| options.basic_auth.as_mut()) {
        let Ok(value) = vault.decrypt_bytes(&vault.records(), &auth.secret) else { continue };
        // The version of a secret makes a good salt, because it is random and the same on all
        // members.
        auth.salt = vault.version(&auth.secret).unwrap_or_default();
        let logins = BasicAuth::decode_logins(&value).unwrap_or_default();
        auth.digests = logins.iter().map(|login| auth.hash_login(login.as_bytes())).collect();
    }
}

/// Returns a problem for each secret with which a route rejects every client.
pub(crate) fn problems(document: &DocumentView, vault: &Vault) -> Vec<Problem> {
    let records = vault.records();
    let mut problems = Vec::new();
    for (app, record) in document.apps.iter() {
        let Some(spec) = running_spec(record) else { continue };
        for name in spec.login_secrets().collect::<BTreeSet<_>>() {
            if let Some(secret) = records.get(name) {
                let excluded = excluded_publishers(spec, name, secret, &document.admissions);
                if !excluded.is_empty() {
                    problems.push(
                        AppCondition::LoginsWithheld { secret: name, members: &excluded }.of(app),
                    );
                }
            }

            let cause = match vault.decrypt_bytes(&records, name) {
                Ok(value) => BasicAuth::decode_logins(&value).err().map(|error| error.to_string()),
                Err(SecretReadError::Unknown) => Some("it does not exist".to_owned()),
                // Only the members that may read the secret can judge its value.
                Err(_) => None,
            };
            if let Some(cause) = &cause {
                problems.push(AppCondition::LoginsUnusable { secret: name, cause }.of(app));
            }
        }
    }
    problems
}

/// Returns the full members that publish a route of `spec` with the logins in the secret `name`, but
/// that the secret's selector excludes.
fn excluded_publishers(
    spec: &AppSpec,
    name: &str,
    secret: &SecretRecord,
    admissions: &DocumentMembers,
) -> Vec<Name> {
    let Some((_, value)) = secret.current() else { return Vec::new() };
    if secret.select.is_empty() {
        return Vec::new();
    }

    let uses_secret = |port: &&PublishedPort| {
        let auth = port.http.as_ref().and_then(|http| http.options.basic_auth.as_ref());
        // With `mode: host`, only the members with a task publish the port.
        auth.is_some_and(|auth| auth.secret == name) && !port.limits.is_host_mode
    };
    let ports = spec.services.values().flat_map(|service| &service.ports);
    let limits: Vec<&BTreeSet<String>> =
        ports.filter(uses_secret).map(|port| &port.limits.members).collect();

    let mut excluded = Vec::new();
    for (node, member) in &admissions.members {
        let is_publisher =
            limits.iter().any(|names| names.is_empty() || names.contains(member.name.as_str()));
        if is_publisher && member.role.may(Purpose::ReadSecrets) && !value.keys.contains_key(node) {
            excluded.push(member.name.clone());
        }
    }
    excluded
}
