//! Requests about images of apps. Those that move an image take as long as that.

use std::path::Path;

use raptor_model::image::ImageBlob;
use reqwest::{Body, Method};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::fs::File;
use tokio::io::AsyncReadExt as _;

use crate::client::{ApiClient, ClientError, read, refusal};
use crate::images::{
    AppImage, FindImages, FindLayers, ImageContent, ImageReport, LayerReport, LoadReport, PinImage,
    PinnedImage,
};

/// Size of the pieces in which a file is sent, in bytes.
const PIECE: usize = 64 * 1024;

impl ApiClient {
    /// The images that apps need, and who has them.
    pub async fn images(&self) -> Result<Vec<AppImage>, ClientError> {
        self.get(&["images"]).await
    }

    /// Those images that the agent's machine has.
    pub async fn find_images(&self, request: &FindImages) -> Result<Vec<ImageReport>, ClientError> {
        self.post(&["images", "find"], request).await
    }

    /// The reference of an image with its digest.
    pub async fn pin_image(&self, request: &PinImage) -> Result<PinnedImage, ClientError> {
        self.post(&["images", "pin"], request).await
    }

    /// How many layers of an image the agent's machine has.
    pub async fn find_layers(&self, request: &FindLayers) -> Result<LayerReport, ClientError> {
        self.post(&["images", "layers"], request).await
    }

    /// Loads an image into the engine of the agent's machine, or names the files that must be sent first.
    pub async fn load_image(&self, content: &ImageContent) -> Result<LoadReport, ClientError> {
        self.post_long(&["images", "load"], content).await
    }

    /// Sends a file of an image.
    ///
    /// # Errors
    /// See [`ClientError`]; or the file cannot be read.
    pub async fn put_image_file(&self, blob: &ImageBlob, path: &Path) -> Result<(), ClientError> {
        let url = self.url(&["images", "files", &blob.sha256]);
        let request = url.path().to_owned();
        let file = File::open(path).await.ok();
        let pieces = futures_util::stream::unfold(file, |file| async {
            let mut file = file?;
            let mut piece = Vec::with_capacity(PIECE);
            match (&mut file).take(PIECE as u64).read_to_end(&mut piece).await {
                Ok(0) => None,
                Ok(_) => Some((Ok(piece), Some(file))),
                Err(error) => Some((Err(error), None)),
            }
        });
        let sent = self.http.put(url).body(Body::wrap_stream(pieces)).send().await;
        let response = sent.map_err(|error| self.failed(&request, &error))?;
        if response.status().is_success() {
            return Ok(());
        }
        Err(refusal(response, &request).await)
    }

    async fn post_long<T: DeserializeOwned>(
        &self,
        path: &[&str],
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        let response = self.send(Method::POST, self.url(path), Some(body), None).await?;
        read(response, &path.join("/")).await
    }
}
