//! The work on one machine of a plan, and its result.

use std::time::Duration;

use raptor_model::{
    JumpHosts, Labels, MachineAccess, MachineRecord, MachineRecords, Name, NodeId, Plan,
    PlanAction, RequestId, SshDestination, Timestamp,
};
use raptor_planner::machines::ADOPTED;

use crate::provision::Rollback;

/// A machine to create or to add.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::struct_excessive_bools)] // Each says one thing that holds or not, in any mixture.
pub struct MachineToAdd {
    pub request_id: RequestId,
    /// The machine's record in the document.
    pub record: MachineRecord,
    /// True if the user chose the name. Otherwise the machine takes the name of its host.
    pub is_named: bool,
    /// Whether the machine must be created or exists already.
    pub origin: MachineSource,
    /// True if the machine was already recorded in the document. A rollback must then leave the record alone.
    pub is_recorded: bool,
    /// True if its modules are installed.
    pub provision: bool,
    /// True if it joins the cluster.
    pub join: bool,
}

/// Where a machine comes from.
#[derive(Debug, Clone, PartialEq)]
pub enum MachineSource {
    /// The driver of its compute type creates it.
    Created,
    /// It exists already.
    ExistingHost {
        destination: SshDestination,
        /// The jump hosts to connect through.
        via: Option<JumpHosts>,
    },
}

impl MachineToAdd {
    /// The SSH host keys that the document lists for the machine.
    pub fn host_keys(&self) -> &[String] {
        match &self.record.access {
            Some(MachineAccess::Ssh { host_keys, .. }) => host_keys,
            _ => &[],
        }
    }

    /// The machine's name in progress messages.
    pub fn title(&self) -> String {
        match &self.origin {
            MachineSource::ExistingHost { destination, .. } if !self.is_named => {
                destination.to_string()
            }
            _ => self.record.name.to_string(),
        }
    }
}

/// Turns a plan into jobs: each `Create` together with the `Slave` step of the same request, and the
/// remaining `Slave` steps. `known` are the machines of the cluster; their recorded SSH host keys are
/// required.
pub fn machine_jobs(plan: &Plan, known: &MachineRecords, now: Timestamp) -> Vec<MachineToAdd> {
    let jobs = plan.steps.iter().filter_map(|step| machine_job(plan, &step.action, now));
    let mut jobs: Vec<MachineToAdd> = jobs.collect();
    for job in &mut jobs {
        let record = known.get(&job.request_id).and_then(|record| record.access.as_ref());
        if let (
            Some(MachineAccess::Ssh { host_keys, .. }),
            Some(MachineAccess::Ssh { host_keys: known, .. }),
        ) = (&mut job.record.access, record)
        {
            host_keys.clone_from(known);
        }
    }
    jobs
}

fn machine_job(plan: &Plan, action: &PlanAction, now: Timestamp) -> Option<MachineToAdd> {
    match action {
        PlanAction::Create { request_id, name, compute_type, server_type, labels, ttl_ms } => {
            let slaved = plan.steps.iter().find_map(|step| match step.action {
                PlanAction::Slave { request_id: of, provision, join, .. } if of == *request_id => {
                    Some((provision, join))
                }
                _ => None,
            });
            let (provision, join) = slaved.unwrap_or((false, false));
            let mut record = record(name, compute_type, server_type, labels, now, join);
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
            provision,
            join,
        } => {
            let called = name.clone().unwrap_or_else(|| Name::from_hostname(&destination.host));
            let mut record = record(&called, ADOPTED, server_type, labels, now, *join);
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

fn record(
    name: &Name,
    compute_type: &str,
    server_type: &str,
    labels: &Labels,
    now: Timestamp,
    join: bool,
) -> MachineRecord {
    let mut record = MachineRecord {
        name: name.clone(),
        compute_type: compute_type.to_owned(),
        server_type: server_type.to_owned(),
        labels: labels.clone(),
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

/// The result for one machine.
#[derive(Debug)]
pub struct MachineOutcome {
    /// Its name, or its SSH destination.
    pub machine: String,
    /// Id of its machine request, if there is one.
    pub request_id: Option<RequestId>,
    /// True if the machine existed before and was added.
    pub is_adopted: bool,
    /// Its node id, if it joined.
    pub node: Option<NodeId>,
    /// How to log in to it, if known.
    pub access: Option<MachineAccess>,
    /// The result in a word or two, such as `joined`, `repaired` or `destroyed`.
    pub summary: String,
    /// Warnings about a machine that succeeded.
    pub notes: Vec<String>,
    /// The failure, if any.
    pub failure: Option<MachineFailure>,
}

/// Why one machine failed, and what was rolled back.
#[derive(Debug)]
pub struct MachineFailure {
    /// The step and its causes.
    pub error: anyhow::Error,
    /// What was rolled back, and what was not.
    pub rollback: Rollback,
}

impl From<anyhow::Error> for MachineFailure {
    fn from(error: anyhow::Error) -> Self {
        Self { error, rollback: Rollback::default() }
    }
}

/// The step that Ctrl-C interrupts.
pub(super) const INTERRUPTED: &str = "interrupted";
