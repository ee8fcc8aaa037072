//! Brings events to all members. New ones are pushed from neighbour to neighbour. A member pulls from another
//! one when it learns that it may lack something: by a gap, by a hint, or by the digest that travels with
//! each comparison of the documents.

use std::collections::btree_map::Entry;
use std::time::Duration;

use bytes::Bytes;
use quinn::{RecvStream, SendStream};
use raptor_api::AgentError;
use raptor_model::{NodeId, Role};
use raptor_store::journal::{EventError, SignedEvent, pack};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::sync::mpsc;

use crate::cluster::observations::JournalView;
use crate::journal::JournalHandle;
use crate::peers::PeerRequest;
use crate::peers::client::{EXCHANGE_TIMEOUT, read, within, write};

/// Largest message of events, in bytes.
pub(crate) const MESSAGE_SIZE_MAX: usize = 512 * 1024;

/// So many of the largest events fit into a message.
const MESSAGE_EVENTS: usize = 100;

/// A neighbour for which more waits gets a hint instead.
const OUTBOX_SIZE_MAX: usize = 64 * 1024;

/// A slow member must not keep this one from asking others. What has arrived by then stays.
pub(crate) const PULL_TIMEOUT: Duration = Duration::from_secs(60);

/// The answer to a push whose events are on disk.
const STORED: &[u8] = &[1];

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    message: Vec<u8>,
    /// True if the neighbour must pull. It gets an empty message.
    is_hint: bool,
    /// Writers that wait for a copy of their event.
    writers: Vec<mpsc::Sender<()>>,
}

impl JournalHandle {
    pub(crate) fn digest(&self) -> u64 {
        self.0.state.borrow().digest
    }

    /// `node` has a journal with this digest.
    pub(crate) fn compare(&self, node: NodeId, digest: u64) {
        if digest == self.digest() {
            self.update(|state| state.is_damaged = false);
        } else {
            self.pull_soon(node);
        }
    }

    pub(crate) fn pass_on(
        &self,
        view: &JournalView,
        events: &[SignedEvent],
        source: Option<NodeId>,
        writer: Option<&mpsc::Sender<()>>,
    ) {
        if events.is_empty() {
            return;
        }
        let message = pack(events);
        self.tell_neighbours(view, source, |role, outbox| {
            if outbox.is_hint || outbox.message.len() + message.len() > OUTBOX_SIZE_MAX {
                *outbox = Outbox { is_hint: true, ..Outbox::default() };
            } else {
                outbox.message.extend(&message);
                outbox.writers.extend(writer.filter(|_| role == Role::Full).cloned());
            }
        });
    }

    fn tell_neighbours(
        &self,
        view: &JournalView,
        source: Option<NodeId>,
        fill: impl Fn(Role, &mut Outbox),
    ) {
        if view.role(self.me()) != Some(Role::Full) {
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
            let pushing = within(EXCHANGE_TIMEOUT, async {
                let request = PeerRequest::PushEvents;
                let (mut send, mut receive) = self.0.client.open(node, &request).await?;
                write(&mut send, &outbox.message).await?;
                read(&mut receive).await
            });
            match pushing.await {
                Ok(answer) if answer == STORED => {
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

    /// Takes a push of `source`, and returns the answer.
    pub(crate) async fn pushed(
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

    /// Returns the number of new events. `None` if pushed ones must wait for earlier ones, so that hooks run
    /// in order.
    async fn receive(
        &self,
        source: NodeId,
        message: Bytes,
        is_pushed: bool,
    ) -> Result<Option<usize>, AgentError> {
        let view = self.view().await?;
        if !view.members.contains_key(source.as_bytes()) {
            // The events come with the next comparison of the documents.
            return Err(crate::cluster::not_synced());
        }
        // An evicted key can date its events as it likes, so only members are heard.
        if view.role(source) != Some(Role::Full) {
            return Err(self.refuse(EventError::Unauthorized));
        }
        self.with_store(move |this, store| {
            let (journal, cluster) = (store.journal(), this.0.cluster);
            let (new, refused) =
                journal.screen(&message, cluster, view.cutoff, |key| view.writer(key));
            if let Some(error) = refused.into_iter().map(|it| this.refuse(it)).reduce(|it, _| it) {
                tracing::warn!(node = %source.short(), %error, "an event was refused");
            }
            if is_pushed && journal.lacks_earlier(&new) {
                return Ok(None);
            }
            let added = this.add(store, new)?;
            if is_pushed {
                this.pass_on(&view, &added, Some(source), None);
            }
            Ok(Some(added.len()))
        })
        .await
    }

    /// One member is asked at a time: a newcomer would else get the whole journal from each neighbour.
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
            if let Err(error) = within(PULL_TIMEOUT, self.pull(node, &mut new)).await {
                tracing::debug!(node = %node.short(), %error, "events were not pulled");
            }
            // Most neighbours have these events, unless a split has just ended.
            if new > 0
                && let Ok(view) = self.view().await
            {
                self.tell_neighbours(&view, Some(node), |_, outbox| {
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
        if view.role(node) != Some(Role::Full) {
            return Ok(());
        }
        let request = PeerRequest::PullEvents { digest: self.digest() };
        let (mut send, mut receive) =
            within(EXCHANGE_TIMEOUT, self.0.client.open(node, &request)).await?;
        let summary = within(EXCHANGE_TIMEOUT, read(&mut receive)).await?;
        if summary.is_empty() {
            self.update(|state| state.is_damaged = false);
            return Ok(());
        }
        let request = self.with_store(move |_, store| {
            Ok(store.journal().request(&summary, view.cutoff, |key| view.writer(key)))
        });
        write(&mut send, &request.await?.ok_or_else(malformed)?).await?;
        loop {
            let message = within(EXCHANGE_TIMEOUT, read(&mut receive)).await?;
            if message.is_empty() {
                return Ok(());
            }
            if message.len() > MESSAGE_SIZE_MAX {
                return Err(self.refuse(EventError::Oversized));
            }
            *new += self.receive(node, message, false).await?.unwrap_or(0);
        }
    }

    /// Answers the pull of a member whose journal has this `digest`.
    pub(crate) async fn serve_pull(
        &self,
        digest: u64,
        send: &mut SendStream,
        receive: &mut RecvStream,
    ) -> Result<(), AgentError> {
        let summary = self.with_store(move |_, store| {
            Ok((store.journal().digest() != digest).then(|| store.journal().summary()))
        });
        let Some(summary) = summary.await? else { return write(send, &[]).await };
        write(send, &summary).await?;
        let request = read(receive).await?;
        let keys = self.with_store(move |_, store| Ok(store.journal().lacking(&request))).await?;
        for keys in keys.ok_or_else(malformed)?.chunks(MESSAGE_EVENTS) {
            let keys = keys.to_vec();
            let message = self.with_store(move |_, store| Ok(pack(&store.read(&keys)?))).await?;
            if !message.is_empty() {
                write(send, &message).await?;
            }
        }
        write(send, &[]).await
    }
}

fn malformed() -> AgentError {
    AgentError::Invalid("a message about the journal is not valid".to_owned())
}
