//! Reports what an operator must still do after a member was stolen.

use raptor_model::secret::{BACKUP_MAC_KEY_SECRET, CLUSTER_SSH_KEY_SECRET, POOL_SSH_KEY_SECRET};
use raptor_model::{Name, NodeId, Problem, SecretRecord};
use raptor_planner::fields;
use raptor_planner::problems::cluster::{ClusterCondition, SecretUsage};
use raptor_planner::services::deploy::running_spec;
use raptor_store::document::Authorship;

use crate::cluster::document::DocumentMembers;
use crate::node::Core;

impl Core {
    pub(crate) fn authorship(&self) -> Authorship {
        Authorship { changes: self.parts.document.changes_by_authors(|_| true) }
    }

    pub(crate) fn theft_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let DocumentMembers { members, evicted, .. } = self.document_members();
        for (node, member) in evicted.iter().filter(|(_, member)| member.stolen) {
            let mut changes = self.parts.document.changes_by_authors(|author| author == node);
            changes.retain(|change| !member.reviewed.contains(&change.id));
            let Some(last) = changes.last() else { continue };

            let condition = ClusterCondition::UnreviewedChanges {
                thief: *node,
                name: &member.name,
                last_path: &last.path,
            };
            problems.push(condition.into_problem());
        }

        // An author with a damaged record appears in no list of members, but its changes still
        // count.
        let is_hidden = |node: &NodeId| !members.contains_key(node) && !evicted.contains_key(node);
        let is_recorded =
            |node: &NodeId| self.parts.document.get(fields::member(*node).path()).is_some();
        if let Some(change) = self
            .parts
            .document
            .changes_by_authors(|author| is_hidden(author) && is_recorded(author))
            .first()
        {
            problems.push(ClusterCondition::HiddenMember(change.author).into_problem());
        }

        problems.extend(self.extra_recovery_keys());
        let secrets = self.staged.secrets.iter();
        problems.extend(secrets.filter_map(|(name, record)| self.stolen_secret(name, record)));
        problems
    }

    /// Returns a warning if there are several recovery keys. raptor never adds a key without
    /// removing the previous key.
    fn extra_recovery_keys(&self) -> Option<Problem> {
        let count = self.staged.recovery_keys.len();
        if count <= 1 {
            return None;
        }

        Some(ClusterCondition::ExtraRecoveryKeys { count }.into_problem())
    }

    fn stolen_secret(&self, name: &Name, record: &SecretRecord) -> Option<Problem> {
        let thief = record.stolen_by.as_ref()?;
        let problem = |usage| {
            Some(ClusterCondition::SecretStolen { secret: name, thief, usage }.into_problem())
        };

        if [CLUSTER_SSH_KEY_SECRET, POOL_SSH_KEY_SECRET, BACKUP_MAC_KEY_SECRET]
            .contains(&name.as_str())
        {
            return problem(SecretUsage::ClusterKey);
        }
        if record.is_managed(name.as_str()) {
            return problem(SecretUsage::Managed);
        }
        let Some(app) = record.app() else { return problem(SecretUsage::Shared) };

        // A secret that the running revision does not use has already been replaced.
        let spec = running_spec(self.committed.apps.get(app)?)?;
        let sealed = spec
            .services
            .iter()
            .filter(|(_, service)| service.sealed.as_deref() == Some(name.as_str()));
        let services: Vec<&str> = sealed.map(|(service, _)| service.as_str()).collect();
        let usage = if !services.is_empty() {
            SecretUsage::Variables { app, services: &services }
        } else if spec.files_key.as_deref() == Some(name.as_str()) {
            SecretUsage::ProjectFiles { app }
        } else if spec.secrets().contains(name.as_str()) {
            SecretUsage::ComposeSecret { app }
        } else {
            return None;
        };
        Some(ClusterCondition::SecretStolen { secret: name, thief, usage }.into_problem())
    }
}
