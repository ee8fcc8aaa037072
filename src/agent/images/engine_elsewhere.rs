//! Images that a person sends to a member without an engine: it passes them on to one that has one.

use raptor_api::{
    AgentError, BringImage, FindLayers, ImageContent, LayerReport, LoadReport, Request,
};
use raptor_sys::docker::DockerError;
use serde::de::DeserializeOwned;

use crate::images::{Images, failed};

impl Images {
    /// Why this member has no engine; none if it has one.
    pub(super) async fn missing_engine(&self) -> Option<DockerError> {
        self.shared.docker.architecture().await.err().filter(DockerError::has_no_engine)
    }

    /// How many of an image's layers the engine has that would load it.
    ///
    /// # Errors
    /// No engine answers.
    pub async fn find_layers(&self, request: &FindLayers) -> Result<LayerReport, AgentError> {
        if let Some(cause) = self.missing_engine().await.filter(|_| !request.is_forwarded) {
            let question = FindLayers { is_forwarded: true, ..request.clone() };
            return self.ask_others(&question, cause).await;
        }
        let present = self.count_present(&request.layers).await?;
        Ok(LayerReport { present })
    }

    /// Lets another member load an image whose files are here.
    pub(super) async fn load_elsewhere(
        &self,
        content: &ImageContent,
        cause: DockerError,
    ) -> Result<LoadReport, AgentError> {
        let request = BringImage { content: content.clone(), from: self.shared.me };
        self.ask_others(&request, cause).await
    }

    /// Loads an image whose files another member has.
    ///
    /// # Errors
    /// That member does not answer, or the engine refuses.
    pub async fn bring(&self, request: &BringImage) -> Result<LoadReport, AgentError> {
        // A member that has no engine either must not pass it on.
        if let Some(cause) = self.missing_engine().await {
            return Err(failed(cause));
        }
        for blob in request.content.blobs() {
            self.download(request.from, blob).await?;
        }
        self.load(&request.content).await
    }

    /// The answer of the first member that has an engine. `cause`: why this one has none.
    async fn ask_others<T: DeserializeOwned>(
        &self,
        question: &impl Request<Answer = T>,
        cause: DockerError,
    ) -> Result<T, AgentError> {
        for member in self.others().await {
            match self.shared.client.api(member.id).call(question).await {
                Ok(answer) => return Ok(answer),
                Err(error) => tracing::debug!(node = %member.id.short(), %error, "no engine there"),
            }
        }
        Err(failed(cause))
    }
}
