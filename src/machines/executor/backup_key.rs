//! The key with which members sign backups. The computer that has the recovery key derives it and writes it
//! into the document.

use anyhow::{Context as _, Result};
use raptor_api::{ApiClient, DocumentChange, WriteRequest};
use raptor_model::{ClusterId, SecretRecord};
use raptor_store::document::SECRETS;
use raptor_store::secrets::envelope_encryption::seal;
use raptor_store::secrets::{AgeIdentity, BackupMacKey, PROOF_SECRET};
use raptor_sys::clock::{self, wall_clock};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::cluster_key::full_members;
use crate::executor::MachineExecutor;
use crate::recovery_key;

const STEP: &str = "publish the backup signing key";

/// What `raptor secret ls` says it is for.
const NOTE: &str = "signs backups; derived from the recovery key";

impl MachineExecutor {
    /// Gives the members the key that signs backups, unless they have it or this computer has no recovery
    /// key.
    pub(super) async fn publish_proof(&self, cluster: ClusterId, client: &ApiClient) -> Result<()> {
        let key = recovery_key::load(&self.home().recovery_file(cluster));
        let Some(key) = key.context(STEP)? else { return Ok(()) };
        let document = client.document().await.context(STEP)?;
        let is_known = document.pointer(&format!("/{SECRETS}/{PROOF_SECRET}")).is_some();
        let recipients = recovery_key::recipients(&document).unwrap_or_default();
        if is_known || !recipients.contains(&key.recipient()) {
            return Ok(());
        }
        let changes = vec![proof_of(&key, &document)?];
        let note = "backup signing key".to_owned();
        client.write(&WriteRequest { note, changes }).await.context(STEP)
    }
}

/// The change to `document` that lets full members sign backups for the recovery `key`.
pub fn proof_of(key: &AgeIdentity, document: &Value) -> Result<DocumentChange> {
    let seed = Zeroizing::new(clock::random().context(STEP)?);
    let id = clock::value_id().context(STEP)?;
    let text = BackupMacKey::of(key).to_text();
    let recovery = [key.recipient()];
    let value = seal(&text, full_members(document), &recovery, wall_clock(), &seed);
    let value = value.context(STEP)?;
    let values = [(id, value)].into();
    let record = SecretRecord { note: NOTE.to_owned(), values, ..SecretRecord::default() };
    let path = format!("{SECRETS}.{PROOF_SECRET}");
    Ok(DocumentChange::Set { path, value: json!(record) })
}
