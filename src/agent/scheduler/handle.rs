//! What the API can ask the coordinator of this agent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raptor_api::one_off::{PlaceRun, RunPlace};
use raptor_api::snapshots::PlanMoves;
use raptor_api::{AgentError, AppReports, PlanRequest};
use raptor_model::{AppRecord, AppRecords, Attempt, JobTrigger};
use raptor_planner::services::plan::{
    MemberViews, MovePlan, MovePlanner, forecast_drain, place_one_off, with_load,
};
use raptor_planner::services::{AppView, Step, dry_run};
use raptor_sys::clock::wall_clock;
use tokio::sync::watch;

use crate::cluster::observations::FleetObservation;
use crate::scheduler::deploy_arrivals::DeployArrivals;
use crate::scheduler::membership::Membership;
use crate::secrets::Vault;
use crate::tasks::known_app::KnownApp;

/// The error message that users see while [`AppReports::is_outdated`] is true.
pub(crate) const COORDINATOR_WAITS: &str =
    "the coordinator is waiting for another member; `raptor doctor` checks the members";

/// Keeps a caller from acting on reports that no longer show the tasks.
///
/// # Errors
///
/// Fails if the coordinator has been waiting for a member for some seconds.
pub(crate) fn check_current(reports: &AppReports) -> Result<(), AgentError> {
    if reports.is_outdated {
        return Err(AgentError::Unavailable(COORDINATOR_WAITS.to_owned()));
    }
    Ok(())
}

/// The apps and members as the planner saw them last.
pub(crate) type AppViews = Arc<(BTreeMap<String, AppView>, MemberViews)>;

/// The results of the coordinator's last round. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct SchedulerHandle {
    /// `None` if another member is the coordinator, or before this coordinator has planned.
    pub(crate) reports: Arc<watch::Sender<Option<Arc<AppReports>>>>,
    pub(crate) deploy_arrivals: DeployArrivals,
    pub(crate) has_had_apps: Arc<AtomicBool>,
    pub(crate) views: Arc<watch::Sender<AppViews>>,
}

impl SchedulerHandle {
    /// True if the document has had an app since this agent started. Until then its coordinator sleeps.
    pub fn has_had_apps(&self) -> bool {
        self.has_had_apps.load(Ordering::Relaxed)
    }

    /// Returns the input of the last plan.
    ///
    /// # Errors
    ///
    /// Fails if that input is outdated, because planning has been waiting for a member.
    pub(crate) fn recent_views(&self) -> Result<AppViews, AgentError> {
        if let Some(reports) = &*self.reports.borrow() {
            check_current(reports)?;
        }
        Ok(self.views.borrow().clone())
    }

    /// The steps that would follow if the revision of `request` were deployed now. Only the coordinator knows
    /// all tasks. `seen` are the members if it has not planned yet.
    pub fn dry_run(
        &self,
        vault: &Vault,
        app: &str,
        record: Option<&AppRecord>,
        request: &PlanRequest,
        seen: &FleetObservation,
    ) -> Result<Vec<Step>, AgentError> {
        let mut record = record.cloned().unwrap_or_default();
        record.intent.desired = Attempt::new(&request.revision, 1);
        record.observed.failed.remove(&record.intent.desired);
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
        let known = KnownApp::read(&Arc::new(record), vault, None);
        if !known.specs.contains_key(&request.revision) {
            return Err(AgentError::Invalid("this member cannot read the revision".to_owned()));
        }
        let views = self.recent_views()?;
        let (views, members) = views.as_ref();
        let mut view = known.view(app, &BTreeMap::new(), false);
        view.tasks = views.get(app).map(|view| view.tasks.clone()).unwrap_or_default();
        let possible = if members.is_empty() {
            Membership::of(seen).possible_members()
        } else {
            with_load(members, views.values().filter(|other| other.name != app))
        };
        Ok(dry_run(view, &possible))
    }

    /// Only the coordinator knows.
    pub(crate) fn plan_moves(
        &self,
        apps: &AppRecords,
        request: &PlanMoves,
    ) -> Result<MovePlan, AgentError> {
        let mut plan = MovePlan::default();
        let views = self.recent_views()?;
        let (views, members) = views.as_ref();
        for (name, record) in apps {
            let is_concerned = match request {
                PlanMoves::Service { app, .. } => app == name,
                PlanMoves::Drain { sources, .. } => {
                    record.ownership.volumes.values().any(|owner| sources.contains(owner))
                }
                PlanMoves::Evacuate { source, .. } => {
                    record.ownership.volumes.values().any(|owner| owner == source)
                }
            };
            let view = match views.get(name).filter(|view| view.desired == record.intent.desired) {
                _ if !is_concerned => continue,
                Some(view) => view.clone(),
                None => return Err(AgentError::Unavailable(format!("no member plans {name}"))),
            };
            // The view is older than what its own round has written.
            let (volumes, last_good) =
                (record.ownership.volumes.clone(), record.observed.last_good.clone());
            let failed = record.observed.failed.keys().cloned().collect();
            let mut members =
                with_load(members, views.values().filter(|other| other.name != *name));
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
                view: &AppView { volumes, last_good, failed, ..view },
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

    /// Only the coordinator knows. The caller records [`RunPlace::volumes`].
    pub fn place_run(
        &self,
        records: &AppRecords,
        PlaceRun { app, service }: &PlaceRun,
    ) -> Result<RunPlace, AgentError> {
        let refusal =
            |why: &str| AgentError::Conflict(format!("{app}/{service} cannot run: {why}"));

        let views = self.recent_views()?;
        let (views, members) = views.as_ref();
        let record = records.get(app);
        // A deploy ends as soon as the document says so, and the round that wrote it a moment later.
        let view = views
            .get(app)
            .filter(|view| record.is_some_and(|it| it.intent.desired == view.desired));
        let (Some(view), Some(record)) = (view, record) else {
            return Err(AgentError::Unavailable(format!("no member plans the app {app}")));
        };
        if record.is_takeover_failed() {
            return Err(refusal(
                "Compose's containers have its data; `raptor deploy` takes it over",
            ));
        }
        // The view is older than what its own round has written.
        let view = AppView { volumes: record.ownership.volumes.clone(), ..view.clone() };
        let (node, volumes) =
            place_one_off(&view, members, service).map_err(|error| refusal(&error.to_string()))?;
        let name = members.get(&node).ok_or_else(|| refusal("its member has left"))?.name.clone();
        let (revision, volumes) = (view.target().clone(), volumes.into_keys().collect());
        Ok(RunPlace { node, name, revision, volumes })
    }
}
