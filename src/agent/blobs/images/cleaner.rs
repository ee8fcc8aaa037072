//! Periodically deletes the images and layers that no app needs any more.

use std::time::Duration;

use raptor_api::AgentError;
use raptor_model::Timestamp;
use raptor_sys::clock::wall_clock;
use tokio::time::Instant;

use crate::blobs::images::{
    EXPORTED_BYTES_MAX, IN_USE_FOR, Images, LAYER_RETENTION, SPACE_CHECK_INTERVAL, Shared, before,
    engine_error, needed_images, unavailable,
};
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;

/// How often unused images and layers are removed.
const CLEAN_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// Removes the images and layers that no app needs.
pub(crate) struct ImageCleaner {
    images: Images,
    next_cleaning: Instant,
    cleaning_error: Option<AgentError>,
}

impl ImageCleaner {
    pub(crate) fn new(images: Images) -> Self {
        Self { images, next_cleaning: Instant::now() + CLEAN_INTERVAL, cleaning_error: None }
    }
}

impl Controller for ImageCleaner {
    const NAME: &'static str = "image-cleanup";
    type Input = ();

    fn input(_: &ClusterView) {}

    async fn reconcile(&mut self, (): &Self::Input) -> ReconcileResult {
        self.images.free_images(0).await;
        if Instant::now() >= self.next_cleaning {
            self.cleaning_error = self.images.clean_once(wall_clock()).await.err();
            self.next_cleaning = Instant::now() + CLEAN_INTERVAL;
        }
        Ok(Requeue::After(SPACE_CHECK_INTERVAL))
    }

    fn lasting_failure(&self) -> Option<String> {
        self.cleaning_error.as_ref().map(|error| format!("cannot remove unneeded images: {error}"))
    }
}

impl Images {
    async fn clean_once(&self, now: Timestamp) -> Result<(), AgentError> {
        let Shared { artefacts, archive, fetched, docker, cluster, .. } = &*self.shared;
        let archived = archive.digests();
        let kept = archived.iter().map(String::as_str).collect();
        artefacts
            .prune(&kept, before(now, LAYER_RETENTION))
            .and_then(|()| artefacts.shrink_to(EXPORTED_BYTES_MAX, &kept, before(now, IN_USE_FOR)))
            .map_err(|error| unavailable(&error))?;

        if fetched.is_empty() {
            return Ok(());
        }
        let apps = cluster.apps();
        let Some(needed) = needed_images(&apps) else { return Ok(()) };
        for name in fetched.unneeded(&needed, now) {
            if docker.remove(&name).await.map_err(engine_error)? {
                tracing::info!(image = name, "an image that no app needs was removed");
                fetched.forget(&name);
            }
        }
        Ok(())
    }
}
