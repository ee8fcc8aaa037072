//! Secrets in the document: their encrypted values, and the recipients that can decrypt them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::app_names::AppName;
use crate::identity::NodeId;
use crate::label::Selector;
use crate::name::Name;
use crate::time::Timestamp;

/// The name of the secret that holds the cluster's SSH key.
pub const CLUSTER_SSH_KEY_SECRET: &str = "cluster-ssh";
/// The name of the secret that holds the SSH keys for the spare hosts of the pool.
pub const POOL_SSH_KEY_SECRET: &str = "pool-ssh";

/// The name of the secret with which members sign backups.
pub const BACKUP_MAC_KEY_SECRET: &str = "backup-proof";
/// The name of the secret that holds the account at the ACME server.
pub const ACME_ACCOUNT_SECRET: &str = "acme-account";
/// The name of the secret that holds the key of the cluster's certificate authority. Its public
/// part is the root certificate.
pub const ROOT_CA_SECRET: &str = "tls-authority";

/// The name prefix of each secret that holds the private key of a certificate.
pub const TLS_SECRET_PREFIX: &str = "tls-";

/// The names of the secrets that hold raptor's own keys. No app and no worker gets them.
pub const INTERNAL_SECRETS: [&str; 5] = [
    CLUSTER_SSH_KEY_SECRET,
    POOL_SSH_KEY_SECRET,
    BACKUP_MAC_KEY_SECRET,
    ACME_ACCOUNT_SECRET,
    ROOT_CA_SECRET,
];

/// One secret, as the document stores it at `secrets.<name>`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SecretRecord {
    /// The full members that may decrypt the secret. An empty selector means all full members.
    #[serde(default)]
    pub select: Selector,
    /// Who creates, replaces and deletes the secret.
    #[serde(default = "SecretOwner::unknown", skip_serializing_if = "SecretOwner::is_unknown")]
    pub owner: SecretOwner,
    /// A free-text description of what the secret is for.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
    /// The encrypted values, by id. There are several if different members have set the secret
    /// concurrently.
    #[serde(default, deserialize_with = "skip_remnants")]
    pub values: BTreeMap<String, EncryptedValue>,
    /// A stolen member that knows the current value. The document does not store this field:
    /// [`mark_stolen`] sets it.
    #[serde(skip)]
    pub stolen_by: Option<Name>,
    /// The fields that this version of raptor does not know, preserved for newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// Who creates, replaces and deletes a secret.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretOwner {
    /// Only a command of the user replaces or deletes the secret.
    #[default]
    User,
    /// A deploy of this app has stored the secret. No other app may use the secret.
    App(AppName),
    /// The members create and replace the secret themselves.
    Members,
    /// The record has no `owner`, for example because an incompatible build wrote it. The value
    /// could be one of raptor's own keys or belong to any app, so no app may use the secret.
    Unknown,
}

impl SecretOwner {
    fn unknown() -> Self {
        Self::Unknown
    }

    fn is_unknown(&self) -> bool {
        *self == Self::Unknown
    }
}

/// Deserialises the values of a secret, and skips remnants. A remnant is left when one member
/// replaces a value while another member adds a recipient to it. Fails if there are only remnants.
fn skip_remnants<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, EncryptedValue>, D::Error> {
    let mut values = BTreeMap::new();
    let mut remnant_error = None;
    for (id, value) in Map::deserialize(deserializer)? {
        // A value that has its ciphertext but cannot be parsed may be the current value, so it must
        // not be skipped.
        let is_remnant = value.get("sealed").is_none();
        match serde_json::from_value(value) {
            Ok(value) => {
                values.insert(id, value);
            }
            Err(error) if is_remnant => remnant_error = Some(error),
            Err(error) => return Err(D::Error::custom(error)),
        }
    }

    match remnant_error {
        Some(error) if values.is_empty() => Err(D::Error::custom(error)),
        _ => Ok(values),
    }
}

/// One value of a secret, with envelope encryption: the value has its own data key, which is
/// encrypted for each recipient. Adding a recipient therefore adds only one entry, and two members
/// can do so concurrently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptedValue {
    /// When the value was set. The latest value is the current value.
    pub set_at: Timestamp,
    /// The public key, if the value belongs to a key pair.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public: Option<String>,
    /// The value, encrypted with its data key: an age file in base64.
    pub sealed: String,
    /// The data key, encrypted for each member that may read the value: age files in base64.
    #[serde(default)]
    pub keys: BTreeMap<NodeId, String>,
    /// The data key, encrypted for each recovery key. The map's keys are the public recovery keys.
    #[serde(default)]
    pub recovery: BTreeMap<String, String>,
    /// The members that know this value, although they may no longer read the secret.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub exposed: BTreeMap<NodeId, SecretExposure>,
    /// The fields that this version of raptor does not know, preserved for newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The record that a member knows a secret's value, although it may no longer read the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretExposure {
    /// The name of the former recipient.
    pub name: Name,
    /// The id of the value that the member knows.
    pub value: String,
    /// Why the member may no longer read the secret.
    pub reason: String,
    /// When the member lost its access.
    pub at: Timestamp,
}

/// The secrets of the cluster, by name.
pub type SecretRecords = BTreeMap<Name, Arc<SecretRecord>>;

/// The value of [`SecretExposure::reason`] which says that the member was stolen. It keeps the
/// theft known even if the member's record is gone, as in a restored cluster.
pub const STOLEN_REASON: &str = "it was stolen";

/// Sets [`SecretRecord::stolen_by`] for each secret whose current value is known to one of the
/// `stolen` members.
///
/// This includes a value that was encrypted for a stolen member by someone who did not know of the
/// theft yet.
pub fn mark_stolen(secrets: &mut SecretRecords, stolen: &BTreeMap<NodeId, Name>) {
    for record in secrets.values_mut() {
        let recipients =
            record.current().into_iter().flat_map(|(_, value)| value.keys.keys().copied());
        let exposures = record.current_value_exposures();
        let thief = recipients.chain(exposures.keys().copied()).find_map(|node| stolen.get(&node));
        let earlier_theft =
            exposures.into_values().find(|exposure| exposure.reason == STOLEN_REASON);

        let stolen_by = thief.or(earlier_theft.map(|exposure| &exposure.name)).cloned();
        if record.stolen_by != stolen_by {
            Arc::make_mut(record).stolen_by = stolen_by;
        }
    }
}

/// Returns whether a stolen member knows the current value of the secret `name`. [`mark_stolen`]
/// must have run first.
pub fn is_stolen(secrets: &SecretRecords, name: &str) -> bool {
    secrets.get(name).is_some_and(|record| record.stolen_by.is_some())
}

/// Returns whether the members create and replace the secret `name` themselves.
///
/// A stolen member can forge `owner`, so the name decides wherever possible. Otherwise an attacker
/// could stop the members from replacing their keys, or hide a change of a user's secret from
/// `evict --stolen`.
pub fn is_managed(name: &str, owner: &SecretOwner) -> bool {
    if INTERNAL_SECRETS.contains(&name) {
        // The user's commands derive this key from the recovery key.
        return name != BACKUP_MAC_KEY_SECRET;
    }

    // Users may also choose names with this prefix.
    name.starts_with(TLS_SECRET_PREFIX) && *owner == SecretOwner::Members
}

/// Returns true if `name` has a value that the members do not manage.
///
/// A user or an app may have chosen the name that a host's certificate needs. The members must not
/// overwrite such a secret, serve it, or give it to a worker as the key of that certificate.
pub fn is_unmanaged_value(secrets: &SecretRecords, name: &str) -> bool {
    secrets.get(name).is_some_and(|record| record.current().is_some() && !record.is_managed(name))
}

/// Returns why `app` may not use the secret `name`, or `None` if it may.
pub fn access_denial_reason(
    secrets: &SecretRecords,
    name: &str,
    app: &AppName,
) -> Option<SecretAccessError> {
    let record = secrets.get(name);
    if INTERNAL_SECRETS.contains(&name) || record.is_some_and(|record| record.is_managed(name)) {
        return Some(SecretAccessError::OwnKey { name: name.to_owned() });
    }

    match &record?.owner {
        SecretOwner::App(owner) if owner != app => {
            Some(SecretAccessError::OtherApp { name: name.to_owned(), owner: owner.clone() })
        }
        SecretOwner::Unknown => Some(SecretAccessError::UnknownOwner { name: name.to_owned() }),
        SecretOwner::App(_) | SecretOwner::User | SecretOwner::Members => None,
    }
}

/// Why an app may not use a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretAccessError {
    /// The secret is one of the keys that raptor uses itself.
    #[error("the secret {name} is one of raptor's own keys")]
    OwnKey {
        /// The name of the secret.
        name: String,
    },
    /// A deploy of another app has stored the secret.
    #[error("the secret {name} belongs to the app {owner}")]
    OtherApp {
        /// The name of the secret.
        name: String,
        /// The app that owns the secret.
        owner: AppName,
    },
    /// The secret has no recorded owner, so it might belong to raptor or to any app.
    #[error(
        "the secret {name} has no owner; store it again with `raptor secret set {name}` if it is yours, \
         or else run `raptor secret rm {name}` and deploy its app again"
    )]
    UnknownOwner {
        /// The name of the secret.
        name: String,
    },
}

impl SecretRecord {
    /// Returns the app that owns the secret, or `None` if no app does.
    pub fn app(&self) -> Option<&AppName> {
        match &self.owner {
            SecretOwner::App(app) => Some(app),
            SecretOwner::User | SecretOwner::Members | SecretOwner::Unknown => None,
        }
    }

    /// Returns whether the members create and replace this secret themselves. `name` is the name
    /// under which the record is stored. See [`is_managed`].
    pub fn is_managed(&self, name: &str) -> bool {
        is_managed(name, &self.owner)
    }

    /// Returns whether this secret, which is stored as `name`, has no recorded owner and is not one
    /// of raptor's own keys. Nothing then says who may read it. This happens if one member rotates
    /// the secret while another member removes it.
    pub fn is_orphaned(&self, name: &str) -> bool {
        self.owner.is_unknown() && !INTERNAL_SECRETS.contains(&name)
    }

    /// Returns the id and the content of the most recently set value, or `None` if the secret has
    /// no value.
    pub fn current(&self) -> Option<(&str, &EncryptedValue)> {
        let latest = self.values.iter().max_by_key(|(id, value)| (value.set_at, id.as_str()));
        latest.map(|(id, value)| (id.as_str(), value))
    }

    /// Returns the former recipients that know the current value. If there are any, the secret
    /// should be rotated.
    pub fn current_value_exposures(&self) -> BTreeMap<NodeId, &SecretExposure> {
        let Some((_, value)) = self.current() else { return BTreeMap::new() };
        value.exposed.iter().map(|(node, exposure)| (*node, exposure)).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn owner_alone_does_not_make_a_secret_managed() {
        let certificate_key = crate::certificate::private_key_secret_name("shop.example.org");
        assert!(is_managed(CLUSTER_SSH_KEY_SECRET, &SecretOwner::Members));
        assert!(is_managed(&certificate_key, &SecretOwner::Members));
        assert!(!is_managed("db-password", &SecretOwner::Members));
        assert!(!is_managed("tls-key", &SecretOwner::User));
    }

    #[test]
    fn forged_owner_does_not_take_a_key_from_the_members() {
        for name in
            [CLUSTER_SSH_KEY_SECRET, POOL_SSH_KEY_SECRET, ACME_ACCOUNT_SECRET, ROOT_CA_SECRET]
        {
            assert!(is_managed(name, &SecretOwner::User), "{name}");
            assert!(is_managed(name, &SecretOwner::Unknown), "{name}");
        }
    }

    #[test]
    fn note_does_not_decide_the_owner() {
        let record = |json| from_value::<SecretRecord>(json).unwrap();
        assert_eq!(record(json!({"owner": {"app": "shop"}})).app(), Some(&"shop".into()));
        assert_eq!(record(json!({"note": "of the app shop"})).app(), None);
        assert!(!record(json!({"note": "a key; managed by the members"})).is_managed("tls-key"));
    }

    #[test]
    fn no_app_may_use_a_secret_without_an_owner() {
        let rejection_of = |json: Value| {
            let record: SecretRecord = from_value(json).unwrap();
            access_denial_reason(
                &[("token".parse().unwrap(), Arc::new(record))].into(),
                "token",
                &"blog".into(),
            )
        };
        let unknown = Some(SecretAccessError::UnknownOwner { name: "token".to_owned() });

        let ownerless = json!({"note": "of the app shop"});
        assert_eq!(rejection_of(ownerless.clone()), unknown);

        // A restore writes the record again, and must not give it an owner.
        let copied = json!(from_value::<SecretRecord>(ownerless).unwrap());
        assert_eq!(rejection_of(copied), unknown);

        assert_eq!(rejection_of(json!(SecretRecord::default())), None);
    }

    #[test]
    fn late_key_for_a_replaced_value_does_not_hide_the_new_one() {
        let rest = json!({"recovery": {"age1": "key"}});
        let new = json!({"set_at": Timestamp::from_millis(1), "sealed": "text"});
        let record: SecretRecord =
            from_value(json!({"values": {"old": rest, "new": new}})).unwrap();
        assert_eq!(record.current().unwrap().0, "new");
        from_value::<SecretRecord>(json!({"values": {"old": rest}})).unwrap_err();
    }
}
