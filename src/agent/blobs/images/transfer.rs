//! Finds an image on other members, and copies the layers that this member lacks.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::blobs::BlobKind;
use raptor_api::{
    AgentError, ExportImage, FindImages, ImageContent, ImageReport, PinImage, PinnedImage,
};
use raptor_model::display::format_bytes;
use raptor_model::image::ImageBlob;
use raptor_model::timeouts::MEMBER_QUERY_TIMEOUT;
use raptor_model::{Member, NodeId};
use raptor_runtime::ProgressCallback;
use tokio::time::{sleep, timeout};

use crate::blobs::fetch::{Blob, DownloadError};
use crate::blobs::images::{Images, LoadError};

/// How often the download of one image file is attempted.
const DOWNLOAD_ATTEMPTS: u32 = 5;

/// The delay between two attempts to download an image file.
const DOWNLOAD_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) fn no_holder() -> AgentError {
    AgentError::NotFound("no reachable full member has it".to_owned())
}

impl Images {
    /// Returns the members from which an image may be copied. The list is empty until the document
    /// has arrived.
    pub(super) async fn source_members(&self) -> Vec<Member> {
        self.shared.blobs.source_members().await.unwrap_or_default()
    }

    /// Asks the other full members which of `images` they have. An unreachable member reports none.
    async fn reports(&self, images: &[String]) -> Vec<(Member, Vec<ImageReport>)> {
        let responses = self.reports_of(self.source_members().await, images).await;
        responses.into_iter().filter_map(|(member, reports)| Some((member, reports?))).collect()
    }

    /// Asks `members` which of `images` they have. The result is `None` for a member that does not
    /// respond.
    pub(super) async fn reports_of(
        &self,
        members: Vec<Member>,
        images: &[String],
    ) -> Vec<(Member, Option<Vec<ImageReport>>)> {
        let request = &FindImages { images: images.to_vec() };
        let asked = members.into_iter().map(|member| async move {
            let client = self.shared.client.api(member.id);
            let response = client.call(request);
            let reports = timeout(MEMBER_QUERY_TIMEOUT, response).await.ok().and_then(Result::ok);
            (member, reports)
        });
        join_all(asked).await
    }

    /// Forwards a pin request to the other members. Returns `None` if none of them can look the
    /// image up.
    pub(super) async fn pin_elsewhere(
        &self,
        request: &PinImage,
    ) -> Option<Result<PinnedImage, AgentError>> {
        let forwarded = PinImage { is_forwarded: true, ..request.clone() };
        for member in self.source_members().await {
            let response = self.shared.client.api(member.id).call(&forwarded).await;
            let response = response.map_err(AgentError::from);
            if matches!(response, Ok(_) | Err(AgentError::NotFound(_))) {
                return Some(response);
            }
        }
        None
    }

    /// Collects the files of an image in [`Self::artefacts`], from this member or another. The
    /// layers in `known`, which is keyed by diff id, are skipped.
    pub(crate) async fn gather_files(
        &self,
        image: &str,
        known: &BTreeMap<String, ImageBlob>,
    ) -> Result<ImageContent, AgentError> {
        let holders = self.holders(image).await;
        let (node, report) = holders.first().ok_or_else(no_holder)?;
        let content = self.export_on(*node, report, known).await?;

        self.ensure_space(&content).await?;
        self.download_all(*node, content, known).await
    }

    /// Returns whether [`Self::gather_files`] would find a member with `image`.
    pub(crate) async fn has_holder(&self, image: &str) -> bool {
        !self.holders(image).await.is_empty()
    }

    /// Returns the full members that have `image`, with their reports. This member is first if it
    /// is among them.
    pub(super) async fn holders(&self, image: &str) -> Vec<(NodeId, ImageReport)> {
        let names = [image.to_owned()];
        let (mut own, others) = tokio::join!(self.find(&names), self.reports(&names));
        let others = others.into_iter();
        let others = others.filter_map(|(member, mut reports)| Some((member.id, reports.pop()?)));
        own.pop().map(|report| (self.shared.me, report)).into_iter().chain(others).collect()
    }

    /// Makes `node` export the image of its `report`, without the layers in `known`.
    pub(super) async fn export_on(
        &self,
        node: NodeId,
        report: &ImageReport,
        known: &BTreeMap<String, ImageBlob>,
    ) -> Result<ImageContent, AgentError> {
        let layers = report.layers.iter().filter(|layer| !known.contains_key(*layer));
        let request =
            ExportImage { image: report.image.clone(), layers: layers.cloned().collect() };
        self.request_export(node, &request).await
    }

    pub(super) async fn request_export(
        &self,
        node: NodeId,
        request: &ExportImage,
    ) -> Result<ImageContent, AgentError> {
        if node == self.shared.me {
            return self.export(request).await;
        }
        Ok(self.shared.client.api(node).call(request).await?)
    }

    /// Downloads the files of `content` from `node`, and completes it with the layers in `known`.
    pub(super) async fn download_all(
        &self,
        node: NodeId,
        mut content: ImageContent,
        known: &BTreeMap<String, ImageBlob>,
    ) -> Result<ImageContent, AgentError> {
        for blob in content.blobs() {
            self.download(node, blob).await?;
        }
        for layer in content.layers.iter_mut().filter(|layer| layer.blob.is_none()) {
            layer.blob = known.get(&layer.diff_id).cloned();
        }
        Ok(content)
    }

    pub(super) async fn copy_from(
        &self,
        node: NodeId,
        image: &str,
        stage: ProgressCallback<'_>,
    ) -> Result<(), LoadError> {
        if node == self.shared.me {
            let archived = self.shared.archive.find(image).ok_or_else(no_holder)?;
            stage("loading the image from this member's archive");
            return self.load_files(&archived.content).await.map(drop);
        }

        let request = FindImages { images: vec![image.to_owned()] };
        let found: Vec<ImageReport> = self.shared.client.api(node).call(&request).await?;
        let gone = || AgentError::NotFound("it does not have the image any more".to_owned());
        let layers = found.into_iter().next().ok_or_else(gone)?.layers;
        let own = self.own_layers(&layers).await.holders;
        let mut missing = layers.clone();
        missing.retain(|layer| !own.contains_key(layer));
        match self.copy_layers(node, image, missing, stage).await {
            // The engine may be unable to export a layer that it has. What was copied is not sent
            // again.
            Err(LoadError::Request(AgentError::Refused(_))) if !own.is_empty() => {
                self.copy_layers(node, image, layers, stage).await
            }
            copied => copied,
        }
    }

    async fn copy_layers(
        &self,
        node: NodeId,
        image: &str,
        layers: Vec<String>,
        stage: ProgressCallback<'_>,
    ) -> Result<(), LoadError> {
        stage("waiting for another member's copy of the image");
        let request = ExportImage { image: image.to_owned(), layers };
        let content: ImageContent = self.shared.client.api(node).call(&request).await?;
        self.ensure_space(&content).await?;
        let _transfer = self.shared.transfers.read().await;
        let count = content.blobs().count();
        for (number, blob) in content.blobs().enumerate() {
            let size = format_bytes(blob.bytes);
            stage(&format!(
                "copying the image from another member: file {} of {count}, {size}",
                number + 1
            ));
            self.download(node, blob).await?;
        }
        self.load_files(&content).await.map(drop)
    }

    /// Downloads a file that `node` has exported. No other member has that file, so a failed
    /// download is resumed.
    pub(super) async fn download(&self, node: NodeId, file: &ImageBlob) -> Result<(), AgentError> {
        let blob = Blob::with_size(BlobKind::ImageFile, &file.sha256, file.bytes);
        let mut attempt = 1;
        loop {
            match self.shared.blobs.get_or_fetch_from(node, &blob).await {
                Ok(_) => return Ok(()),
                Err(error @ DownloadError::Missing) => return Err(error.into()),
                Err(error) if attempt == DOWNLOAD_ATTEMPTS => return Err(error.into()),
                Err(error) => {
                    tracing::info!(node = %node.short(), %error, "the download of a layer continues");
                    sleep(DOWNLOAD_RETRY_DELAY).await;
                }
            }
            attempt += 1;
        }
    }
}
