//! Describes one machine that a batch adds, and what has become of it.

use std::time::Duration;

use raptor_model::{
    JumpHosts, Labels, MachineAccess, MachineRecord, MachineRecords, Name, NodeId, Plan,
    PlanAction, RequestId, Role, SshDestination, Timestamp,
};
use raptor_planner::machines::ADOPTED_COMPUTE_TYPE;

use crate::provision::Rollback;

/// One job of a batch: a machine to create or to add, and what to do with it.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::struct_excessive_bools)] // The flags are independent of each other.
pub struct MachineToAdd {
    /// The key of the machine's record in the document.
    pub request_id: RequestId,
    /// The record for the document. The machine's node id and address are filled in when it joins.
    pub record: MachineRecord,
    /// Whether the user chose the machine's name. Otherwise the machine is named after its
    /// hostname.
    pub is_named: bool,
    /// Whether the machine must be created or already exists.
    pub origin: MachineSource,
    /// Whether the document had the machine's record before this job. A rollback must then leave
    /// the record and the machine alone.
    pub is_recorded: bool,
    /// Whether to apply the modules of the machine's server type.
    pub provision: bool,
    /// Whether to install the agent and make the machine a member.
    pub join: bool,
}

/// Where a machine that is added to the cluster comes from.
#[derive(Debug, Clone, PartialEq)]
pub enum MachineSource {
    /// The driver of the machine's compute type creates it.
    Created,
    /// The machine already exists, and is reached through SSH.
    ExistingHost {
        /// The SSH login, as the user gave it.
        destination: SshDestination,
        /// The jump hosts, or `None` for a direct connection.
        via: Option<JumpHosts>,
    },
}

impl MachineToAdd {
    /// Returns the SSH host keys in the machine's record. The list is empty if none are known yet.
    pub fn host_keys(&self) -> &[String] {
        match &self.record.access {
            Some(MachineAccess::Ssh { host_keys, .. }) => host_keys,
            _ => &[],
        }
    }

    /// Returns what to call the machine in progress messages: its name, or its SSH destination if
    /// the user gave no name.
    pub fn title(&self) -> String {
        match &self.origin {
            MachineSource::ExistingHost { destination, .. } if !self.is_named => {
                destination.to_string()
            }
            _ => self.record.name.to_string(),
        }
    }
}

/// Converts the `Create` and `Slave` steps of a plan into jobs. The two steps of one request become
/// one job.
///
/// `known` holds the cluster's machine records. A job for a recorded machine takes over its
/// identity file, and accepts only its recorded SSH host keys.
pub fn machine_jobs(plan: &Plan, known: &MachineRecords, now: Timestamp) -> Vec<MachineToAdd> {
    let jobs = plan.steps.iter().filter_map(|step| machine_job(plan, &step.action, now));
    let mut jobs: Vec<MachineToAdd> = jobs.collect();

    for job in &mut jobs {
        let record = known.get(&job.request_id).and_then(|record| record.access.as_ref());
        if let (
            Some(MachineAccess::Ssh { host_keys, identity_file, .. }),
            Some(MachineAccess::Ssh { host_keys: known, identity_file: used, .. }),
        ) = (&mut job.record.access, record)
        {
            host_keys.clone_from(known);
            identity_file.clone_from(used);
        }
    }
    jobs
}

/// Returns the job for one step of `plan`, or `None` if the step needs no job of its own.
fn machine_job(plan: &Plan, action: &PlanAction, now: Timestamp) -> Option<MachineToAdd> {
    match action {
        PlanAction::Create { request_id, name, compute_type, server_type, labels, ttl_ms } => {
            let slave_step = plan.steps.iter().find_map(|step| match step.action {
                PlanAction::Slave { request_id: of, role, provision, join, .. }
                    if of == *request_id =>
                {
                    Some((role, provision, join))
                }
                _ => None,
            });
            let (role, provision, join) = slave_step.unwrap_or_default();
            let mut record = record(name, compute_type, server_type, labels, role, now, join);
            record.lifecycle.expires_at = ttl_ms.map(|ttl| now.after(Duration::from_millis(ttl)));
            let origin = MachineSource::Created;
            Some(MachineToAdd {
                request_id: *request_id,
                record,
                is_named: true,
                origin,
                is_recorded: false,
                provision,
                join,
            })
        }
        PlanAction::Slave {
            request_id,
            name,
            destination: Some(destination),
            via,
            server_type,
            labels,
            role,
            provision,
            join,
        } => {
            let machine_name =
                name.clone().unwrap_or_else(|| Name::from_hostname(&destination.host));
            let mut record =
                record(&machine_name, ADOPTED_COMPUTE_TYPE, server_type, labels, *role, now, *join);
            record.access = Some(MachineAccess::Ssh {
                destination: destination.clone(),
                via: via.clone(),
                identity_file: None,
                host_keys: Vec::new(),
            });
            Some(MachineToAdd {
                request_id: *request_id,
                record,
                is_named: name.is_some(),
                origin: MachineSource::ExistingHost {
                    destination: destination.clone(),
                    via: via.clone(),
                },
                is_recorded: false,
                provision: *provision,
                join: *join,
            })
        }
        _ => None,
    }
}

/// Returns the record of a machine that is requested at `now` and has no address or node id yet.
pub(super) fn record(
    name: &Name,
    compute_type: &str,
    server_type: &str,
    labels: &Labels,
    role: Role,
    now: Timestamp,
    join: bool,
) -> MachineRecord {
    let mut record = MachineRecord {
        name: name.clone(),
        compute_type: compute_type.to_owned(),
        server_type: server_type.to_owned(),
        labels: labels.clone(),
        role,
        created_at: now,
        machine: None,
        access: None,
        node: None,
        lifecycle: raptor_model::Lifecycle::default(),
        rest: serde_json::Map::default(),
    };
    if !join {
        record.set_meant_to_join(false);
    }
    record
}

/// The result of adding or removing one machine.
#[derive(Debug)]
pub struct MachineOutcome {
    /// The machine's name, or its SSH destination if the name is unknown.
    pub machine: String,
    /// The key of the machine's record. `None` for a removed member that no driver had to destroy.
    pub request_id: Option<RequestId>,
    /// Whether a user added the machine, as opposed to a driver creating it.
    pub is_adopted: bool,
    /// The machine's id as a member, or `None` if it has no key.
    pub node: Option<NodeId>,
    /// The role with which the machine was to join. Always [`Role::Full`] for a removal.
    pub role: Role,
    /// How to reach the machine. `None` if it never got an address, and for a removal.
    pub access: Option<MachineAccess>,
    /// The result in a word or two, such as `joined`, `repaired` or `destroyed`.
    pub summary: String,
    /// Warnings for the user that did not make the work on the machine fail.
    pub notes: Vec<String>,
    /// Why the work failed, or `None` if it succeeded.
    pub failure: Option<MachineFailure>,
}

/// The failure of one machine, and the result of rolling it back.
#[derive(Debug)]
pub struct MachineFailure {
    /// The error, whose outermost context names the step that failed.
    pub error: anyhow::Error,
    /// What was undone after the failure, and what was left behind.
    pub rollback: Rollback,
}

impl From<anyhow::Error> for MachineFailure {
    fn from(error: anyhow::Error) -> Self {
        Self { error, rollback: Rollback::default() }
    }
}

/// The step name of errors that Ctrl-C has caused.
pub(crate) const INTERRUPTED: &str = "interrupted";
