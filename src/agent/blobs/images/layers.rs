//! Finds the layers that the cluster already has, so that neither a user nor a member sends them
//! again.
//!
//! A sender leaves such layers out. The member that loads the image then collects them from its own
//! engine or archive, or else from another member.

use std::collections::BTreeMap;
use std::path::PathBuf;

use futures_util::future::join_all;
use raptor_api::{AgentError, ExportImage, FindLayers, ImageContent, LayerReport};
use raptor_model::NodeId;
use raptor_model::image::ImageBlob;
use raptor_model::timeouts::MEMBER_QUERY_TIMEOUT;
use tokio::time::timeout;

use crate::blobs::images::{Images, LoadError, engine_error};

impl Images {
    /// Returns which of the requested layers the reachable full members have.
    pub async fn find_layers(&self, request: &FindLayers) -> Result<LayerReport, AgentError> {
        let mut all = self.own_layers(&request.layers).await;
        if request.is_forwarded {
            return Ok(all);
        }

        for (_, report) in self.layers_of_others(&request.layers).await {
            all.holders.extend(report.holders);
            all.has_engine |= report.has_engine;
        }
        // Fail before the user has uploaded anything.
        if !all.has_engine
            && let Some(cause) = self.missing_engine().await
        {
            return Err(self.no_engine(&cause).await);
        }
        Ok(all)
    }

    /// Returns which of `layers` this member has, in its engine or its archive.
    pub(super) async fn own_layers(&self, layers: &[String]) -> LayerReport {
        let in_engine = self.shared.docker.find_layers(layers).await.ok();
        let has_engine = in_engine.is_some();
        let mut holders = in_engine.unwrap_or_default();
        // The archive's files need no export.
        holders.extend(self.shared.archive.find_layers(layers));
        LayerReport { holders, has_engine }
    }

    async fn layers_of_others(&self, layers: &[String]) -> Vec<(NodeId, LayerReport)> {
        let request = &FindLayers { layers: layers.to_vec(), is_forwarded: true };
        let asked = self.source_members().await.into_iter().map(|member| async move {
            let client = self.shared.client.api(member.id);
            let report = timeout(MEMBER_QUERY_TIMEOUT, client.call(request)).await.ok()?.ok()?;
            Some((member.id, report))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Pairs the diff ID of each layer of `content` with its file, if this member's engine needs
    /// the file to load the image. Collects the files that the sender has left out.
    pub(super) async fn layer_files(
        &self,
        content: &ImageContent,
    ) -> Result<Vec<(String, Option<PathBuf>)>, LoadError> {
        let artefacts = &self.shared.artefacts;
        let ids: Vec<String> = content.layers.iter().map(|layer| layer.diff_id.clone()).collect();
        let reusable =
            self.shared.docker.count_reusable_layers(&ids).await.map_err(engine_error)?;
        let sent = content.layers.iter();
        let mut blobs: BTreeMap<String, ImageBlob> =
            sent.filter_map(|layer| Some((layer.diff_id.clone(), layer.blob.clone()?))).collect();
        let lacking = |blobs: &BTreeMap<String, ImageBlob>| -> Vec<String> {
            ids[reusable..].iter().filter(|id| !blobs.contains_key(*id)).cloned().collect()
        };

        if !lacking(&blobs).is_empty() {
            let own = self.own_layers(&lacking(&blobs)).await;
            self.collect_from(self.shared.me, own, &mut blobs).await?;
        }
        if !lacking(&blobs).is_empty() {
            for (node, report) in self.layers_of_others(&lacking(&blobs)).await {
                self.collect_from(node, report, &mut blobs).await?;
            }
        }
        if let Some(layer) = lacking(&blobs).first() {
            let reason = format!("no reachable full member has the layer sha256:{layer}");
            return Err(AgentError::Refused(reason).into());
        }

        let with_file = |id: String| {
            let file = blobs.get(&id).and_then(|blob| artefacts.find(&blob.sha256));
            (id, file)
        };
        Ok(ids.into_iter().map(with_file).collect())
    }

    /// Adds the layers in the `report` of `node` to `blobs`. Fails only for lack of space, because
    /// another member may deliver what this one does not.
    async fn collect_from(
        &self,
        node: NodeId,
        report: LayerReport,
        blobs: &mut BTreeMap<String, ImageBlob>,
    ) -> Result<(), LoadError> {
        let mut by_image: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (layer, image) in report.holders {
            if !blobs.contains_key(&layer) {
                by_image.entry(image).or_default().push(layer);
            }
        }

        for (image, layers) in by_image {
            match self.fetch_layers(node, &ExportImage { image, layers }).await {
                Ok(content) => {
                    let layers = content.layers.into_iter();
                    blobs.extend(layers.filter_map(|layer| Some((layer.diff_id, layer.blob?))));
                }
                Err(LoadError::Request(error)) => {
                    tracing::info!(node = %node.short(), %error, "a member did not deliver layers");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn fetch_layers(
        &self,
        node: NodeId,
        request: &ExportImage,
    ) -> Result<ImageContent, LoadError> {
        let content = self.request_export(node, request).await?;
        self.ensure_space(&content).await?;
        Ok(self.download_all(node, content, &BTreeMap::new()).await?)
    }
}
