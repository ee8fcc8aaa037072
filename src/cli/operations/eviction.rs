//! Takes a member out of the cluster, and leaves its machine alone.

use raptor_api::SshInfo;
use raptor_api::deploy::records;
use raptor_api::request::GetSshInfo;
use raptor_machines::executor::machine_records::machines;
use raptor_model::{EventKind, Member, Name, NodeId};
use raptor_planner::services::volumes::data_by_member;

use crate::cli::connect::{Connection, agent};
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::journal::{self, AuditEvent};

pub struct Eviction {
    member: SshInfo,
    members: Vec<Member>,
}

impl Eviction {
    /// `node` is a name, an id, or a unique prefix of an id.
    pub async fn prepare(connection: &Connection, node: &str) -> Result<Self, CliError> {
        let member = connection.client.call(&GetSshInfo { node: node.to_owned() }).await?;
        let members = connection.client.members().await?;
        if members.len() == 1 {
            return Err(CliError::user(format!("{node} is the last member of the cluster"))
                .with_hint("`raptor destroy --all` destroys the cluster"));
        }
        Ok(Self { member, members })
    }

    pub fn name(&self) -> &Name {
        &self.member.name
    }

    pub fn node(&self) -> NodeId {
        self.member.node
    }

    /// The data of services that this member has, for people.
    pub async fn data(&self, connection: &Connection) -> Result<Vec<String>, CliError> {
        let document = connection.client.document().await?;
        let mut data = data_by_member(&records(&document), &machines(&document));
        Ok(data.remove(&self.member.node).into_iter().collect())
    }

    pub async fn perform(
        &self,
        globals: &GlobalOptions,
        connection: &Connection,
    ) -> Result<(), CliError> {
        let Self { member, members } = self;
        // An agent that evicts itself stops soon: maybe before the others have the change, or in the middle
        // of the next command.
        let other = if member.node == connection.status.node {
            agent::prefer_another(globals, connection).await
        } else {
            None
        };
        // The others refuse the changes of an agent that was evicted, even if it does not know that yet.
        let other = other.filter(|Connection { status, .. }| {
            let is_member = members.iter().any(|member| member.id == status.node);
            is_member && status.document_updates > 0 && !status.may_be_cut_off()
        });
        let Connection { client, status, .. } = other.as_ref().unwrap_or(connection);
        let name = member.name.as_str();
        let event =
            |verb| vec![AuditEvent::new(EventKind::Machine, name, &format!("{verb} {name}"))];
        if member.node == status.node {
            journal::record(client, event("started to evict")).await;
            client.evict(&member.node.to_string()).await?;
        } else {
            client.evict(&member.node.to_string()).await?;
            journal::record(client, event("evicted")).await;
        }
        Ok(())
    }
}

pub fn evicted_text(node: &str) -> String {
    format!(
        "{node} is evicted: the other members refuse it. Its machine still exists (and may cost money): \
         `raptor destroy {node}` removes it"
    )
}
