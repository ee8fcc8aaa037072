//! The journal in the agent: writes, lists and follows events. `docs/internals/journal.md` has the
//! design.
//!
//! The journal has no thread or timer of its own. Callers use its file one at a time, on tokio's
//! blocking pool.

pub(crate) mod hooks;
pub(crate) mod replication;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _, unfold};
use raptor_api::error::format_error_chain;
use raptor_api::metrics::count_to_sample_value;
use raptor_api::request::ListEvents;
use raptor_api::{AgentError, MetricFamily, MetricKind};
use raptor_machines::config::Home;
use raptor_model::{
    ClusterId, EVENT_SIZE_MAX, Event, EventKind, Name, NewEvent, NodeId, Problem, Role, SecretKey,
    Timestamp,
};
use raptor_planner::problems::members::MemberCondition;
use raptor_store::journal::{EventError, JournalFilter, JournalStore, SeriesId, SignedEvent};
use raptor_sys::clock::random_id;
use raptor_sys::files::FileError;
use raptor_sys::task::{spawn, spawn_blocking};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::timeout;

use crate::cluster::handle::{Command, EventLoopHandle};
use crate::cluster::observations::{JournalMember, JournalView};
use crate::journal::replication::Outbox;
use crate::peers::client::PeerClient;

/// How long a writer waits for a second member to store its event. The writer's own member may be
/// about to leave.
const COPY_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of background operations that may wait for the disk.
const BACKLOG_MAX: usize = 256;

/// The maximum size, in bytes, of each of the four texts in an event that the agent itself writes.
const TEXT_SIZE_MAX: usize = EVENT_SIZE_MAX / 4;

/// A summary of the journal that can be read without accessing the disk.
#[derive(Debug, Default)]
struct JournalSummary {
    digest: u64,
    count: usize,
    size: usize,
    /// The cutoff at which old events were last dropped.
    cutoff: Option<Timestamp>,
    disk_problem: Option<String>,
    /// Whether records were lost. The flag is cleared once another member turns out to have the
    /// same events.
    is_damaged: bool,
}

/// Reads, writes and replicates this member's journal. Clones are cheap.
#[derive(Clone)]
pub struct JournalHandle(Arc<SharedJournal>);

struct SharedJournal {
    key: SecretKey,
    cluster: ClusterId,
    directory: PathBuf,
    handle: EventLoopHandle,
    client: PeerClient,
    /// The journal's file, which is opened on first use.
    store: Arc<tokio::sync::Mutex<Option<JournalStore>>>,
    /// The journal's summary. Receivers are woken only when the set of events changes.
    state: watch::Sender<JournalSummary>,
    user_events: Notify,
    backlog: Arc<Semaphore>,
    /// The number of rejected events, indexed by [`EventError::label_index`].
    refused: [AtomicU64; EventError::LABELS.len()],
    /// The events that wait to be pushed to each neighbour. An entry exists while a push task is
    /// running.
    outboxes: Mutex<BTreeMap<NodeId, Outbox>>,
    /// The queue of members to pull events from. The pull from the first member is in progress.
    pulls: Mutex<VecDeque<NodeId>>,
}

impl JournalHandle {
    pub fn new(
        home: &Home,
        key: &SecretKey,
        cluster: ClusterId,
        handle: &EventLoopHandle,
        client: &PeerClient,
    ) -> Self {
        Self(Arc::new(SharedJournal {
            key: key.clone(),
            cluster,
            directory: home.journal_directory(),
            handle: handle.clone(),
            client: client.clone(),
            store: Arc::default(),
            state: watch::Sender::default(),
            user_events: Notify::new(),
            backlog: Arc::new(Semaphore::new(BACKLOG_MAX)),
            refused: Default::default(),
            outboxes: Mutex::default(),
            pulls: Mutex::default(),
        }))
    }

    /// Adds an event and returns it once it is on disk. If an event with the same id exists,
    /// returns that event.
    pub async fn append(&self, content: NewEvent) -> Result<Event, AgentError> {
        let view = self.view().await?;
        match self.own_member(&view)? {
            JournalMember { is_evicted: true, .. } => return Err(AgentError::stopping()),
            JournalMember { role: Role::Worker, .. } => {
                return Err(self.reject_event(EventError::Unauthorized));
            }
            JournalMember { .. } => {}
        }

        let (copied, mut confirmations) = mpsc::channel(1);
        let event = self.with_store(move |this, store| this.write(store, &view, &content, &copied));
        let event = event.await?;
        let _ = timeout(COPY_TIMEOUT, confirmations.recv()).await;
        Ok(event)
    }

    /// Signs and stores an event, and pushes it to the neighbours. `copied` is signalled when a
    /// full member has stored a copy.
    fn write(
        &self,
        store: &mut JournalStore,
        view: &JournalView,
        content: &NewEvent,
        copied: &mpsc::Sender<()>,
    ) -> Result<Event, StoreFailure> {
        let series =
            SeriesId::new(self.me(), content.kind).map_err(|error| self.reject_event(error))?;
        let header =
            store.journal().next_event_header(series, view.now, view.last_admission_time());
        let event = SignedEvent::sign(&self.0.key, self.0.cluster, &header, content);
        let event = event.map_err(|error| self.reject_event(error))?;

        let known = store.journal().find(&content.id);
        if let Some(known) = store.read(known.as_slice())?.pop() {
            return Ok(view.to_api_event(known));
        }
        if !store.journal().has_space_for(&event) {
            let reason = "this member has sent as many user events in the last day as the journal can \
                          keep for members that are away; send fewer or smaller ones";
            return Err(AgentError::Conflict(reason.to_owned()).into());
        }

        let added = self.add(store, vec![event.clone()])?;
        self.push_to_neighbours(view, &added, None, Some(copied));
        Ok(view.to_api_event(event))
    }

    /// Records something that the agent did on its own initiative. See [`Self::record_event`].
    pub fn record_agent_action(
        &self,
        kind: EventKind,
        subject: &str,
        text: String,
        error: Option<String>,
    ) {
        self.record_event(NewEvent {
            error,
            ..NewEvent::new(String::new(), kind, subject.to_owned(), text)
        });
    }

    /// Writes `event` in the background, with a random id if its id is empty. Long texts are cut. A
    /// failure goes to the log.
    pub(crate) fn record_event(&self, mut event: NewEvent) {
        let optional_texts = event.operator.iter_mut().chain(&mut event.error);
        for text in [&mut event.subject, &mut event.text].into_iter().chain(optional_texts) {
            text.truncate(text.floor_char_boundary(TEXT_SIZE_MAX));
        }

        self.in_background(move |this| async move {
            if event.id.is_empty() {
                event.id =
                    random_id().map_err(|error| AgentError::Unavailable(error.to_string()))?;
            }
            this.append(event).await.map(drop)
        });
    }

    pub async fn list(&self, request: ListEvents) -> Result<Vec<Event>, AgentError> {
        let ListEvents { kind, since, limit } = request;
        Ok(self.select(JournalFilter { kind, since, limit, after_arrivals: 0 }).await?.0)
    }

    /// Returns a stream of events. Its first item holds the newest `latest` events and may be
    /// empty. Later items hold new events as they arrive. A slow reader misses nothing.
    pub fn follow(&self, latest: usize) -> BoxStream<'static, Vec<Event>> {
        let start = (self.clone(), self.0.state.subscribe(), None);
        let events = unfold(start, move |(this, mut changes, mut arrivals)| async move {
            loop {
                let is_first = arrivals.is_none();
                if !is_first {
                    changes.changed().await.ok()?;
                }

                let limit = if is_first { Some(latest) } else { None };
                let after_arrivals = arrivals.unwrap_or(0);
                let selection = JournalFilter { limit, after_arrivals, ..JournalFilter::default() };
                let (events, count) = match this.select(selection).await {
                    Ok(selected) => selected,
                    Err(AgentError::Stopping) => return None,
                    // `raptor status` already reports the problem with the disk.
                    Err(_) => (Vec::new(), after_arrivals),
                };
                arrivals = Some(count);
                if is_first || !events.is_empty() {
                    return Some((events, (this, changes, arrivals)));
                }
            }
        });
        events.boxed()
    }

    /// Returns the events that match `selection`, and the total number of events that have arrived
    /// so far.
    async fn select(&self, selection: JournalFilter) -> Result<(Vec<Event>, u32), AgentError> {
        let now = self.view().await?.now;
        let reading = self.with_store(move |_, store| {
            let keys = store.journal().select(&selection, now);
            Ok((store.read(&keys)?, store.journal().arrival_count()))
        });
        let (events, arrivals) = reading.await?;
        // The earlier view may lack the author of an event that has just arrived.
        let view = self.view().await?;
        Ok((events.into_iter().map(|event| view.to_api_event(event)).collect(), arrivals))
    }

    /// Drops events older than `cutoff`, and checks whether a failed disk works again. Most calls
    /// do nothing.
    pub(crate) fn maintain(&self, cutoff: Timestamp) {
        let state = self.0.state.borrow();
        let has_failed = state.disk_problem.is_some();
        if state.cutoff == Some(cutoff) && !has_failed {
            return;
        }
        self.in_background(move |this| async move {
            let maintaining = this.with_store(move |this, store| {
                store.expire(cutoff)?;
                if has_failed {
                    store.check_writable()?;
                    this.update(|state| state.disk_problem = None);
                }
                this.update(|state| state.cutoff = Some(cutoff));
                Ok(())
            });
            maintaining.await.or_else(|error| if has_failed { Ok(()) } else { Err(error) })
        });
    }

    pub(crate) fn problems(&self, name: &Name) -> Vec<Problem> {
        let state = self.0.state.borrow();
        let mut problems = Vec::new();
        if let Some(cause) = &state.disk_problem {
            problems.push(MemberCondition::JournalNotWritten { cause }.on(name));
        }
        if state.is_damaged {
            problems.push(MemberCondition::JournalDamaged.on(name));
        }
        problems
    }

    /// Returns true if the journal is damaged or cannot be written.
    pub(crate) fn is_incomplete(&self) -> bool {
        let state = self.0.state.borrow();
        state.disk_problem.is_some() || state.is_damaged
    }

    pub(crate) fn metrics(&self) -> [MetricFamily; 3] {
        let gauge = |name, help, value: usize| {
            MetricFamily::new(name, MetricKind::Gauge, help)
                .with_sample(&[], count_to_sample_value(value as u64))
        };
        let help = "Events of clients and of other members that were rejected.";
        let mut refused =
            MetricFamily::new("raptor_events_refused_total", MetricKind::Counter, help);
        for (reason, events) in EventError::LABELS.into_iter().zip(&self.0.refused) {
            refused = refused.with_sample(
                &[("reason", reason)],
                count_to_sample_value(events.load(Ordering::Relaxed)),
            );
        }
        let state = self.0.state.borrow();
        [
            gauge("raptor_journal_events", "Events in the journal.", state.count),
            gauge("raptor_journal_bytes", "Size of the events in the journal.", state.size),
            refused,
        ]
    }

    fn me(&self) -> NodeId {
        self.0.key.node_id()
    }

    fn own_member<'v>(&self, view: &'v JournalView) -> Result<&'v JournalMember, AgentError> {
        view.members.get(self.me().as_bytes()).ok_or_else(crate::cluster::not_synced_error)
    }

    async fn view(&self) -> Result<JournalView, AgentError> {
        self.0.handle.ask(Command::Journal).await
    }

    /// Counts a rejected event in the metrics, and returns the error for its sender.
    pub(crate) fn reject_event(&self, error: EventError) -> AgentError {
        self.0.refused[error.label_index()].fetch_add(1, Ordering::Relaxed);
        match error {
            EventError::Unauthorized => AgentError::Forbidden(error.to_string()),
            _ => AgentError::Invalid(error.to_string()),
        }
    }

    fn add(
        &self,
        store: &mut JournalStore,
        events: Vec<SignedEvent>,
    ) -> Result<Vec<SignedEvent>, FileError> {
        let added = store.add(events)?;
        if added.iter().any(|event| event.content.kind == EventKind::User) {
            self.0.user_events.notify_one();
        }
        Ok(added)
    }

    fn update(&self, change: impl FnOnce(&mut JournalSummary)) {
        self.0.state.send_if_modified(|state| {
            let digest = state.digest;
            change(state);
            state.digest != digest
        });
    }

    fn in_background<F>(&self, work: impl FnOnce(Self) -> F)
    where
        F: Future<Output = Result<(), AgentError>> + Send + 'static,
    {
        let Ok(permit) = Arc::clone(&self.0.backlog).try_acquire_owned() else {
            return tracing::warn!("cannot write the journal: the disk is too slow");
        };
        let work = work(self.clone());
        spawn(async move {
            if let Err(error) = work.await {
                tracing::warn!(%error, "cannot write the journal");
            }
            drop(permit);
        });
    }

    /// Runs `work` on the journal's file in the blocking pool. Once started, `work` finishes even
    /// if the caller is cancelled.
    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self, &mut JournalStore) -> Result<T, StoreFailure> + Send + 'static,
    ) -> Result<T, AgentError> {
        let this = self.clone();
        let mut slot = Arc::clone(&self.0.store).lock_owned().await;
        let working = spawn_blocking(move || {
            this.work_on(&mut slot, work).map_err(|failure| match failure {
                StoreFailure::Refused(error) => error,
                StoreFailure::Disk(error) => {
                    this.update(|state| state.disk_problem = Some(format_error_chain(&error)));
                    AgentError::Unavailable(format!(
                        "the member's journal: {}",
                        format_error_chain(&error)
                    ))
                }
            })
        });
        working.await.map_err(|_| AgentError::stopping())?
    }

    fn work_on<T>(
        &self,
        slot: &mut Option<JournalStore>,
        work: impl FnOnce(&Self, &mut JournalStore) -> Result<T, StoreFailure>,
    ) -> Result<T, StoreFailure> {
        let store = match slot {
            Some(store) => store,
            None => slot.insert(JournalStore::open(&self.0.directory, self.0.cluster)?),
        };
        let result = work(self, store);

        let is_damaged = store.take_damage();
        let journal = store.journal();
        let digest = journal.digest();
        let count = journal.count();
        let size = journal.size();
        self.update(|state| {
            state.digest = digest;
            state.count = count;
            state.size = size;
            state.is_damaged |= is_damaged;
        });
        result
    }
}

#[derive(Debug, thiserror::Error)]
enum StoreFailure {
    #[error(transparent)]
    Disk(#[from] FileError),
    #[error(transparent)]
    Refused(#[from] AgentError),
}
