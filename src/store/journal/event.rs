//! The signed encoding of a journal event, in which members store and send it.
//! `docs/internals/journal.md` describes the format.

use raptor_model::identity::{Signature, SigningDomain};
use raptor_model::{ClusterId, EVENT_SIZE_MAX, EventKind, NewEvent, NodeId, SecretKey, Timestamp};
use sha2::{Digest, Sha256};

use crate::document::Reader;

const VERSION: u8 = 1;

/// The maximum size of an encoded event, in bytes. It leaves space for fields that newer versions
/// may add.
pub(super) const SIGNED_SIZE_MAX: usize = 5 * 1024;

const ID_LENGTH_MAX: usize = 64;

/// The length value that marks an optional field as absent.
const ABSENT: u16 = u16::MAX;

/// The event kinds that this version knows. A kind's index is its number in the encoding.
const KINDS: [EventKind; 14] = [
    EventKind::Note,
    EventKind::User,
    EventKind::Machine,
    EventKind::Deploy,
    EventKind::Rollback,
    EventKind::Secret,
    EventKind::Exec,
    EventKind::Ssh,
    EventKind::Ban,
    EventKind::Upgrade,
    EventKind::Volume,
    EventKind::Config,
    EventKind::Problem,
    EventKind::Notification,
];

/// The maximum number of event kinds, including those that newer versions may add.
pub(super) const KINDS_MAX: u8 = 16;

/// The public key that an event names as its author. The bytes have not been checked to be a valid
/// key.
pub type AuthorKey = [u8; 32];

/// Why a journal event is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EventError {
    /// The event exceeds the size limit.
    #[error("the event is too large: its texts are limited to {EVENT_SIZE_MAX} bytes in total")]
    Oversized,
    /// The event is malformed in the way that the text describes.
    #[error("the event is not valid: {0}")]
    Invalid(&'static str),
    /// The signature is not that of the event's author for this cluster.
    #[error("the event's signature is wrong, or for another cluster")]
    Forged,
    /// The event's author has never been a full member.
    #[error("only full members can write events")]
    Unauthorized,
}

impl EventError {
    /// A short label for each kind of error, in the order of [`Self::label_index`].
    pub const LABELS: [&str; 4] = ["oversized", "invalid", "forged", "unauthorized"];

    /// Returns the index of this error's label in [`Self::LABELS`].
    pub fn label_index(self) -> usize {
        match self {
            Self::Oversized => 0,
            Self::Invalid(_) => 1,
            Self::Forged => 2,
            Self::Unauthorized => 3,
        }
    }
}

/// Identifies a series, which is the events of one kind by one author. Events only displace events
/// of their own series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesId {
    /// The member that has written the events.
    pub author: AuthorKey,
    pub(super) kind: u8,
}

impl SeriesId {
    /// Returns the id of the series of `author`'s events of `kind`.
    ///
    /// # Errors
    ///
    /// Fails if this version has no number for `kind`, as for [`EventKind::Unknown`].
    pub fn new(author: NodeId, kind: EventKind) -> Result<Self, EventError> {
        let known = (0..).zip(KINDS).find(|(_, known)| *known == kind);
        let (kind, _) = known.ok_or(EventError::Invalid("this version does not know its kind"))?;
        Ok(Self { author: *author.as_bytes(), kind })
    }
}

pub(super) fn kind_of(number: u8) -> EventKind {
    KINDS.get(usize::from(number)).copied().unwrap_or(EventKind::Unknown)
}

/// Identifies one signed event. It includes a hash, because a member with a restored disk may reuse
/// a sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventKey {
    pub(super) sequence: u64,
    pub(super) hash: u64,
    pub(super) series: SeriesId,
}

/// The signed metadata of a journal event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventHeader {
    /// The event's author and kind.
    pub series: SeriesId,
    /// A number that increases with each event of the author.
    pub sequence: u64,
    /// The sequence number of the previous event in the same series, or 0 if there is none.
    pub previous: u64,
    /// When the event was written, by its author's clock.
    pub time: Timestamp,
    /// The machines that were admitted up to this time count as having been members when the event
    /// was written.
    pub members_until: Timestamp,
}

/// A journal event together with its signed encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedEvent {
    /// The event's author, kind, position and time.
    pub header: EventHeader,
    /// The event's id and texts.
    pub content: NewEvent,
    hash: u64,
    bytes: Vec<u8>,
}

impl SignedEvent {
    /// Encodes an event, and signs it with `key` for `cluster`.
    ///
    /// # Errors
    ///
    /// Fails if `content` is too large, has an invalid id, or lacks a text that its kind requires.
    pub fn sign(
        key: &SecretKey,
        cluster: ClusterId,
        header: &EventHeader,
        content: &NewEvent,
    ) -> Result<Self, EventError> {
        check(content)?;

        let EventHeader { series, sequence, previous, time, members_until } = *header;
        let mut bytes = [&[VERSION][..], &series.author, &[series.kind]].concat();
        for number in [sequence, previous, time.as_millis(), members_until.as_millis()] {
            bytes.extend(number.to_le_bytes());
        }
        for text in [Some(&content.id)].into_iter().chain(texts(content)) {
            put_field(&mut bytes, text.map(String::as_bytes));
        }
        if let Some(detail) = detail_json(content) {
            put_field(&mut bytes, Some(&detail));
        }

        let message = [cluster.as_bytes().as_slice(), &bytes].concat();
        bytes.extend(key.sign(SigningDomain::Journal, &message).to_bytes());
        Self::decode(&bytes)
    }

    /// Parses and validates an encoded event. This does not verify the signature.
    ///
    /// # Errors
    ///
    /// Fails if the event is too large or malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, EventError> {
        if bytes.len() > SIGNED_SIZE_MAX {
            return Err(EventError::Oversized);
        }
        let fields = bytes.split_last_chunk::<{ Signature::LENGTH }>();
        let fields = fields.and_then(|(signed, _)| read_fields(&mut Reader::new(signed)));
        let (header, content) = fields.ok_or(EventError::Invalid("its format is wrong"))?;
        check(&content)?;
        Ok(Self { header, content, hash: hash(bytes), bytes: bytes.to_vec() })
    }

    pub(super) fn is_signed_by(&self, author: NodeId, cluster: ClusterId) -> bool {
        self.bytes.split_last_chunk().is_some_and(|(signed, signature)| {
            let message = [cluster.as_bytes().as_slice(), signed].concat();
            author.verify(SigningDomain::Journal, &message, &Signature::from_bytes(*signature))
        })
    }

    /// Returns the key under which the journal's index has this event.
    pub fn key(&self) -> EventKey {
        EventKey { sequence: self.header.sequence, hash: self.hash, series: self.header.series }
    }

    /// Returns the event's encoding including its signature, as it is stored and sent.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

fn texts(content: &NewEvent) -> [Option<&String>; 4] {
    [content.operator.as_ref(), Some(&content.subject), Some(&content.text), content.error.as_ref()]
}

fn detail_json(content: &NewEvent) -> Option<Vec<u8>> {
    serde_json::to_vec(content.detail.as_ref()?).ok()
}

fn check(content: &NewEvent) -> Result<(), EventError> {
    let text_size: usize = texts(content).into_iter().flatten().map(String::len).sum();
    let detail_size = detail_json(content).map_or(0, |json| json.len());
    if text_size + detail_size > EVENT_SIZE_MAX {
        return Err(EventError::Oversized);
    }

    let id = &content.id;
    if id.is_empty() || id.len() > ID_LENGTH_MAX || !id.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err(EventError::Invalid("its id must be 1 to 64 visible ASCII characters"));
    }

    match content.kind {
        EventKind::Note if content.text.is_empty() => {
            Err(EventError::Invalid("a note needs a text"))
        }
        EventKind::User if content.subject.is_empty() => {
            Err(EventError::Invalid("a user event needs a name"))
        }
        _ => Ok(()),
    }
}

/// Reads the fields that this version knows. Any further bytes belong to newer versions, and are
/// ignored.
fn read_fields(reader: &mut Reader<'_>) -> Option<(EventHeader, NewEvent)> {
    reader.byte().filter(|version| *version == VERSION)?;
    let header = EventHeader {
        series: read_series(reader)?,
        sequence: reader.u64()?,
        previous: reader.u64()?,
        time: Timestamp::from_millis(reader.u64()?),
        members_until: Timestamp::from_millis(reader.u64()?),
    };

    let mut field = || match u16::from_le_bytes(*reader.array()?) {
        ABSENT => Some(None),
        length => String::from_utf8(reader.take(length.into())?.to_vec()).ok().map(Some),
    };
    let id = field()??;
    let operator = field()?;
    let subject = field()??;
    let text = field()??;
    let error = field()?;
    // Most events end before this field.
    let detail = field().flatten().and_then(|json| serde_json::from_str(&json).ok());

    let kind = kind_of(header.series.kind);
    Some((header, NewEvent { id, kind, operator, subject, text, error, detail }))
}

pub(super) fn read_series(reader: &mut Reader<'_>) -> Option<SeriesId> {
    let author = *reader.array()?;
    Some(SeriesId { author, kind: reader.byte().filter(|kind| *kind < KINDS_MAX)? })
}

fn put_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    let length = field.and_then(|field| u16::try_from(field.len()).ok());
    out.extend(length.unwrap_or(ABSENT).to_le_bytes());
    out.extend(field.unwrap_or_default());
}

/// Encodes `events` as one message for another member, which
/// [`crate::journal::Journal::verify_events`] reads.
pub fn encode_events(events: &[SignedEvent]) -> Vec<u8> {
    let mut message = Vec::new();
    for event in events {
        put_field(&mut message, Some(&event.bytes));
    }
    message
}

/// Decodes each event in a message of [`encode_events`], without verifying the signatures.
pub(super) fn decode_events(message: &[u8]) -> Vec<Result<SignedEvent, EventError>> {
    let mut reader = Reader::new(message);
    let mut events = Vec::new();
    while reader.left() > 0 {
        let length = reader.array().map(|length| u16::from_le_bytes(*length));
        let Some(bytes) = length.and_then(|length| reader.take(length.into())) else {
            events.push(Err(EventError::Invalid("it is cut off")));
            break;
        };
        events.push(SignedEvent::decode(bytes));
    }
    events
}

pub(super) fn hash(bytes: &[u8]) -> u64 {
    Sha256::digest(bytes).first_chunk().map_or(0, |start| u64::from_le_bytes(*start))
}
