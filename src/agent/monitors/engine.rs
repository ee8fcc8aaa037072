//! Finds out whether this member has a container engine, so that its replacement gets an engine too.

use std::time::Duration;

use crate::blobs::images::Images;
use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::facts::Fact;
use crate::cluster::view::ClusterView;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Asks for an engine until one responds.
pub(crate) struct EngineMonitor {
    cluster: Cluster,
    images: Images,
    has_engine: bool,
}

impl EngineMonitor {
    pub(crate) fn new(cluster: Cluster, images: Images) -> Self {
        Self { cluster, images, has_engine: false }
    }
}

impl Controller for EngineMonitor {
    const NAME: &'static str = "engine";
    /// The number of apps, because an operator may have installed an engine for a new app.
    type Input = usize;

    fn input(view: &ClusterView) -> Self::Input {
        view.document.apps.len()
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        if !self.has_engine && self.images.has_engine().await {
            self.has_engine = true;
            self.cluster.announce_fact(Fact::HasEngine).await;
        }
        Ok(if self.has_engine { Requeue::OnChange } else { Requeue::After(CHECK_INTERVAL) })
    }
}
