//! The pool's SSH keys. One secret holds the current key, and the older keys that some hosts may still have.

use data_encoding::HEXLOWER;
use raptor_api::fields;
use raptor_model::secret::POOL_KEY;
use raptor_model::{ClusterId, FieldChange, SecretOwner, SecretRecord, SshKey};
use raptor_store::secrets::seal;
use raptor_sys::clock::{self, RandomError, wall_clock};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::cluster_key::{self, ClusterKeyError, full_members};
use crate::recovery_key;

/// The description in `raptor secret ls`.
const NOTE: &str = "logs in to the spare hosts; managed by the members";

pub(super) const COMMENT_PREFIX: &str = "raptor-pool-";

type Seed = Zeroizing<[u8; 32]>;

pub struct Keyring {
    /// The comment of the keys in `authorized_keys`. It identifies this pool's lines even if their keys are lost.
    comment: String,
    current: Seed,
    /// The newest key is first.
    older: Vec<Seed>,
}

impl Keyring {
    /// Creates a new current key, and keeps all keys of `previous`.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    pub fn generate(cluster: ClusterId, previous: Option<&Self>) -> Result<Self, RandomError> {
        let older = previous.into_iter().flat_map(Self::seeds).cloned().collect();
        // A restored cluster has another id, and keeps the comment.
        let comment = previous.map_or_else(
            || format!("{COMMENT_PREFIX}{cluster}"),
            |keyring| keyring.comment.clone(),
        );
        Ok(Self { comment, current: Zeroizing::new(clock::random()?), older })
    }

    /// Reads the secret's value, which has the comment, followed by one hexadecimal Ed25519 seed per line.
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let comment = comment_of(lines.next()?)?.to_owned();
        let mut seeds = lines.map(|line| {
            let bytes = Zeroizing::new(HEXLOWER.decode(line.as_bytes()).ok()?);
            bytes.as_slice().try_into().ok().map(Zeroizing::new)
        });
        Some(Self { comment, current: seeds.next()??, older: seeds.collect::<Option<_>>()? })
    }

    pub fn has_older_keys(&self) -> bool {
        !self.older.is_empty()
    }

    pub fn forget_older_keys(&mut self) {
        self.older.clear();
    }

    /// The current key, as a line of `authorized_keys`.
    pub fn public_key(&self) -> String {
        format!("{} {}", self.current_key().public_line(), self.comment)
    }

    pub(super) fn current_key(&self) -> SshKey {
        SshKey::from_seed(&self.current)
    }

    /// All key pairs. The current one is first.
    pub(super) fn keys(&self) -> impl Iterator<Item = SshKey> {
        self.seeds().map(SshKey::from_seed)
    }

    fn seeds(&self) -> impl Iterator<Item = &Seed> {
        std::iter::once(&self.current).chain(&self.older)
    }

    /// The changes that store this keyring in `document`, sealed to the full members and the recovery keys.
    ///
    /// # Errors
    /// Fails if the value cannot be encrypted.
    pub fn changes(&self, document: &Value) -> Result<Vec<FieldChange>, ClusterKeyError> {
        let mut text = Zeroizing::new(format!("{}\n", self.comment));
        for seed in self.seeds() {
            HEXLOWER.encode_append(seed.as_slice(), &mut text);
            text.push('\n');
        }

        let recovery = recovery_key::recipients(document).unwrap_or_default();
        let randomness = Zeroizing::new(clock::random()?);
        let mut value = seal(&text, full_members(document), &recovery, wall_clock(), &randomness)?;
        value.public = Some(self.public_key());
        let values = [(clock::value_id()?, value)].into();
        let record = SecretRecord {
            owner: SecretOwner::Members,
            note: NOTE.to_owned(),
            values,
            ..SecretRecord::default()
        };

        // The old values are removed, because one that a thief has dated ahead would stay the current one.
        let secret = fields::secret(POOL_KEY);
        Ok(vec![secret.unset(), secret.set(&record)])
    }
}

/// The pool's current key in `document`, as a line of `authorized_keys`.
pub fn public_key(document: &Value) -> Option<String> {
    let record = fields::secret(POOL_KEY).get(document)?;
    cluster_key::public(&record).map(str::to_owned)
}

/// The pool's comment at the end of `line`. No other comment is accepted, because lines that have it are removed.
pub fn comment_of(line: &str) -> Option<&str> {
    let comment = line.rsplit(' ').next()?;
    comment.strip_prefix(COMMENT_PREFIX)?.parse::<ClusterId>().ok()?;
    Some(comment)
}
