//! Reads the logins of routes with `basic_auth` from their secrets.

use std::collections::BTreeSet;

use raptor_api::deploy::running_spec;
use raptor_model::gateway::Listener;
use raptor_model::route_options::BasicAuth;
use raptor_model::shell::quote_for_hint;
use raptor_model::{AppRecords, AppSpec, Problem, Reason, Subject};

use crate::secrets::{SecretReadError, Vault};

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
pub(crate) fn problems(apps: &AppRecords, vault: &Vault) -> Vec<Problem> {
    let records = vault.records();
    let mut problems = Vec::new();
    for (app, record) in apps {
        let names: BTreeSet<&str> =
            running_spec(record).into_iter().flat_map(AppSpec::login_secrets).collect();
        for name in names {
            let cause = match vault.decrypt_bytes(&records, name) {
                Ok(value) => BasicAuth::decode_logins(&value).err().map(|error| error.to_string()),
                Err(SecretReadError::Unknown) => Some("it does not exist".to_owned()),
                // This member may not publish the route.
                Err(_) => None,
            };
            let Some(cause) = cause else { continue };

            let message = format!(
                "{app} rejects all visitors, because the secret {name} cannot be used for basic_auth: {cause}"
            );
            let remedy = format!(
                "run `raptor secret set {}` with a line USER:PASSWORD for each user",
                quote_for_hint(name)
            );
            problems.push(Problem::new(
                Reason::LoginsUnusable,
                [Subject::app(app)],
                message,
                remedy,
            ));
        }
    }
    problems
}
