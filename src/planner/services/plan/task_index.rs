//! Groups the tasks of an app once per plan, so that planning one service does not scan the tasks
//! of all others.

use std::collections::BTreeMap;

use raptor_model::ServiceName;

use crate::services::plan::jobs;
use crate::services::plan::view::{AppView, TaskView};

/// The tasks of an app, grouped for fast lookup. Every list has the order of [`AppView::tasks`].
pub(super) struct TaskIndex<'a> {
    pub(super) view: &'a AppView,
    by_service: BTreeMap<&'a ServiceName, Vec<&'a TaskView>>,
    /// The tasks of job runs that are under way.
    pub(super) active_jobs: Vec<&'a TaskView>,
    /// The tasks that the target revision replaces or removes.
    pub(super) outdated: Vec<&'a TaskView>,
}

impl<'a> TaskIndex<'a> {
    pub(super) fn new(view: &'a AppView) -> Self {
        let mut index = Self {
            view,
            by_service: BTreeMap::new(),
            active_jobs: Vec::new(),
            outdated: Vec::new(),
        };
        for task in &view.tasks {
            index.by_service.entry(&task.service).or_default().push(task);
            if jobs::is_active(view, task) {
                index.active_jobs.push(task);
            }
            if view
                .service(&task.service)
                .is_none_or(|target| target.fingerprint != task.fingerprint)
            {
                index.outdated.push(task);
            }
        }
        index
    }

    pub(super) fn of_service(&self, service: &ServiceName) -> &[&'a TaskView] {
        self.by_service.get(service).map_or(&[], Vec::as_slice)
    }
}
