//! Plans that add or remove machines and members. Both users and the fleet controller request them.
//!
//! The planner returns a plan, `--dry-run` prints it, and the executor runs it without making
//! further choices.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::identity::NodeId;
use crate::label::Labels;
use crate::machine::RequestId;
use crate::member::Role;
use crate::name::Name;
use crate::ssh::{JumpHosts, SshDestination};

/// One operation on a machine, a member or a scaling rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum PlanAction {
    /// Create a cluster on the first machine of the plan.
    Found {
        /// The name of the new cluster.
        cluster: Name,
    },
    /// Create a machine with a compute type.
    Create {
        /// The id that the machine carries as a label.
        request_id: RequestId,
        /// The name of the new machine.
        name: Name,
        /// The compute type that creates the machine, such as `docker`.
        compute_type: String,
        /// The server type (list of modules) that the machine is provisioned with.
        server_type: String,
        /// The labels of the new machine.
        labels: Labels,
        /// The machine's lifetime in milliseconds. With `None`, the machine stays until it is
        /// destroyed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
    },
    /// Add an existing machine to the cluster: provision it, install the agent, and let it join.
    Slave {
        /// The key of the machine's record in the document.
        request_id: RequestId,
        /// The name to give the machine. With `None`, the machine keeps its host name.
        name: Option<Name>,
        /// The SSH address of a machine that raptor did not create.
        destination: Option<SshDestination>,
        /// The SSH jump hosts through which the machine is reached.
        #[serde(default)]
        via: Option<JumpHosts>,
        /// The server type (list of modules) that the machine is provisioned with.
        server_type: String,
        /// The labels to give the machine.
        #[serde(default)]
        labels: Labels,
        /// Whether the machine joins as a full member or as a worker.
        #[serde(default)]
        role: Role,
        /// Whether to provision the machine.
        provision: bool,
        /// Whether the machine joins the cluster.
        join: bool,
    },
    /// Add a scaling rule that keeps at least `min` machines running.
    Keep {
        /// The name of the new rule.
        rule: String,
        /// The minimum number of machines.
        min: u32,
        /// The compute type with which the rule creates machines.
        compute_type: String,
        /// The milliseconds after which the rule and its machines expire. `None` means never.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
    },
    /// Remove a member from the cluster, without destroying its machine.
    Evict {
        /// The id of the member to evict.
        node: NodeId,
        /// The name of the member to evict.
        name: Name,
    },
    /// Remove a machine's record from the document, without destroying the machine.
    Forget {
        /// The key of the machine's record in the document.
        request_id: RequestId,
        /// The name of the machine to forget.
        name: Name,
        /// Whether raptor is uninstalled from the machine first.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        uninstalls: bool,
    },
    /// Destroy a machine through its compute type.
    Destroy {
        /// The key of the machine's record in the document.
        request_id: RequestId,
        /// The name of the machine to destroy.
        name: Name,
        /// The compute type that created the machine.
        compute_type: String,
    },
}

impl fmt::Display for PlanAction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Found { cluster } => write!(formatter, "create cluster {cluster}"),
            Self::Create { name, compute_type, server_type, ttl_ms, .. } => {
                write!(formatter, "create machine {name} on {compute_type} as {server_type}")?;
                match ttl_ms {
                    Some(ttl) => write!(formatter, " for {} s", ttl.div_ceil(1_000)),
                    None => Ok(()),
                }
            }
            Self::Slave { name, destination, via, server_type, role, provision, join, .. } => {
                let joins = if *role == Role::Worker { "join as a worker" } else { "join" };
                let mut machine = match (name, destination) {
                    (Some(name), Some(destination)) => format!("{destination} as {name}"),
                    (Some(name), None) => name.to_string(),
                    (None, Some(destination)) => destination.to_string(),
                    (None, None) => "a machine".to_owned(),
                };
                if let Some(via) = via {
                    machine = format!("{machine} through {via}");
                }
                match (provision, join) {
                    (true, true) => {
                        write!(formatter, "slave {machine}: provision {server_type}, {joins}")
                    }
                    (true, false) => write!(formatter, "slave {machine}: provision {server_type}"),
                    (false, true) => write!(formatter, "slave {machine}: {joins}"),
                    (false, false) => write!(formatter, "slave {machine}: check the login"),
                }
            }
            Self::Forget { name, uninstalls: true, .. } => {
                write!(formatter, "uninstall raptor from {name}")
            }
            Self::Keep { rule, min, compute_type, ttl_ms } => {
                let end = ttl_ms.map(|ttl| format!(" for {} s", ttl.div_ceil(1_000)));
                let end = end.unwrap_or_default();
                write!(
                    formatter,
                    "add rule {rule}: keep {min} machines{end}, new ones on {compute_type}"
                )
            }
            Self::Forget { name, .. } => write!(formatter, "forget machine {name}"),
            Self::Evict { name, .. } => write!(formatter, "evict {name}"),
            Self::Destroy { name, compute_type, .. } => {
                write!(formatter, "destroy {name} on {compute_type}")
            }
        }
    }
}

/// A list of actions on machines, each with its reason.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Plan {
    /// The steps, in the order in which they start.
    pub steps: Vec<PlanStep>,
}

/// One action of a [`Plan`], with the reason for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanStep {
    /// The operation to perform.
    #[serde(flatten)]
    pub action: PlanAction,
    /// An explanation for the user of why the action is needed.
    pub reason: String,
}

impl Plan {
    /// Appends `action` as the last step.
    pub fn push(&mut self, action: PlanAction, reason: impl Into<String>) {
        self.steps.push(PlanStep { action, reason: reason.into() });
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for step in &self.steps {
            writeln!(formatter, "{} ({})", step.action, step.reason)?;
        }
        Ok(())
    }
}
