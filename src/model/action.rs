//! Actions about machines and members, as plain data. A person requests them, and so does the fleet
//! controller.
//!
//! The planner returns them, `--dry-run` prints them, and the executor runs them without any further choice.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::identity::NodeId;
use crate::label::Labels;
use crate::machine::RequestId;
use crate::member::Role;
use crate::name::Name;
use crate::ssh::{JumpHosts, SshDestination};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum PlanAction {
    /// Create a cluster on the first machine of the plan.
    Found {
        cluster: Name,
    },
    Create {
        request_id: RequestId,
        name: Name,
        compute_type: String,
        server_type: String,
        labels: Labels,
        /// Lifetime in milliseconds; none keeps it until somebody destroys it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
    },
    /// Set up an existing machine: provision it, install the agent, let it join.
    Slave {
        request_id: RequestId,
        /// Its name; none keeps its host name.
        name: Option<Name>,
        /// Its address, for a machine that raptor did not create.
        destination: Option<SshDestination>,
        #[serde(default)]
        via: Option<JumpHosts>,
        server_type: String,
        #[serde(default)]
        labels: Labels,
        #[serde(default)]
        role: Role,
        provision: bool,
        join: bool,
    },
    /// Add a rule for at least `min` machines.
    Keep {
        rule: String,
        min: u32,
        compute_type: String,
        /// Milliseconds after which the rule and its machines end.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
    },
    Evict {
        node: NodeId,
        name: Name,
    },
    /// Remove a machine's record from the document; the machine stays.
    Forget {
        request_id: RequestId,
        name: Name,
        /// True if raptor is uninstalled from it first.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        uninstalls: bool,
    },
    Destroy {
        request_id: RequestId,
        name: Name,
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
                let joins = if role.is_worker() { "join as a worker" } else { "join" };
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

/// A list of actions in the order in which they start, each with its reason.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Plan {
    pub steps: Vec<PlanStep>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanStep {
    #[serde(flatten)]
    pub action: PlanAction,
    pub reason: String,
}

impl Plan {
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
