//! Keeps the recipients of each secret in line with the members.
//!
//! New members get the keys that they may read, evicted ones lose them, and the document records
//! which secrets an evicted member knows. The cluster's SSH key is installed on machines that
//! raptor created.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use raptor_api::error::format_error_chain;
use raptor_machines::cluster_key;
use raptor_machines::ssh::InstallPaths;
use raptor_model::{FieldChange, Member, NodeId, SecretRecords};
use raptor_planner::machines::{
    RecipientCandidate, Recipients, Rewrap, UnknownRecipients, is_existing_host,
};
use raptor_planner::secret_recipients::{choose_rewrap_writer, due_rewraps};
use raptor_store::secrets::{AgeRecipient, Decryptor, SealError, seal_key};
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::task::spawn;

use crate::node::{Core, CoreEvent};
use crate::secrets::{self, RewrappedKeys};

#[derive(Debug, thiserror::Error)]
enum RewrapError {
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Random(#[from] clock::RandomError),
}

/// The state of the periodic work on secrets and SSH keys.
#[derive(Default)]
pub(super) struct SecretUpkeep {
    /// The recipients of secrets that have no member record in the document.
    unknown_recipients: UnknownRecipients,
    /// The cluster's SSH key and the revoked keys that were last applied to `authorized_keys`, or
    /// are being applied. This avoids repeating an unchanged update.
    authorized: Option<String>,
}

impl SecretUpkeep {
    /// Makes the next round install the SSH keys again.
    pub(super) fn retry_authorization(&mut self) {
        self.authorized = None;
    }
}

impl Core {
    /// Re-encrypts the keys of the secrets whose recipients have changed, if this member is
    /// assigned to do so.
    pub(crate) fn refresh_secrets(&mut self) {
        let secrets = Arc::clone(&self.staged.secrets);
        let me = self.me();
        if self.document_members().evicted.contains_key(&me) {
            return;
        }

        self.refresh_authorized_keys(&secrets);
        let is_member = self.document_members().members.contains_key(&me);
        if secrets.is_empty() || !is_member || self.writes.disk_problem().is_some() {
            return;
        }

        // If the disk rejects a staged write, it also rejects these writes, so no reader gets a key
        // by mistake.
        let lost = self.lost_recipients(&secrets);
        for rewrap in self.assigned_rewraps(&secrets, me, lost) {
            match self.rewrap_changes(&secrets, &rewrap) {
                Ok(changes) => {
                    let note = format!("encrypt {} again", rewrap.secret);
                    self.write_correction(&note, &changes);
                }
                Err(error) => {
                    let error = format_error_chain(&error);
                    tracing::warn!(secret = %rewrap.secret, error, "cannot encrypt a secret");
                }
            }
        }
    }

    /// Returns the recipients of secrets whose member record has been missing for long enough to
    /// count as lost. Schedules a refresh for when the next recipient will count as lost.
    fn lost_recipients(&mut self, secrets: &SecretRecords) -> BTreeSet<NodeId> {
        let now = self.now();
        let mut unknown = std::mem::take(&mut self.secrets.unknown_recipients);
        let document = self.document_members();
        let lost = unknown.update(now, secrets, |node| {
            document.members.contains_key(node) || document.evicted.contains_key(node)
        });
        if let Some(due) = unknown.next_timeout(now) {
            self.refresh_by(due);
        }
        self.secrets.unknown_recipients = unknown;
        lost
    }

    /// Returns the secrets whose key this member must encrypt again, because their recipients have
    /// changed.
    fn assigned_rewraps(
        &self,
        secrets: &SecretRecords,
        me: NodeId,
        lost: BTreeSet<NodeId>,
    ) -> Vec<Rewrap> {
        // Facts only matter for secrets with a selector.
        let has_selector = secrets.values().any(|record| !record.select.is_empty());
        let members = if has_selector { self.members() } else { Vec::new() };
        let members: BTreeMap<NodeId, Member> =
            members.into_iter().map(|member| (member.id, member)).collect();

        let document = self.document_members();
        let grants: BTreeMap<NodeId, BTreeSet<String>> = self
            .staged
            .grants
            .iter()
            .map(|(node, grant)| (*node, grant.secrets(secrets)))
            .collect();
        let candidates = document.members.iter().map(|(node, admission)| {
            // Without its facts only the member's name is known.
            let is_known = self.parts.gossip.facts(*node).is_some();
            let seen = if is_known { members.get(node) } else { None };
            let granted = grants.get(node);
            (
                *node,
                RecipientCandidate { name: &admission.name, role: admission.role, granted, seen },
            )
        });
        let recipients = Recipients {
            members: candidates.collect(),
            gone: document.evicted.iter().map(|(node, gone)| (*node, &gone.name)).collect(),
            lost,
            recovery: self.staged.recovery_keys.clone(),
        };

        let mut living: BTreeSet<NodeId> = self.other_alive_members().into_iter().collect();
        living.insert(me);
        let mut due = due_rewraps(secrets, &recipients);
        due.retain(|rewrap| {
            let value = secrets.get(&rewrap.secret).and_then(|record| record.current());
            let assigned = value
                .and_then(|(_, value)| choose_rewrap_writer(rewrap, value, &recipients, &living));
            assigned == Some(me)
        });
        due
    }

    fn rewrap_changes(
        &self,
        secrets: &SecretRecords,
        rewrap: &Rewrap,
    ) -> Result<Vec<FieldChange>, RewrapError> {
        let mut rewrapped = RewrappedKeys::default();
        let value = secrets.get(&rewrap.secret).and_then(|record| record.current());
        // If no living member can decrypt the secret, the changes that need no decryption are still
        // written.
        let me = self.me();
        if let Some((_, value)) = value
            && rewrap.needs_decryption()
            && value.keys.contains_key(&me)
        {
            let key = Decryptor::member(&self.parts.key).decrypt_value_key(value)?;
            for node in &rewrap.add {
                let sealed = seal_key(&key, AgeRecipient::of(*node), &clock::random_bytes()?)?;
                rewrapped.members.insert(*node, sealed);
            }
            for public in &rewrap.add_recovery {
                let sealed = seal_key(&key, public.parse()?, &clock::random_bytes()?)?;
                rewrapped.recovery.insert(public.clone(), sealed);
            }
        }
        Ok(secrets::rewrap_changes(rewrap, rewrapped, wall_clock()))
    }

    /// Replaces the cluster's previous SSH key with the current one, and removes revoked keys.
    /// Machines that were added, not created, get no key: they belong to their owner.
    fn refresh_authorized_keys(&mut self, secrets: &SecretRecords) {
        let description = &self.parts.file.description;
        let Some(user) = description.ssh_user.clone() else { return };
        // An agent with a non-default home directory shares its host with somebody else.
        let owns_host = self.parts.home.root() == Path::new(&InstallPaths::default().home());
        if !owns_host
            || !self.parts.features.tasks.accept.commands
            || is_existing_host(&description.compute_type)
        {
            return;
        }

        let known = secrets.get(cluster_key::CLUSTER_SSH_KEY_SECRET);
        let Some(line) = known.and_then(|record| cluster_key::public_key_in_record(record)) else {
            return;
        };
        let revoked = self
            .staged
            .revoked_ssh_keys
            .values()
            .filter(|line| cluster_key::is_valid_public_key(line));
        let revoked: Vec<&str> = revoked.filter_map(|line| line.split(' ').nth(1)).collect();
        let line = line.to_owned();
        let revoked = revoked.join("\n");
        let wanted = Some(format!("{line}\n{revoked}"));
        if std::mem::replace(&mut self.secrets.authorized, wanted.clone()) == wanted {
            return;
        }

        let inbox = self.inbox.clone();
        spawn(async move {
            if let Err(why) = secrets::update_authorized_keys(&user, &line, &revoked).await {
                tracing::warn!(user, %why, "the cluster's SSH key cannot log in here");
                let _ = inbox.send(CoreEvent::NotAuthorized).await;
            }
        });
    }
}
