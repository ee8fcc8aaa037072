//! Tells this cluster's repositories from those that another cluster has left on the host.
//!
//! The repositories of another cluster are never listed, expired or re-encrypted. They stay on the
//! disk, where a cluster that is restored from that cluster's backup finds them again.

use std::collections::BTreeSet;

use raptor_api::AgentError;
use raptor_model::sections::MEMBERS_SECTION;
use raptor_model::snapshot::RepositoryId;
use raptor_planner::fields;

use crate::volumes::VolumeContext;
use crate::volumes::repositories::Repositories;
use crate::volumes::repositories::rekey::current_prefix;

impl Repositories {
    /// Returns the ids of the repositories of this cluster, and of the clusters from which it was
    /// restored.
    pub(super) async fn own_ids(
        &self,
        agent: &VolumeContext,
    ) -> Result<BTreeSet<RepositoryId>, AgentError> {
        let all = self.ids().map_err(|error| {
            let directory = self.directory.display();
            AgentError::Unavailable(format!("cannot list the snapshots in {directory}: {error}"))
        })?;

        let mut own = BTreeSet::new();
        for repository in all {
            if self.is_own(agent, &repository).await? {
                own.insert(repository);
            }
        }
        Ok(own)
    }

    /// Returns whether the cluster knows the owner of `repository`, or has chosen its password. A
    /// host gets a new member id in each cluster, so no other cluster knows that owner.
    async fn is_own(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
    ) -> Result<bool, AgentError> {
        let owner = repository.owner;
        if owner == agent.cluster.me() || agent.peers.table().is_trusted_author(owner) {
            return Ok(true);
        }

        // A restore keeps the histories of the volumes and the recovery key, but not the members.
        if let Some(record) = agent.cluster.apps_with_removed().get(&repository.app)
            && record.data.generations().any(|generation| generation.owner == owner)
        {
            return Ok(true);
        }
        if let Some(prefix) = current_prefix(agent)
            && self.password(repository).await.is_ok_and(|password| password.starts_with(&prefix))
        {
            return Ok(true);
        }

        // The document also has workers and stolen members, including those that have left.
        let document = agent.api.client(agent.cluster.me()).sections(&[MEMBERS_SECTION]).await?;
        Ok(fields::member(owner).exists(&document))
    }
}
