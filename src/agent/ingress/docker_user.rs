//! Keeps this member's knowledge of its host's `DOCKER-USER` rules up to date, and records the
//! rules in the document for the other members.

mod reader;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::WriteRequest;
use raptor_model::{AppRecords, NodeId, Purpose};
use raptor_planner::docker_user::PortRules;
use raptor_planner::fields;
use raptor_planner::port_rules::RecordedRules;
use serde_json::json;
use tokio::sync::watch;

use self::reader::RuleReader;
use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::{ClusterView, send_if_changed};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The maximum size of one member's rules in the document, as JSON, in bytes.
const RECORDED_SIZE_MAX: usize = 128 * 1024;

/// The controller that reads the host's rules, and records them in the document.
pub(crate) struct DockerUserMonitor {
    cluster: Cluster,
    reader: RuleReader,
    /// The rules for this member's own gateway.
    own: Arc<watch::Sender<PortRules>>,
    /// The rules for the gateways of other members.
    shared: PortRules,
}

impl DockerUserMonitor {
    /// Reads the rules for the first time. No port may be published before this has returned.
    pub(crate) async fn start(cluster: Cluster, own: Arc<watch::Sender<PortRules>>) -> Self {
        let mut monitor =
            Self { cluster, reader: RuleReader::default(), own, shared: PortRules::default() };
        monitor.read().await;
        monitor
    }

    async fn read(&mut self) {
        let rules = self.reader.read().await;
        send_if_changed(&self.own, &rules.own);

        let is_too_large = json!(rules.shared).to_string().len() > RECORDED_SIZE_MAX;
        self.shared = if is_too_large { PortRules::unreadable() } else { rules.shared };
    }
}

impl Controller for DockerUserMonitor {
    const NAME: &'static str = "docker-user";
    type Input = Arc<AppRecords>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.apps)
    }

    async fn reconcile(&mut self, apps: &Self::Input) -> ReconcileResult {
        self.read().await;

        let view = self.cluster.view().current();
        let requeue = Requeue::After(POLL_INTERVAL);
        let Some(member) = view.document.admissions.members.get(&view.me) else {
            return Ok(requeue);
        };
        // A worker cannot write. A `local` member opens its ports only on loopback by default.
        if !member.role.may(Purpose::WriteDocument) || view.network.is_local {
            return Ok(requeue);
        }

        let recorded = RecordedRules::of(member);
        let services =
            filtered_services(apps, view.me, &recorded.services, !self.shared.is_empty());
        let field = fields::member(view.me);
        let mut changes = Vec::new();
        if self.shared != recorded.rules {
            changes.push(field.port_rules().set(&self.shared));
        }
        if services != recorded.services {
            changes.push(field.filtered_services().set(&services));
        }

        if !changes.is_empty() {
            let note = format!("record the DOCKER-USER rules of {}", view.own_name);
            self.cluster.write(WriteRequest { note, changes }).await?;
        }
        Ok(requeue)
    }
}

/// Returns the new value of [`RecordedRules::services`] for the member `me`. A service stays in it
/// for as long as the service exists.
fn filtered_services(
    apps: &AppRecords,
    me: NodeId,
    recorded: &BTreeSet<String>,
    has_rules: bool,
) -> BTreeSet<String> {
    let mut services = BTreeSet::new();
    for record in apps.values() {
        for spec in record.current_specs() {
            for name in spec.services.keys() {
                let service = format!("{}/{name}", spec.name);
                let runs_here =
                    record.observed.nodes.get(name).is_some_and(|nodes| nodes.contains(&me));
                if recorded.contains(&service) || (has_rules && runs_here) {
                    services.insert(service);
                }
            }
        }
    }
    services
}
