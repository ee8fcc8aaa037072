//! Files that the user names, where `-` is standard input, and the private folders that hold copies.

use std::fs::{File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use raptor_machines::config::ARTEFACT_BYTES_MAX;
use tempfile::{Builder, TempDir};

use crate::error::CommandError;
use crate::session::Session;

const STANDARD_INPUT: &str = "-";

/// A file that can be read several times.
#[derive(Debug)]
pub struct InputFile {
    path: PathBuf,
    /// Keeps the copy of standard input.
    _folder: Option<TempDir>,
}

impl InputFile {
    /// The file at `path`, or a private copy of standard input, which is read completely.
    pub fn open(session: &Session, path: &Path) -> Result<Self, CommandError> {
        if !is_standard_input(path) {
            return Ok(Self { path: path.to_owned(), _folder: None });
        }
        let parent = std::env::temp_dir();
        let folder = private_folder(&parent)
            .map_err(|error| CommandError::file("create a folder in", &parent, &error))?;
        let path = folder.path().join("standard-input");
        // One byte more, so that the reader notices that it is too long.
        let mut input = session.ui.piped_input().take(ARTEFACT_BYTES_MAX + 1);
        File::create(&path)
            .and_then(|mut file| std::io::copy(&mut input, &mut file))
            .map_err(|error| CommandError::file("copy standard input to", &path, &error))?;
        Ok(Self { path, _folder: Some(folder) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

pub fn is_standard_input(path: &Path) -> bool {
    path == Path::new(STANDARD_INPUT)
}

/// Creates a temporary folder in `parent`. Dropping the value removes it.
pub fn private_folder(parent: &Path) -> io::Result<TempDir> {
    Builder::new().prefix("raptor-").permissions(Permissions::from_mode(0o700)).tempdir_in(parent)
}
