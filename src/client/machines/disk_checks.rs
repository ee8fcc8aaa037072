//! Asks the compute drivers whether the machines that a command destroys have data that the
//! document does not know of.
//!
//! A dead member looks the same as one behind a network partition, where somebody may have deployed
//! an app. Only the machine's disk can tell the difference.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use raptor_api::ApiClient;
use raptor_machines::compute::Driver;
use raptor_machines::executor::may_have_data;
use raptor_model::sections::{MACHINES_SECTION, TOMBSTONES_SECTION};
use raptor_model::{Name, Plan, PlanAction, RequestId};
use raptor_planner::services::evacuation::{DiskCheck, Loss, OriginalVolumes};
use tokio::sync::OnceCell;

use crate::configuration;
use crate::error::CommandError;
use crate::machines::DESTROY_CONCURRENT;
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::session::Session;

/// The drivers through which the disks of machines are checked for data before those machines are
/// destroyed.
#[derive(Clone, Default)]
pub struct DiskChecks {
    /// The driver of each machine to destroy, or the error from opening it on this host.
    drivers: BTreeMap<RequestId, Result<Arc<dyn Driver>, Arc<anyhow::Error>>>,
}

impl fmt::Debug for DiskChecks {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.drivers.keys()).finish()
    }
}

impl DiskChecks {
    /// Opens the drivers of the machines that `plan` destroys. This contacts none of them.
    pub fn of_plan(session: &Session, known: &ClusterSnapshot, plan: &Plan) -> Self {
        let secrets = known.secrets(session);
        let open = |compute_type: &str| {
            configuration::open_driver(session, &known.config, compute_type, secrets.clone()?)
        };

        let mut drivers = BTreeMap::new();
        for step in &plan.steps {
            if let PlanAction::Destroy { request_id, compute_type, .. } = &step.action {
                drivers.insert(*request_id, open(compute_type).map_err(Arc::new));
            }
        }
        Self { drivers }
    }

    pub fn is_empty(&self) -> bool {
        self.drivers.is_empty()
    }

    /// Returns a possible loss of data for each unreachable machine, unless the machine is gone or
    /// its disk has no data.
    ///
    /// # Errors
    /// Fails if the member behind `client` does not respond.
    pub async fn find_possible_losses(
        &self,
        session: &Session,
        client: &ApiClient,
    ) -> Result<Vec<Loss>, CommandError> {
        if self.is_empty() {
            return Ok(Vec::new());
        }
        let document = client.sections(&[MACHINES_SECTION, TOMBSTONES_SECTION]).await?;
        let records = document.machines();
        let destroyed = document.tombstones();
        let members = client.members().await?;
        let statuses = members.iter().map(|member| (member.id, member.status)).collect();

        let originals = OnceCell::new();
        let mut checks = Vec::new();
        for (request_id, record) in &records {
            if self.drivers.contains_key(request_id)
                && let Some(check) = DiskCheck::of(record, &statuses, &records, &destroyed)
            {
                checks.push(self.check(
                    session,
                    *request_id,
                    &record.name,
                    check,
                    client,
                    &originals,
                ));
            }
        }
        let losses: Vec<Option<Loss>> =
            stream::iter(checks).buffered(DESTROY_CONCURRENT).collect().await;
        Ok(losses.into_iter().flatten().collect())
    }

    async fn check(
        &self,
        session: &Session,
        request_id: RequestId,
        name: &Name,
        check: DiskCheck,
        client: &ApiClient,
        originals: &OnceCell<OriginalVolumes>,
    ) -> Option<Loss> {
        let verdict = match self.drivers.get(&request_id)? {
            Ok(driver) => may_have_data(driver.as_ref(), request_id, &check, client, originals)
                .await
                .map_err(Arc::new),
            Err(error) => Err(Arc::clone(error)),
        };

        match verdict {
            Ok(false) => return None,
            Ok(true) => {}
            Err(error) => {
                session.note(&format!("warning: cannot check the disk of {name}: {error:#}"));
            }
        }
        Some(Loss::of_unknown_data(name))
    }
}
