//! What an engine says about an image.

use raptor_model::ImageReference;
use raptor_model::service::{HealthTest, Healthcheck};
use serde::Deserialize;

use crate::docker::archive::digits;

/// The needed parts of `GET /images/NAME/json`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Image {
    /// Its id: `sha256:DIGITS`. It differs between engines that store images differently.
    pub id: String,
    /// Bytes on disk, with the layers that other images share.
    pub size: u64,
    /// The architecture that it needs, such as `amd64`.
    pub architecture: String,
    /// A name by which the engine knows it.
    #[serde(skip)]
    pub name: String,
    repo_digests: Option<Vec<String>>,
    #[serde(rename = "RootFS")]
    root_fs: RootFs,
    config: Option<ImageConfig>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RootFs {
    layers: Option<Vec<String>>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageConfig {
    healthcheck: Option<ImageHealthcheck>,
}

/// Times are nanoseconds; 0 stands for the default.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ImageHealthcheck {
    test: Vec<String>,
    interval: u64,
    timeout: u64,
    start_period: u64,
    start_interval: u64,
    retries: u32,
}

impl Image {
    /// The image with the name by which it was found.
    pub(super) fn named(self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self }
    }

    /// The `diff ids` of its layers, the lowest first.
    pub fn layers(&self) -> Vec<String> {
        self.root_fs.layers.iter().flatten().map(|layer| digits(layer)).collect()
    }

    /// The digest that a registry has given it as `reference`: `sha256:DIGITS`.
    pub fn registry_digest(&self, reference: &ImageReference<'_>) -> Option<&str> {
        let mut known = self.repo_digests.iter().flatten().filter_map(|text| text.split_once('@'));
        let repository = reference.familiar_repository();
        known.find(|(name, _)| *name == repository).map(|(_, digest)| digest)
    }

    /// The reference `image`, by which it was found, with the registry's digest or else its id.
    pub fn pinned(&self, image: &str) -> String {
        let reference = ImageReference::parse(image);
        match reference.digest {
            Some(_) => image.to_owned(),
            None => reference.pinned(self.registry_digest(&reference).unwrap_or(&self.id)),
        }
    }

    /// The health check in the image, if it has one.
    pub(super) fn healthcheck(&self) -> Option<Healthcheck> {
        let check = self.config.as_ref()?.healthcheck.as_ref()?;
        let (kind, words) = check.test.split_first()?;
        let test = match kind.as_str() {
            "CMD" => HealthTest::Command(words.to_vec()),
            "CMD-SHELL" => HealthTest::Shell(words.first()?.clone()),
            _ => return None,
        };
        let millis = |nanos: u64| (nanos > 0).then_some(nanos / 1_000_000);
        Some(Healthcheck {
            test,
            interval_ms: millis(check.interval),
            timeout_ms: millis(check.timeout),
            retries: (check.retries > 0).then_some(check.retries),
            start_period_ms: millis(check.start_period),
            start_interval_ms: millis(check.start_interval),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn health_check_of_an_image_is_read() {
        let read = |check: serde_json::Value| {
            let image = json!({"Id": "sha256:1", "Config": {"Healthcheck": check}});
            serde_json::from_value::<Image>(image).unwrap().healthcheck()
        };
        let found =
            read(json!({"Test": ["CMD-SHELL", "curl -f x"], "Interval": 5_000_000_000_u64}));
        let found = found.unwrap();
        assert_eq!(found.test, HealthTest::Shell("curl -f x".to_owned()));
        assert_eq!((found.interval_ms, found.timeout_ms, found.retries), (Some(5000), None, None));
        assert_eq!(read(json!({"Test": ["NONE"]})), None);
        assert_eq!(read(json!(null)), None);
    }

    #[test]
    fn digest_of_an_image_is_that_of_its_own_repository() {
        let image = json!({"RepoDigests": ["other@sha256:1", "nginx@sha256:2"]});
        let image: Image = serde_json::from_value(image).unwrap();
        let digest = |name: &str| image.registry_digest(&ImageReference::parse(name));
        assert_eq!(digest("docker.io/library/nginx:1"), Some("sha256:2"));
        assert_eq!(digest("ghcr.io/nginx"), None);
        let bare: Image = serde_json::from_value(json!({"RepoDigests": null})).unwrap();
        assert_eq!(bare.registry_digest(&ImageReference::parse("nginx")), None);
    }
}
