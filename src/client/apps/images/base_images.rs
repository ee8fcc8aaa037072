//! Finds the base images that a build on this computer would use, and compares them with those of an
//! earlier build.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::ImageReport;
use raptor_model::ImageReference;
use raptor_model::image::BuildRecord;
use raptor_runtime::Image;
use raptor_sys::docker::{DockerClient, DockerCommand};
use serde::Deserialize;

use crate::apps::images::{DOCKER, find_here};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);

/// The image that a name in a Dockerfile stands for.
#[derive(Debug)]
pub(super) enum BaseImage {
    /// The engine has the image, so the build uses that one.
    Local(Box<Image>),
    /// The builder downloads the image with this digest, and does not put it into the engine.
    Remote { digest: String },
    /// The engine lacks the image, and its registry has not responded.
    Unknown,
}

/// Resolves the `names` of base images. A name with a digest is left out, because it cannot change.
pub(super) async fn find(names: &BTreeSet<String>) -> Vec<(&str, BaseImage)> {
    let may_change = |name: &&String| {
        ImageReference::has_valid_characters(name) && ImageReference::parse(name).digest.is_none()
    };
    let lookups = names.iter().filter(may_change).map(|name| async move {
        let base = match find_here(name).await {
            Ok(Some(image)) => BaseImage::Local(Box::new(image)),
            _ => ask_registry(name).await.unwrap_or(BaseImage::Unknown),
        };
        (name.as_str(), base)
    });
    join_all(lookups).await
}

/// Asks the registry with this computer's logins, as the builder does.
async fn ask_registry(name: &str) -> Option<BaseImage> {
    #[derive(Deserialize)]
    struct Descriptor {
        digest: String,
    }

    let arguments = ["buildx", "imagetools", "inspect", "--format", "{{json .Manifest}}", name];
    let call = DockerCommand::new(&arguments).timeout(LOOKUP_TIMEOUT);
    let output = DockerClient::new(DOCKER).run(call).await.ok()?;
    let Descriptor { digest } = serde_json::from_slice(&output).ok()?;
    Some(BaseImage::Remote { digest })
}

impl BaseImage {
    /// Returns the hashes by which this image, called `name`, can be recognised on another computer.
    /// Only the registry's digest is the same for all architectures.
    pub(super) fn marks(&self, name: &str) -> BTreeSet<String> {
        match self {
            Self::Local(image) => {
                let digest = image.registry_digest(&ImageReference::parse(name));
                digest.map(str::to_owned).into_iter().chain([image.identity()]).collect()
            }
            Self::Remote { digest } => [digest.clone()].into(),
            Self::Unknown => BTreeSet::new(),
        }
    }

    /// Returns whether the images in `reports`, which `record` describes, were certainly built from
    /// this image under the name `name`.
    pub(super) fn is_base_of(
        &self,
        name: &str,
        record: &BuildRecord,
        reports: &[ImageReport],
    ) -> bool {
        let recorded = record.bases.get(name).filter(|marks| !marks.is_empty());
        match (recorded, self) {
            (Some(marks), _) => !marks.is_disjoint(&self.marks(name)),
            (None, Self::Local(image)) => {
                reports.iter().any(|report| report.layers.starts_with(&image.layers()))
            }
            (None, Self::Remote { .. } | Self::Unknown) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn other_or_unknown_base_image_is_a_change() {
        let local = |layer: &str| {
            BaseImage::Local(
                serde_json::from_value(json!({"RootFS": {"Layers": [layer]}})).unwrap(),
            )
        };
        let remote = |digest: &str| BaseImage::Remote { digest: digest.to_owned() };
        let bases =
            [("local", local("a")), ("remote", remote("1")), ("unknown", BaseImage::Unknown)];
        let bases = bases.map(|(name, base)| (name.to_owned(), base.marks(name))).into();
        let record = BuildRecord { bases, ..BuildRecord::default() };
        let reports =
            [ImageReport { layers: vec!["a".into(), "top".into()], ..Default::default() }];

        for (name, base, is_same) in [
            ("local", local("a"), true),
            ("local", local("b"), false),
            ("remote", remote("1"), true),
            ("remote", remote("2"), false),
            ("remote", BaseImage::Unknown, false),
            ("unknown", local("a"), true),
            ("unknown", local("b"), false),
            ("unknown", remote("1"), false),
            ("unknown", BaseImage::Unknown, false),
        ] {
            assert_eq!(base.is_base_of(name, &record, &reports), is_same, "{name} {base:?}");
        }
    }
}
