//! What an engine says about one image, and the identity that follows from it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use data_encoding::HEXLOWER;
use raptor_model::service::{HealthTest, Healthcheck};
use raptor_model::{ImageReference, Timestamp};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::docker::archive::digest_hex;
use crate::docker::time::parse_time;

/// A container image in the local engine, as described by `GET /images/NAME/json`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Image {
    /// The image ID, `sha256:DIGITS`. The same image has different IDs in engines with different
    /// storage backends.
    pub id: String,
    /// The image's size on disk in bytes, including layers that it shares with other images.
    pub size: u64,
    /// The CPU architecture that the image was built for, such as `amd64`.
    pub architecture: String,
    /// The name under which the image was found in the engine.
    #[serde(skip)]
    pub name: String,
    os: String,
    created: Option<String>,
    metadata: Option<Metadata>,
    repo_digests: Option<Vec<String>>,
    graph_driver: Option<GraphDriver>,
    /// Docker has this field from API version 1.53 on.
    #[serde(rename = "Identity")]
    origin: Option<Origin>,
    #[serde(rename = "RootFS")]
    root_fs: RootFs,
    config: Option<ImageConfig>,
    /// Podman's own format has the health check here, and not in the configuration.
    healthcheck: Option<ImageHealthcheck>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Metadata {
    last_tag_time: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GraphDriver {
    name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Origin {
    pull: Option<Vec<Pull>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Pull {
    repository: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RootFs {
    layers: Option<Vec<String>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ImageConfig {
    user: Option<String>,
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    working_dir: Option<String>,
    exposed_ports: Option<BTreeMap<String, serde_json::Value>>,
    volumes: Option<BTreeMap<String, serde_json::Value>>,
    labels: Option<BTreeMap<String, String>>,
    stop_signal: Option<String>,
    healthcheck: Option<ImageHealthcheck>,
}

/// An image's `HEALTHCHECK`. Durations are in nanoseconds, and 0 selects the default.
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
    pub(super) fn with_name(self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self }
    }

    /// Adds what only Podman's own API reports about the same image.
    pub(super) fn completed_from(self, native: Self) -> Self {
        Self { healthcheck: native.healthcheck, ..self }
    }

    /// Returns whether Podman has probably given this description. Docker calls its driver
    /// `overlay2` or `overlayfs`.
    pub(super) fn is_from_podman(&self) -> bool {
        !self.id.starts_with("sha256:")
            || self.graph_driver.as_ref().is_some_and(|driver| driver.name == "overlay")
    }

    /// Returns the image's identity in hexadecimal: the SHA-256 of its platform, its layers and the
    /// settings that its containers get.
    ///
    /// Unlike [`Self::id`], it does not depend on the store, on the time of the build or on
    /// attestations. It leaves out what some engines do not report: the CPU variant, `SHELL`, and
    /// the start interval of a health check.
    pub fn identity(&self) -> String {
        let config = self.config.clone().unwrap_or_default();
        let ports = config.exposed_ports.into_iter().flat_map(BTreeMap::into_keys);
        let ports: BTreeSet<String> = ports
            .map(|port| if port.contains('/') { port } else { format!("{port}/tcp") })
            .collect();
        let check = self.raw_healthcheck().cloned().unwrap_or_default();

        let content = json!([
            self.os,
            self.architecture,
            self.layers(),
            config.user.unwrap_or_default(),
            config.env.unwrap_or_default(),
            config.entrypoint.unwrap_or_default(),
            config.cmd.unwrap_or_default(),
            config.working_dir.unwrap_or_default(),
            ports,
            self.volumes(),
            config.labels.unwrap_or_default(),
            config.stop_signal.unwrap_or_default(),
            [
                json!(check.test),
                json!(check.interval),
                json!(check.timeout),
                json!(check.start_period),
                json!(check.retries),
            ],
        ]);
        HEXLOWER.encode(&Sha256::digest(content.to_string()))
    }

    /// Returns when the image was built, if the engine says so.
    pub fn created_at(&self) -> Option<Timestamp> {
        parse_timestamp(self.created.as_deref()?)
    }

    /// Returns when the image last got a name in this engine, if the engine says so.
    pub fn tagged_at(&self) -> Option<Timestamp> {
        parse_timestamp(self.metadata.as_ref()?.last_tag_time.as_deref()?)
    }

    /// Returns the diff IDs (SHA-256 of the uncompressed contents) of the image's layers, base
    /// layer first.
    pub fn layers(&self) -> Vec<String> {
        self.root_fs.layers.iter().flatten().map(|layer| digest_hex(layer)).collect()
    }

    /// Returns the image's digest (`sha256:DIGITS`) in the repository of `reference`, or `None` if
    /// it has none there. The registry need not know it; see [`Self::is_known_as_published`].
    pub fn registry_digest(&self, reference: &ImageReference<'_>) -> Option<&str> {
        let mut known = self.repo_digests.iter().flatten().filter_map(|text| text.split_once('@'));
        known.find(|(name, _)| is_repository_of(name, reference)).map(|(_, digest)| digest)
    }

    /// Returns whether the image was certainly pulled from the repository of `reference`, or pushed
    /// to it. The containerd store and Podman give a digest to every image, even to a local build.
    pub fn is_known_as_published(&self, reference: &ImageReference<'_>) -> bool {
        let Some(digest) = self.registry_digest(reference) else { return false };
        let mut pulls = self.origin.iter().flat_map(|origin| origin.pull.iter().flatten());
        let is_in_classic_store = digest != self.id && !self.is_from_podman();
        is_in_classic_store || pulls.any(|pull| is_repository_of(&pull.repository, reference))
    }

    /// Pins the reference `image` to this exact image, by adding the registry's digest or else the
    /// identity. A reference that is already pinned is returned unchanged.
    pub fn pin_reference(&self, image: &str) -> String {
        let reference = ImageReference::parse(image);
        if reference.digest.is_some() {
            return image.to_owned();
        }
        match self.registry_digest(&reference) {
            Some(digest) if self.is_known_as_published(&reference) => reference.pinned(digest),
            _ => reference.pinned_to_identity(&self.identity()),
        }
    }

    /// Returns the paths from the image's `VOLUME` instructions, without normalising them.
    pub fn volumes(&self) -> Vec<String> {
        let volumes = self.config.as_ref().and_then(|config| config.volumes.as_ref());
        volumes.into_iter().flat_map(|volumes| volumes.keys().cloned()).collect()
    }

    fn raw_healthcheck(&self) -> Option<&ImageHealthcheck> {
        let configured = self.config.as_ref().and_then(|config| config.healthcheck.as_ref());
        configured.or(self.healthcheck.as_ref())
    }

    pub(in crate::docker) fn healthcheck(&self) -> Option<Healthcheck> {
        let check = self.raw_healthcheck()?;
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

fn is_repository_of(name: &str, reference: &ImageReference<'_>) -> bool {
    ImageReference::parse(name).familiar_repository() == reference.familiar_repository()
}

fn parse_timestamp(text: &str) -> Option<Timestamp> {
    let since_epoch = parse_time(text)?.duration_since(UNIX_EPOCH).ok()?;
    Some(Timestamp::from_millis(since_epoch.as_millis().try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn image(description: Value) -> Image {
        serde_json::from_value(description).unwrap()
    }

    fn classic() -> Value {
        json!({
            "Id": "sha256:1", "Os": "linux", "Architecture": "arm64", "Variant": "v8",
            "Created": "2027-01-01T00:00:00Z", "GraphDriver": {"Name": "overlay2"},
            "RootFS": {"Layers": ["sha256:0a", "sha256:0b"]},
            "Config": {
                "Image": "sha256:9", "User": "", "Env": ["A=1"], "Cmd": ["web"], "Entrypoint": null,
                "Labels": null, "ExposedPorts": {"80": {}}, "Volumes": null, "WorkingDir": "",
                "Healthcheck": {"Test": ["CMD", "true"]},
            },
        })
    }

    #[test]
    fn identity_is_the_same_in_every_store() {
        let containerd = json!({
            "Id": "sha256:2", "Os": "linux", "Architecture": "arm64",
            "Created": "2027-02-02T00:00:00Z", "RepoDigests": ["web@sha256:2"], "GraphDriver": null,
            "RootFS": {"Layers": ["sha256:0a", "sha256:0b"]},
            "Config": {
                "Env": ["A=1"], "Cmd": ["web"], "Labels": {}, "ExposedPorts": {"80/tcp": {}},
                "Healthcheck": {"Test": ["CMD", "true"]},
            },
        });
        let mut podman = containerd.clone();
        podman["Healthcheck"] = podman["Config"]["Healthcheck"].take();

        // Revisions store this hash, so it must never change.
        let expected = "a69bdc351ed55bc503eeb84808bc773e13ae0638320c749db0babd78112a7447";
        for description in [classic(), containerd, podman] {
            assert_eq!(image(description).identity(), expected);
        }
    }

    #[test]
    fn identity_changes_with_everything_that_a_container_notices() {
        let mut identities = BTreeSet::from([image(classic()).identity()]);
        for (pointer, value) in [
            ("/Architecture", json!("amd64")),
            ("/RootFS/Layers", json!(["sha256:0b", "sha256:0a"])),
            ("/Config/User", json!("web")),
            ("/Config/WorkingDir", json!("web")),
            ("/Config/Env", json!(["A=2"])),
            ("/Config/Cmd", json!(null)),
            ("/Config/Entrypoint", json!(["web"])),
            ("/Config/Labels", json!({"a": "b"})),
            ("/Config/ExposedPorts", json!({"80/udp": {}})),
            ("/Config/Volumes", json!({"/data": {}})),
            ("/Config/Healthcheck/Test", json!(["NONE"])),
        ] {
            let mut changed = classic();
            *changed.pointer_mut(pointer).unwrap() = value;
            assert!(identities.insert(image(changed).identity()), "{pointer}");
        }
    }

    #[test]
    fn only_some_stores_know_whether_an_image_was_in_a_registry() {
        let is_published = |mut description: Value| {
            description["RepoDigests"] = json!(["docker.io/me/web@sha256:2"]);
            let image = image(description);
            let reference = ImageReference::parse("me/web:1");
            assert_eq!(image.registry_digest(&reference), Some("sha256:2"));
            image.is_known_as_published(&reference)
        };

        assert!(is_published(classic()));
        assert!(!is_published(json!({"Id": "sha256:2"})));
        assert!(!is_published(json!({"Id": "1"})));
        assert!(!is_published(json!({"Id": "sha256:1", "GraphDriver": {"Name": "overlay"}})));
        let pulled = json!({"Pull": [{"Repository": "docker.io/me/web"}]});
        assert!(is_published(json!({"Id": "sha256:2", "Identity": pulled})));
    }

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
