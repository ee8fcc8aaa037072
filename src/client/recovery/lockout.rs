//! Plans the eviction of a stolen member, and confirms it with the user. [`super::theft`] does the
//! work.

use std::time::Duration;

use raptor_model::{Name, Purpose};
use serde::Serialize;

use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::connect::reconnect_members::warn_if_cut_off;
use crate::error::CommandError;
use crate::machines::evacuation::orphaned_volumes;
use crate::recovery::theft::review::Finding;
use crate::recovery::theft::{LockedOut, Lockout};
use crate::session::Session;
use crate::volumes::add_data_loss_to_prompt;

/// The plan for evicting a stolen member with `raptor evict --stolen`.
#[derive(Debug, Serialize)]
pub struct LockoutPlan {
    /// The name of the cluster.
    pub cluster: Name,
    /// The name of the stolen member.
    pub evict: Name,
    /// The records that the stolen member wrote, including the members that it admitted.
    pub findings: Vec<Finding>,
    /// Descriptions of the service data that is stored on the stolen member.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<String>,
    /// Whether the stolen member has the cluster's keys. A worker has only certificates.
    #[serde(skip)]
    pub has_cluster_keys: bool,
    /// Whether the member has already been evicted as stolen.
    #[serde(skip)]
    pub is_repeated: bool,
    /// Whether the operator accepts the listed writes instead of removing them.
    pub acknowledge: bool,
}

impl LockoutPlan {
    /// Describes the plan for the user: the main action, followed by one indented line for each
    /// finding.
    pub fn lines(&self) -> Vec<String> {
        let keys = if self.has_cluster_keys {
            "raptor's keys and certificates"
        } else {
            "the certificates that it has"
        };
        let first = if self.acknowledge {
            format!("acknowledge the listed changes of {}, which stay in effect", self.evict)
        } else if self.is_repeated {
            format!("finish locking out {}, and replace {keys} if that is still needed", self.evict)
        } else {
            let eviction =
                format!("evict {} from {} as stolen, and replace {keys}", self.evict, self.cluster);
            add_data_loss_to_prompt(eviction, &self.data)
        };
        let findings = self.findings.iter().map(|finding| format!("  {}", finding.describe()));
        std::iter::once(first).chain(findings).collect()
    }
}

/// Plans to lock out the stolen member `node`. If `since` is given, the member's writes from longer
/// ago count as those of its rightful owner.
///
/// # Errors
///
/// Fails if the member is unknown, or if no other member responds.
pub async fn plan_lockout<'g>(
    session: &'g Session,
    node: &str,
    since: Option<Duration>,
    acknowledge: bool,
) -> Result<PlannedChange<'g, LockoutPlan, LockedOut>, CommandError> {
    let lockout = Lockout::prepare(session, node, since, acknowledge).await?;
    let plan = LockoutPlan {
        cluster: lockout.connection().status.cluster.clone(),
        evict: lockout.member.name.clone(),
        findings: lockout.findings(),
        data: lockout.describe_stolen_data(),
        has_cluster_keys: lockout.member.role.may(Purpose::HoldClusterKeys),
        is_repeated: lockout.member.stolen,
        acknowledge,
    };

    let lines = plan.lines();
    Ok(PlannedChange::new(plan, async move {
        warn_if_cut_off(session, lockout.connection());
        for finding in &lines[1..] {
            session.remark(finding);
        }
        if lockout.has_legitimate_writes() && !acknowledge && lines.len() > 1 {
            session.note(
                "this member founded the cluster or admitted the member that this command uses, so --yes keeps \
                 added machines and trusted settings; with `--since TIME`, it removes those added after the theft",
            );
        }
        confirm(session, &lines[0]).await?;

        let client = lockout.connection().client.clone();
        let locked_out = Box::pin(lockout.perform()).await?;
        // Ignore a failure here. It must not lose the report, and `raptor status` lists the orphans
        // too.
        for orphan in orphaned_volumes(&client).await.iter().flatten() {
            session.note(&orphan.to_string());
        }
        Ok(locked_out)
    }))
}
