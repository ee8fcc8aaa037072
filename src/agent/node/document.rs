//! Applies local and received changes to the document.
//!
//! A change is on disk before it is acknowledged or passed on.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::error::format_error_chain;
use raptor_model::sections::CONFIG_SECTION;
use raptor_model::{FieldChange, Json, NodeId, Problem, Reason, Subject, Timestamp};
use raptor_planner::problems::members::MemberCondition;
use raptor_store::document::{Batch, ReceiveResult, agreed_time};
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::task::spawn;
use serde_json::json;

use crate::cluster::document::DocumentView;
use crate::cluster::handle::ReplySender;
use crate::node::storage::{StorageError, StorageResult};
use crate::node::timers::Timer;
use crate::node::transfers::UnsentUpdates;
use crate::node::view::affects_secret_readers;
use crate::node::{Core, CoreEvent};

/// The largest push, in bytes. A member gets each push from all of its neighbours, so it pulls
/// larger updates from just one of them. This also bounds the updates that wait for a slow
/// neighbour.
pub(super) const PUSH_SIZE_MAX: usize = 32 * 1024;

/// The limits on the number and total size of writes that wait for the disk. Further changes are
/// rejected.
const PENDING_COUNT_MAX: usize = 256;
const PENDING_SIZE_MAX: usize = 64 * 1024 * 1024;

/// The delay before the settings are exported to disk, so that several changes cause a single
/// export.
const EXPORT_DELAY: Duration = Duration::from_millis(200);

const CORRECTION_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The callback that runs on the event loop when a write is on disk or has failed.
pub type WriteCallback = Box<dyn FnOnce(&mut Core, Result<(), AgentError>) + Send>;

/// A write that is staged in memory and waits for the disk.
pub struct PendingWrite {
    batches: Vec<Batch>,
    bytes: usize,
    attempt: u64,
    source: Option<NodeId>,
    /// The state of the document directly after this write.
    view: Arc<DocumentView>,
    done: WriteCallback,
}

pub(super) fn size(batches: &[Batch]) -> usize {
    batches.iter().map(|batch| batch.bytes().len()).sum()
}

/// What keeps this member's writes from its disk and from other members.
#[derive(Default)]
pub(super) struct WriteState {
    /// The writes that are not on disk yet, oldest first.
    pending: VecDeque<PendingWrite>,
    /// A member that does not accept this member's latest changes yet, because this machine's clock
    /// is ahead.
    clock_ahead_of: Option<NodeId>,
    disk_problem: Option<StorageError>,
}

impl WriteState {
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns why the disk rejects writes, if it does.
    pub(super) fn disk_problem(&self) -> Option<&StorageError> {
        self.disk_problem.as_ref()
    }
}

impl Core {
    /// Returns the time with which changes are dated: this machine's time, unless most neighbours
    /// disagree with it.
    pub(crate) fn document_clock(&self) -> Timestamp {
        agreed_time(wall_clock(), self.neighbours_clocks())
    }

    /// Writes `changes` as one signed update. `done` runs when it is on disk.
    pub(crate) fn write_document(
        &mut self,
        note: &str,
        changes: &[FieldChange],
        done: WriteCallback,
    ) {
        if !self.is_ready() {
            return done(self, Err(crate::cluster::not_synced_error()));
        }
        let checked = self.check_full_role().and_then(|()| self.check_backlog());
        if let Err(error) = checked.and_then(|()| self.check_all_can_read(changes)) {
            return done(self, Err(error));
        }

        let now = self.document_clock();
        match self.parts.document.write(&self.parts.key, now, note, changes) {
            Ok(batch) => self.store(batch.into_iter().collect(), None, done),
            Err(error) => done(self, Err(AgentError::Invalid(format_error_chain(&error)))),
        }
    }

    /// Writes `changes` that [`Core::refresh_members`] has found to be necessary. If the write
    /// fails, another refresh is scheduled, which finds the same changes again.
    pub(crate) fn write_correction(&mut self, note: &str, changes: &[FieldChange]) {
        let retry = |core: &mut Self, result: Result<(), AgentError>| {
            if result.is_err() {
                core.refresh_by(core.now() + CORRECTION_RETRY_DELAY);
            }
        };
        self.write_document(note, changes, Box::new(retry));
    }

    fn check_backlog(&self) -> Result<(), AgentError> {
        let bytes: usize = self.writes.pending.iter().map(|write| write.bytes).sum();
        if self.writes.pending.len() < PENDING_COUNT_MAX && bytes < PENDING_SIZE_MAX {
            return Ok(());
        }
        Err(AgentError::Unavailable("the disk is too slow; try again later".to_owned()))
    }

    /// Fails unless `source` may send updates. Only members may, because an evicted member could
    /// otherwise re-add itself. Until this machine has the member list, it also accepts the peers
    /// that were named when it joined.
    fn check_source(&self, source: NodeId) -> Result<(), AgentError> {
        let document = self.document_members();
        let members = &document.members;
        let introduced = self.introductions.trusted.get(&source);
        let is_introduced = introduced.is_some_and(|trust| !trust.is_evicted(source, document));
        if members.contains_key(&source) || is_introduced || !members.contains_key(&self.me()) {
            return Ok(());
        }
        Err(AgentError::Forbidden(format!("{} is not a member", source.short())))
    }

    /// Handles updates that `source` has pushed.
    ///
    /// They may build on updates that have not arrived, such as the eviction before a removal.
    /// Applying them could leave half of a change in place, so the documents are synced instead.
    pub(crate) fn handle_pushed_updates(
        &mut self,
        source: NodeId,
        batches: Vec<Batch>,
        reply: ReplySender<usize>,
    ) {
        if self.check_source(source).is_ok() && self.parts.document.lacks_earlier(&batches) {
            self.sync_with(source);
            let _ = reply.send(Ok(0));
            return;
        }
        self.apply_updates(source, batches, reply);
    }

    /// Applies document updates from `source` atomically, and replies when the new updates are on
    /// disk. Batches whose timestamps are too far ahead of this machine's clock are not applied,
    /// and the reply is their number.
    pub(crate) fn apply_updates(
        &mut self,
        source: NodeId,
        batches: Vec<Batch>,
        reply: ReplySender<usize>,
    ) {
        if let Err(error) = self.check_backlog().and_then(|()| self.check_source(source)) {
            let _ = reply.send(Err(error));
            return;
        }

        let now = self.document_clock();
        let received = self.parts.document.receive(batches, now);
        for error in &received.refused {
            tracing::warn!(node = %source.short(), %error, "an update was rejected");
        }
        self.report_reverted(&received.reverted);

        let ReceiveResult { mut batches, hidden, ahead, .. } = received;
        for command in &hidden {
            let result = self.parts.document.reinstate(&self.parts.key, now, command, &mut batches);
            if let Err(error) = result {
                tracing::error!(app = command.app.as_str(), %error, "a later command could not be applied");
            }
        }

        // The source lacks what this member has just written.
        let source = if hidden.is_empty() { Some(source) } else { None };
        let done = move |core: &mut Self, outcome: Result<(), AgentError>| {
            if outcome.is_ok() {
                for command in &hidden {
                    for loser in [&command.hidden_by].into_iter().chain(&command.redeploy) {
                        core.report_lost_command(&command.app, loser, &command.command);
                    }
                }
            }
            let _ = reply.send(outcome.map(|()| ahead));
        };
        self.store(batches, source, Box::new(done));
    }

    /// Calls `done` once all staged writes are on disk.
    pub(crate) fn when_stored(&mut self, done: WriteCallback) {
        self.store(Vec::new(), None, done);
    }

    fn store(&mut self, batches: Vec<Batch>, source: Option<NodeId>, done: WriteCallback) {
        if batches.is_empty() && !self.parts.document.has_unsaved_batches() {
            return done(self, Ok(()));
        }
        if !batches.is_empty() {
            self.update_staged_document();
        }

        // Even an empty write is queued, because its result may depend on a write that still waits
        // for the disk.
        if self.parts.storage.append(batches.clone()) {
            self.writes.pending.push_back(PendingWrite {
                bytes: size(&batches),
                batches,
                attempt: self.parts.storage.current_attempt(),
                source,
                view: Arc::clone(&self.staged),
                done,
            });
        } else {
            self.parts.document.roll_back_unsaved();
            self.update_staged_document();
            self.writes.disk_problem = Some(StorageError::ThreadCrashed);
            done(self, Err(AgentError::Bug(StorageError::ThreadCrashed.to_string())));
        }
    }

    /// Rewrites the document after a disk failure, so that a repaired disk is noticed even without
    /// a new change.
    pub(crate) fn retry_storage(&mut self) {
        if self.writes.disk_problem.is_some() && self.writes.pending.is_empty() {
            self.rewrite();
        }
    }

    fn rewrite(&mut self) {
        let document = &self.parts.document;
        self.parts.storage.rewrite_log(|| document.snapshot());
    }

    /// Handles a result from the storage thread.
    pub fn handle_storage_result(&mut self, stored: StorageResult) {
        let had_problem = self.writes.disk_problem.is_some();
        match stored {
            StorageResult::Rewritten(outcome) => self.writes.disk_problem = outcome.err(),
            StorageResult::Appended { outcome, is_rewrite_due } => {
                self.appended(outcome, is_rewrite_due);
            }
        }
        if had_problem != self.writes.disk_problem.is_some() {
            self.publish_problems();
        }
        self.drain_outputs();
    }

    /// Handles the storage thread's `outcome` for the oldest pending write: commits the write, or
    /// rolls the document back if the disk has rejected it.
    fn appended(&mut self, outcome: Result<(), StorageError>, is_rewrite_due: bool) {
        let Some(write) = self.writes.pending.pop_front() else { return };
        self.writes.disk_problem = outcome.as_ref().err().cloned();
        let previous = Arc::clone(&self.committed);
        let done = match outcome {
            Ok(()) => {
                let committed = self.parts.document.commit(&write.batches);
                self.parts.storage.append_history(committed.entries);
                self.report_lost(&committed.lost);
                if !write.batches.is_empty() {
                    self.commit_view(write.view);
                }
                self.push_to_neighbours(&write.batches, write.source);
                Ok(())
            }
            Err(error) => {
                // All pending writes build on this change, so the storage thread rejects them too.
                if write.attempt == self.parts.storage.current_attempt() {
                    self.parts.document.roll_back_unsaved();
                    self.parts.storage.start_new_attempt();
                    self.update_staged_document();
                }
                Err(AgentError::Unavailable(format!(
                    "{} cannot save the change: {}",
                    self.own_name(),
                    format_error_chain(&error)
                )))
            }
        };

        if is_rewrite_due {
            self.rewrite();
        }
        (write.done)(self, done);

        // This must precede the coordinator's next round, so that a worker gets its keys before its
        // tasks.
        if affects_secret_readers(&previous, &self.committed) {
            self.refresh_secrets();
        }
    }

    fn push_to_neighbours(&mut self, batches: &[Batch], source: Option<NodeId>) {
        if batches.is_empty() {
            return;
        }
        for node in self.neighbours().into_iter().filter(|node| Some(*node) != source) {
            self.transfers.unsent_to(node).add(batches);
            self.push_to(node);
        }
    }

    /// Sends the queued updates to `node`, one message at a time.
    fn push_to(&mut self, node: NodeId) {
        let Some(outgoing) = self.transfers.begin_push(node) else { return };

        let client = self.client.clone();
        let inbox = self.inbox.clone();
        spawn(async move {
            let event = match outgoing {
                UnsentUpdates::Batches(batches) => {
                    let pushed = client.push(node, &batches).await;
                    if let Err(error) = &pushed {
                        tracing::debug!(node = %node.short(), %error, "a push failed");
                    }
                    CoreEvent::Pushed(node, pushed.unwrap_or(0))
                }
                UnsentUpdates::TooLarge => {
                    CoreEvent::Notified(node, client.request_pull(node).await)
                }
            };
            let _ = inbox.send(event).await;
        });
    }

    /// Handles the end of a pull that this member has asked `node` for.
    pub fn handle_notify_finished(&mut self, node: NodeId, result: Result<(), AgentError>) {
        if let Err(error) = result {
            tracing::debug!(node = %node.short(), %error, "a neighbour did not pull");
            self.sync_with(node);
        }
        self.finish_push(node);
    }

    /// Handles the end of a push to `node`. `ahead` counts the batches dated too far ahead of that
    /// member's clock.
    pub fn handle_push_finished(&mut self, node: NodeId, ahead: usize) {
        self.record_deferred_updates(node, ahead);
        self.finish_push(node);
    }

    /// Marks the message to `node` as finished, and sends the updates that were queued in the
    /// meantime.
    fn finish_push(&mut self, node: NodeId) {
        self.transfers.end_push(node);
        self.push_to(node);
    }

    /// Records whether `node` has deferred updates because they are dated too far ahead of its
    /// clock.
    pub(crate) fn record_deferred_updates(&mut self, node: NodeId, ahead: usize) {
        self.writes.clock_ahead_of = if ahead > 0 { Some(node) } else { None };
    }

    pub(crate) fn dated_ahead_problem(&self) -> Option<Problem> {
        let other = self.name_of(self.writes.clock_ahead_of?);
        Some(MemberCondition::ChangesDatedAhead { other: &other }.on(&self.own_name()))
    }

    /// Corrects the timestamps of the changes that were written while this machine's clock was
    /// ahead.
    pub(crate) fn correct_future_timestamps(&mut self) {
        let now = self.document_clock();
        // Without the neighbours' clocks, it could be that this machine's clock is now behind.
        if self.neighbours_clocks().is_empty() {
            return;
        }
        match self.parts.document.redate_future_batches(&self.parts.key, now) {
            Ok(true) => {
                self.writes.clock_ahead_of = None;
                self.update_staged_document();
                self.commit_view(Arc::clone(&self.staged));
                self.rewrite();
            }
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, "changes with a wrong time could not be corrected");
            }
        }
    }

    fn report_reverted(&mut self, nodes: &BTreeMap<NodeId, Timestamp>) {
        for (node, forgotten_at) in nodes {
            let is_me = *node == self.me();
            if is_me {
                self.renew_session_keys();
            }

            // A member that is admitted again has deleted its document on purpose.
            let admission = self.document_members().members.get(node);
            if admission.is_some_and(|admission| *forgotten_at < admission.added_at) {
                continue;
            }

            let name = self.name_of(*node);
            tracing::warn!(%name, "a member's state went back in time");
            let message = if is_me {
                format!(
                    "{name} was reverted to an earlier state; it fetched the missing changes from the \
                     other members and created new session keys"
                )
            } else {
                format!(
                    "{name} was reverted to an earlier state, or two machines use its key; its document \
                     is complete again"
                )
            };
            self.notice(Reason::MemberReverted, &Subject::member(name), &message);
        }
    }

    /// Replaces all session keys, because this machine may have been restored to an earlier state.
    /// Reusing a key with the same counters would reveal the traffic.
    pub fn renew_session_keys(&mut self) {
        match clock::random_bytes() {
            Ok(seed) => {
                let now = self.now();
                self.parts.mesh.reset_sessions_and_reseed(now, seed);
                self.refresh_members_soon();
            }
            Err(error) => tracing::error!(%error, "no new session keys"),
        }
    }

    pub(crate) fn export_settings_soon(&mut self) {
        let due = self.now() + EXPORT_DELAY;
        self.timers.schedule(Timer::ExportSettings, due);
    }

    /// Saves the settings for the next agent, which needs them before it can open the document.
    pub(crate) fn export_settings(&mut self) {
        let settings = || Json::from(&json!({ CONFIG_SECTION: *self.committed.config }));
        if !self.parts.storage.export_settings(settings) {
            self.export_settings_soon();
        }
    }
}
