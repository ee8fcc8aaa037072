//! Reports what an operator must still do after a member was stolen.

use raptor_model::secret::{BACKUP_MAC_KEY_SECRET, CLUSTER_SSH_KEY_SECRET, POOL_SSH_KEY_SECRET};
use raptor_model::{Name, NodeId, Problem, Reason, SecretRecord, Subject, SubjectKind};
use raptor_planner::fields;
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

            let message = format!(
                "the stolen member {} has made changes that nobody has acknowledged, most recently to {}",
                member.name,
                last.path.join(".")
            );
            let command = format!("evict --stolen {}", node.short());
            let effect =
                "lists the changes; check them, and then run it again with `--acknowledge`";
            let subjects = [Subject::member(&member.name)];
            problems.push(Problem::with_command(
                Reason::UnreviewedChanges,
                subjects,
                message,
                &command,
                effect,
            ));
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
            let node = change.author.short();
            let message = format!(
                "the record of the member {node} is damaged, possibly by an attacker who wants to \
                     hide that member"
            );
            let command = format!("evict --stolen {node} --dry-run");
            problems.push(Problem::with_command(
                Reason::HiddenMember,
                [Subject::member(&node)],
                message,
                &command,
                "lists what it wrote",
            ));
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

        let message = format!(
            "the cluster has {count} recovery keys, and each can decrypt all secrets and backups"
        );
        let effect = "lists the keys that your computer does not have";
        Some(
            Problem::with_command(
                Reason::ExtraRecoveryKeys,
                [],
                message,
                "secret recovery",
                effect,
            )
            .into_warning(),
        )
    }

    fn stolen_secret(&self, name: &Name, record: &SecretRecord) -> Option<Problem> {
        let thief = record.stolen_by.as_ref()?;
        let mut subjects = vec![Subject::new(SubjectKind::Secret, name), Subject::member(thief)];
        let knows = |what: &str| format!("the stolen member {thief} knows {what}");
        let message = knows(&format!("the secret {name}"));
        let rotate = format!("secret rotate {name}");
        let with_command = |command: &str, effect| {
            Problem::with_command(Reason::SecretStolen, subjects.clone(), &message, command, effect)
        };

        if [CLUSTER_SSH_KEY_SECRET, POOL_SSH_KEY_SECRET, BACKUP_MAC_KEY_SECRET]
            .contains(&name.as_str())
        {
            return Some(with_command(&format!("evict --stolen {thief}"), "replaces it"));
        }
        if record.is_managed(name.as_str()) {
            let effect = "says why the members have not replaced it yet";
            return Some(with_command("service certificates", effect));
        }
        let Some(app) = record.app() else {
            return Some(with_command(
                &rotate,
                "stores the new value; change it where it is used, too",
            ));
        };

        // A secret that the running revision does not use has already been replaced.
        let spec = running_spec(self.committed.apps.get(app)?)?;
        let sealed = spec
            .services
            .iter()
            .filter(|(_, service)| service.sealed.as_deref() == Some(name.as_str()));
        let services: Vec<&str> = sealed.map(|(service, _)| service.as_str()).collect();
        let (message, remedy) = if !services.is_empty() {
            (
                knows(&format!("the variables and commands of {app}/{}", services.join(", "))),
                format!(
                    "change its passwords and deploy it; if it has none, run `raptor {rotate}`"
                ),
            )
        } else if spec.files_key.as_deref() == Some(name.as_str()) {
            (
                knows(&format!("the project files of {app}")),
                format!("change and deploy any passwords in them; then run `raptor {rotate}`"),
            )
        } else if spec.secrets().contains(name.as_str()) {
            (message, format!("change it, and deploy {app}"))
        } else {
            return None;
        };
        subjects.push(Subject::app(app));
        Some(Problem::new(Reason::SecretStolen, subjects, message, remedy))
    }
}
