//! The API's access to this agent's coordinator: its latest reports, and plans that are computed on
//! request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raptor_api::one_off::{PlaceRun, RunPlace};
use raptor_api::snapshots::PlanMoves;
use raptor_api::{AgentError, PlanRequest};
use raptor_model::{AppName, AppRecord, AppRecords, Attempt, JobTrigger, Status};
use raptor_planner::services::AppView;
use raptor_planner::services::host_directories::binding_owners;
use raptor_planner::services::plan::{
    MemberViews, MovePlan, MovePlanner, forecast_drain, members_with_load, place_one_off,
};
use raptor_planner::services::status::AppReports;
use raptor_store::secrets::Vault;
use raptor_sys::clock::wall_clock;
use tokio::sync::watch;

use crate::cluster::observations::FleetObservation;
use crate::scheduler::deploy_arrivals::DeployArrivals;
use crate::scheduler::membership::Membership;

/// The state of an app and of the members right after a deploy that has not happened.
pub(crate) struct AssumedDeploy {
    pub(crate) view: AppView,
    pub(crate) record: AppRecord,
    pub(crate) members: MemberViews,
}
use crate::tasks::known_app::KnownApp;

/// How long the coordinator delays planning moves after a member has become reachable, so that
/// the first report of that member can arrive.
const FIRST_REPORT_WAIT: Duration = Duration::from_secs(3);

/// The error message that users see while [`AppReports::is_outdated`] is true.
pub(crate) const OUTDATED_REPORTS_MESSAGE: &str =
    "the coordinator is waiting for another member; run `raptor doctor` to check the members";

/// Keeps a caller from acting on reports that no longer show the tasks.
///
/// # Errors
///
/// Fails if the coordinator has been waiting for a member for some seconds.
pub(crate) fn check_reports_current(reports: &AppReports) -> Result<(), AgentError> {
    if reports.is_outdated {
        return Err(AgentError::Unavailable(OUTDATED_REPORTS_MESSAGE.to_owned()));
    }
    Ok(())
}

/// The input of the last planning round: the view of each app, keyed by name, and the views of the
/// members.
pub(crate) type AppViews = Arc<(BTreeMap<AppName, AppView>, MemberViews)>;

/// The results of the coordinator's last round. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct SchedulerHandle {
    /// The state of all apps, or `None` if another member is the coordinator or this coordinator
    /// has not planned yet.
    pub(crate) reports: Arc<watch::Sender<Option<Arc<AppReports>>>>,
    pub(crate) deploy_arrivals: DeployArrivals,
    pub(crate) has_had_apps: Arc<AtomicBool>,
    pub(crate) views: Arc<watch::Sender<AppViews>>,
}

impl SchedulerHandle {
    /// Returns whether the document has had an app since this agent started. Until then the
    /// coordinator is inactive.
    pub(crate) fn has_had_apps(&self) -> bool {
        self.has_had_apps.load(Ordering::Relaxed)
    }

    /// Returns the input of the last plan.
    ///
    /// # Errors
    ///
    /// Fails if that input is outdated, because planning has been waiting for a member.
    pub(crate) fn last_plan_input(&self) -> Result<AppViews, AgentError> {
        if let Some(reports) = &*self.reports.borrow() {
            check_reports_current(reports)?;
        }
        Ok(self.views.borrow().clone())
    }

    /// Returns the planner's input if the revision in `request` were deployed now. Call
    /// this on the coordinator, which alone knows all tasks. The members are taken from `seen` if
    /// the coordinator has not planned yet.
    pub(crate) fn assume_deploy(
        &self,
        vault: &Vault,
        app: &AppName,
        record: Option<&AppRecord>,
        request: &PlanRequest,
        seen: &FleetObservation,
    ) -> Result<AssumedDeploy, AgentError> {
        let mut record = record.cloned().unwrap_or_default();
        record.intent.desired = Attempt::new(&request.revision, 1);
        record.failed.remove(&record.intent.desired);
        record.intent.revisions.insert(request.revision.clone(), request.json.as_str().into());
        record.intent.node = request.node.or(record.intent.node);
        request.data.add_to(&mut record);
        for job in &request.jobs {
            let revision = request.revision.clone();
            record.intent.job_triggers.insert(
                job.clone(),
                JobTrigger { at: wall_clock(), revision, is_scheduled: false, follows_miss: false },
            );
            record.intent.stopped.remove(job);
        }

        let known = KnownApp::read(&Arc::new(record.clone()), vault, None);
        if !known.specs.contains_key(&request.revision) {
            return Err(AgentError::Invalid("this member cannot read the revision".to_owned()));
        }

        let views = self.last_plan_input()?;
        let (views, members) = views.as_ref();
        let mut view = known.planner_view(app, &BTreeMap::new(), false);
        view.tasks = views.get(app).map_or_default(|view| view.tasks.clone());
        let possible = if members.is_empty() {
            Membership::from_observation(seen).assumed_member_views()
        } else {
            members_with_load(members, views.values().filter(|other| other.name != *app))
        };
        Ok(AssumedDeploy { view, record, members: possible })
    }

    /// Plans which services and data must move to fulfil `request`. Call this on the coordinator,
    /// which alone knows all tasks.
    pub(crate) fn plan_moves(
        &self,
        apps: &AppRecords,
        seen: &FleetObservation,
        request: &PlanMoves,
    ) -> Result<MovePlan, AgentError> {
        let mut plan = MovePlan::default();
        let views = self.last_plan_input()?;
        let (views, members) = views.as_ref();
        for (name, record) in apps {
            let is_concerned = match request {
                PlanMoves::Service { app, .. } => app == name,
                PlanMoves::Drain { sources, .. } => {
                    record.owners.values().any(|owner| sources.contains(owner))
                }
                PlanMoves::Evacuate { source, .. } => {
                    record.owners.values().any(|owner| owner == source)
                }
            };
            if !is_concerned {
                continue;
            }
            check_new_members_reported(seen, members)?;
            let Some(view) = views.get(name).filter(|view| view.desired == record.intent.desired)
            else {
                return Err(AgentError::Unavailable(format!(
                    "no coordinator has scheduled {name} yet"
                )));
            };

            // These fields come from the record, because the view predates what its own round has
            // written.
            let volumes = binding_owners(record);
            let last_good = record.last_good.clone();
            let failed = record.failed.keys().cloned().collect();

            let mut members =
                members_with_load(members, views.values().filter(|other| other.name != *name));
            match request {
                PlanMoves::Service { target, .. } => {
                    members.entry(*target).and_modify(|member| member.is_drained = false);
                }
                PlanMoves::Drain { sources, .. } => {
                    for (node, member) in &mut members {
                        member.is_drained |= sources.contains(node);
                    }
                }
                PlanMoves::Evacuate { source, targets } => {
                    members.retain(|node, _| node == source || targets.contains(node));
                }
            }

            let members = &members;
            let planner = MovePlanner {
                apps,
                view: &AppView { volumes, last_good, failed, ..view.clone() },
                members,
            };
            match request {
                PlanMoves::Service { service, target, .. } => {
                    planner.move_service(service, *target, &mut plan);
                }
                PlanMoves::Drain { sources, .. } => {
                    for source in sources {
                        planner.drain(*source, &mut plan);
                    }
                }
                PlanMoves::Evacuate { source, .. } => {
                    planner.drain(*source, &mut plan);
                }
            }
        }

        if let PlanMoves::Drain { sources, leaves_data } = request {
            let moves = if *leaves_data { &[] } else { plan.moves.as_slice() };
            plan.drain = forecast_drain(views.clone(), members.clone(), sources, moves);
        }
        Ok(plan)
    }

    /// Chooses the member for a one-off task of `service run`. Call this on the coordinator, which
    /// alone knows all tasks. The caller must record [`RunPlace::volumes`] in the document.
    pub(crate) fn place_one_off_task(
        &self,
        records: &AppRecords,
        PlaceRun { app, service }: &PlaceRun,
    ) -> Result<RunPlace, AgentError> {
        let rejection =
            |reason: &str| AgentError::Conflict(format!("{app}/{service} cannot run: {reason}"));

        let views = self.last_plan_input()?;
        let (views, members) = views.as_ref();
        let record = records.get(app);
        // A deploy command finishes as soon as the document says so, which may be just before the
        // views are updated.
        let view = views
            .get(app)
            .filter(|view| record.is_some_and(|record| record.intent.desired == view.desired));
        let (Some(view), Some(record)) = (view, record) else {
            return Err(AgentError::Unavailable(format!(
                "no coordinator has scheduled the app {app} yet"
            )));
        };
        if record.is_takeover_failed() {
            return Err(rejection(
                "Compose's containers have its data; run `raptor deploy` to take it over",
            ));
        }

        // The owners come from the record, because the view predates what its own round has
        // written.
        let view = AppView { volumes: binding_owners(record), ..view.clone() };
        let (node, volumes) = place_one_off(&view, members, service)
            .map_err(|error| rejection(&error.to_string()))?;
        let name = members.get(&node).ok_or_else(|| rejection("its member has left"))?.name.clone();
        let revision = view.target_revision().clone();
        let volumes = volumes.into_keys().collect();
        Ok(RunPlace { node, name, revision, volumes })
    }
}

/// Fails as unavailable while a member that has just become reachable has not reported yet. A plan
/// would treat that member as unreachable.
fn check_new_members_reported(
    seen: &FleetObservation,
    members: &MemberViews,
) -> Result<(), AgentError> {
    for (node, member) in &seen.members {
        let is_new = member.status == Status::Alive && member.status_for < FIRST_REPORT_WAIT;
        if is_new && !members.get(node).is_some_and(|view| view.is_alive) {
            let message = format!("the coordinator has no report from {} yet", member.name);
            return Err(AgentError::Unavailable(message));
        }
    }
    Ok(())
}
