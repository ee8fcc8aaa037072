//! The images that this member keeps as files, which needs no engine and works for any
//! architecture.
//!
//! The files lie among the exported layers, so other members download both in the same way. The
//! archive only lists them, which protects them from the cleanup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::{fs, io};

use raptor_api::{ImageContent, ImageReport};
use raptor_machines::config::ArtefactDirectory;
use raptor_model::image::ImageBlob;
use raptor_sys::files::write_atomic;
use raptor_sys::sync::lock;
use serde::{Deserialize, Serialize};

const INDEX_FILE: &str = "archive.json";
const INDEX_VERSION: u32 = 1;

/// An image with the files of all its layers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ArchivedImage {
    pub(super) report: ImageReport,
    pub(super) content: ImageContent,
}

impl ArchivedImage {
    /// Returns the image's content with the files of only the layers whose diff ids are `wanted`.
    pub(super) fn content_with(mut self, wanted: &[String]) -> ImageContent {
        for layer in self.content.layers.iter_mut().filter(|layer| !wanted.contains(&layer.diff_id))
        {
            layer.blob = None;
        }
        self.content
    }
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Index {
    version: u32,
    /// The images by their reference.
    images: BTreeMap<String, ArchivedImage>,
}

pub(super) struct ImageArchive {
    files: ArtefactDirectory,
    index: Mutex<Index>,
}

impl ImageArchive {
    /// Opens the archive in `files`. Without a readable index, the images are fetched again.
    pub(super) fn open(files: ArtefactDirectory) -> Self {
        let text = fs::read(files.directory().join(INDEX_FILE)).ok();
        let index = text.and_then(|text| serde_json::from_slice::<Index>(&text).ok());
        let index = index.filter(|index| index.version == INDEX_VERSION);
        let empty = || Index { version: INDEX_VERSION, images: BTreeMap::new() };
        Self { files, index: Mutex::new(index.unwrap_or_else(empty)) }
    }

    /// Returns the archived `image`, unless one of its files is missing.
    pub(super) fn find(&self, image: &str) -> Option<ArchivedImage> {
        let archived = lock(&self.index).images.get(image)?.clone();
        let is_complete = archived.content.blobs().all(|blob| self.has(blob));
        if is_complete { Some(archived) } else { None }
    }

    /// Returns the SHA-256 of each file that an archived image needs.
    pub(super) fn digests(&self) -> BTreeSet<String> {
        let index = lock(&self.index);
        let blobs = index.images.values().flat_map(|image| image.content.blobs());
        blobs.map(|blob| blob.sha256.clone()).collect()
    }

    /// Returns the layers whose files are present, keyed by diff id.
    pub(super) fn layers(&self) -> BTreeMap<String, ImageBlob> {
        let index = lock(&self.index);
        let layers = index.images.values().flat_map(|image| &image.content.layers);
        let layers = layers.filter_map(|layer| Some((layer.diff_id.clone(), layer.blob.clone()?)));
        layers.filter(|(_, blob)| self.has(blob)).collect()
    }

    /// Returns an archived image for each of `layers` that any has, keyed by diff id.
    pub(super) fn find_layers(&self, layers: &[String]) -> BTreeMap<String, String> {
        let names: Vec<String> = lock(&self.index).images.keys().cloned().collect();
        let mut holders = BTreeMap::new();
        for archived in names.iter().filter_map(|name| self.find(name)) {
            for layer in archived.report.layers.into_iter().filter(|layer| layers.contains(layer)) {
                holders.insert(layer, archived.report.image.clone());
            }
        }
        holders
    }

    /// Adds an image whose files are present.
    pub(super) fn insert(&self, report: &ImageReport, content: ImageContent) -> io::Result<()> {
        let report = ImageReport { is_archived: true, ..report.clone() };
        self.change(|images| {
            images.insert(report.image.clone(), ArchivedImage { report, content });
        })
    }

    /// Leaves the files of all other images to the cleanup.
    pub(super) fn retain(&self, is_wanted: impl Fn(&str) -> bool) -> io::Result<()> {
        self.change(|images| images.retain(|image, _| is_wanted(image)))
    }

    fn has(&self, blob: &ImageBlob) -> bool {
        self.files.find(&blob.sha256).is_some()
    }

    /// Changes the index. The change takes effect even if it cannot be saved, so that a full disk
    /// can get its space back.
    fn change(&self, change: impl FnOnce(&mut BTreeMap<String, ArchivedImage>)) -> io::Result<()> {
        let mut index = lock(&self.index);
        let before = index.clone();
        change(&mut index.images);
        if *index == before {
            return Ok(());
        }

        let path = self.files.directory().join(INDEX_FILE);
        write_atomic(&path, &serde_json::to_vec(&*index)?).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use raptor_machines::config::Home;

    use super::*;

    #[test]
    fn archived_image_survives_a_restart_and_counts_only_with_all_its_files() {
        let directory = tempfile::tempdir().unwrap();
        let files = ArtefactDirectory::of_images(&Home::new(directory.path()));
        let blob =
            |text: &str| ImageBlob { sha256: files.insert(text.as_bytes()).unwrap(), bytes: 3 };
        let blobs =
            BTreeMap::from([("base".to_owned(), blob("one")), ("top".to_owned(), blob("two"))]);
        let report = ImageReport {
            image: "web".to_owned(),
            layers: blobs.keys().cloned().collect(),
            ..ImageReport::default()
        };
        let layers = report.layers.clone();
        let content = ImageContent::new("web", "0a".to_owned(), blob("cfg"), layers, &blobs);
        ImageArchive::open(files.clone()).insert(&report, content.clone()).unwrap();

        let archive = ImageArchive::open(files.clone());
        let archived = archive.find("web").unwrap();
        assert!(archived.report.is_archived);
        assert_eq!(archive.digests().len(), 3);
        let holders = archive.find_layers(&["top".to_owned(), "other".to_owned()]);
        assert_eq!(holders, [("top".to_owned(), "web".to_owned())].into());
        let partial = archived.content_with(&["top".to_owned()]);
        assert_eq!(partial.blobs().collect::<Vec<_>>(), [&blobs["top"], &content.config]);

        fs::remove_file(files.find(&blobs["top"].sha256).unwrap()).unwrap();
        assert_eq!(archive.find("web"), None);
        assert_eq!(archive.layers().into_keys().collect::<Vec<_>>(), ["base"]);

        archive.retain(|_| false).unwrap();
        assert!(ImageArchive::open(files).digests().is_empty());
    }
}
