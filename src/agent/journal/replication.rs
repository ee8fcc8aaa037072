//! Replicates journal events to all members.
//!
//! New events are pushed from neighbour to neighbour. A member pulls events when it learns that it
//! may lack some: from a gap in a series, from a neighbour's hint, or from the journal digest that
//! accompanies each document sync.

use std::collections::btree_map::Entry;
use std::time::Duration;

use bytes::Bytes;
use quinn::{RecvStream, SendStream};
use raptor_api::AgentError;
use raptor_model::{NodeId, Purpose, Role};
use raptor_store::journal::{EventError, SignedEvent, encode_events};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::sync::mpsc;

use crate::cluster::observations::JournalView;
use crate::journal::JournalHandle;
use crate::peers::PeerRequest;
use crate::peers::client::{EXCHANGE_TIMEOUT, read_body_frame, with_timeout, write_body_frame};

/// The maximum size of a message with events, in bytes.
pub(crate) const MESSAGE_SIZE_MAX: usize = 512 * 1024;

/// The number of events in each message of a pull. That many events of the largest size fit into a
/// message.
const EVENTS_PER_MESSAGE: usize = 100;

/// The maximum size of the events queued for one neighbour, in bytes. Beyond that, the neighbour is
/// told to pull.
const OUTBOX_SIZE_MAX: usize = 64 * 1024;

/// The timeout of a whole pull, so that a slow member cannot block pulls from others. Received
/// events are kept.
pub(crate) const PULL_TIMEOUT: Duration = Duration::from_secs(60);

/// The response to a push whose events are on disk.
const STORED: &[u8] = &[1];

/// The events that wait to be pushed to one neighbour.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    message: Vec<u8>,
    /// Whether the neighbour must pull the events instead. An empty message tells it so.
    is_hint: bool,
    /// The writers to notify once the neighbour has stored a copy of their events.
    writers: Vec<mpsc::Sender<()>>,
}

impl JournalHandle {
    pub(crate) fn digest(&self) -> u64 {
        self.0.state.borrow().digest
    }

    /// Compares the journal `digest` of `node` with this member's, and schedules a pull if they
    /// differ.
    pub(crate) fn pull_if_digest_differs(&self, node: NodeId, digest: u64) {
        if digest == self.digest() {
            self.update(|state| state.is_damaged = false);
        } else {
            self.pull_soon(node);
        }
    }

    /// Queues `events` for all neighbours except `source`. `writer` is signalled when a full member
    /// has stored them.
    pub(crate) fn push_to_neighbours(
        &self,
        view: &JournalView,
        events: &[SignedEvent],
        source: Option<NodeId>,
        writer: Option<&mpsc::Sender<()>>,
    ) {
        if events.is_empty() {
            return;
        }
        let message = encode_events(events);
        self.update_outboxes(view, source, |role, outbox| {
            if outbox.is_hint || outbox.message.len() + message.len() > OUTBOX_SIZE_MAX {
                *outbox = Outbox { is_hint: true, ..Outbox::default() };
            } else {
                outbox.message.extend(&message);
                if role.may(Purpose::WriteJournal)
                    && let Some(writer) = writer
                {
                    outbox.writers.push(writer.clone());
                }
            }
        });
    }

    fn update_outboxes(
        &self,
        view: &JournalView,
        source: Option<NodeId>,
        fill: impl Fn(Role, &mut Outbox),
    ) {
        if !view.may_write(self.me()) {
            return;
        }
        let mut outboxes = lock(&self.0.outboxes);
        for &node in view.neighbours.iter().filter(|node| Some(**node) != source) {
            let Some(role) = view.role(node) else { continue };
            let outbox = outboxes.entry(node).or_insert_with(|| {
                spawn(self.clone().push_all(node));
                Outbox::default()
            });
            fill(role, outbox);
        }
    }

    async fn push_all(self, node: NodeId) {
        while let Some(outbox) = self.take_outbox(node) {
            let pushing = with_timeout(EXCHANGE_TIMEOUT, async {
                let request = PeerRequest::PushEvents;
                let (mut send, mut receive) = self.0.client.open_stream(node, &request).await?;
                write_body_frame(&mut send, &outbox.message).await?;
                read_body_frame(&mut receive).await
            });
            match pushing.await {
                Ok(response) if response == STORED => {
                    for writer in &outbox.writers {
                        let _ = writer.try_send(());
                    }
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(node = %node.short(), %error, "events were not pushed");
                }
            }
        }
    }

    fn take_outbox(&self, node: NodeId) -> Option<Outbox> {
        let mut outboxes = lock(&self.0.outboxes);
        let Entry::Occupied(mut outbox) = outboxes.entry(node) else { return None };
        if outbox.get().message.is_empty() && !outbox.get().is_hint {
            outbox.remove();
            return None;
        }
        Some(std::mem::take(outbox.get_mut()))
    }

    /// Handles events that `source` has pushed, and returns the response. An empty message is a
    /// hint to pull.
    pub(crate) async fn handle_pushed_events(
        &self,
        source: NodeId,
        message: Bytes,
    ) -> Result<&'static [u8], AgentError> {
        if !message.is_empty() && self.receive(source, message, true).await?.is_some() {
            return Ok(STORED);
        }
        self.pull_soon(source);
        Ok(&[])
    }

    /// Validates and stores events from `source`, and returns how many were new.
    ///
    /// Returns `None`, and stores nothing, if pushed events follow a gap. This keeps hooks running
    /// in order.
    async fn receive(
        &self,
        source: NodeId,
        message: Bytes,
        is_pushed: bool,
    ) -> Result<Option<usize>, AgentError> {
        let view = self.view().await?;
        if !view.members.contains_key(source.as_bytes()) {
            // The next document sync will trigger a pull of these events.
            return Err(crate::cluster::not_synced_error());
        }
        // An evicted member could backdate its events, so only current members may send any.
        if !view.may_write(source) {
            return Err(self.reject_event(EventError::Unauthorized));
        }
        self.with_store(move |this, store| {
            let journal = store.journal();
            let (new, rejections) =
                journal.verify_events(&message, this.0.cluster, view.cutoff, |key| {
                    view.writer_with_key(key)
                });

            // Every rejection is counted, but only the first is logged.
            let errors: Vec<_> =
                rejections.into_iter().map(|error| this.reject_event(error)).collect();
            if let Some(error) = errors.first() {
                tracing::warn!(node = %source.short(), %error, "an event was rejected");
            }

            if is_pushed && journal.lacks_earlier(&new) {
                return Ok(None);
            }
            let added = this.add(store, new)?;
            if is_pushed {
                this.push_to_neighbours(&view, &added, Some(source), None);
            }
            Ok(Some(added.len()))
        })
        .await
    }

    /// Queues a pull from `node`. Pulls run one at a time, or a new member would fetch the whole
    /// journal from every neighbour.
    fn pull_soon(&self, node: NodeId) {
        let mut pulls = lock(&self.0.pulls);
        if pulls.is_empty() {
            spawn(self.clone().pull_all(node));
        }
        // The running pull may have missed the latest events.
        if !pulls.iter().skip(1).any(|waiting| *waiting == node) {
            pulls.push_back(node);
        }
    }

    async fn pull_all(self, first: NodeId) {
        let mut next = Some(first);
        while let Some(node) = next {
            let mut new = 0;
            if let Err(error) = with_timeout(PULL_TIMEOUT, self.pull(node, &mut new)).await {
                tracing::debug!(node = %node.short(), %error, "events were not pulled");
            }
            // Most neighbours have these events already, unless a network partition has just
            // healed.
            if new > 0
                && let Ok(view) = self.view().await
            {
                self.update_outboxes(&view, Some(node), |_, outbox| {
                    *outbox = Outbox { is_hint: true, ..Outbox::default() };
                });
            }
            let mut pulls = lock(&self.0.pulls);
            pulls.pop_front();
            next = pulls.front().copied();
        }
    }

    async fn pull(&self, node: NodeId, new: &mut usize) -> Result<(), AgentError> {
        let view = self.view().await?;
        if !view.may_write(node) {
            return Ok(());
        }
        let request = PeerRequest::PullEvents { digest: self.digest() };
        let (mut send, mut receive) =
            with_timeout(EXCHANGE_TIMEOUT, self.0.client.open_stream(node, &request)).await?;
        let summary = with_timeout(EXCHANGE_TIMEOUT, read_body_frame(&mut receive)).await?;
        if summary.is_empty() {
            self.update(|state| state.is_damaged = false);
            return Ok(());
        }
        let request = self.with_store(move |_, store| {
            Ok(store
                .journal()
                .build_sync_request(&summary, view.cutoff, |key| view.writer_with_key(key)))
        });
        write_body_frame(&mut send, &request.await?.ok_or_else(malformed)?).await?;
        loop {
            let message = with_timeout(EXCHANGE_TIMEOUT, read_body_frame(&mut receive)).await?;
            if message.is_empty() {
                return Ok(());
            }
            if message.len() > MESSAGE_SIZE_MAX {
                return Err(self.reject_event(EventError::Oversized));
            }
            *new += self.receive(node, message, false).await?.unwrap_or(0);
        }
    }

    /// Sends the missing events to a member that pulls, and whose journal has this `digest`.
    pub(crate) async fn serve_pull(
        &self,
        digest: u64,
        send: &mut SendStream,
        receive: &mut RecvStream,
    ) -> Result<(), AgentError> {
        let summary = self.with_store(move |_, store| {
            let journal = store.journal();
            if journal.digest() == digest {
                Ok(None)
            } else {
                Ok(Some(journal.build_sync_summary()))
            }
        });
        let Some(summary) = summary.await? else { return write_body_frame(send, &[]).await };
        write_body_frame(send, &summary).await?;

        let request = read_body_frame(receive).await?;
        let keys =
            self.with_store(move |_, store| Ok(store.journal().missing_events(&request))).await?;
        for keys in keys.ok_or_else(malformed)?.chunks(EVENTS_PER_MESSAGE) {
            let keys = keys.to_vec();
            let message =
                self.with_store(move |_, store| Ok(encode_events(&store.read(&keys)?))).await?;
            if !message.is_empty() {
                write_body_frame(send, &message).await?;
            }
        }
        write_body_frame(send, &[]).await
    }
}

fn malformed() -> AgentError {
    AgentError::Invalid("a message about the journal is not valid".to_owned())
}
