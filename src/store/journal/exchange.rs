//! The sync protocol with which a member fetches the journal events that it lacks, and the
//! verification of received events.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{ClusterId, NodeId, Timestamp};

use crate::document::Reader;
use crate::journal::event::{decode_events, read_series};
use crate::journal::{
    AuthorKey, EventError, EventHeader, EventKey, Journal, SeriesId, SignedEvent,
};

const VERSION: u8 = 1;

fn put_series(out: &mut Vec<u8>, series: SeriesId, number: u64) {
    out.extend(series.author);
    out.push(series.kind);
    out.extend(number.to_le_bytes());
}

/// Returns a reader for the content of `message`, or `None` if the message has another protocol
/// version.
fn open(message: &[u8]) -> Option<Reader<'_>> {
    message.strip_prefix(&[VERSION]).map(Reader::new)
}

impl Journal {
    /// Builds the message that lists the digest of each series. Another member passes it to
    /// [`Self::build_sync_request`].
    pub fn build_sync_summary(&self) -> Vec<u8> {
        let mut summary = vec![VERSION];
        for (id, series) in self.series() {
            put_series(&mut summary, id, series.digest);
        }
        summary
    }

    /// Builds a request for the series that differ from another member's `summary`, listing the
    /// events that this journal already has of them. Returns `None` if the summary is malformed.
    ///
    /// The request excludes events before `cutoff`, and authors for which `writer` returns `None`,
    /// because those events would be rejected.
    pub fn build_sync_request(
        &self,
        summary: &[u8],
        cutoff: Timestamp,
        writer: impl Fn(&AuthorKey) -> Option<NodeId>,
    ) -> Option<Vec<u8>> {
        let mut reader = open(summary)?;
        let mut digests = BTreeMap::new();
        while reader.left() > 0 {
            digests.insert(read_series(&mut reader)?, reader.u64()?);
        }

        let mut request = vec![VERSION];
        request.extend(cutoff.as_millis().to_le_bytes());
        for (id, digest) in digests {
            let own = self.get(id);
            if writer(&id.author).is_some() && own.is_none_or(|own| own.digest != digest) {
                put_series(&mut request, id, own.map_or(0, |own| own.entries.len() as u64));
                let entries = own.into_iter().flat_map(|own| &own.entries);
                request.extend(entries.flat_map(|entry| entry.hash.to_le_bytes()));
            }
        }
        Some(request)
    }

    /// Returns the keys of the events that the sender of `request` lacks, oldest first. Returns
    /// `None` if the request is malformed.
    pub fn missing_events(&self, request: &[u8]) -> Option<Vec<EventKey>> {
        let mut reader = open(request)?;
        let cutoff = Timestamp::from_millis(reader.u64()?);

        let mut asked = BTreeSet::new();
        let mut keys = Vec::new();
        while reader.left() > 0 {
            let id = read_series(&mut reader).filter(|id| asked.insert(*id))?;
            let held = (0..reader.u64()?).map(|_| reader.u64()).collect::<Option<BTreeSet<_>>>()?;
            let entries = self.get(id).into_iter().flat_map(|series| &series.entries);
            let lacked =
                entries.filter(|entry| entry.time >= cutoff && !held.contains(&entry.hash));
            keys.extend(lacked.map(|entry| entry.key(id)));
        }
        keys.sort_unstable();
        Some(keys)
    }

    /// Verifies the events in a `message` from another member. Returns the valid new events, and an
    /// error for each rejected event.
    ///
    /// Events that are already known or older than `cutoff` are skipped. `writer` returns the node
    /// id for a key that may write events, or that could before its eviction.
    pub fn verify_events(
        &self,
        message: &[u8],
        cluster: ClusterId,
        cutoff: Timestamp,
        writer: impl Fn(&AuthorKey) -> Option<NodeId>,
    ) -> (Vec<SignedEvent>, Vec<EventError>) {
        let mut new = Vec::new();
        let mut rejected = Vec::new();
        for event in decode_events(message) {
            match event {
                Ok(event) if event.header.time < cutoff || self.entry(&event.key()).is_some() => {}
                Ok(event) => match writer(&event.header.series.author) {
                    Some(author) if event.is_signed_by(author, cluster) => new.push(event),
                    Some(_) => rejected.push(EventError::Forged),
                    None => rejected.push(EventError::Unauthorized),
                },
                Err(error) => rejected.push(error),
            }
        }
        (new, rejected)
    }

    /// Returns whether one of `events` follows an event of its series that has not arrived, so that
    /// a full sync is needed.
    pub fn lacks_earlier(&self, events: &[SignedEvent]) -> bool {
        let mut arrived = BTreeSet::new();
        events.iter().any(|event| {
            let EventHeader { series, sequence, previous, .. } = event.header;
            arrived.insert((series, sequence));
            let is_held = self.get(series).is_some_and(|series| {
                series.entries.binary_search_by_key(&previous, |entry| entry.sequence).is_ok()
            });
            previous != 0 && !is_held && !arrived.contains(&(series, previous))
        })
    }
}
