//! Lists and removes spare hosts, and creates and rotates their SSH key, at the user's request.

use std::collections::BTreeSet;

use raptor_api::fleet::{ChangePoolKey, SpareReports, VisitPurpose};
use raptor_machines::ssh::{SshTarget, resolved_destination};
use raptor_model::pool::{MacAddress, SpareState, spare_host_name};
use raptor_model::{Name, SshDestination};
use serde::Serialize;

use crate::change::{PlannedChange, Prepared};
use crate::configuration;
use crate::error::CommandError;
use crate::machines::pool::{Pool, REMOVE_KEY_HINT, host_config_path};
use crate::machines::{MachineResult, RunReport, TextPlan};
use crate::session::Session;

pub(crate) const NOT_VISITED: &str = "no member could try to log in";

/// The public SSH key of the pool.
#[derive(Debug, Serialize)]
pub struct PublicKey {
    /// The key as a line of `authorized_keys`.
    pub public_key: String,
}

/// One spare host, as `pool ls` shows it.
#[derive(Debug, Serialize)]
pub struct SpareRow {
    /// The name under which the pool lists the host.
    pub host: String,
    /// The SSH destination at which members log in.
    pub destination: SshDestination,
    /// Whether the host is free, in use or unusable.
    pub state: SpareState,
    /// The name of the machine that uses the host, if there is one.
    pub machine: Option<Name>,
    /// The MAC address for Wake-on-LAN, if one is configured.
    pub wake: Option<MacAddress>,
    /// An explanation of `state`. It may be empty.
    pub detail: String,
}

/// The result of rotating the pool's SSH key.
#[derive(Debug, Serialize)]
pub struct Rotated {
    /// The hosts that do not have the new key yet.
    pub pending: BTreeSet<String>,
}

/// Lets the members check which hosts are free, and returns all hosts.
///
/// # Errors
///
/// Fails if the member does not respond.
pub async fn list(pool: &Pool<'_>) -> Result<Vec<SpareRow>, CommandError> {
    let reports = pool.visit_hosts(pool.hosts_without_member(), VisitPurpose::Check).await?;
    Ok(rows(pool, reports))
}

fn rows(pool: &Pool<'_>, mut reports: SpareReports) -> Vec<SpareRow> {
    let mut rows = Vec::new();
    for (name, host) in &pool.hosts {
        let machine = pool.machine_on(name).map(|machine| machine.name.clone());
        let (state, detail) = match reports.remove(name) {
            Some(report) => (report.state, report.detail),
            None if host.quarantined => (SpareState::Quarantined, String::new()),
            None if pool.has_member(name) => (SpareState::Claimed, String::new()),
            None => (SpareState::Unknown, NOT_VISITED.to_owned()),
        };
        rows.push(SpareRow {
            host: name.clone(),
            destination: host.destination.clone(),
            state,
            machine,
            wake: host.wake,
            detail,
        });
    }
    rows
}

/// Returns the pool's public key, or plans to create it.
pub fn public_key(mut pool: Pool<'_>) -> Prepared<'_, TextPlan, PublicKey> {
    if let Some(public_key) = pool.public_key.take() {
        return Prepared::Unneeded(PublicKey { public_key });
    }

    let plan = TextPlan { steps: vec!["create the pool's SSH key".to_owned()] };
    Prepared::Change(PlannedChange::new(plan, async move {
        Ok(PublicKey { public_key: pool.change_key(&ChangePoolKey::Create).await? })
    }))
}

/// Plans to replace the pool's key on all hosts.
pub fn rotate_key(mut pool: Pool<'_>) -> PlannedChange<'_, TextPlan, Rotated> {
    let steps = pool.hosts.keys().map(|name| format!("replace the pool's SSH key on {name}"));
    PlannedChange::new(TextPlan { steps: steps.collect() }, async move {
        Ok(Rotated { pending: pool.rotate_key().await? })
    })
}

/// Plans to take the pool's key away from `hosts`, and to forget them. `force` also forgets an
/// unreachable host.
///
/// # Errors
///
/// Fails if a host is not listed, or is in use.
pub async fn remove<'g>(
    session: &'g Session,
    pool: Pool<'g>,
    hosts: Vec<SshDestination>,
    force: bool,
) -> Result<PlannedChange<'g, TextPlan, RunReport>, CommandError> {
    let mut names = BTreeSet::new();
    for destination in hosts {
        let name = listed_name(session, &pool, destination).await?;
        if let Some(machine) = pool.machine_on(&name) {
            let error = CommandError::user(format!("{name} is in use as {}", machine.name));
            return Err(error.with_hint(format!(
                "lower the rule that needs it, then run `raptor destroy {}` to return it to the pool",
                machine.name
            )));
        }
        names.insert(name);
    }

    let steps = names
        .iter()
        .map(|name| format!("remove the pool's SSH key from {name}, and forget the host"));
    Ok(PlannedChange::new(TextPlan { steps: steps.collect() }, async move {
        let mut reports = pool.visit_hosts(names.clone(), VisitPurpose::RemoveKey).await?;
        let mut results = Vec::new();
        for name in names {
            let failure = match reports.remove(&name) {
                Some(report) if report.state.was_inspected() => None,
                Some(report) => Some(report.detail),
                None => Some(NOT_VISITED.to_owned()),
            };

            let mut result = MachineResult { machine: name.clone(), ..MachineResult::default() };
            if failure.is_some() && !force {
                "remove the pool's SSH key".clone_into(&mut result.step);
                result.error = failure;
                result.hint = Some(
                    "switch the host on and try again, or add --force to forget it".to_owned(),
                );
            } else {
                pool.write_config(
                    &format!("removed the spare host {name}"),
                    vec![(host_config_path(&name), None)],
                )
                .await?;
                "removed from the pool".clone_into(&mut result.step);
                session.remark(&format!("{name}: {}", result.step));
                if let Some(reason) = failure {
                    result.details.push(format!(
                        "it may still accept the pool's key ({reason}); {REMOVE_KEY_HINT}"
                    ));
                }
            }
            results.push(result);
        }
        Ok(RunReport::from(results))
    }))
}

/// Returns the name under which the pool lists `destination`, which may be an alias in this user's
/// `ssh_config`.
async fn listed_name(
    session: &Session,
    pool: &Pool<'_>,
    destination: SshDestination,
) -> Result<String, CommandError> {
    let given = spare_host_name(&destination);
    let resolved = spare_host_name(
        &resolved_destination(&login_with_user_settings(session, destination)?).await,
    );
    let listed = [&given, &resolved].into_iter().find(|name| pool.hosts.contains_key(*name));
    listed.cloned().ok_or_else(|| {
        CommandError::unknown_name(
            "spare host",
            &given,
            pool.hosts.keys().map(String::as_str),
            "run `raptor pool ls` to list the spare hosts",
        )
    })
}

/// Returns a login to `destination` that uses this user's own SSH settings.
pub(crate) fn login_with_user_settings(
    session: &Session,
    destination: SshDestination,
) -> Result<SshTarget, CommandError> {
    Ok(configuration::load_trusted(session, None)?
        .config
        .ssh
        .ssh_target(destination, session.known_hosts_path()))
}
