//! Records the images that this member has fetched, and when an app last needed each of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use raptor_model::Timestamp;
use raptor_sys::files::write_atomic;
use raptor_sys::sync::lock;

use crate::blobs::images::{IN_USE_FOR, digest_of};

/// How long an image is kept after the last app needed it.
const UNUSED_IMAGE_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// When each image was last needed, keyed by its name in Docker.
type LastNeeded = BTreeMap<String, Timestamp>;

/// The persistent list of the images that raptor has fetched, and may therefore remove.
pub(super) struct FetchedImages {
    pub(super) path: PathBuf,
    known: Mutex<LastNeeded>,
    /// When each image that no revision uses yet was fetched or requested. Its deploy may still be
    /// running.
    reserved: Mutex<BTreeMap<String, Timestamp>>,
}

impl FetchedImages {
    pub(super) fn read(directory: &Path) -> Self {
        let path = directory.join("fetched.json");
        let known = std::fs::read(&path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { path, known: Mutex::new(known.unwrap_or_default()), reserved: Mutex::default() }
    }

    /// Records that raptor has fetched an image. An image without a digest in its name is not
    /// recorded and thus never removed, because other users of Docker may need it too.
    pub(super) fn note(&self, name: &str, now: Timestamp) {
        if digest_of(name).is_some() {
            lock(&self.reserved).insert(name.to_owned(), now);
            self.change(|known| known.insert(name.to_owned(), now));
        }
    }

    /// Protects a fetched image from removal for [`IN_USE_FOR`], because a deploy is about to use
    /// it.
    pub(super) fn reserve(&self, image: &str, now: Timestamp) {
        let mut names: Vec<String> = lock(&self.known).keys().cloned().collect();
        names.retain(|name| digest_of(name) == digest_of(image));
        lock(&self.reserved).extend(names.into_iter().map(|name| (name, now)));
    }

    /// Returns the images that can be removed immediately if space is short: those that are not
    /// `needed` or reserved.
    pub(super) fn dispensable(&self, needed: &BTreeSet<String>, now: Timestamp) -> Vec<String> {
        let mut names: Vec<String> = lock(&self.known).keys().cloned().collect();

        let mut reserved = lock(&self.reserved);
        reserved.retain(|name, at| !is_needed(name, needed) && now.since(*at) < IN_USE_FOR);
        names.retain(|name| !is_needed(name, needed) && !reserved.contains_key(name));
        names
    }

    pub(super) fn forget(&self, name: &str) {
        self.change(|known| known.remove(name));
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.known).is_empty()
    }

    /// Marks the images in `needed` as used at `now`, and returns those that have been unused for a
    /// day.
    pub(super) fn unneeded(&self, needed: &BTreeSet<String>, now: Timestamp) -> Vec<String> {
        self.change(|known| unneeded(known, needed, now))
    }

    pub(super) fn change<T>(&self, change: impl FnOnce(&mut LastNeeded) -> T) -> T {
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

/// Returns whether the fetched image `name` is one of the `needed` images. Only the digest counts,
/// because an app also finds its image under the name that another app has given it.
fn is_needed(name: &str, needed: &BTreeSet<String>) -> bool {
    needed.iter().any(|image| digest_of(image) == digest_of(name))
}

pub(super) fn unneeded(
    known: &mut LastNeeded,
    needed: &BTreeSet<String>,
    now: Timestamp,
) -> Vec<String> {
    for (_, last) in known.iter_mut().filter(|(name, _)| is_needed(name, needed)) {
        *last = now;
    }
    let limit = u64::try_from(UNUSED_IMAGE_RETENTION.as_millis()).unwrap_or(u64::MAX);
    let is_old = |last: &Timestamp| now.as_millis().saturating_sub(last.as_millis()) >= limit;
    known.iter().filter(|(_, last)| is_old(last)).map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_dispensable_after_its_last_revision_but_not_before_its_first() {
        let directory = tempfile::tempdir().unwrap();
        let images = FetchedImages::read(directory.path());
        let now = Timestamp::from_millis(0);
        let nothing = BTreeSet::new();

        images.note("a:sha256-0a", now);
        assert!(images.dispensable(&nothing, now).is_empty());
        assert!(images.dispensable(&["a:1@sha256:0a".to_owned()].into(), now).is_empty());
        assert_eq!(images.dispensable(&nothing, now), ["a:sha256-0a"]);

        images.reserve("a:sha256-0a", now);
        assert!(images.dispensable(&nothing, now).is_empty());
    }

    #[test]
    fn fetched_images_go_a_day_after_no_app_needs_them() {
        let directory = tempfile::tempdir().unwrap();
        let at = |hours: u64| Timestamp::from_millis(hours * 60 * 60 * 1000);
        let images = FetchedImages::read(directory.path());
        for name in ["a:1@sha256:0a", "b:sha256-0b", "c:1"] {
            images.note(name, at(0));
        }
        // The second image is needed under another name.
        let needed = BTreeSet::from(["other:2@content:0b".to_owned()]);
        assert_eq!(images.unneeded(&needed, at(23)), Vec::<String>::new());
        assert_eq!(images.unneeded(&needed, at(24)), ["a:1@sha256:0a"]);
        images.forget("a:1@sha256:0a");
        let images = FetchedImages::read(directory.path());
        assert_eq!(images.unneeded(&BTreeSet::new(), at(47)), Vec::<String>::new());
        assert_eq!(images.unneeded(&BTreeSet::new(), at(48)), ["b:sha256-0b"]);
    }
}
