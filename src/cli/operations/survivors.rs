//! Finds what is left of a cluster, before it is restored. It reads the compute types, machines and
//! members from the backup, and checks them in parallel.

mod hosts;
mod instances;
mod mesh_address;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use raptor_agent::secrets::Vault;
use raptor_machines::compute::Driver;
use raptor_machines::compute::local::supervisor;
use raptor_machines::config::Config;
use raptor_machines::executor::machine_records::machines;
use raptor_model::{Machine, MachineAccess, MachineRecord, MachineRecords, NodeId, RequestId};
use raptor_store::backup::Archive;
use raptor_store::document::{CONFIG, MEMBERS, MemberRecord};
use raptor_store::secrets::{AgeIdentity, Decryptor};
use raptor_sys::process::runs_with_argument;
use serde_json::Value;
use tokio::time::timeout;

use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::survivors::hosts::BackupLogin;
use crate::cli::operations::survivors::instances::{DriverAnswer, InstanceAnswer};
use crate::cli::{configuration, secret_decryption};

/// Time limit for a machine to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// Machines checked in parallel, and in total.
const CONCURRENT: usize = 64;
const ASKED_MAX: usize = 256;

/// What is left of a cluster.
#[derive(Default)]
pub struct Survivors {
    /// What was found, one sentence each.
    pub found: Vec<String>,
    /// What could not be checked, and why.
    pub unchecked: Vec<String>,
    /// The machines that a driver still lists, with that driver.
    pub machines: Vec<(Arc<dyn Driver>, Machine)>,
}

/// Result of checking one machine or member.
enum SurvivorCheck {
    /// It exists.
    Found(String),
    /// It is certainly gone.
    Gone,
    /// It cannot be checked from here.
    Unchecked(String),
}

/// Looks for everything that may be left of the cluster of `archive`. `key` opens the secrets that are
/// needed.
pub async fn look(globals: &GlobalOptions, archive: &Archive, key: &AgeIdentity) -> Survivors {
    let (document, cluster) = (&archive.content.document, archive.head.cluster_id);
    let mut survivors = Survivors::default();
    let config = configuration::loaded(globals, Some(document)).map(|loaded| loaded.config);
    let config = config.unwrap_or_else(|error| {
        let why = error.render(false);
        survivors.unchecked.push(format!("the compute types: {}", why.trim_end()));
        Config::default()
    });
    let vault = Arc::new(Vault::new(vec![Decryptor::Recovery(key.clone())]));
    vault.replace(Arc::new(secret_decryption::records(document)));
    let records = machines(document);
    let secrets = vault.source();
    let asked = instances::ask_all(globals, &config, &secrets, cluster).await;
    let login = BackupLogin::new(globals, &config, secrets, cluster);
    let is_open = |(request_id, record): &(&RequestId, &MachineRecord)| {
        !instances::is_listed(&asked, **request_id) && !instances::is_gone(&asked, record)
    };
    let open: Vec<_> = records.iter().filter(is_open).collect();
    let strangers = strangers(document, &records);
    let asking = open.iter().take(ASKED_MAX).map(|(request_id, record)| async {
        let trace = timeout(ANSWER_TIMEOUT, ask(login.as_ref(), **request_id, record)).await;
        trace.unwrap_or_else(|_| {
            SurvivorCheck::Unchecked(format!("{}: no answer in time", record.name))
        })
    });
    let machines = futures_util::stream::iter(asking).buffered(CONCURRENT).collect::<Vec<_>>();
    let asking = strangers.iter().take(ASKED_MAX).map(mesh_address::ask);
    let members = futures_util::stream::iter(asking).buffered(CONCURRENT).collect::<Vec<_>>();
    let (machines, members) = tokio::join!(machines, members);
    let left_out = open.len().saturating_sub(ASKED_MAX) + strangers.len().saturating_sub(ASKED_MAX);
    // Ignore errors of compute types that the backup does not mention.
    let is_named = |compute_type: &str| {
        document.pointer(&format!("/{CONFIG}/compute_types/{compute_type}")).is_some()
            || records.values().any(|record| record.compute_type == compute_type)
    };
    for DriverAnswer { compute_type, answer } in asked {
        match answer {
            Ok(answer) => survivors.take_listed(&compute_type, answer),
            Err(error) if is_named(&compute_type) => {
                survivors.unchecked.push(format!("{compute_type}: {error:#}"));
            }
            Err(_) => {}
        }
    }
    survivors.take(machines.into_iter().chain(members));
    if left_out > 0 {
        survivors.unchecked.push(format!("{left_out} more machines: too many to check"));
    }
    survivors
}

impl Survivors {
    fn take_listed(&mut self, compute_type: &str, answer: InstanceAnswer) {
        for machine in answer.machines {
            let state = if machine.running { "is running" } else { "is stopped" };
            let (name, id) = (&machine.name, &machine.id);
            self.found.push(format!("{name} {state} ({compute_type}, {id})"));
            self.machines.push((Arc::clone(&answer.driver), machine));
        }
    }

    fn take(&mut self, traces: impl Iterator<Item = SurvivorCheck>) {
        for trace in traces {
            match trace {
                SurvivorCheck::Found(what) => self.found.push(what),
                SurvivorCheck::Unchecked(why) => self.unchecked.push(why),
                SurvivorCheck::Gone => {}
            }
        }
    }
}

async fn ask(
    login: Result<&BackupLogin, &String>,
    request_id: RequestId,
    record: &MachineRecord,
) -> SurvivorCheck {
    let name = &record.name;
    match (&record.access, login) {
        (Some(MachineAccess::Local { home }), _) => {
            let scope =
                record.lifecycle.driver_scope.as_deref().and_then(|scope| scope.split_once(':'));
            ask_local(name.as_str(), home, scope.map(|(host, _)| host))
        }
        (Some(MachineAccess::Ssh { .. }), Ok(login)) => login.ask(request_id, record).await,
        (Some(MachineAccess::Ssh { .. }), Err(why)) => {
            SurvivorCheck::Unchecked(format!("{name}: {why}"))
        }
        // It was only requested, or its member is checked at its address.
        (None, _) => SurvivorCheck::Gone,
    }
}

/// Checks a `local` machine: a folder and processes on the computer `host`.
fn ask_local(name: &str, home: &Path, host: Option<&str>) -> SurvivorCheck {
    let here = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if let Some(host) = host.filter(|host| *host != here) {
        return SurvivorCheck::Unchecked(format!("{name}: it is a process on the computer {host}"));
    }
    let place = home.display();
    // Of another user's machines, only the processes are visible.
    if supervisor::is_running(home) || runs_with_argument(home) {
        return SurvivorCheck::Found(format!("{name} is running (local, {place})"));
    }
    match home.try_exists() {
        Ok(true) => SurvivorCheck::Found(format!("{name} is stopped (local, {place})")),
        Ok(false) => SurvivorCheck::Gone,
        Err(error) => SurvivorCheck::Unchecked(format!("{name}: {place}: {error}")),
    }
}

/// Members without a machine record that says how to reach them.
fn strangers(document: &Value, records: &MachineRecords) -> Vec<MemberRecord> {
    let reached = records.values().filter(|record| record.access.is_some());
    let reached: BTreeSet<NodeId> = reached.filter_map(|it| it.node).collect();
    let members = document.get(MEMBERS).and_then(Value::as_object);
    let admission = |(node, value): (&String, &Value)| -> Option<MemberRecord> {
        let node: NodeId = node.parse().ok()?;
        let admission: MemberRecord = serde_json::from_value(value.clone()).ok()?;
        (!admission.evicted && !reached.contains(&node)).then_some(admission)
    };
    members.into_iter().flatten().filter_map(admission).collect()
}
