//! Plans the eviction of a stolen member, and confirms it with the user. [`super::theft`] does the work.

use std::time::Duration;

use raptor_model::Name;
use serde::Serialize;

use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::connect::reconnect_members::warn_if_cut_off;
use crate::error::CommandError;
use crate::machines::evacuation::current_orphans;
use crate::recovery::theft::review::Finding;
use crate::recovery::theft::{LockedOut, Lockout};
use crate::session::Session;
use crate::volumes::with_lost_data;

#[derive(Debug, Serialize)]
pub struct LockoutPlan {
    pub cluster: Name,
    pub evict: Name,
    /// What it wrote, and whom it admitted.
    pub findings: Vec<Finding>,
    /// The data of services on that member.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<String>,
    #[serde(skip)]
    pub is_worker: bool,
    /// True if the member has already been evicted as stolen.
    #[serde(skip)]
    pub is_repeated: bool,
    pub acknowledge: bool,
}

impl LockoutPlan {
    pub fn lines(&self) -> Vec<String> {
        let keys = if self.is_worker {
            "the certificates that it has"
        } else {
            "raptor's keys and certificates"
        };
        let first = if self.acknowledge {
            format!("acknowledge the listed changes of {}, which stay in effect", self.evict)
        } else if self.is_repeated {
            format!("finish locking out {}, and replace {keys} if that is still needed", self.evict)
        } else {
            let eviction =
                format!("evict {} from {} as stolen, and replace {keys}", self.evict, self.cluster);
            with_lost_data(eviction, &self.data)
        };
        let offers = self.findings.iter().map(|finding| format!("  {}", finding.describe()));
        std::iter::once(first).chain(offers).collect()
    }
}

/// Plans to lock out the member `node`. What it wrote more than `since` ago counts as the owner's work.
///
/// # Errors
///
/// Fails if the member is unknown, or if no other member responds.
pub async fn lock_out<'g>(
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
        data: lockout.data(),
        is_worker: lockout.member.role.is_worker(),
        is_repeated: lockout.member.stolen,
        acknowledge,
    };
    let lines = plan.lines();
    Ok(PlannedChange::new(plan, async move {
        warn_if_cut_off(session, lockout.connection());
        for offer in &lines[1..] {
            session.remark(offer);
        }
        if lockout.has_done_owners_work() && !acknowledge && lines.len() > 1 {
            session.note(
                "this member founded the cluster or admitted the member that this command uses, so --yes keeps \
                 added machines and trusted settings; with `--since TIME`, it removes those added after the theft",
            );
        }
        confirm(session, &lines[0]).await?;
        let client = lockout.connection().client.clone();
        let locked_out = Box::pin(lockout.perform()).await?;
        // The report must not be lost over a hint that `raptor status` gives as well.
        for orphan in current_orphans(&client).await.iter().flatten() {
            session.note(&orphan.to_string());
        }
        Ok(locked_out)
    }))
}
