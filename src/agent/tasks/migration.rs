//! Provides the files of stored revisions that list them one by one, instead of naming a manifest.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use raptor_machines::config::ArtefactDirectory;
use raptor_machines::config::artefact_directory::digest_of;
use raptor_model::manifest::is_normal_relative_path;
use raptor_model::migration::ListedFiles;
use serde_json::json;

/// The permissions of directories, which any user of a container must be able to read.
const DIRECTORY_MODE: u32 = 0o755;

/// Returns the name of the directory that has the unpacked files. Running tasks already mount it,
/// so the name must not change.
pub(super) fn directory_name(listed: &ListedFiles) -> String {
    let description = json!([content_name(listed), listed.files(), null]);
    digest_of(description.to_string().as_bytes())
}

/// Returns what is mounted, relative to the directory of the unpacked files.
fn content_name(listed: &ListedFiles) -> &'static str {
    match listed {
        ListedFiles::File { .. } => "file",
        ListedFiles::Folder { .. } => "",
    }
}

/// Copies the `listed` files into a directory below `copies` unless it exists, and returns the path
/// to mount.
pub(super) fn unpack(
    listed: &ListedFiles,
    artefacts: &ArtefactDirectory,
    copies: &Path,
) -> io::Result<PathBuf> {
    let directory = copies.join(directory_name(listed));
    let content = directory.join(content_name(listed));
    if directory.exists() {
        return Ok(content);
    }

    fs::create_dir_all(copies)?;
    let staging = tempfile::tempdir_in(copies.parent().unwrap_or(copies))?;
    for file in listed.files() {
        let relative = format!("{}{}", content_name(listed), file.path);
        if !is_normal_relative_path(&relative) {
            return Err(io::Error::other(format!("{relative} points outside its directory")));
        }
        let Some(artefact) = artefacts.find(&file.sha256) else {
            return Err(io::Error::other(format!(
                "{relative} is not on this member; run `raptor deploy` to send it again"
            )));
        };

        let path = staging.path().join(&relative);
        fs::create_dir_all(path.parent().unwrap_or(staging.path()))?;
        fs::copy(artefact, &path)?;
        fs::set_permissions(&path, Permissions::from_mode(file.mode & 0o777))?;
        for parent in Path::new(&relative).ancestors().skip(1) {
            let mode = Permissions::from_mode(DIRECTORY_MODE);
            fs::set_permissions(staging.path().join(parent), mode)?;
        }
    }
    fs::rename(staging.keep(), &directory)?;
    Ok(content)
}
