//! The messages with which a member gets the events that it lacks, and the check of what arrives.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{ClusterId, NodeId, Timestamp};

use crate::document::Reader;
use crate::journal::event::{read_series, unpack};
use crate::journal::{
    AuthorKey, EventError, EventHeader, EventKey, Journal, SeriesId, SignedEvent,
};

const VERSION: u8 = 1;

fn put_series(out: &mut Vec<u8>, series: SeriesId, number: u64) {
    out.extend(series.author);
    out.push(series.kind);
    out.extend(number.to_le_bytes());
}

fn open(message: &[u8]) -> Option<Reader<'_>> {
    message.strip_prefix(&[VERSION]).map(Reader::new)
}

impl Journal {
    /// The digest of each series.
    pub fn summary(&self) -> Vec<u8> {
        let mut summary = vec![VERSION];
        for (id, series) in self.series() {
            put_series(&mut summary, id, series.digest);
        }
        summary
    }

    /// Names the series that differ from another member's `summary`, and the events that this one has of
    /// them. It asks for nothing that it would refuse. `None` if the summary is not valid.
    pub fn request(
        &self,
        summary: &[u8],
        cutoff: Timestamp,
        writer: impl Fn(&AuthorKey) -> Option<NodeId>,
    ) -> Option<Vec<u8>> {
        let (mut reader, mut digests) = (open(summary)?, BTreeMap::new());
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

    /// The events that the sender of a `request` lacks, oldest first. `None` if the request is not valid.
    pub fn lacking(&self, request: &[u8]) -> Option<Vec<EventKey>> {
        let mut reader = open(request)?;
        let cutoff = Timestamp::from_millis(reader.u64()?);
        let (mut asked, mut keys) = (BTreeSet::new(), Vec::new());
        while reader.left() > 0 {
            let id = read_series(&mut reader).filter(|id| asked.insert(*id))?;
            let held = (0..reader.u64()?).map(|_| reader.u64()).collect::<Option<BTreeSet<_>>>()?;
            let entries = self.get(id).into_iter().flat_map(|series| &series.entries);
            let lacked = entries.filter(|it| it.time >= cutoff && !held.contains(&it.hash));
            keys.extend(lacked.map(|entry| entry.key(id)));
        }
        keys.sort_unstable();
        Some(keys)
    }

    /// The new events in a `message` of another member, and why others are refused. `writer` knows the keys
    /// that may write, or could before they were evicted.
    pub fn screen(
        &self,
        message: &[u8],
        cluster: ClusterId,
        cutoff: Timestamp,
        writer: impl Fn(&AuthorKey) -> Option<NodeId>,
    ) -> (Vec<SignedEvent>, Vec<EventError>) {
        let (mut new, mut refused) = (Vec::new(), Vec::new());
        for event in unpack(message) {
            match event {
                Ok(event) if event.header.time < cutoff || self.entry(&event.key()).is_some() => {}
                Ok(event) => match writer(&event.header.series.author) {
                    Some(author) if event.is_signed_by(author, cluster) => new.push(event),
                    Some(_) => refused.push(EventError::Forged),
                    None => refused.push(EventError::Unauthorized),
                },
                Err(error) => refused.push(error),
            }
        }
        (new, refused)
    }

    /// True if one of the `events` follows an event that has not arrived.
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
