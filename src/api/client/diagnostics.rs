//! Requests for diagnostics.

use raptor_planner::machines::FleetPlan;
use reqwest::Method;

use crate::client::{ApiClient, CHANGE_TIMEOUT, ClientError, read};
use crate::mesh_view::MeshView;
use crate::metrics::MetricFamily;
use crate::types::{EchoReport, EchoRequest};

impl ApiClient {
    /// The mesh as the agent sees it, or as the member `node` sees it.
    pub async fn mesh(&self, node: Option<&str>) -> Result<MeshView, ClientError> {
        let mut url = self.url(&["mesh"]);
        if let Some(node) = node {
            url.query_pairs_mut().append_pair("node", node);
        }
        let response = self.send(Method::GET, url, None::<&()>, Some(CHANGE_TIMEOUT)).await?;
        read(response, "mesh").await
    }

    /// Pings a member through the mesh.
    pub async fn echo(&self, request: &EchoRequest) -> Result<EchoReport, ClientError> {
        self.post(&["echo"], request).await
    }

    /// Which machines the members are about to create or destroy.
    pub async fn plan(&self) -> Result<FleetPlan, ClientError> {
        self.get(&["plan"]).await
    }

    /// The agent's metrics.
    pub async fn metrics(&self) -> Result<Vec<MetricFamily>, ClientError> {
        self.get(&["metrics"]).await
    }
}
