//! What remains to do after a member was stolen.

use raptor_api::deploy::running_spec;
use raptor_model::secret::{CLUSTER_KEY, POOL_KEY, PROOF_SECRET};
use raptor_model::{FieldPath, NodeId, Problem, ProblemKind};
use raptor_store::document::{Authorship, MEMBERS};

use crate::cluster::document::DocumentMembers;
use crate::node::Core;

impl Core {
    pub(crate) fn authorship(&self) -> Authorship {
        Authorship { changes: self.parts.document.authored(|_| true) }
    }

    pub(crate) fn theft_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (node, member) in self.document_members().evicted.iter().filter(|(_, it)| it.stolen) {
            let mut changes = self.parts.document.authored(|author| author == node);
            changes.retain(|change| !member.reviewed.contains(&change.id));
            problems.extend(changes.last().map(|last| {
                let message = format!(
                    "the stolen member {} has made changes that nobody has acknowledged, most recently to {}",
                    member.name,
                    last.path.join(".")
                );
                let command = format!("evict --stolen {}", node.short());
                Problem::with_command(
                    ProblemKind::Theft,
                    message,
                    &command,
                    "lists them; check them, and then repeat it with `--acknowledge`",
                )
            }));
        }
        // It is no member, and hidden from all lists, but what it wrote still counts.
        let DocumentMembers { members, evicted, .. } = self.document_members();
        let is_hidden = |node: &NodeId| !members.contains_key(node) && !evicted.contains_key(node);
        let is_recorded = |node: &NodeId| {
            self.parts
                .document
                .get(&FieldPath::root().join(MEMBERS).join(node.to_string()))
                .is_some()
        };
        if let Some(change) =
            self.parts.document.authored(|it| is_hidden(it) && is_recorded(it)).first()
        {
            let node = change.author.short();
            let message =
                format!("the record of the member {node} is damaged, as a thief could do to hide");
            let command = format!("evict --stolen {node} --dry-run");
            problems.push(Problem::with_command(
                ProblemKind::Theft,
                message,
                &command,
                "lists what it wrote",
            ));
        }
        problems.extend(self.extra_recovery_keys());
        problems.extend(self.stolen_secrets());
        problems
    }

    /// raptor never adds a recovery key without removing the previous one.
    fn extra_recovery_keys(&self) -> Option<Problem> {
        let count = self.staged.recovery_keys.len();
        if count <= 1 {
            return None;
        }

        let message = format!(
            "the cluster has {count} recovery keys, and each opens all secrets and backups"
        );
        let effect = "names those that your computer lacks";
        Some(
            Problem::with_command(ProblemKind::Theft, message, "secret recovery", effect).warning(),
        )
    }

    fn stolen_secrets(&self) -> Vec<Problem> {
        let apps = &self.committed.apps;
        let mut problems = Vec::new();
        for (name, record) in self.staged.secrets.iter() {
            let Some(thief) = &record.stolen_by else { continue };
            let knows = |what: &str| format!("the stolen member {thief} knows {what}");
            let message = knows(&format!("the secret {name}"));
            let rotate = format!("secret rotate {name}");
            let problem = |message, command: &str, effect| {
                Problem::with_command(ProblemKind::Theft, message, command, effect)
            };
            problems.push(if [CLUSTER_KEY, POOL_KEY, PROOF_SECRET].contains(&name.as_str()) {
                problem(message, &format!("evict --stolen {thief}"), "replaces it")
            } else if record.is_managed() {
                problem(message, "service certificates", "says why the members have not replaced it yet")
            } else if let Some(app) = record.app() {
                // Values of revisions that do not run have been changed.
                let Some(spec) = apps.get(app).and_then(|app| running_spec(app)) else { continue };
                let services =
                    spec.services.iter().filter(|(_, it)| it.sealed.as_deref() == Some(name.as_str()));
                match services.map(|(name, _)| name.clone()).reduce(|all, it| format!("{all}, {it}")) {
                    Some(service) => Problem::new(
                        ProblemKind::Theft,
                        knows(&format!("the variables and commands of {app}/{service}")),
                        format!("change its passwords and deploy it; if it has none, run `raptor {rotate}`"),
                    ),
                    None if spec.files_key.as_deref() == Some(name.as_str()) => Problem::new(
                        ProblemKind::Theft,
                        knows(&format!("the project files of {app}")),
                        format!("change and deploy any passwords in them; then run `raptor {rotate}`"),
                    ),
                    None if !spec.secrets().contains(name.as_str()) => continue,
                    None => Problem::new(ProblemKind::Theft, message, format!("change it, and deploy {app}")),
                }
            } else {
                problem(message, &rotate, "stores the new value; change it where it is used, too")
            });
        }
        problems
    }
}
