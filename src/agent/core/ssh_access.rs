//! Installs the cluster's SSH key on this machine, if raptor created the machine.

use std::path::Path;

use raptor_machines::cluster_key;
use raptor_machines::ssh::InstallPaths;
use raptor_model::SecretRecords;
use raptor_planner::machines::ADOPTED;

use crate::core::{Core, CoreEvent};
use crate::secrets::authorized_keys;

impl Core {
    /// Replaces the cluster's previous SSH key with the current one. Machines that were added, not created,
    /// get no key: they belong to their owner.
    pub(super) fn refresh_authorized(&mut self, secrets: &SecretRecords) {
        let description = &self.parts.file.description;
        let Some(user) = description.ssh_user.clone() else { return };
        // Agents with another home share the computer with somebody.
        let is_machine = self.parts.home.root() == Path::new(&InstallPaths::default().home());
        if !is_machine || description.compute_type == ADOPTED {
            return;
        }
        let known = secrets.iter().find(|(name, _)| name.as_str() == cluster_key::CLUSTER_KEY);
        let Some(line) = known.and_then(|(_, record)| cluster_key::public(record)) else { return };
        if self.authorized.as_deref() == Some(line) {
            return;
        }
        let line = line.to_owned();
        self.authorized = Some(line.clone());
        let inbox = self.inbox.clone();
        tokio::spawn(async move {
            if let Err(why) = authorized_keys::keep(&user, &line).await {
                tracing::warn!(user, why, "the cluster's SSH key cannot log in here");
                let _ = inbox.send(CoreEvent::NotAuthorized).await;
            }
        });
    }
}
