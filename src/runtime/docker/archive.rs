//! Reads and writes image archives in the format of `docker save` and `docker load`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use raptor_model::image::ImageBlob;
use raptor_sys::files::copy_with_sha256;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tar::{Archive, Builder, Header};

/// The archive entry that lists the image's configuration file and layer files.
const MANIFEST: &str = "manifest.json";

const TEXT_SIZE_MAX: u64 = 8 * 1024 * 1024;

/// A layer or configuration of a container image, extracted to a local file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageFile {
    /// The SHA-256 of the file as it is stored, which may be compressed, in hexadecimal.
    pub sha256: String,
    /// The size of the file in bytes.
    pub bytes: u64,
    /// The location of the extracted file.
    pub path: PathBuf,
}

/// The files that were extracted from one container image, to send them to another member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageFiles {
    /// The image's JSON configuration.
    pub config: ImageFile,
    /// The extracted layers, keyed by diff ID: the SHA-256 of the uncompressed layer.
    pub layers: BTreeMap<String, ImageFile>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manifest {
    config: String,
    layers: Vec<String>,
}

#[derive(Deserialize)]
struct Config {
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

/// Returns the hexadecimal part of a digest of the form `sha256:DIGITS`.
pub(super) fn digest_hex(digest: &str) -> String {
    digest.strip_prefix("sha256:").unwrap_or(digest).to_owned()
}

/// Extracts an image's configuration and its `wanted` layers from a `docker save` archive into a
/// directory. `layers` holds the diff IDs of all the image's layers, so that unwanted ones can be
/// deleted early.
pub(super) fn unpack(
    archive: impl Read,
    layers: &[String],
    wanted: &BTreeSet<String>,
    directory: &Path,
) -> io::Result<ImageFiles> {
    let mut archive = Archive::new(archive);
    let mut files = BTreeMap::new();
    let mut manifest = None;
    for (number, entry) in archive.entries()?.enumerate() {
        let mut entry = entry?;
        // A link only refers to a layer that is also in the archive as a regular file.
        if !entry.header().entry_type().is_file() {
            continue;
        }
        let name = entry.path()?.to_string_lossy().into_owned();
        if name == MANIFEST {
            manifest = Some(read_json::<Vec<Manifest>>(&mut entry)?);
            continue;
        }
        let file = write_file(&mut entry, directory.join(number.to_string()))?;
        if layers.contains(&file.sha256) && !wanted.contains(&file.sha256) {
            fs::remove_file(&file.path)?;
        } else {
            files.insert(name, file);
        }
    }

    // `docker save` fails unless its output is read to the end.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    let manifests = manifest.ok_or_else(|| lacks(MANIFEST))?;
    let (manifest, config) = select_image(manifests, &files, layers)?;
    let mut found = BTreeMap::new();
    for (diff_id, name) in layers.iter().cloned().zip(&manifest.layers) {
        if wanted.contains(&diff_id) {
            let plain = files.values().find(|file| file.sha256 == diff_id);
            let file = plain.or_else(|| files.get(name)).ok_or_else(|| lacks(name))?;
            found.insert(diff_id, file.clone());
        }
    }
    Ok(ImageFiles { config, layers: found })
}

/// Returns the manifest and the configuration of the image that has exactly `layers`. An archive
/// may also have other platforms and attestations.
fn select_image(
    manifests: Vec<Manifest>,
    files: &BTreeMap<String, ImageFile>,
    layers: &[String],
) -> io::Result<(Manifest, ImageFile)> {
    for manifest in manifests {
        let config = files.get(&manifest.config).ok_or_else(|| lacks(&manifest.config))?;
        let parsed: Config = read_json(&mut File::open(&config.path)?)?;
        if parsed.rootfs.diff_ids.iter().map(|id| digest_hex(id)).eq(layers.iter().cloned()) {
            return Ok((manifest, config.clone()));
        }
    }
    Err(lacks("the requested image"))
}

fn lacks(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the image's archive lacks {name}"))
}

fn read_json<T: DeserializeOwned>(entry: &mut impl Read) -> io::Result<T> {
    let mut text = Vec::new();
    entry.take(TEXT_SIZE_MAX).read_to_end(&mut text)?;
    serde_json::from_slice(&text).map_err(io::Error::from)
}

fn write_file(source: &mut impl Read, path: PathBuf) -> io::Result<ImageFile> {
    let mut file = File::create(&path)?;
    let sha256 = copy_with_sha256(source, |bytes| file.write_all(bytes))?;
    Ok(ImageFile { sha256, bytes: file.metadata()?.len(), path })
}

/// Writes a `docker load` archive with one image. `layers` pairs each diff ID with its file. Layers
/// without a file are omitted, which works because Docker does not open the file of a layer that it
/// already has.
pub(super) fn pack(
    archive: impl Write,
    tag: &str,
    config: &Path,
    layers: &[(String, Option<PathBuf>)],
) -> io::Result<()> {
    let mut archive = Builder::new(archive);
    let name = |diff_id: &str| format!("{diff_id}.tar");
    let config_name = "config.json";
    let names: Vec<String> = layers.iter().map(|(diff_id, _)| name(diff_id)).collect();
    let manifest = json!([{"Config": config_name, "RepoTags": [tag], "Layers": names}]).to_string();
    let length = manifest.len() as u64;
    archive.append_data(&mut header(length), MANIFEST, manifest.as_bytes())?;
    let files = layers.iter().filter_map(|(diff_id, path)| Some((name(diff_id), path.as_ref()?)));
    let files: BTreeMap<String, &PathBuf> = files.collect();
    for (name, path) in files.iter().map(|(name, path)| (name.as_str(), path.as_path())) {
        append(&mut archive, name, path)?;
    }
    append(&mut archive, config_name, config)?;
    archive.into_inner()?.flush()
}

fn append(archive: &mut Builder<impl Write>, name: &str, path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    archive.append_data(&mut header(length), name, file)
}

fn header(length: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_size(length);
    header.set_mode(0o644);
    header
}

impl From<&ImageFile> for ImageBlob {
    fn from(file: &ImageFile) -> Self {
        Self { sha256: file.sha256.clone(), bytes: file.bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(bytes: &[u8]) -> String {
        raptor_sys::files::sha256(bytes).unwrap()
    }

    /// Builds a tar archive like that of `docker save` from pairs of entry name and contents.
    fn archive(files: &[(String, Vec<u8>)]) -> Vec<u8> {
        let mut archive = Builder::new(Vec::new());
        for (name, bytes) in files {
            archive.append_data(&mut header(bytes.len() as u64), name, &bytes[..]).unwrap();
        }
        archive.into_inner().unwrap()
    }

    fn config(layers: &[&[u8]]) -> Vec<u8> {
        let ids: Vec<String> =
            layers.iter().map(|bytes| format!("sha256:{}", digest(bytes))).collect();
        json!({"rootfs": {"type": "layers", "diff_ids": ids}}).to_string().into_bytes()
    }

    fn manifest(config: &str, layers: &[&str]) -> (String, Vec<u8>) {
        let text = json!([{"Config": config, "RepoTags": null, "Layers": layers}]).to_string();
        (MANIFEST.to_owned(), text.into_bytes())
    }

    #[test]
    fn wanted_layers_are_taken_from_archives_of_old_and_new_engines() {
        let base = b"base".as_slice();
        let new = b"new".as_slice();
        let config = config(&[base, new]);
        let old = archive(&[
            ("0a/VERSION".to_owned(), b"1.0".to_vec()),
            ("0a/layer.tar".to_owned(), base.to_vec()),
            ("0b/layer.tar".to_owned(), new.to_vec()),
            ("1c.json".to_owned(), config.clone()),
            manifest("1c.json", &["0a/layer.tar", "0b/layer.tar"]),
        ]);
        // containerd's image store compresses layers, so their digests differ from their diff IDs.
        let blob = |bytes: &[u8]| format!("blobs/sha256/{}", digest(bytes));
        let names = [b"packed base".as_slice(), b"packed new"].map(blob);
        let newer = archive(&[
            (names[0].clone(), b"packed base".to_vec()),
            (names[1].clone(), b"packed new".to_vec()),
            (blob(&config), config.clone()),
            manifest(&blob(&config), &[&names[0], &names[1]]),
        ]);
        for (archive, stored) in [(old, new), (newer, b"packed new".as_slice())] {
            let directory = tempfile::tempdir().unwrap();
            let wanted = BTreeSet::from([digest(new)]);
            let layers = [digest(base), digest(new)];
            let found = unpack(&archive[..], &layers, &wanted, directory.path()).unwrap();
            assert_eq!(found.config.sha256, digest(&config));
            assert_eq!(found.layers.keys().collect::<Vec<_>>(), [&digest(new)]);
            let file = &found.layers[&digest(new)];
            assert_eq!((file.sha256.clone(), file.bytes), (digest(stored), stored.len() as u64));
            assert_eq!(fs::read(&file.path).unwrap(), stored);
        }
    }

    #[test]
    fn another_image_in_the_archive_is_never_taken() {
        let entry = |name: &str| json!({"Config": format!("{name}.json"), "Layers": [name]});
        let both = archive(&[
            ("old".to_owned(), b"old".to_vec()),
            ("new".to_owned(), b"new".to_vec()),
            ("old.json".to_owned(), config(&[b"old"])),
            ("new.json".to_owned(), config(&[b"new"])),
            (MANIFEST.to_owned(), json!([entry("old"), entry("new")]).to_string().into_bytes()),
        ]);
        let directory = tempfile::tempdir().unwrap();
        let unpack =
            |layer| unpack(&both[..], &[digest(layer)], &BTreeSet::new(), directory.path());

        assert_eq!(unpack(b"new").unwrap().config.sha256, digest(&config(&[b"new"])));
        assert!(unpack(b"other").is_err());
    }

    #[test]
    fn packed_image_can_be_unpacked_without_the_layers_that_were_left_out() {
        let directory = tempfile::tempdir().unwrap();
        let place = |name: &str, bytes: &[u8]| {
            fs::write(directory.path().join(name), bytes).unwrap();
            directory.path().join(name)
        };
        let ids = [b"base".as_slice(), b"new"].map(digest);
        let config = place("config", &config(&[b"base", b"new"]));
        let layers = [(ids[0].clone(), None), (ids[1].clone(), Some(place("new", b"new")))];
        let mut packed = Vec::new();
        pack(&mut packed, "a:1", &config, &layers).unwrap();
        let unpack = |wanted: &String| {
            let wanted = BTreeSet::from([wanted.clone()]);
            unpack(&packed[..], &ids, &wanted, directory.path())
        };
        assert_eq!(unpack(&ids[1]).unwrap().layers.len(), 1);
        assert!(unpack(&ids[0]).unwrap_err().to_string().contains("lacks"));
        assert!(super::unpack(&packed[..700], &ids, &BTreeSet::new(), directory.path()).is_err());
    }
}
