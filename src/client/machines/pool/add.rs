//! Adds spare hosts: authorises the pool's key on each host, and records the host's own key.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use raptor_api::error::format_error_chain;
use raptor_api::fleet::{ChangePoolKey, VisitPurpose};
use raptor_machines::compute::host_key_parser;
use raptor_machines::compute::pool::keyring::comment_of;
use raptor_machines::compute::pool::{PoolError, SpareSession, host_key_alias};
use raptor_machines::ssh::{SshCause, SshTarget, resolved_destination};
use raptor_model::SshDestination;
use raptor_model::display::printable;
use raptor_model::pool::{MacAddress, SPARE_HOSTS_MAX, SpareHost, SpareState, spare_host_name};
use raptor_sys::clock::wall_clock;
use raptor_sys::text_file;
use serde_json::json;

use crate::change::PlannedChange;
use crate::configuration::trust;
use crate::confirm::ask_yes_no;
use crate::error::{CommandError, ExitStatus};
use crate::machines::inventory::{absolute_key_file, read_inventory};
use crate::machines::pool::spare_hosts::{NOT_VISITED, login_with_user_settings};
use crate::machines::pool::{Pool, host_config_path};
use crate::machines::{MachineResult, RunReport, TextPlan};
use crate::session::Session;

const GRANTS_ROOT: &str = "warning: the pool's SSH key gives every full member root on these hosts, \
    until `raptor pool rm` removes it";

/// The hosts to add, and the options of `raptor pool add`.
pub struct NewHosts {
    /// The SSH destinations of the hosts.
    pub hosts: Vec<SshDestination>,
    /// The private key with which this host logs in. `None` uses the user's SSH settings.
    pub identity_file: Option<PathBuf>,
    /// An inventory file that lists further hosts.
    pub inventory: Option<PathBuf>,
    /// The MAC address with which members wake a single host through Wake-on-LAN.
    pub wake: Option<MacAddress>,
    /// The public key of a single host, or a file with it. The host then need not exist yet.
    pub host_key: Option<String>,
}

/// Parses a public host key from `argument`, or from the file that it names. Also accepts a line of
/// `ssh-keyscan`, which starts with the host's name.
fn parse_host_key(argument: &str) -> Result<String, CommandError> {
    let path = Path::new(argument);
    let text = if path.exists() {
        text_file::read(path, text_file::SIZE_MAX)
            .map_err(|error| CommandError::file_operation("read", path, &error))?
    } else {
        argument.to_owned()
    };
    let without_host = text.lines().filter_map(|line| Some(line.split_once(' ')?.1));
    let mut keys = text.lines().chain(without_host).flat_map(host_key_parser::parse);
    keys.next().ok_or_else(|| {
        CommandError::usage(
            "expected a public key such as 'ssh-ed25519 AAAA...', or a file that contains one",
        )
        .with_context("--host-key")
    })
}

/// A host that is to be added.
struct Candidate {
    /// The SSH login with which this command reaches the host.
    login: SshTarget,
    host: SpareHost,
    /// Whether the host is added even if this command cannot log in.
    may_be_absent: bool,
}

/// Plans to add hosts. The result of the change says for each host whether it was added.
///
/// # Errors
///
/// Fails if the options contradict each other or the list of hosts, or if the pool would be too
/// large.
pub async fn plan<'g>(
    session: &'g Session,
    mut pool: Pool<'g>,
    request: NewHosts,
) -> Result<PlannedChange<'g, TextPlan, RunReport>, CommandError> {
    let candidates = candidates(session, &pool, request).await?;
    session.alert(GRANTS_ROOT);

    let steps = candidates.values().map(|candidate| {
        format!("authorise the pool's SSH key for {}", candidate.host.destination)
    });
    Ok(PlannedChange::new(TextPlan { steps: steps.collect() }, async move {
        let key = pool.change_key(&ChangePoolKey::Create).await?;
        let mut results = Vec::new();
        for (name, candidate) in candidates {
            let mut result = MachineResult {
                machine: name.clone(),
                step: "add it to the pool".to_owned(),
                ..MachineResult::default()
            };
            match add(session, &pool, &name, candidate, &key).await {
                Ok(()) => "added to the pool".clone_into(&mut result.step),
                Err(error) if error.exit_status() == ExitStatus::INTERRUPTED => return Err(error),
                Err(error) => {
                    result.error = Some(error.message().to_owned());
                    result.hint = error.hint().map(str::to_owned);
                }
            }
            results.push(result);
        }

        check_from_members(session, &pool, &mut results).await?;
        Ok(RunReport::from(results))
    }))
}

fn logins(session: &Session, request: &NewHosts) -> Result<Vec<SshTarget>, CommandError> {
    let mut logins = Vec::new();
    for destination in &request.hosts {
        logins.push(login_with_user_settings(session, destination.clone())?);
    }

    let Some(path) = &request.inventory else { return Ok(logins) };
    for entry in read_inventory(path)? {
        if entry.name.is_some()
            || entry.server_type.is_some()
            || entry.role.is_some()
            || !entry.labels.is_empty()
        {
            let error = CommandError::config(format!(
                "{}: a spare host accepts only dst, port and via",
                path.display()
            ));
            return Err(error.with_hint(
                "the rule that adds the host to the cluster sets its name, labels and server type",
            ));
        }
        let via = entry.via.map_or_default(|via| via.hosts().to_vec());
        logins.push(SshTarget { via, ..login_with_user_settings(session, entry.destination)? });
    }
    Ok(logins)
}

async fn candidates(
    session: &Session,
    pool: &Pool<'_>,
    request: NewHosts,
) -> Result<BTreeMap<String, Candidate>, CommandError> {
    let logins = logins(session, &request)?;
    if logins.len() > 1 && (request.wake.is_some() || request.host_key.is_some()) {
        return Err(CommandError::usage("--wake and --host-key describe one host")
            .with_hint("add each host with its own command"));
    }
    let identity_file = request.identity_file.as_deref().map(absolute_key_file).transpose()?;

    let mut candidates = BTreeMap::new();
    for mut login in logins {
        let destination = resolved_destination(&login).await;
        let name = spare_host_name(&destination);
        let listed = pool.hosts.get(&name);
        if let Some(listed) = listed.filter(|listed| listed.destination.user != destination.user) {
            let error =
                CommandError::user(format!("{name} is already listed as {}", listed.destination));
            return Err(error.with_hint(format!(
                "run `raptor pool rm {name}` to remove the pool's key from that login"
            )));
        }

        login.destination.user.clone_from(&destination.user);
        login.identity_file = identity_file.clone().or(login.identity_file);
        if let Some(key) = &request.host_key {
            login.host_keys = vec![parse_host_key(key)?];
        } else if let Some(listed) = listed {
            login.host_keys.clone_from(&listed.host_keys);
        }
        if !login.host_keys.is_empty() {
            login.host_key_alias = Some(host_key_alias(&name));
        }

        let host = SpareHost {
            destination,
            host_keys: login.host_keys.clone(),
            wake: request.wake.or(listed.and_then(|listed| listed.wake)),
            identity_file: identity_file.clone(),
            added_at: wall_clock(),
            // Only a new installation, or a login that removes the stolen key, lifts a quarantine.
            quarantined: listed.is_some_and(|listed| {
                listed.quarantined
                    && login.host_keys.iter().any(|key| listed.host_keys.contains(key))
            }),
        };
        candidates
            .insert(name, Candidate { login, host, may_be_absent: request.host_key.is_some() });
    }

    let others = pool.hosts.keys().filter(|name| !candidates.contains_key(*name));
    if others.count() + candidates.len() > SPARE_HOSTS_MAX {
        return Err(CommandError::user(format!("a pool can have at most {SPARE_HOSTS_MAX} hosts")));
    }
    Ok(candidates)
}

/// Authorises the pool's public `key` on one host, and adds the host to the configuration.
async fn add(
    session: &Session,
    pool: &Pool<'_>,
    name: &str,
    candidate: Candidate,
    key: &str,
) -> Result<(), CommandError> {
    let Candidate { login, mut host, may_be_absent } = candidate;
    let login = match SpareSession::open(login).await {
        Ok(login) => Some(login),
        Err(error)
            if may_be_absent
                && (error.is_login_refused()
                    || error.implied_host_state() == SpareState::Unreachable) =>
        {
            None
        }
        Err(error) => return Err(explain(&error)),
    };

    if let Some(login) = &login {
        host.host_keys = login.host_keys().await;
        if host.host_keys.is_empty() {
            let error = CommandError::user("ssh has not recorded the host's key");
            return Err(error.with_hint("specify the key with --host-key"));
        }

        let inspection = login.inspect().await.map_err(|error| {
            explain(&error).with_hint("the login must be root, or have sudo without a password")
        })?;
        if inspection.is_installed {
            let error =
                CommandError::user("raptor is installed there, so it cannot be a spare host");
            return Err(error.with_hint(
                "remove it with `raptor destroy NODE`, or with `raptor clean` on that host",
            ));
        }
        let volumes = inspection.leftover_volumes;
        if !volumes.is_empty() && accepts_volumes(session, name, &volumes).await? {
            login.accept_volumes(&volumes).await.map_err(|error| explain(&error))?;
        }

        // A thief may know the pool's earlier keys.
        let earlier_keys = Vec::from_iter(comment_of(key).map(str::to_owned));
        login
            .update_authorized_keys(Some(key), &earlier_keys)
            .await
            .map_err(|error| explain(&error))?;
        host.quarantined = false;
    }

    trust::trust_own_settings(
        session,
        host.identity_file.as_deref().map(trust::ssh_key_pseudo_setting).as_slice(),
    );
    let written = pool
        .write_config(
            &format!("added the spare host {name}"),
            vec![(host_config_path(name), Some(json!(host)))],
        )
        .await;
    written.map_err(|error| {
        error.with_hint("the host already accepts the pool's key; run the command again")
    })
}

async fn accepts_volumes(
    session: &Session,
    name: &str,
    volumes: &[String],
) -> Result<bool, CommandError> {
    session.alert(&format!(
        "warning: {name} has volumes, which apps of this cluster could read and change: {}",
        printable(&volumes.join(", "))
    ));
    if !session.yes && !session.ui.can_confirm() {
        return Ok(false);
    }
    ask_yes_no(session, &format!("use {name} anyway")).await
}

fn explain(error: &PoolError) -> CommandError {
    let PoolError::Ssh(failure) = error else {
        return CommandError::remote(format_error_chain(error));
    };
    let hint = if matches!(failure.cause, SshCause::HostKeyNotRecorded) {
        "if you have reinstalled the host, specify its new key with --host-key".to_owned()
    } else if error.implied_host_state() == SpareState::Unreachable {
        format!("{}; to add a host that does not exist yet, use --host-key", failure.hint())
    } else {
        failure.hint()
    };
    CommandError::remote(format_error_chain(&failure.cause)).with_hint(hint)
}

/// Has the members log in to the added hosts, and notes any obstacle in `results`. A host that this
/// command reaches may still be unreachable for the members.
async fn check_from_members(
    session: &Session,
    pool: &Pool<'_>,
    results: &mut [MachineResult],
) -> Result<(), CommandError> {
    let added: Vec<_> = results.iter_mut().filter(|result| result.error.is_none()).collect();
    let names = added.iter().map(|result| result.machine.clone()).collect();
    let reports = pool.visit_hosts(names, VisitPurpose::Check).await?;

    for result in added {
        session.remark(&format!("{}: {}", result.machine, result.step));
        let obstacle = match reports.get(&result.machine) {
            Some(report) if matches!(report.state, SpareState::Free | SpareState::Claimed) => {
                continue;
            }
            Some(report) => report.detail.as_str(),
            None => NOT_VISITED,
        };
        result.details.push(format!("no member can add it to the cluster right now: {obstacle}"));
    }
    Ok(())
}
