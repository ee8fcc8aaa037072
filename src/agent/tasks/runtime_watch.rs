//! Lists the tasks of one runtime in a separate future, so that a hanging runtime blocks nothing
//! else.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_model::{ErrorWithAdvice, Name, TaskId, TaskStatus};
use raptor_planner::services::member_report::RuntimeProblem;
use raptor_runtime::process::enabled_plugins;
use raptor_runtime::saved_listing::{load_listing, read_listing, save_listing};
use raptor_runtime::{TaskError, TaskRuntime};
use raptor_sys::process::boot_id;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// How long to wait after a runtime event, so that a burst of events causes only one listing.
const BATCH_DELAY: Duration = Duration::from_millis(10);

/// How long a new agent waits for a runtime before it falls back to the previous agent's last
/// listing.
const FIRST_LISTING_TIMEOUT: Duration = Duration::from_secs(4);

/// A listing that takes this long is repeated if a task has changed in the meantime.
const SLOW_LISTING_TIME: Duration = Duration::from_secs(4);

/// A runtime whose listing takes longer than this is reported as hanging. A busy runtime needs a
/// few seconds.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// The time within which even a busy runtime responds to a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(8);
const PING_INTERVAL: Duration = Duration::from_secs(5);

/// The default time between two listings if the runtime sends no event.
pub(super) const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// The latest result of listing a runtime's tasks.
#[derive(Debug, Clone, Default)]
pub(crate) enum Listing {
    #[default]
    Pending,
    /// The runtime has not responded since the agent started. These are the tasks that the previous
    /// agent saw.
    Remembered(Vec<TaskStatus>),
    Listed {
        tasks: Vec<TaskStatus>,
        /// The sequence number of the last [`RuntimeWatch::request_listing`] call before this
        /// listing began.
        request: u64,
        /// When the listing began. A slow response may describe that moment.
        requested_at: Instant,
    },
    /// The runtime is not installed or has failed to respond. Its tasks may still be running.
    Failed {
        reason: ErrorWithAdvice,
        request: u64,
        /// The tasks that the previous agent saw since the last boot.
        inherited: Vec<TaskStatus>,
    },
}

impl Listing {
    /// Returns the time since the runtime was asked for this listing, or zero if it has not listed
    /// its tasks.
    pub(crate) fn age(&self) -> Duration {
        match self {
            Self::Listed { requested_at, .. } => requested_at.elapsed(),
            _ => Duration::ZERO,
        }
    }
}

/// A runtime with its latest listing. Clones share both.
#[derive(Clone)]
pub(crate) struct RuntimeWatch {
    pub(crate) runtime: Arc<dyn TaskRuntime>,
    listing: watch::Sender<Arc<Listing>>,
    /// Whether a ping or a listing has timed out, and no listing has finished since.
    is_hanging: watch::Sender<bool>,
    requests: watch::Sender<u64>,
    poll_interval: watch::Sender<Duration>,
}

impl RuntimeWatch {
    pub(crate) fn new(runtime: Arc<dyn TaskRuntime>) -> Self {
        Self {
            runtime,
            listing: watch::Sender::default(),
            is_hanging: watch::Sender::default(),
            requests: watch::Sender::default(),
            poll_interval: watch::Sender::new(IDLE_POLL_INTERVAL),
        }
    }

    pub(crate) fn listing(&self) -> Arc<Listing> {
        Arc::clone(&self.listing.borrow())
    }

    /// Returns why the state of the runtime's tasks is unknown, or `None` if the runtime is
    /// working.
    pub(crate) fn problem(&self) -> Option<RuntimeProblem> {
        if *self.is_hanging.borrow() {
            return Some(RuntimeProblem::Hangs);
        }
        match &*self.listing() {
            Listing::Failed { reason, .. } => Some(RuntimeProblem::Failed(reason.clone())),
            _ => None,
        }
    }

    /// Requests a new listing, and returns the sequence number of this request.
    pub(crate) fn request_listing(&self) -> u64 {
        self.requests.send_modify(|request| *request += 1);
        *self.requests.borrow()
    }

    pub(crate) fn set_poll_interval(&self, interval: Duration) {
        self.poll_interval.send_if_modified(|known| std::mem::replace(known, interval) != interval);
    }

    /// Requests a new listing, and waits for it. Returns the runtime's failure if it cannot list
    /// its tasks.
    pub(crate) async fn check_available(&self) -> Result<(), ErrorWithAdvice> {
        self.wait_for(|listing| match listing {
            Listing::Listed { .. } => Some(Ok(())),
            Listing::Failed { reason, .. } => Some(Err(reason.clone())),
            Listing::Pending | Listing::Remembered(_) => None,
        })
        .await
    }

    /// Returns the status of a task from a new listing, or `None` if the runtime does not have the
    /// task. This waits for as long as the runtime is unavailable.
    pub(crate) async fn fresh_task_status(&self, id: &TaskId) -> Option<TaskStatus> {
        self.wait_for(|listing| match listing {
            Listing::Listed { tasks, .. } => {
                Some(tasks.iter().find(|task| task.id == *id).cloned())
            }
            _ => None,
        })
        .await
    }

    /// Waits until a successful listing no longer contains the task `id`.
    pub(crate) async fn wait_until_removed(&self, id: &TaskId) {
        self.wait_for(|listing| match listing {
            Listing::Listed { tasks, .. } => tasks.iter().all(|task| task.id != *id).then_some(()),
            _ => None,
        })
        .await;
    }

    /// Waits for a new listing for which `find` returns a value. A listing that is already in
    /// progress does not count, because it may not reflect what the caller has just done.
    async fn wait_for<T>(&self, find: impl Fn(&Listing) -> Option<T>) -> T {
        let wanted = self.request_listing();
        let mut listings = self.listing.subscribe();
        loop {
            let listing = Arc::clone(&listings.borrow_and_update());
            if let Listing::Listed { request, .. } | Listing::Failed { request, .. } = *listing
                && request >= wanted
                && let Some(found) = find(&listing)
            {
                return found;
            }
            // This cannot fail, because `self` keeps the sender alive.
            let _ = listings.changed().await;
        }
    }

    /// Pings the runtime periodically, to detect a hang even while no event causes a listing. Never
    /// returns.
    pub(crate) async fn ping_periodically(self, wake: Arc<Notify>) {
        loop {
            sleep(PING_INTERVAL).await;
            if matches!(*self.listing(), Listing::Pending | Listing::Failed { .. }) {
                continue;
            }
            let response = timeout(PING_TIMEOUT, self.runtime.ping()).await;
            if response.is_err() {
                self.is_hanging.send_replace(true);
                wake.notify_one();
            }
            if !matches!(response, Ok(Ok(()))) {
                self.request_listing();
            }
        }
    }

    /// Lists the tasks after every event, request or poll interval, and notifies `wake` each time.
    /// The last listing is saved in `file` for the next agent, and a hang is marked beside it. Never
    /// returns.
    pub(crate) async fn run(self, file: PathBuf, wake: Arc<Notify>) {
        let marker = file.with_extension("hangs");
        let was_hanging = fs::read_to_string(&marker).is_ok_and(|boot| boot == boot_id());
        tokio::join!(
            self.mark_hangs(&marker, was_hanging),
            self.list_repeatedly(&file, was_hanging, &wake)
        );
    }

    /// Keeps the file `marker` in place for as long as the runtime hangs. Without it, the next agent
    /// would call the runtime's tasks ready until it has noticed the hang again.
    async fn mark_hangs(&self, marker: &Path, mut is_marked: bool) {
        let mut hangs = self.is_hanging.subscribe();
        while hangs.changed().await.is_ok() {
            let is_hanging = *hangs.borrow_and_update();
            if is_hanging == is_marked {
                continue;
            }

            let changed =
                if is_hanging { fs::write(marker, boot_id()) } else { fs::remove_file(marker) };
            if let Err(error) = changed {
                tracing::debug!(%error, "the next agent will not know whether the runtime hangs");
            }
            is_marked = is_hanging;
        }
    }

    /// Does the listings of [`Self::run`]. `was_hanging` says whether the runtime hung for the previous
    /// agent, in which case a slow first listing counts as a hang.
    async fn list_repeatedly(&self, file: &Path, was_hanging: bool, wake: &Notify) {
        let mut events = self.runtime.changes();
        let mut requests = self.requests.subscribe();
        let mut interval = self.poll_interval.subscribe();
        let publish = |listing| {
            self.listing.send_replace(Arc::new(listing));
            wake.notify_one();
        };

        let (boot, mut remembered) = read_listing(file);
        let inherited = if boot == boot_id() { remembered.clone() } else { Vec::new() };
        let mut is_repetition = false;
        loop {
            events.mark_unchanged();
            let request = *requests.borrow_and_update();
            let requested_at = Instant::now();
            let hangs_at = requested_at + HANG_TIMEOUT;
            let mut list = pin!(self.runtime.list());
            let response = if let Ok(response) = timeout(FIRST_LISTING_TIMEOUT, &mut list).await {
                response
            } else {
                if matches!(*self.listing(), Listing::Pending) {
                    self.is_hanging.send_replace(was_hanging);
                    publish(Listing::Remembered(remembered.clone()));
                }
                if let Ok(response) = timeout_at(hangs_at, &mut list).await {
                    response
                } else {
                    self.is_hanging.send_replace(true);
                    wake.notify_one();
                    list.await
                }
            };

            // An outdated listing may show a task as ready that crashed long ago. The repetition is
            // published in any case, because a runtime may always be slow and busy.
            let is_outdated = response.is_ok()
                && requested_at.elapsed() >= SLOW_LISTING_TIME
                && events.has_changed().unwrap_or(false);
            if is_outdated && !is_repetition {
                is_repetition = true;
                continue;
            }
            is_repetition = false;

            self.is_hanging.send_replace(false);
            match response {
                Ok(tasks) => {
                    if tasks != remembered {
                        save_listing(file, &tasks);
                        remembered.clone_from(&tasks);
                    }
                    publish(Listing::Listed { tasks, request, requested_at });
                }
                Err(error) => {
                    let inherited = inherited.clone();
                    publish(Listing::Failed { reason: failure(&error), request, inherited });
                }
            }

            let listed_at = Instant::now();
            loop {
                let poll_at = listed_at + *interval.borrow_and_update();
                tokio::select! {
                    Ok(()) = events.changed() => break,
                    Ok(()) = requests.changed() => break,
                    () = sleep_until(poll_at) => break,
                    Ok(()) = interval.changed() => {}
                }
            }
            sleep(BATCH_DELAY).await;
        }
    }
}

/// Keeps `plugins` equal to the runtime plug-ins in `home`, and wakes the manager after a change.
pub(super) async fn watch_plugins(
    home: PathBuf,
    plugins: watch::Sender<BTreeSet<Name>>,
    wake: Arc<Notify>,
) {
    const INTERVAL: Duration = Duration::from_secs(2);

    loop {
        sleep(INTERVAL).await;
        let found = enabled_plugins(&home);
        if found != *plugins.borrow() {
            plugins.send_replace(found);
            wake.notify_one();
        }
    }
}

/// Returns whether the listing in `file` has any task.
pub(super) fn had_tasks(file: &Path) -> bool {
    !load_listing(file).is_empty()
}

/// Formats a runtime error with its causes and its hint.
pub(super) fn format_runtime_error(error: &TaskError) -> String {
    failure(error).to_string()
}

fn failure(error: &TaskError) -> ErrorWithAdvice {
    ErrorWithAdvice {
        cause: format_error_chain(error),
        remedy: Some(error.hint()).filter(|hint| !hint.is_empty()),
    }
}

#[cfg(test)]
mod tests {

    use std::os::unix::fs::PermissionsExt as _;

    use raptor_model::{Health, TaskPhase};

    use super::*;

    #[test]
    fn listing_is_private_even_if_an_earlier_one_was_not() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("listing.json");
        for path in [&file, &file.with_extension("new")] {
            fs::write(path, "").unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
        }
        save_listing(&file, &[]);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn tasks_from_before_a_reboot_are_remembered_but_not_ready() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("listing.json");
        let tasks = [TaskStatus {
            is_listening: false,
            id: "shop.web.1.1".parse().unwrap(),
            revision: "".into(),
            fingerprint: "".into(),
            phase: TaskPhase::Running,
            health: Health::Healthy,
            addresses: [(80, ([127, 0, 0, 1], 80).into())].into(),
            restarts: 0,
            started_at: None,
            unnamed_volumes: [].into(),
            namespace: None,
        }];
        save_listing(&file, &tasks);
        assert_eq!(load_listing(&file), tasks);
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(&boot_id(), "other")).unwrap();
        let [task] = &load_listing(&file)[..] else { panic!() };
        assert_eq!((&task.id, task.health), (&tasks[0].id, Health::Starting));
        assert!(task.addresses.is_empty());
    }
}
