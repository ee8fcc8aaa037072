//! Predicts for a dry run whether a task would fail to get its secrets.

use std::collections::BTreeSet;

use raptor_model::service::SECRET_REFERENCE;
use raptor_model::{AppSpec, Member, Purpose, SecretRecords};
use raptor_planner::services::Step;
use raptor_planner::services::desired::with_pre_start_jobs;
use raptor_store::secrets::{Vault, as_text};

/// What a deploy knows of the secrets that its tasks need.
pub(crate) struct SecretForecast<'a> {
    /// The cluster's secrets. A binary value is noticed only if this host can decrypt it.
    pub(crate) vault: &'a Vault,
    /// The secrets that the deploy stores itself.
    pub(crate) own: &'a BTreeSet<String>,
    pub(crate) members: &'a [Member],
}

impl SecretForecast<'_> {
    /// Returns the reasons why the tasks that `steps` start could not get their secrets.
    pub(crate) fn failures(&self, spec: &AppSpec, steps: &[Step]) -> BTreeSet<String> {
        let spec = with_pre_start_jobs(spec);
        let records = self.vault.records();

        let mut failures = BTreeSet::new();
        for step in steps {
            let Step::Start { service, node, .. } = step else { continue };
            let Some(service) = spec.services.get(service) else { continue };
            let member = self.members.iter().find(|member| member.id == *node);

            for name in service.task_secrets().filter(|name| !self.own.contains(*name)) {
                let mut variables = service.environment.values();
                let is_variable =
                    variables.any(|value| value.strip_prefix(SECRET_REFERENCE) == Some(name));
                failures.extend(self.failure(&records, name, member, is_variable));
            }
        }
        failures
    }

    fn failure(
        &self,
        records: &SecretRecords,
        name: &str,
        member: Option<&Member>,
        is_variable: bool,
    ) -> Option<String> {
        let Some(record) = records.get(name).filter(|record| record.current().is_some()) else {
            return Some(format!("the secret {name} does not exist"));
        };
        // A worker gets a secret through its grant, once it has the task.
        if let Some(member) = member.filter(|member| member.role.may(Purpose::ReadSecrets))
            && !record.select.matches(member)
        {
            return Some(format!("the selector of the secret {name} excludes {}", member.name));
        }

        let value = self.vault.decrypt_bytes(records, name).ok()?;
        if is_variable && as_text(&value).is_none() {
            return Some(format!(
                "the secret {name} is binary, and cannot be an environment variable"
            ));
        }
        None
    }
}
