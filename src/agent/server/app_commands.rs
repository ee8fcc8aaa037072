//! Checks and performs the commands that change an app. The rules are in
//! [`raptor_planner::services::commands`].

use raptor_api::request::{CommandReceipt, PreviewCommand};
use raptor_api::{AgentError, WriteRequest};
use raptor_model::Purpose;
use raptor_planner::services::commands::{
    AppCommand, CommandContext, CommandRejection, CommandWrites, plan_writes,
};

use crate::node::workers::worker_rejection;
use crate::server::context::AgentContext;
use crate::server::routes::Routes;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.json(perform).json(preview)
}

async fn perform(agent: AgentContext, command: AppCommand) -> Result<CommandReceipt, AgentError> {
    let CommandWrites { pruning, note, changes, attempt } = plan(&agent, &command).await?;
    if !pruning.is_empty() {
        let note = format!("delete old revisions of {}", command.app);
        agent.cluster().write(WriteRequest { note, changes: pruning }).await?;
    }
    if !changes.is_empty() {
        agent.cluster().write(WriteRequest { note, changes }).await?;
    }
    Ok(CommandReceipt { attempt })
}

async fn preview(
    agent: AgentContext,
    PreviewCommand(command): PreviewCommand,
) -> Result<WriteRequest, AgentError> {
    let CommandWrites { note, changes, .. } = plan(&agent, &command).await?;
    Ok(WriteRequest { note, changes })
}

async fn plan(agent: &AgentContext, command: &AppCommand) -> Result<CommandWrites, AgentError> {
    let cluster = agent.cluster();
    let members = cluster.members().await?;
    let me = cluster.me();
    if members.iter().any(|member| member.id == me && !member.role.may(Purpose::ServeOperator)) {
        return Err(worker_rejection(&cluster.own_name()));
    }

    let document = cluster.document();
    let context = CommandContext {
        me,
        apps: &document.apps_with_removed,
        secrets: &document.secrets,
        machines: &document.machines,
        members: &members,
        former_port_rules: &document.former_port_rules,
    };
    plan_writes(command, context).map_err(|rejection| {
        let message = rejection.to_string();
        match rejection {
            CommandRejection::OtherApp { .. } | CommandRejection::Replicas(_) => {
                AgentError::Invalid(message)
            }
            CommandRejection::ForeignSecret { .. } | CommandRejection::SecretAccess(_) => {
                AgentError::Forbidden(message)
            }
            CommandRejection::UnknownMember(_) => AgentError::NotFound(message),
            CommandRejection::Removed { .. }
            | CommandRejection::UnknownRevision { .. }
            | CommandRejection::DataMoved { .. }
            | CommandRejection::Port(_) => AgentError::Conflict(message),
        }
    })
}
