//! Secrets that the members create themselves, such as the keys of certificates. All full members can read
//! them, and the recovery key.

use raptor_api::DocumentChange;
use raptor_machines::cluster_key::{ClusterKeyError, full_members};
use raptor_machines::recovery_key;
use raptor_model::{SecretRecord, Timestamp};
use raptor_store::document::SECRETS;
use raptor_store::secrets::envelope_encryption::seal;
use raptor_sys::clock;
use serde_json::{Value, json};

/// The change to `document` for a new value of the secret `name`. `public` is stored beside it in the clear.
pub fn change(
    document: &Value,
    name: &str,
    note: &str,
    text: &str,
    public: String,
    now: Timestamp,
) -> Result<DocumentChange, ClusterKeyError> {
    let recovery = recovery_key::recipients(document).unwrap_or_default();
    let seed = zeroize::Zeroizing::new(clock::random()?);
    let mut value = seal(text, full_members(document), &recovery, now, &seed)?;
    value.public = Some(public);
    let id = clock::value_id()?;
    let path = format!("{SECRETS}.{name}");
    let is_known = document.pointer(&format!("/{SECRETS}/{name}/values")).is_some();
    Ok(if is_known {
        DocumentChange::Set { path: format!("{path}.values.{id}"), value: json!(value) }
    } else {
        let values = [(id, value)].into();
        let record = SecretRecord { note: note.to_owned(), values, ..SecretRecord::default() };
        DocumentChange::Set { path, value: json!(record) }
    })
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_store::secrets::Decryptor;

    use super::*;

    #[test]
    fn full_members_read_the_secret_and_a_new_value_keeps_the_old_one() {
        let (full, worker) = (key(1), key(2));
        let mut document = json!({"members": {
            full.node_id().to_string(): {"role": "full"},
            worker.node_id().to_string(): {"role": "worker"},
        }});
        let now = Timestamp::from_millis(5);
        let made = change(&document, "tls-a", "note", "key", "chain".to_owned(), now).unwrap();
        let DocumentChange::Set { path, value } = made else { panic!("nothing is set") };
        assert_eq!(path, "secrets.tls-a");
        let record: SecretRecord = serde_json::from_value(value.clone()).unwrap();
        let (_, current) = record.current().unwrap();
        assert_eq!(current.public.as_deref(), Some("chain"));
        assert_eq!(Decryptor::member(&full).open(current).unwrap().as_str(), "key");
        assert!(Decryptor::member(&worker).open(current).is_err());
        document["secrets"] = json!({ "tls-a": value });
        let made = change(&document, "tls-a", "note", "new", String::new(), now).unwrap();
        let DocumentChange::Set { path, .. } = made else { panic!("nothing is set") };
        assert!(path.starts_with("secrets.tls-a.values."), "{path}");
    }
}
