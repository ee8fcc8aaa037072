//! Moves a service to another member.

use raptor_api::request::GetSshInfo;
use raptor_api::snapshots::PlanMoves;
use raptor_api::{ApiClient, WriteRequest};
use raptor_model::sections::DRAINED_MEMBERS_SECTION;
use raptor_planner::fields;
use raptor_planner::services::commands::ServiceAction;
use raptor_planner::services::status::ServiceReport;

use crate::apps::change::{AppService, ServiceChanged, ServiceWrite, qualified_service_name};
use crate::apps::check_tasks_known;
use crate::apps::moves::DataMoves;
use crate::change::PlannedChange;
use crate::confirm::confirm_risks;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::session::Session;

/// A planned move of a service to another member.
pub enum Relocation<'a> {
    /// The service has volumes, which move with all services that share them.
    WithData(PlannedChange<'a, DataMoves, DataMoves>),
    /// The service has no data to move, so only its tasks are replaced.
    Tasks(PlannedChange<'a, WriteRequest, ServiceChanged>),
}

/// Plans to move the service `target` to the member `node`.
///
/// # Errors
///
/// Fails if the member is unknown or drained, if the service is a job or its state is unknown, or
/// if its data cannot move.
pub async fn plan<'a>(
    session: &'a Session,
    client: ApiClient,
    target: AppService<'_>,
    node: String,
    interrupt: Interrupt,
) -> Result<Relocation<'a>, CommandError> {
    let (app, service) = target;
    check_tasks_known(app)?;

    let member = client.call(&GetSshInfo { node }).await?;
    let name = qualified_service_name(target);
    if service.job.is_some() {
        return Err(CommandError::user(format!("{name} is a job, and jobs cannot be moved"))
            .with_hint("set `x-machines` in the Compose file to choose where the job runs next"));
    }

    let request = PlanMoves::Service {
        app: app.app.clone(),
        service: service.service.clone(),
        target: member.node,
    };
    let mut data = DataMoves::plan(&client, &request).await?;
    if let Some(reason) = data.staying.get(&name).or(data.staying.values().next()) {
        return Err(CommandError::user(format!("{name} cannot move to {}: {reason}", member.name)));
    }
    if !data.moves.is_empty() {
        if fields::drain(member.node).exists(&client.sections(&[DRAINED_MEMBERS_SECTION]).await?) {
            return Err(CommandError::user(format!(
                "{name} cannot move: {} is drained",
                member.name
            ))
            .with_hint(format!(
                "run `raptor drain {} --undo` to allow services on it again",
                member.name
            )));
        }
        let risks = data.risks();
        for risk in risks.iter().filter(|_| session.dry_run) {
            session.note(&risk.to_string());
        }
        return Ok(Relocation::WithData(PlannedChange::new(data.clone(), async move {
            confirm_risks(session, &risks).await?;
            for data_move in &mut data.moves {
                data_move.perform(session, &client, &interrupt).await?;
            }
            Ok(data)
        })));
    }

    let event = format!("moved {name} to {}", member.name);
    let is_done = move |report: &ServiceReport| {
        report.is_ready()
            && report.tasks.iter().all(|task| task.node.as_ref() == Some(&member.name))
    };
    let write =
        ServiceWrite::prepare(&client, target, ServiceAction::Move(member.node), &event, is_done)
            .await?;
    Ok(Relocation::Tasks(PlannedChange::new(write.request.clone(), async move {
        write.perform(session, &client, &interrupt).await
    })))
}
