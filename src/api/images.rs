//! The requests that list container images, pin them to a digest, and copy them between members.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::image::ImageBlob;
use raptor_model::{AppName, Name, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// A container image that at least one app needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppImage {
    /// The image's reference, such as `nginx:1.27`.
    pub image: String,
    /// The apps that need the image.
    pub apps: Vec<AppName>,
    /// The members that have the image.
    pub nodes: Vec<Name>,
    /// The members that have not responded in time, and may have the image too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown_nodes: Vec<Name>,
    /// Whether no registry and only one full member has the image, although another member is able
    /// to keep a copy.
    #[serde(default)]
    pub lacks_second_copy: bool,
    /// The image's size on disk, including layers that other images share. `None` if no member has
    /// the image.
    pub size_bytes: Option<u64>,
}

/// Asks a member which of some images it has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindImages {
    /// The references of the images to look for.
    pub images: Vec<String>,
}

/// Asks for the reports of an image from all reachable full members that have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocateImage {
    /// The reference of the image to look for.
    pub image: String,
}

/// Gives an image that the cluster has its name in a member's engine, where it then stays until a
/// user removes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagImage {
    /// The name, pinned to the image's identity.
    pub image: String,
    /// True if a member without a Docker engine has forwarded this request.
    pub is_forwarded: bool,
}

/// An image that a member has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageReport {
    /// The image's reference, as the request gave it.
    pub image: String,
    /// The reference, pinned to the registry's digest or to the image's identity.
    pub pinned: String,
    /// The hash of the image's content, or `None` if an earlier version has archived the image.
    #[serde(default)]
    pub identity: Option<String>,
    /// When the image was built, if that is known.
    #[serde(default)]
    pub created_at: Option<Timestamp>,
    /// When the image was last given a name in the member's engine, if that is known.
    #[serde(default)]
    pub tagged_at: Option<Timestamp>,
    /// The CPU architecture that the image needs, such as `amd64`.
    pub architecture: String,
    /// The image's size on disk, including layers that other images share.
    pub size_bytes: u64,
    /// The diff IDs (SHA-256 of the uncompressed content) of the image's layers, base layer first.
    pub layers: Vec<String>,
    /// Whether the member keeps the image as files, instead of in its engine.
    #[serde(default)]
    pub is_archived: bool,
    /// Whether the image has no digest of a registry, because it was built or loaded locally.
    #[serde(default)]
    pub is_unpublished: bool,
    /// The paths in the image's `VOLUME` instructions, or `None` if the member does not know them.
    #[serde(default)]
    pub volumes: Option<Vec<String>>,
}

impl ImageReport {
    /// Returns since when the member has had the image under its name, as far as that is known. If
    /// members have different images under one name, the latest counts.
    pub fn named_at(&self) -> Option<Timestamp> {
        self.tagged_at.max(self.created_at)
    }
}

/// Asks for the paths in the `VOLUME` instructions of an image. The response is `None` if no member
/// knows them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetImageVolumes {
    /// The reference of the image.
    pub image: String,
    /// The member that downloads the image if necessary, or `None` if nothing may be downloaded.
    pub download_on: Option<NodeId>,
}

/// Resolves an image reference to a digest, so that all members run the same image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinImage {
    /// The reference to resolve, such as `nginx:1.27`.
    pub image: String,
    /// The pinned reference from the last deploy, which is used if no registry is reachable.
    pub last: Option<String>,
    /// The pinned reference of the image on the caller's host, which is used if no registry has the
    /// image.
    pub local: Option<String>,
    /// True if a member without a Docker engine has forwarded this request.
    #[serde(default)]
    pub is_forwarded: bool,
}

/// The response to [`PinImage`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedImage {
    /// The image's reference, including its digest.
    pub image: String,
    /// The CPU architectures for which the registry has the image. Empty if they are unknown.
    #[serde(default)]
    pub architectures: BTreeSet<String>,
    /// Why the digest does not come from the registry, or `None` if it does.
    pub problem: Option<String>,
    /// Whether the registry does not give this image to the members, so that the cluster must keep
    /// it.
    #[serde(default)]
    pub is_unpublished: bool,
}

/// Makes the receiving member download an image. The member responds once it has the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefetchImage {
    /// The reference of the image to download.
    pub image: String,
}

/// Makes a member export layers of an image as blobs, so that another member can download them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportImage {
    /// The reference of the image to export.
    pub image: String,
    /// The diff IDs of the layers that the caller lacks.
    pub layers: Vec<String>,
}

/// A container image, described as a list of blobs. `POST /v1/images/load` loads it into the
/// receiving member's Docker engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageContent {
    /// The image's reference.
    pub image: String,
    /// The blob with the image's JSON configuration.
    pub config: ImageBlob,
    /// The image's layers, base layer first.
    pub layers: Vec<ImageLayer>,
    /// The identity that the image must have once it is loaded. Backups and archives of earlier
    /// versions lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
}

/// One filesystem layer of an [`ImageContent`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageLayer {
    /// The SHA-256 of the uncompressed layer.
    pub diff_id: String,
    /// The blob with the layer's content, or `None` if the cluster already has the layer.
    pub blob: Option<ImageBlob>,
}

impl ImageContent {
    /// Describes an image whose layers have the diff IDs `layers`. `blobs` maps a diff ID to its
    /// blob, and omits the layers that need not be sent.
    pub fn new(
        image: &str,
        identity: String,
        config: ImageBlob,
        layers: Vec<String>,
        blobs: &BTreeMap<String, ImageBlob>,
    ) -> Self {
        let layers = layers.into_iter().map(|diff_id| {
            let blob = blobs.get(&diff_id).cloned();
            ImageLayer { diff_id, blob }
        });
        Self { image: image.to_owned(), config, layers: layers.collect(), identity: Some(identity) }
    }

    /// Returns the blobs that must be sent: those of the layers, and then the configuration.
    pub fn blobs(&self) -> impl Iterator<Item = &ImageBlob> {
        let layers = self.layers.iter().filter_map(|layer| layer.blob.as_ref());
        layers.chain([&self.config])
    }
}

/// Makes the receiving member download the blobs of an image from another member, and load the
/// image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyImage {
    /// The image and the blobs of which it consists.
    pub content: ImageContent,
    /// The member that has the blobs.
    pub from: NodeId,
}

/// The response to a request to load an [`ImageContent`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LoadReport {
    /// The SHA-256 of each blob that the caller must upload first. If this is empty, the image has
    /// been loaded.
    pub missing: Vec<String>,
}

/// Asks which of some layers the full members have, in any image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindLayers {
    /// The diff IDs of the layers.
    pub layers: Vec<String>,
    /// True if another member has forwarded this request, so that the response is only about the
    /// receiving member.
    #[serde(default)]
    pub is_forwarded: bool,
}

/// The response to [`FindLayers`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerReport {
    /// For each layer that is present, by diff ID, an image from which it can be exported.
    pub holders: BTreeMap<String, String>,
    /// Whether there is an engine that could load an image.
    pub has_engine: bool,
}
