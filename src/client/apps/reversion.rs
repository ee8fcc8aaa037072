//! Protects an app's data when a rollback or a restore returns to a stored revision. These bypass
//! the survey of a deploy, but must ask the same questions and take the same snapshot.

use std::collections::BTreeMap;

use raptor_api::ApiClient;
use raptor_model::{AppRecord, AppSpec, ServiceName};
use raptor_planner::services::changes;
use raptor_planner::services::deploy::running_spec;
use raptor_planner::services::replication::{VolumeGroup, volume_groups};
use raptor_planner::services::survey::{missing_data_after_rollback, shared_writes_of_revision};

use crate::apps::image_volumes::abandoned_volume_risks;
use crate::apps::safety_snapshots::{needs_snapshot, require_snapshot, update_snapshot_name};
use crate::confirm::{Consent, Risk};
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::session::Session;

/// What the return to a stored revision means for the data of an app.
#[derive(Default)]
pub(crate) struct Reversion {
    /// The effects that `--yes` does not confirm.
    pub(crate) risks: Vec<Risk>,
    /// The volumes to snapshot first. Empty if nothing changes that writes them.
    endangered: Vec<VolumeGroup>,
    snapshot_name: String,
}

impl Reversion {
    /// Compares the deployed `record` with `spec`. `scale` has the numbers of replicas that replace
    /// those in `spec`.
    pub(crate) async fn plan(
        session: &Session,
        client: &ApiClient,
        record: &AppRecord,
        spec: &AppSpec,
        scale: &BTreeMap<ServiceName, u32>,
    ) -> Self {
        let mut risks = abandoned_volume_risks(session, client, record, spec, &[]).await;
        if let Some(action) = missing_data_after_rollback(record, spec) {
            risks.push(Risk::new(Consent::MissingData, action));
        }
        for shared in shared_writes_of_revision(record, spec, scale) {
            risks.push(Risk::new(Consent::SharedWrites, shared.to_string()));
        }

        let mut endangered = Vec::new();
        if needs_snapshot(record, spec, &changes(running_spec(record), spec)) {
            endangered = volume_groups(&spec.name, record);
        }
        Self { risks, endangered, snapshot_name: update_snapshot_name(&spec.revision()) }
    }

    /// Takes the snapshot, if one is needed.
    ///
    /// # Errors
    ///
    /// Fails if the user interrupts, or does not agree to continue after a failed snapshot.
    pub(crate) async fn save_data(
        &self,
        session: &Session,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<(), CommandError> {
        let name = self.snapshot_name.clone();
        require_snapshot(session, client, &self.endangered, name, interrupt).await.map(drop)
    }
}
