//! Which images raptor has fetched to this member. Only these are removed again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use raptor_model::{ImageReference, Timestamp};
use raptor_sys::files::write_atomic;
use raptor_sys::sync::lock;

/// An image that no app has needed for this long is removed.
const UNNEEDED_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// When each image was needed last, by the name that the engine has for it.
type LastNeeded = BTreeMap<String, Timestamp>;

/// The record on disk.
pub(super) struct FetchedImages {
    path: PathBuf,
    known: Mutex<LastNeeded>,
}

impl FetchedImages {
    /// Reads the record in `folder`.
    pub(super) fn read(folder: &Path) -> Self {
        let path = folder.join("fetched.json");
        let known = std::fs::read(&path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { path, known: Mutex::new(known.unwrap_or_default()) }
    }

    /// Notes an image. One without a digest in its name could be somebody else's, too, and stays.
    pub(super) fn note(&self, name: &str, now: Timestamp) {
        let parsed = ImageReference::parse(name);
        if parsed.digest.is_some() || parsed.tag.is_some_and(|tag| tag.starts_with("sha256-")) {
            self.change(|known| known.insert(name.to_owned(), now));
        }
    }

    pub(super) fn forget(&self, name: &str) {
        self.change(|known| known.remove(name));
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.known).is_empty()
    }

    /// The images that can go, when apps need those in `needed`.
    pub(super) fn unneeded(&self, needed: &BTreeSet<String>, now: Timestamp) -> Vec<String> {
        self.change(|known| unneeded(known, needed, now))
    }

    fn change<T>(&self, change: impl FnOnce(&mut LastNeeded) -> T) -> T {
        let mut known = lock(&self.known);
        let before = known.clone();
        let result = change(&mut known);
        if *known != before {
            let written = serde_json::to_vec(&*known).map(|text| write_atomic(&self.path, &text));
            if let Ok(Err(error)) = written {
                tracing::warn!(%error, "the record of fetched images cannot be written");
            }
        }
        result
    }
}

fn unneeded(known: &mut LastNeeded, needed: &BTreeSet<String>, now: Timestamp) -> Vec<String> {
    let names = needed.iter().flat_map(|image| {
        ImageReference::parse(image).copy_tag().into_iter().chain([image.clone()])
    });
    for name in names {
        if let Some(last) = known.get_mut(&name) {
            *last = now;
        }
    }
    let limit = u64::try_from(UNNEEDED_FOR.as_millis()).unwrap_or(u64::MAX);
    let is_old = |last: &Timestamp| now.as_millis().saturating_sub(last.as_millis()) >= limit;
    known.iter().filter(|(_, last)| is_old(last)).map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetched_images_go_a_day_after_no_app_needs_them() {
        let folder = tempfile::tempdir().unwrap();
        let at = |hours: u64| Timestamp::from_millis(hours * 60 * 60 * 1000);
        let images = FetchedImages::read(folder.path());
        for name in ["a:1@sha256:0a", "b:sha256-0b", "c:1"] {
            images.note(name, at(0));
        }
        // The second one is needed under its pinned name.
        let needed = BTreeSet::from(["b:2@sha256:0b".to_owned()]);
        assert_eq!(images.unneeded(&needed, at(23)), Vec::<String>::new());
        assert_eq!(images.unneeded(&needed, at(24)), ["a:1@sha256:0a"]);
        images.forget("a:1@sha256:0a");
        let images = FetchedImages::read(folder.path());
        assert_eq!(images.unneeded(&BTreeSet::new(), at(47)), Vec::<String>::new());
        assert_eq!(images.unneeded(&BTreeSet::new(), at(48)), ["b:sha256-0b"]);
    }
}
