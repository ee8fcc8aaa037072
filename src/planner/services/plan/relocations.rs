//! Decides when the move of a service without data is over.
//!
//! `service move` only records the destination, and the coordinator removes that record. So a
//! command that is killed cannot leave the service pinned to one member.

use std::collections::BTreeMap;

use raptor_model::{Name, NodeId, ServiceName};

use crate::services::plan::placement::{MemberViews, Placer};
use crate::services::plan::view::{AppView, FetchState, TaskView};

/// The result of a `service move` of a service without data, which ends its entry in
/// [`AppView::moves`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveOutcome {
    /// All replicas serve on the destination.
    Arrived,
    /// The destination cannot run all replicas, so the move is given up.
    Abandoned {
        /// An explanation for the user.
        reason: String,
    },
}

/// Returns the outcome of each move that has finished or cannot succeed, by service name.
pub(super) fn finished_move_outcomes(
    view: &AppView,
    members: &MemberViews,
) -> BTreeMap<ServiceName, MoveOutcome> {
    let mut ended = BTreeMap::new();
    for (service, destination) in &view.moves {
        let outcome = match has_arrived(view, members, service, *destination) {
            Ok(false) => continue,
            Ok(true) => MoveOutcome::Arrived,
            Err(obstacle) => MoveOutcome::Abandoned { reason: obstacle.to_string() },
        };
        ended.insert(service.clone(), outcome);
    }
    ended
}

/// The reason why a service will never arrive at its destination.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("the service has been removed")]
    ServiceRemoved,
    #[error("global services and jobs cannot move")]
    Immovable,
    #[error("the destination has left the cluster")]
    DestinationLeft,
    #[error("{0} is unreachable")]
    Unreachable(Name),
    #[error("its task does not become ready on {name}: {problem}")]
    NotReady { name: Name, problem: String },
    #[error("{name} cannot prepare its task: {reason}")]
    FetchFailed { name: Name, reason: String },
    #[error("{name} {lack}")]
    NoDocker { name: Name, lack: String },
    #[error("{0} is drained, or the service's placement, ports or memory do not fit there")]
    DoesNotFit(Name),
}

fn has_arrived(
    view: &AppView,
    members: &MemberViews,
    service: &ServiceName,
    destination: NodeId,
) -> Result<bool, Obstacle> {
    let target = view.service(service).ok_or(Obstacle::ServiceRemoved)?;
    if target.is_global || target.job.is_some() {
        return Err(Obstacle::Immovable);
    }

    let member = members.get(&destination).ok_or(Obstacle::DestinationLeft)?;
    let name = member.name.clone();
    if !member.is_alive {
        return Err(Obstacle::Unreachable(name));
    }
    if member.is_suspect {
        return Ok(false);
    }

    let (there, elsewhere): (Vec<&TaskView>, Vec<&TaskView>) = view
        .tasks
        .iter()
        .filter(|task| task.service == *service && !task.is_draining_or_stopping())
        .partition(|task| task.node == destination);
    if let Some(task) = there.iter().find(|task| task.has_given_up(target)) {
        return Err(Obstacle::NotReady { name, problem: task.problem.clone() });
    }

    let mut placer = Placer::new(view, members);
    for slot in (1..=target.replicas).filter(|slot| there.iter().all(|task| task.slot != *slot)) {
        if let Some(FetchState::Failed { reason }) = view.fetch_state(service, slot, destination) {
            return Err(Obstacle::FetchFailed { name, reason: reason.clone() });
        }
        if let Some(lack) = member.lack_of_docker(target) {
            return Err(Obstacle::NoDocker { name, lack });
        }
        if placer.place(service, slot, target, &[]) != Ok(destination) {
            return Err(Obstacle::DoesNotFit(name));
        }
    }

    let serving = there.iter().filter(|task| task.is_serving()).count();
    Ok(elsewhere.is_empty() && serving >= target.replicas as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::plan::placement::testing::{members, node};
    use crate::services::plan::tests::{ready, starting, target, update};
    use crate::services::plan::view::ServiceTarget;
    use crate::services::plan::{Step, plan};

    #[test]
    fn member_that_returns_with_an_old_task_does_not_undo_a_move() {
        let moved = ServiceTarget { moved_to: Some(node(2)), ..target(1, "1") };
        let tasks = vec![ready(1, "1"), TaskView { node: node(2), ..ready(1, "1") }];
        let view = update(moved.clone(), moved, tasks);

        let plan = plan(&view, &members(2));

        let ordered: Vec<NodeId> = plan.steps.iter().filter_map(Step::node).collect();
        assert_eq!(ordered, [node(1)]);
    }

    #[test]
    fn move_that_cannot_succeed_is_abandoned_and_stops_no_working_task() {
        let obstacles: [fn(&mut AppView, &mut MemberViews); 5] = [
            |_, members| drop(members.remove(&node(2))),
            |_, members| members.get_mut(&node(2)).unwrap().is_alive = false,
            |_, members| members.get_mut(&node(2)).unwrap().is_drained = true,
            |_, members| members.get_mut(&node(2)).unwrap().rejects_tasks = true,
            |view, _| view.tasks.push(TaskView { node: node(2), restarts: 5, ..starting(1, "1") }),
        ];
        for (index, add_obstacle) in obstacles.into_iter().enumerate() {
            let mut view = update(target(1, "1"), target(1, "1"), vec![ready(1, "1")]);
            view.moves.insert("web".into(), node(2));
            let mut members = members(2);
            assert!(plan(&view, &members).ended_moves.is_empty());

            add_obstacle(&mut view, &mut members);
            let plan = plan(&view, &members);
            assert!(matches!(plan.ended_moves["web"], MoveOutcome::Abandoned { .. }), "{index}");
            assert!(
                !plan.steps.iter().filter_map(Step::node).any(|ordered| ordered == node(1)),
                "{index}"
            );
        }
    }

    #[test]
    fn move_to_an_unsupported_engine_is_given_up_with_the_reason() {
        let web = ServiceTarget { needs_docker: true, ..target(1, "1") };
        let mut view = update(web.clone(), web, vec![ready(1, "1")]);
        view.moves.insert("web".into(), node(2));
        let mut members = members(2);
        let destination = members.get_mut(&node(2)).unwrap();
        destination.has_docker = false;
        destination.docker_problem = Some("userns-remap is not supported".to_owned());

        let reason = "m2 has no usable Docker engine: userns-remap is not supported".to_owned();
        assert_eq!(
            finished_move_outcomes(&view, &members)["web"],
            MoveOutcome::Abandoned { reason }
        );
    }
}
