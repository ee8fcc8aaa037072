//! The pool's SSH keys. One secret holds the current key, and the older keys that some hosts may
//! still have.

use data_encoding::HEXLOWER;
use raptor_model::secret::POOL_SSH_KEY_SECRET;
use raptor_model::{ClusterId, ClusterRecords, FieldChange, SecretOwner, SecretRecord, SshKey};
use raptor_planner::fields;
use raptor_store::secrets::seal;
use raptor_sys::clock::{self, RandomError, wall_clock};
use zeroize::Zeroizing;

use crate::cluster_key::{self, ClusterKeyError, full_members};
use crate::recovery_key;

/// The description that `raptor secret ls` shows for the pool's secret.
const NOTE: &str = "logs in to the spare hosts; managed by the members";

/// The start of the comment on the pool's lines in `authorized_keys`. A cluster id follows it.
pub(super) const COMMENT_PREFIX: &str = "raptor-pool-";

/// The 32 bytes from which an Ed25519 key pair is derived.
type Seed = Zeroizing<[u8; 32]>;

/// The current SSH key of the pool, and the older keys that some spare hosts may still require.
pub struct Keyring {
    /// The comment of the keys in `authorized_keys`. It identifies this pool's lines even if their
    /// keys are lost.
    comment: String,
    current: Seed,
    /// The keys that were current before, newest first.
    older: Vec<Seed>,
}

impl Keyring {
    /// Creates a new current key, and keeps all keys of `previous`.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    pub fn generate(cluster: ClusterId, previous: Option<&Self>) -> Result<Self, RandomError> {
        let older = previous.into_iter().flat_map(Self::seeds).cloned().collect();
        // Keep the previous comment, because a restored cluster has another id.
        let comment = previous.map_or_else(
            || format!("{COMMENT_PREFIX}{cluster}"),
            |keyring| keyring.comment.clone(),
        );
        Ok(Self { comment, current: Zeroizing::new(clock::random_bytes()?), older })
    }

    /// Parses the value of the pool's secret: the comment, followed by one hexadecimal Ed25519 seed
    /// per line. Returns `None` if the text is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let comment = comment_of(lines.next()?)?.to_owned();
        let mut seeds = lines.map(|line| {
            let bytes = Zeroizing::new(HEXLOWER.decode(line.as_bytes()).ok()?);
            bytes.as_slice().try_into().ok().map(Zeroizing::new)
        });
        Some(Self { comment, current: seeds.next()??, older: seeds.collect::<Option<_>>()? })
    }

    /// Returns whether the keyring still contains keys from before the current one.
    pub fn has_older_keys(&self) -> bool {
        !self.older.is_empty()
    }

    /// Drops all keys but the current one. Hosts that only accept an older key can then no longer
    /// be reached.
    pub fn forget_older_keys(&mut self) {
        self.older.clear();
    }

    /// Returns the current public key as a line for `authorized_keys`.
    pub fn public_key(&self) -> String {
        format!("{} {}", self.current_key().public_line(), self.comment)
    }

    pub(super) fn current_key(&self) -> SshKey {
        SshKey::from_seed(&self.current)
    }

    /// Returns all key pairs, starting with the current one.
    pub(super) fn keys(&self) -> impl Iterator<Item = SshKey> {
        self.seeds().map(SshKey::from_seed)
    }

    fn seeds(&self) -> impl Iterator<Item = &Seed> {
        std::iter::once(&self.current).chain(&self.older)
    }

    /// Returns the changes that store this keyring in `document`, encrypted for the full members
    /// and recovery keys.
    ///
    /// # Errors
    /// Fails if the value cannot be encrypted.
    pub fn document_changes(
        &self,
        document: &ClusterRecords,
    ) -> Result<Vec<FieldChange>, ClusterKeyError> {
        let mut text = Zeroizing::new(format!("{}\n", self.comment));
        for seed in self.seeds() {
            HEXLOWER.encode_append(seed.as_slice(), &mut text);
            text.push('\n');
        }

        let recovery = recovery_key::recipients(document).unwrap_or_default();
        let randomness = Zeroizing::new(clock::random_bytes()?);
        let mut value = seal(&text, full_members(document), &recovery, wall_clock(), &randomness)?;
        value.public = Some(self.public_key());
        let values = [(clock::random_id()?, value)].into();
        let record = SecretRecord {
            owner: SecretOwner::Members,
            note: NOTE.to_owned(),
            values,
            ..SecretRecord::default()
        };

        // Remove the old values, because a value that an attacker has dated in the future would
        // stay the current one.
        let secret = fields::secret(POOL_SSH_KEY_SECRET);
        Ok(vec![secret.unset(), secret.set(&record)])
    }
}

/// Returns the pool's current public key in `document` as a line for `authorized_keys`, or `None`
/// if it has none.
pub fn public_key(document: &ClusterRecords) -> Option<String> {
    let record = fields::secret(POOL_SSH_KEY_SECRET).get(document)?;
    cluster_key::public_key_in_record(&record).map(str::to_owned)
}

/// Returns the comment at the end of the `authorized_keys` line `line`, or `None` if it is not a
/// pool's comment.
///
/// The check is strict because lines with the returned comment are removed from hosts.
pub fn comment_of(line: &str) -> Option<&str> {
    let comment = line.rsplit(' ').next()?;
    comment.strip_prefix(COMMENT_PREFIX)?.parse::<ClusterId>().ok()?;
    Some(comment)
}
