//! Pulls an image through Podman's API. Podman's client prints no progress, so a pull that hangs
//! could not be told from a slow pull.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use data_encoding::{BASE64, BASE64URL};
use hyper::Method;
use raptor_model::ImageReference;
use raptor_sys::docker::{DockerError, Engine, EngineResponse, percent_encode};
use raptor_sys::error::{SystemError, mentions_full_disk};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::docker::images::{ImageRequest, PULL_TIMEOUT, ProgressCallback, with_registry};
use crate::docker::progress::{BYTES_INTERVAL, MINUTE};

/// For how many minutes silence counts as progress once no download is in flight. Podman reports
/// nothing while it unpacks layers.
const UNPACK_MINUTES_MAX: u32 = 10;

/// Pulls the image of `request`, and notifies `responded` once its registry has responded.
pub(super) async fn pull(
    engine: &Engine,
    request: ImageRequest<'_>,
    responded: &Notify,
    stage: ProgressCallback<'_>,
) -> Result<(), DockerError> {
    let path = format!(
        "/images/create?fromImage={}&platform={}",
        percent_encode(&with_registry(request.image)),
        percent_encode(request.platform.unwrap_or_default())
    );
    let login = request.logins.and_then(auth_header);

    // Podman sends the headers together with the first event, after it has read the manifest.
    let response =
        engine.call_with_registry_auth(PULL_TIMEOUT, Method::POST, &path, login.as_deref()).await?;
    responded.notify_one();
    if !response.status().is_success() {
        return response.into_body("pull an image").await.map(drop);
    }

    let what = format!("pulling {}", request.image);
    let pulled = timeout(PULL_TIMEOUT, follow(response, request.image, stage)).await;
    pulled.map_err(|_| SystemError::TimedOut { what, after: PULL_TIMEOUT })?
}

/// Reads the events of a pull, which are lines of JSON, until the pull has finished.
async fn follow(
    mut response: EngineResponse,
    image: &str,
    stage: ProgressCallback<'_>,
) -> Result<(), DockerError> {
    let mut progress = Progress::new(ImageReference::parse(image).short(), Instant::now());
    let mut unread = Vec::new();
    loop {
        let Ok(chunk) = timeout(MINUTE, response.next_chunk()).await else {
            if let Some(description) = progress.note_silent_minute() {
                stage(&description);
            }
            continue;
        };
        let Some(chunk) = chunk? else { return Ok(()) };

        unread.extend_from_slice(&chunk);
        while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = unread.drain(..=end).collect();
            let Ok(event) = serde_json::from_slice::<Value>(&line) else { continue };
            if let Some(message) = event["error"].as_str().map(str::to_owned) {
                if mentions_full_disk(&message) {
                    return Err(SystemError::NoSpace { message }.into());
                }
                return Err(DockerError::ImageUnavailable { image: image.to_owned(), message });
            }
            if let Some(description) = progress.read_event(&event, Instant::now()) {
                stage(&description);
            }
        }
    }
}

/// Converts the login in the `config.json` in `directory` to the header `X-Registry-Auth`.
fn auth_header(directory: &Path) -> Option<String> {
    let config: Value =
        serde_json::from_slice(&fs::read(directory.join("config.json")).ok()?).ok()?;
    let (server, entry) = config["auths"].as_object()?.iter().next()?;
    let login = String::from_utf8(BASE64.decode(entry["auth"].as_str()?.as_bytes()).ok()?).ok()?;

    let (user, password) = login.split_once(':').unwrap_or((&login, ""));
    let header = json!({"username": user, "password": password, "serveraddress": server});
    Some(BASE64URL.encode(header.to_string().as_bytes()))
}

/// Describes a pull. The description changes only while the pull advances.
struct Progress {
    image: String,
    /// The bytes that have arrived, by layer.
    bytes: BTreeMap<String, u64>,
    /// The layers whose download has begun and not finished.
    in_flight: BTreeSet<String>,
    silent_minutes: u32,
    reported_at: Instant,
}

impl Progress {
    fn new(image: String, now: Instant) -> Self {
        Self {
            image,
            bytes: BTreeMap::new(),
            in_flight: BTreeSet::new(),
            silent_minutes: 0,
            reported_at: now,
        }
    }

    /// Reads one event. Returns a description if it is worth reporting.
    fn read_event(&mut self, event: &Value, now: Instant) -> Option<String> {
        let layer = event["id"].as_str()?.to_owned();
        self.silent_minutes = 0;
        if let Some(bytes) = event["progressDetail"]["current"].as_u64() {
            self.bytes.insert(layer.clone(), bytes);
        }
        if matches!(event["status"].as_str(), Some("Pulling fs layer" | "Downloading")) {
            self.in_flight.insert(layer);
        } else {
            self.in_flight.remove(&layer);
        }

        if now < self.reported_at + BYTES_INTERVAL {
            return None;
        }
        self.reported_at = now;
        Some(self.description())
    }

    /// Notes a minute without an event. Returns a description if Podman may be unpacking layers.
    fn note_silent_minute(&mut self) -> Option<String> {
        if !self.in_flight.is_empty() || self.silent_minutes == UNPACK_MINUTES_MAX {
            return None;
        }
        self.silent_minutes += 1;
        Some(format!("{}, unpacking for {} min", self.description(), self.silent_minutes))
    }

    fn description(&self) -> String {
        let tenths = self.bytes.values().sum::<u64>() / 100_000;
        format!("pulling {}: downloaded {}.{} MB", self.image, tenths / 10, tenths % 10)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn podman_pull_advances_only_while_bytes_arrive_or_layers_may_be_unpacked() {
        let start = Instant::now();
        let mut progress = Progress::new("web".to_owned(), start);
        let event = json!({"status": "Downloading", "id": "5d20", "progressDetail": {"current": 2_500_000}});
        assert_eq!(progress.read_event(&event, start), None);
        assert_eq!(
            progress.read_event(&event, start + MINUTE).unwrap(),
            "pulling web: downloaded 2.5 MB"
        );
        assert_eq!(progress.note_silent_minute(), None);

        progress.read_event(&json!({"status": "Download complete", "id": "5d20"}), start + MINUTE);
        let last = (0..60).filter_map(|_| progress.note_silent_minute()).last();
        assert_eq!(last.unwrap(), "pulling web: downloaded 2.5 MB, unpacking for 10 min");
    }

    #[test]
    fn podman_pull_gets_the_login_of_the_client_configuration() {
        let directory = tempfile::tempdir().unwrap();
        let config = json!({"auths": {"ghcr.io": {"auth": BASE64.encode(b"ann:a:b")}}});
        fs::write(directory.path().join("config.json"), config.to_string()).unwrap();

        let header = BASE64URL.decode(auth_header(directory.path()).unwrap().as_bytes()).unwrap();
        assert_eq!(
            serde_json::from_slice::<Value>(&header).unwrap(),
            json!({"username": "ann", "password": "a:b", "serveraddress": "ghcr.io"})
        );
    }
}
