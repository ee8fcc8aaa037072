//! Takes a member out of the cluster, and leaves its machine alone.

use raptor_api::SshInfo;
use raptor_api::request::{Evict, EvictSelf, GetSshInfo};
use raptor_api::snapshots::PlanEvacuation;
use raptor_machines::fence_notice::FenceNotice;
use raptor_model::{EventKind, Member, Name};
use raptor_planner::fields;
use raptor_planner::services::evacuation::OrphanedApp;

use crate::connect::agent::{self, Connection};
use crate::error::CommandError;
use crate::interrupt::interrupt_channel;
use crate::journal::{self, AuditEvent};
use crate::machines::disk_checks::DiskChecks;
use crate::machines::evacuation::Evacuation;
use crate::machines::fencing::UnreachableHost;
use crate::session::Session;

/// A prepared eviction of one member.
pub struct Eviction {
    member: SshInfo,
    members: Vec<Member>,
    /// The plan for the member's data.
    pub evacuation: Evacuation,
}

impl Eviction {
    /// Prepares to evict `node`, which is a name, an id or a unique prefix of an id. `force`
    /// accepts that data is lost.
    ///
    /// # Errors
    ///
    /// Fails if the member is unknown or the last one, or if the cluster cannot plan the
    /// evacuation.
    pub async fn prepare(
        session: &Session,
        connection: &Connection,
        node: &str,
        force: bool,
    ) -> Result<Self, CommandError> {
        let member = connection.client.call(&GetSshInfo { node: node.to_owned() }).await?;
        let members = connection.client.members().await?;
        if members.len() == 1 {
            return Err(CommandError::user(format!("{node} is the last member of the cluster"))
                .with_hint("run `raptor destroy --all` to destroy the cluster"));
        }

        for guest in members.iter().filter(|other| other.inside.as_ref() == Some(&member.name)) {
            session.note(&format!(
                "warning: {0} runs inside {1}, and stays a member with its data; to remove it too, run \
                 `raptor destroy {0}` first",
                guest.name, member.name
            ));
        }

        let leaving = [(member.node, member.name.clone())].into();
        let request = PlanEvacuation { leaving, ..PlanEvacuation::default() };
        // An eviction leaves the machine's disk alone.
        let disks = DiskChecks::default();
        let evacuation =
            Evacuation::plan(session, &connection.client, request, disks, force).await?;
        Ok(Self { member, members, evacuation })
    }

    /// Returns the name of the member to evict.
    pub fn member_name(&self) -> &Name {
        &self.member.name
    }

    /// Formats the plan, as `--dry-run` and the web UI show it.
    pub fn lines(&self, cluster: &Name) -> Vec<String> {
        let mut lines = self.evacuation.lines();
        lines.push(format!("evict {} from {cluster}", self.member_name()));
        lines
    }

    /// Returns the confirmation prompt that the command and the web UI show before
    /// [`Self::perform`].
    pub fn confirmation_prompt(&self, cluster: &Name) -> String {
        self.evacuation.extend_prompt(format!("evict {} from {cluster}", self.member_name()))
    }

    /// Moves the member's data away, and evicts it. Returns the volumes that the operator must
    /// recover.
    ///
    /// # Errors
    /// Fails if the evacuation fails, or if the agent rejects the eviction.
    pub async fn perform(
        &self,
        session: &Session,
        connection: &Connection,
    ) -> Result<Vec<OrphanedApp>, CommandError> {
        let Self { member, members, evacuation } = self;
        // Prefer another member, because an agent that evicts itself exits soon: maybe before the
        // others have the change, or in the middle of the next command.
        let other = if member.node == connection.status.node {
            agent::switch_to_other_member(session, connection).await
        } else {
            None
        };
        // The others reject the changes of an agent that was evicted, even if it does not know that
        // yet.
        let other = other.filter(|Connection { status, .. }| {
            let is_member = members.iter().any(|member| member.id == status.node);
            is_member && status.document_updates > 0 && !status.may_be_cut_off()
        });
        let connection = other.as_ref().unwrap_or(connection);
        let Connection { client, status, .. } = connection;
        // Ctrl-C drops this future, which cancels a move as well.
        let orphans =
            evacuation.clone().perform(session, client, &interrupt_channel().1).await?.orphans;

        let name = member.name.as_str();
        let event =
            |verb| vec![AuditEvent::new(EventKind::Machine, name, &format!("{verb} {name}"))];
        let request = Evict {
            node: member.node.to_string(),
            force: evacuation.is_forced(),
            destroys_machine: false,
        };
        if member.node == status.node {
            journal::record(session, client, event("started to evict")).await;
            client.call(&EvictSelf { force: request.force }).await?;
        } else {
            let mut old_host = None;
            if let Some(listed) = members.iter().find(|listed| listed.id == member.node) {
                old_host = UnreachableHost::of(session, connection, listed).await;
            }
            client.send_eviction(request).await?;
            journal::record(session, client, event("evicted")).await;

            if let Some(old_host) = old_host {
                let added_at =
                    client.field(&fields::member(member.node).added_at()).await.ok().flatten();
                let notice = added_at.map(|added_at| {
                    FenceNotice::of_eviction(status.cluster_id, member.node, added_at)
                });
                old_host.fence(session, notice).await;
            }
        }
        Ok(orphans)
    }
}

/// Returns the message for a finished eviction, which reminds the user that the machine still
/// exists.
pub fn evicted_text(node: &str) -> String {
    format!(
        "{node} is evicted: the other members reject it. Its machine still exists (and may cost money): \
         run `raptor destroy {node}` to remove it"
    )
}
