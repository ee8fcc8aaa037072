//! Images and other members: copies those that no registry gives, with only the layers that are missing here,
//! and passes on those that a person sends to a member without an engine.

use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use raptor_api::{
    AgentError, BringImage, ExportImage, FindImages, FindLayers, ImageContent, ImageReport,
    LayerReport, LoadReport, PinImage, PinnedImage, Request,
};
use raptor_machines::config::Artefact;
use raptor_model::image::ImageBlob;
use raptor_model::{Member, NodeId, Status};
use raptor_runtime::{Image, ImageRequest, ImageSource, Stage};
use raptor_sys::clock::wall_clock;
use raptor_sys::docker::DockerError;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use crate::handle::Command;
use crate::images::{Images, failed};

/// How long a member may take to say whether it has an image.
const FIND_TIMEOUT: Duration = Duration::from_secs(3);

/// Attempts to download one file. Each continues the one before.
const ATTEMPTS: u32 = 5;

/// Pause between two of them.
const PAUSE: Duration = Duration::from_secs(1);

impl Images {
    /// The other members that answer, starting after this one, so that the load is spread.
    pub(super) async fn others(&self) -> Vec<Member> {
        let members = self.shared.handle.ask(Command::Members).await.unwrap_or_default();
        let living = members.into_iter().filter(|member| member.status == Status::Alive);
        let (mut before, mut behind): (Vec<Member>, Vec<Member>) = living
            .filter(|member| member.id != self.shared.me)
            .partition(|member| member.id < self.shared.me);
        behind.sort_by_key(|member| member.id);
        before.sort_by_key(|member| member.id);
        behind.into_iter().chain(before).collect()
    }

    /// What each of the other members says about `images`.
    pub(super) async fn reports(&self, images: &[String]) -> Vec<(Member, Vec<ImageReport>)> {
        let question = &FindImages { images: images.to_vec() };
        let asked = self.others().await.into_iter().map(|member| async move {
            let client = self.shared.client.api(member.id);
            let answer = client.call(question);
            let reports = timeout(FIND_TIMEOUT, answer).await.ok().and_then(Result::ok);
            (member, reports.unwrap_or_default())
        });
        join_all(asked).await
    }

    /// Asks the members that have an engine.
    pub(super) async fn pin_elsewhere(&self, request: &PinImage) -> Option<PinnedImage> {
        let question = PinImage { is_forwarded: true, ..request.clone() };
        for member in self.others().await {
            let answer = self.shared.client.api(member.id).call(&question).await;
            if answer.is_ok() {
                return answer.ok();
            }
        }
        None
    }

    async fn copy_from(
        &self,
        node: NodeId,
        image: &str,
        stage: Stage<'_>,
    ) -> Result<(), AgentError> {
        let question = FindImages { images: vec![image.to_owned()] };
        let found: Vec<ImageReport> = self.shared.client.api(node).call(&question).await?;
        let gone = || AgentError::NotFound("it does not have the image any more".to_owned());
        let layers = found.into_iter().next().ok_or_else(gone)?.layers;
        let present = self.count_present(&layers).await?;
        match self.copy_layers(node, image, &layers[present..], stage).await {
            // podman and containerd's store need the files of all layers. What was copied is not sent again.
            Err(AgentError::Refused(_)) if present > 0 => {
                self.copy_layers(node, image, &layers, stage).await
            }
            copied => copied,
        }
    }

    async fn copy_layers(
        &self,
        node: NodeId,
        image: &str,
        layers: &[String],
        stage: Stage<'_>,
    ) -> Result<(), AgentError> {
        stage("waiting for another member's copy of the image");
        let question = ExportImage { image: image.to_owned(), layers: layers.to_vec() };
        let content: ImageContent = self.shared.client.api(node).call(&question).await?;
        let count = content.blobs().count();
        for (number, blob) in content.blobs().enumerate() {
            let megabytes = blob.bytes.div_ceil(1_000_000);
            stage(&format!(
                "copying the image from another member: file {} of {count}, {megabytes} MB",
                number + 1
            ));
            self.download(node, blob).await?;
        }
        self.load(&content).await.map(drop)
    }

    pub(super) async fn download(&self, node: NodeId, blob: &ImageBlob) -> Result<(), AgentError> {
        let _lock = self.shared.locks.lock(&blob.sha256).await;
        let wanted =
            Artefact { sha256: blob.sha256.clone(), bytes: blob.bytes, ..Artefact::default() };
        let mut attempt = 1;
        while self.shared.store.find(&blob.sha256).is_none() {
            match self.shared.client.artefact(node, &self.shared.store, &wanted).await {
                Ok(true) => {}
                Ok(false) => return Err(AgentError::NotFound("it lacks a file".to_owned())),
                Err(error) if attempt == ATTEMPTS => return Err(error),
                Err(error) => {
                    tracing::info!(node = %node.short(), %error, "the download of a layer continues");
                    sleep(PAUSE).await;
                }
            }
            attempt += 1;
        }
        Ok(())
    }
}

#[async_trait]
impl ImageSource for Images {
    async fn find(&self, request: &ImageRequest<'_>) -> Vec<NodeId> {
        let wanted = match request.platform {
            // `linux/arm64/v8`
            Some(platform) => platform.split('/').nth(1).unwrap_or(platform).to_owned(),
            None => self.shared.docker.architecture().await.unwrap_or_default(),
        };
        let reports = self.reports(&[request.image.to_owned()]).await;
        let has_it =
            |reports: &[ImageReport]| reports.iter().any(|report| report.architecture == wanted);
        let members = reports.into_iter().filter(|(_, reports)| has_it(reports));
        members.map(|(member, _)| member.id).collect()
    }

    async fn copy(
        &self,
        request: &ImageRequest<'_>,
        members: Vec<NodeId>,
        stage: Stage<'_>,
    ) -> Result<(), String> {
        let mut failures = Vec::new();
        for node in members {
            match self.copy_from(node, request.image, stage).await {
                Ok(()) => return Ok(()),
                Err(error) => failures.push(format!("member {}: {error}", node.short())),
            }
        }
        Err(failures.join("; "))
    }

    fn note(&self, image: &Image) {
        self.shared.fetched.note(&image.name, wall_clock());
    }
}

impl Images {
    /// Why this member has no engine; none if it has one.
    pub(super) async fn missing_engine(&self) -> Option<DockerError> {
        self.shared.docker.architecture().await.err().filter(DockerError::has_no_engine)
    }

    /// How many of an image's layers the engine has that would load it.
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
