//! Requests about apps and their services.

use raptor_planner::services::Step;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::apps::{
    AppStatus, CommandRequest, LogRecord, LogsRequest, PlanRequest, TaskCommand, VolumeReport,
    VolumeRequest,
};
use crate::certificates::CertificateStatus;
use crate::client::{ApiClient, ClientError};
use crate::exec_events::JsonLines;

impl ApiClient {
    /// All apps of the cluster.
    pub async fn apps(&self) -> Result<Vec<AppStatus>, ClientError> {
        self.get(&["apps"]).await
    }

    /// The certificates of all hosts that are published as `https`.
    pub async fn certificates(&self) -> Result<Vec<CertificateStatus>, ClientError> {
        self.get(&["certificates"]).await
    }

    /// The steps that would follow from a revision.
    pub async fn plan_app(
        &self,
        app: &str,
        request: &PlanRequest,
    ) -> Result<Vec<Step>, ClientError> {
        self.post(&["apps", app, "plan"], request).await
    }

    /// The command that runs a program in a task.
    pub async fn task_command(
        &self,
        app: &str,
        request: &CommandRequest,
    ) -> Result<TaskCommand, ClientError> {
        self.post(&["apps", app, "command"], request).await
    }

    /// The lines that an app's tasks write.
    pub async fn app_logs(
        &self,
        app: &str,
        request: &LogsRequest,
    ) -> Result<JsonLines<LogRecord>, ClientError> {
        self.lines(&["apps", app, "logs"], request).await
    }

    /// The volumes of the agent's machine.
    pub async fn volumes(&self) -> Result<Vec<VolumeReport>, ClientError> {
        self.get(&["volumes"]).await
    }

    /// Makes an empty volume on the agent's machine.
    pub async fn create_volume(&self, request: &VolumeRequest) -> Result<(), ClientError> {
        self.change(reqwest::Method::POST, &["volumes"], Some(request)).await
    }

    /// Removes a volume from the agent's machine.
    pub async fn remove_volume(&self, request: &VolumeRequest) -> Result<(), ClientError> {
        self.change(reqwest::Method::DELETE, &["volumes"], Some(request)).await
    }

    async fn lines<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &impl serde::Serialize,
    ) -> Result<JsonLines<T>, ClientError> {
        let mut url = self.url(path);
        if let Ok(Value::Object(fields)) = serde_json::to_value(query) {
            let text =
                |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            url.query_pairs_mut()
                .extend_pairs(fields.iter().map(|(key, value)| (key, text(value))));
        }
        let response = self.send(reqwest::Method::GET, url, None::<&()>, None).await?;
        Ok(JsonLines::new(response, "logs"))
    }
}
