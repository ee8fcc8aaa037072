//! Writes the secrets that the members create themselves, such as the keys of certificates.
//!
//! The key of a secret is encrypted again when its recipients change: when a member joins or is
//! evicted, or when the recovery key is replaced.
//!
//! This module also keeps the cluster's SSH key in `authorized_keys` on a machine that raptor has
//! created.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use raptor_api::request::StoredSecrets;
use raptor_machines::cluster_key::{ClusterKeyError, full_members};
use raptor_machines::{program, recovery_key};
use raptor_model::{
    AppName, ClusterRecords, FieldChange, NodeId, SecretExposure, SecretOwner, SecretRecord,
    Selector, Timestamp,
};
use raptor_planner::fields;
use raptor_planner::machines::Rewrap;
use raptor_store::secrets::{AppKey, BACKUP_MAC_KEY_SECRET, Vault, seal};
use raptor_sys::clock;

/// How long to wait for the keys of secrets to reach a member that has just joined.
const KEY_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the key and the decrypted secrets of `app`, with which a deploy finds out which
/// values have changed. The agent provides them, because many users who deploy have no key of
/// their own.
pub(crate) async fn stored_secrets_of_app(
    vault: &Vault,
    app: &AppName,
) -> Result<StoredSecrets, clock::RandomError> {
    let names = || -> Vec<String> {
        let records = vault.records();
        let own = records.iter().filter(|(_, record)| record.app() == Some(app));
        own.map(|(name, _)| name.to_string()).collect()
    };

    let mut changes = vault.subscribe();
    let arrival = async {
        while names().iter().any(|name| vault.is_key_pending(app, name))
            && changes.changed().await.is_ok()
        {}
    };
    // Without the old values, the deploy replaces tasks that it could keep.
    let _ = tokio::time::timeout(KEY_ARRIVAL_TIMEOUT, arrival).await;

    let value = |name: String| vault.decrypt(&name).ok().map(|text| (name, text.to_string()));
    let key = match vault.decrypt(BACKUP_MAC_KEY_SECRET) {
        Ok(secret) => AppKey::new(secret.as_bytes(), app),
        Err(_) => AppKey::new(&clock::random_bytes::<32>()?, app),
    };
    let values = names().into_iter().filter_map(value).collect();
    Ok(StoredSecrets { key: key.to_text().to_string(), values })
}

/// Returns the document changes that store `text` as the new value of `name`, a secret that the
/// members manage. `public` is stored unencrypted beside the value.
pub(crate) fn store_managed_secret_changes(
    document: &ClusterRecords,
    name: &str,
    note: &str,
    text: &str,
    public: String,
    now: Timestamp,
) -> Result<Vec<FieldChange>, ClusterKeyError> {
    let recovery = recovery_key::recipients(document).unwrap_or_default();
    let seed = zeroize::Zeroizing::new(clock::random_bytes()?);
    let mut value = seal(text, full_members(document), &recovery, now, &seed)?;
    value.public = Some(public);

    let id = clock::random_id()?;
    let secret = fields::secret(name);
    Ok(if secret.values().exists(document) {
        // The owner and the selector may be forged, or somebody may be removing the secret at the
        // same time.
        vec![
            secret.owner().set(&SecretOwner::Members),
            secret.select().set(&Selector::default()),
            secret.values().entry(&id).set(&value),
        ]
    } else {
        let values = [(id, value)].into();
        let record = SecretRecord {
            owner: SecretOwner::Members,
            note: note.to_owned(),
            values,
            ..SecretRecord::default()
        };
        vec![secret.set(&record)]
    })
}

/// The key of a secret's value, encrypted for each new recipient.
#[derive(Debug, Clone, Default)]
pub(crate) struct RewrappedKeys {
    /// The encrypted key for each new member.
    pub members: BTreeMap<NodeId, String>,
    /// The encrypted key for each new recovery key, keyed by the public half of the recovery key.
    pub recovery: BTreeMap<String, String>,
}

/// Returns the document changes that add and remove the recipients of a secret, as `rewrap` plans.
///
/// An evicted member is recorded with the value that it knows. During a network partition, both
/// sides may evict a member that knows different values. Both records then stay true when the sides
/// merge.
pub(crate) fn rewrap_changes(
    rewrap: &Rewrap,
    rewrapped: RewrappedKeys,
    now: Timestamp,
) -> Vec<FieldChange> {
    let values = fields::secret(rewrap.secret.as_str()).values();
    let value = values.entry(&rewrap.value);

    let mut changes = Vec::new();
    for (node, sealed) in rewrapped.members {
        changes.push(value.member_keys().entry(&node).set(&sealed));
    }
    for (public, sealed) in rewrapped.recovery {
        changes.push(value.recovery().entry(&public).set(&sealed));
    }
    for (node, (name, reason)) in &rewrap.remove {
        let exposure = SecretExposure {
            name: name.clone(),
            value: rewrap.value.clone(),
            reason: (*reason).to_owned(),
            at: now,
        };
        changes.push(value.member_keys().entry(node).unset());
        changes.push(value.exposed().entry(node).set(&exposure));
    }
    for public in &rewrap.remove_recovery {
        changes.push(value.recovery().entry(public).unset());
    }
    for id in &rewrap.forget {
        changes.push(values.entry(id).unset());
    }
    changes
}

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);

/// The most bytes of the script's output that an error message includes.
const OUTPUT_LENGTH_MAX: usize = 1024;

/// A shell script that writes the line `$2` into the `authorized_keys` of the user `$1`. It
/// replaces the line that ends with the same word, and removes the lines that contain a line of
/// `$3`. The file is replaced atomically.
const SCRIPT: &str = r#"
set -eu
umask 077
home=
while IFS=: read -r name _ _ _ _ directory _; do
  if [ "$name" = "$1" ]; then home=$directory; break; fi
done </etc/passwd
[ -n "$home" ] && [ -d "$home" ] || { echo "$1 has no home directory"; exit 1; }
owner=$(stat -c %u:%g "$home")
directory=$home/.ssh file=$home/.ssh/authorized_keys mark=${2##* }
[ -d "$directory" ] || { mkdir "$directory"; chown "$owner" "$directory"; }
revoked=${3:-"no key is revoked"}
if [ -f "$file" ] && grep -qxF -e "$2" "$file" && [ "$(grep -c -e " $mark\$" "$file")" = 1 ] &&
  ! grep -qF -e "$revoked" "$file"; then
  exit 0
fi
new=$file.raptor-$$
trap 'rm -f "$new"' EXIT
{
  if [ -f "$file" ]; then grep -v -e " $mark\$" "$file" | grep -vF -e "$revoked" || :; fi
  printf '%s\n' "$2"
} >"$new"
chown "$owner" "$new"
mv "$new" "$file"
"#;

/// A failure to update `authorized_keys`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AuthorizeError {
    /// The script could not be started, or has timed out.
    #[error("{cause}")]
    NotRun { cause: program::ProgramError },
    #[error("exit status {status}: {}", output.trim())]
    Failed { status: i32, output: String },
}

/// Adds `line` to the `authorized_keys` of `user`, and replaces an earlier line that ends with the
/// same word. The keys in `revoked`, which has one Base64 key per line, are removed.
pub(crate) async fn update_authorized_keys(
    user: &str,
    line: &str,
    revoked: &str,
) -> Result<(), AuthorizeError> {
    let argv = ["sh", "-c", SCRIPT, "sh", user, line, revoked].map(str::to_owned);
    let output =
        program::run_and_capture(&argv, Stdio::null(), SCRIPT_TIMEOUT, OUTPUT_LENGTH_MAX).await;
    let output = output.map_err(|cause| AuthorizeError::NotRun { cause })?;
    match output.status {
        0 => Ok(()),
        status => Err(AuthorizeError::Failed { status, output: output.text }),
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{SecretRecord, Timestamp};
    use raptor_planner::machines::REASON_EVICTED;
    use raptor_store::document::Document;
    use raptor_store::document::testing::{admission, genesis, set, sync, write};
    use raptor_store::secrets::Decryptor;
    use serde_json::json;

    use super::*;

    #[test]
    fn full_members_read_the_secret_and_a_new_value_keeps_the_old_one() {
        let full = key(1);
        let worker = key(2);
        let mut document = json!({"members": {
            full.node_id().to_string(): {"role": "full"},
            worker.node_id().to_string(): {"role": "worker"},
        }});
        let now = Timestamp::from_millis(5);
        let made = store_managed_secret_changes(
            &document.clone().into(),
            "tls-a",
            "note",
            "key",
            "chain".to_owned(),
            now,
        )
        .unwrap();
        let [FieldChange::Set { path, value }] = made.as_slice() else { panic!("{made:?}") };
        assert_eq!(path.to_string(), "secrets.tls-a");
        let record: SecretRecord = serde_json::from_value(value.clone()).unwrap();
        assert!(record.is_managed("tls-a"));
        let (_, current) = record.current().unwrap();
        assert_eq!(current.public.as_deref(), Some("chain"));
        assert_eq!(Decryptor::member(&full).open(current).unwrap().as_str(), "key");
        assert!(Decryptor::member(&worker).open(current).is_err());
        document["secrets"] = json!({ "tls-a": value });
        let made = store_managed_secret_changes(
            &document.clone().into(),
            "tls-a",
            "note",
            "new",
            String::new(),
            now,
        )
        .unwrap();
        let [owner, select, FieldChange::Set { path, .. }] = made.as_slice() else {
            panic!("{made:?}")
        };
        assert_eq!(*owner, set("secrets.tls-a.owner", "members"));
        assert_eq!(*select, set("secrets.tls-a.select", ""));
        assert!(path.to_string().starts_with("secrets.tls-a.values."), "{path}");
    }

    const AT: Timestamp = Timestamp::from_millis(5);

    fn value(id: &str, set_at: u64, recipient: NodeId) -> serde_json::Value {
        let set_at = Timestamp::from_millis(set_at);
        json!({"values": {id: {"set_at": set_at, "sealed": "", "keys": {recipient.to_string(): ""}}}})
    }

    fn evicted_for(node: NodeId, value: &str) -> Vec<FieldChange> {
        let rewrap = Rewrap {
            secret: "token".parse().unwrap(),
            value: value.to_owned(),
            add: Vec::new(),
            add_recovery: Vec::new(),
            remove: [(node, ("m".parse().unwrap(), REASON_EVICTED))].into(),
            remove_recovery: Vec::new(),
            forget: Vec::new(),
        };
        rewrap_changes(&rewrap, RewrappedKeys::default(), AT)
    }

    #[test]
    fn new_value_keeps_its_owner_and_selector_after_a_concurrent_removal() {
        let first = key(1);
        let second = key(2);
        let secret = |id: &str| {
            let mut record = value(id, 1, first.node_id());
            record["owner"] = json!({"app": "shop"});
            record["select"] = json!("zone=home");
            set("secrets.token", record)
        };
        let mut here = Document::new(genesis(&first), first.node_id());
        write(
            &mut here,
            &first,
            &[admission(first.node_id()), admission(second.node_id()), secret("old")],
        );
        let mut there = Document::new(genesis(&first), second.node_id());
        sync(&here, &mut there);

        // The unrelated writes make the new value later than the removal.
        write(&mut here, &first, &[fields::secret("token").unset()]);
        for number in 0..5 {
            write(&mut there, &second, &[set("config.noise", number)]);
        }
        write(&mut there, &second, &[secret("new")]);
        sync(&there, &mut here);

        let secrets = raptor_store::document::Records::read(&here).secrets;
        let record = &secrets["token"];
        assert_eq!(record.current().unwrap().0, "new");
        assert_eq!(record.app(), Some(&"shop".into()));
        assert_eq!(record.select.to_string(), "zone=home");
    }

    /// Both sides of a network partition evict the same member, and one side has set a new value.
    /// The other side has made `noise` more writes, so it wins where both have written.
    #[test]
    fn evicted_member_is_listed_as_knowing_a_secret_after_a_partition() {
        for noise in [0, 20] {
            let first = key(1);
            let second = key(2);
            let gone = key(3).node_id();
            let mut here = Document::new(genesis(&first), first.node_id());
            let founding = [
                admission(first.node_id()),
                admission(second.node_id()),
                set("secrets.token", value("old", 1, gone)),
            ];
            write(&mut here, &first, &founding);
            let mut there = Document::new(genesis(&first), second.node_id());
            sync(&here, &mut there);
            for number in 0..noise {
                write(&mut here, &first, &[set("config.noise", number)]);
            }
            write(&mut here, &first, &evicted_for(gone, "old"));
            write(&mut there, &second, &[set("secrets.token", value("new", 2, gone))]);
            write(&mut there, &second, &evicted_for(gone, "new"));
            sync(&here, &mut there);
            sync(&there, &mut here);
            let secrets = raptor_store::document::Records::read(&here).secrets;
            let record = &secrets["token"];
            let (id, value) = record.current().unwrap();
            assert_eq!((id, value.keys.len()), ("new", 0));
            let listed = record.current_value_exposures();
            assert_eq!(listed.get(&gone).map(|known| known.value.as_str()), Some("new"), "{noise}");
        }
    }
}
