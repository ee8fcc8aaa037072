//! Lists the tasks of one runtime, in a future of its own: a runtime that hangs holds up nobody else.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::RuntimeProblem;
use raptor_api::error::chain;
use raptor_model::{Failure, Health, Name, TaskId, TaskStatus};
use raptor_runtime::process::enabled_plugins;
use raptor_runtime::{RuntimeKind, TaskError, TaskRuntime};
use raptor_sys::process::boot_id;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// Events come in bursts. Those within this time cause one listing.
const BATCH_DELAY: Duration = Duration::from_millis(10);

/// How long a new agent waits for a runtime before it goes by what the agent before it saw.
const FIRST_LISTING_TIMEOUT: Duration = Duration::from_secs(4);

/// A listing that takes this long is repeated if a task has changed in the meantime.
const SLOW_LISTING_TIME: Duration = Duration::from_secs(4);

/// A runtime that takes longer for a listing is said to hang. A busy one takes some seconds.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Even a busy runtime answers a ping within this time.
const PING_TIMEOUT: Duration = Duration::from_secs(8);
const PING_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two listings without an event, unless somebody sets a shorter one.
pub(super) const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// The last word about a runtime's tasks.
#[derive(Debug, Clone, Default)]
pub(crate) enum Listing {
    #[default]
    Pending,
    /// The runtime has been silent since the agent started. These tasks were there before.
    Remembered(Vec<TaskStatus>),
    Listed {
        tasks: Vec<TaskStatus>,
        /// The last [`RuntimeWatch::refresh`] before the runtime was asked.
        request: u64,
        /// When the runtime was asked. A slow response may describe that moment.
        requested_at: Instant,
    },
    /// The runtime is missing or did not answer. That says nothing about its tasks.
    Failed { reason: Failure, request: u64 },
}

impl Listing {
    /// Returns the time since the runtime was asked for this listing, or zero if it has not listed its tasks.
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
    /// Whether a ping or a listing has taken too long, and no listing has ended since.
    hangs: watch::Sender<bool>,
    requests: watch::Sender<u64>,
    poll_interval: watch::Sender<Duration>,
}

impl RuntimeWatch {
    pub(crate) fn new(runtime: Arc<dyn TaskRuntime>) -> Self {
        Self {
            runtime,
            listing: watch::Sender::default(),
            hangs: watch::Sender::default(),
            requests: watch::Sender::default(),
            poll_interval: watch::Sender::new(IDLE_POLL_INTERVAL),
        }
    }

    pub(crate) fn listing(&self) -> Arc<Listing> {
        Arc::clone(&self.listing.borrow())
    }

    /// Why the state of its tasks is not known, with the remedy. None if the runtime answers.
    pub(crate) fn problem(&self) -> Option<RuntimeProblem> {
        if *self.hangs.borrow() {
            return Some(RuntimeProblem::Hangs);
        }
        match &*self.listing() {
            Listing::Failed { reason, .. } => Some(RuntimeProblem::Failed(reason.clone())),
            _ => None,
        }
    }

    /// Asks for a listing that begins after now, and returns the number of this request.
    pub(crate) fn refresh(&self) -> u64 {
        self.requests.send_modify(|request| *request += 1);
        *self.requests.borrow()
    }

    pub(crate) fn set_poll_interval(&self, interval: Duration) {
        self.poll_interval.send_if_modified(|known| std::mem::replace(known, interval) != interval);
    }

    /// Whether the runtime answers now. The error says why not.
    pub(crate) async fn answers(&self) -> Result<(), Failure> {
        self.wait_for(|listing| match listing {
            Listing::Listed { .. } => Some(Ok(())),
            Listing::Failed { reason, .. } => Some(Err(reason.clone())),
            Listing::Pending | Listing::Remembered(_) => None,
        })
        .await
    }

    /// The status of a task now; none if the runtime does not have it. Waits until the runtime answers.
    pub(crate) async fn status(&self, id: &TaskId) -> Option<TaskStatus> {
        self.wait_for(|listing| match listing {
            Listing::Listed { tasks, .. } => {
                Some(tasks.iter().find(|task| task.id == *id).cloned())
            }
            _ => None,
        })
        .await
    }

    /// Waits until the runtime itself says that it does not have a task.
    pub(crate) async fn unlisted(&self, id: &TaskId) {
        self.wait_for(|listing| match listing {
            Listing::Listed { tasks, .. } => tasks.iter().all(|task| task.id != *id).then_some(()),
            _ => None,
        })
        .await;
    }

    /// Waits for a listing in which `find` finds something. One that is already on its way does not count: it
    /// may be older than what the caller has just done.
    async fn wait_for<T>(&self, find: impl Fn(&Listing) -> Option<T>) -> T {
        let (wanted, mut listings) = (self.refresh(), self.listing.subscribe());
        loop {
            let listing = Arc::clone(&listings.borrow_and_update());
            if let Listing::Listed { request, .. } | Listing::Failed { request, .. } = *listing
                && request >= wanted
                && let Some(found) = find(&listing)
            {
                return found;
            }
            // `self` keeps the sender.
            let _ = listings.changed().await;
        }
    }

    /// Notices a runtime that hangs while no event asks for a listing.
    pub(crate) async fn ping(self, wake: Arc<Notify>) {
        loop {
            sleep(PING_INTERVAL).await;
            if matches!(*self.listing(), Listing::Pending | Listing::Failed { .. }) {
                continue;
            }
            let answer = timeout(PING_TIMEOUT, self.runtime.ping()).await;
            if answer.is_err() {
                self.hangs.send_replace(true);
                wake.notify_one();
            }
            if !matches!(answer, Ok(Ok(()))) {
                self.refresh();
            }
        }
    }

    /// Lists for ever, and notifies `wake` each time. `file` keeps the last listing for the next agent.
    pub(crate) async fn run(self, file: PathBuf, wake: Arc<Notify>) {
        let mut events = self.runtime.changes();
        let (mut requests, mut interval) =
            (self.requests.subscribe(), self.poll_interval.subscribe());
        let publish = |listing| {
            self.listing.send_replace(Arc::new(listing));
            wake.notify_one();
        };
        let mut remembered = read(&file);
        let mut is_repetition = false;
        loop {
            events.mark_unchanged();
            let request = *requests.borrow_and_update();
            let requested_at = Instant::now();
            let hangs_at = requested_at + SILENCE_MAX;
            let mut list = pin!(self.runtime.list());
            let answer = if let Ok(answer) = timeout(FIRST_LISTING_TIMEOUT, &mut list).await {
                answer
            } else {
                if matches!(*self.listing(), Listing::Pending) {
                    publish(Listing::Remembered(remembered.clone()));
                }
                if let Ok(answer) = timeout_at(hangs_at, &mut list).await {
                    answer
                } else {
                    self.hangs.send_replace(true);
                    wake.notify_one();
                    list.await
                }
            };

            // An outdated listing may show a task as ready that crashed long ago. The repetition is published in any
            // case, because a runtime may always be slow and busy.
            let is_outdated = answer.is_ok()
                && requested_at.elapsed() >= SLOW_LISTING_TIME
                && events.has_changed().unwrap_or(false);
            if is_outdated && !is_repetition {
                is_repetition = true;
                continue;
            }
            is_repetition = false;

            self.hangs.send_replace(false);
            match answer {
                Ok(tasks) => {
                    if tasks != remembered {
                        write(&file, &tasks);
                        remembered.clone_from(&tasks);
                    }
                    publish(Listing::Listed { tasks, request, requested_at });
                }
                Err(error) => publish(Listing::Failed { reason: failure(&error), request }),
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

/// The file in the `services` directory that keeps a runtime's last listing.
pub(super) fn listing_file(services: &Path, kind: RuntimeKind) -> PathBuf {
    services.join(format!("listing-{kind:?}.json").to_lowercase())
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
    !read(file).is_empty()
}

/// The tasks that the agent before saw. After a reboot they still hold their ids and volumes, but are not
/// known to be ready, and the runtime may have given their addresses to others.
fn read(file: &Path) -> Vec<TaskStatus> {
    let (boot, mut tasks): (String, Vec<TaskStatus>) =
        serde_json::from_slice(&fs::read(file).unwrap_or_default()).unwrap_or_default();
    if boot != boot_id() {
        for task in &mut tasks {
            task.health = Health::Starting;
            task.addresses.clear();
        }
    }
    tasks
}

/// Does not wait for the disk: after a power failure nothing runs anyway.
fn write(file: &Path, tasks: &[TaskStatus]) {
    let staging = file.with_extension("new");
    let written = fs::write(&staging, serde_json::to_vec(&(boot_id(), tasks)).unwrap_or_default());
    if let Err(error) = written.and_then(|()| fs::rename(&staging, file)) {
        tracing::debug!(%error, "the next agent must wait for the runtime to know its tasks");
    }
}

/// An error with its causes and its hint.
pub(super) fn explain(error: &TaskError) -> String {
    failure(error).to_string()
}

fn failure(error: &TaskError) -> Failure {
    Failure { cause: chain(error), remedy: Some(error.hint()).filter(|hint| !hint.is_empty()) }
}

#[cfg(test)]
mod tests {
    use raptor_model::TaskPhase;

    use super::*;

    #[test]
    fn tasks_from_before_a_reboot_are_remembered_but_not_ready() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("listing.json");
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
        write(&file, &tasks);
        assert_eq!(read(&file), tasks);
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(&boot_id(), "other")).unwrap();
        let [task] = &read(&file)[..] else { panic!() };
        assert_eq!((&task.id, task.health), (&tasks[0].id, Health::Starting));
        assert!(task.addresses.is_empty());
    }
}
