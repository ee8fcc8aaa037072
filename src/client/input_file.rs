//! Opens input files that the user names, where `-` means standard input.

use std::fs::{File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use raptor_machines::config::ARTEFACT_BYTES_MAX;
use tempfile::{Builder, TempDir};

use crate::error::CommandError;
use crate::session::Session;

const STANDARD_INPUT: &str = "-";

/// An input file that can be read several times, even if it came from standard input.
#[derive(Debug)]
pub struct InputFile {
    path: PathBuf,
    /// The temporary directory with the copy of standard input, which is removed on drop.
    _directory: Option<TempDir>,
}

impl InputFile {
    /// Refers to the file at `path`. If `path` is `-`, first copies standard input to a private
    /// temporary file.
    ///
    /// # Errors
    ///
    /// Fails if the temporary copy cannot be created.
    pub fn open(session: &Session, path: &Path) -> Result<Self, CommandError> {
        if !is_standard_input(path) {
            return Ok(Self { path: path.to_owned(), _directory: None });
        }

        let parent = std::env::temp_dir();
        let directory = create_private_temp_dir(&parent).map_err(|error| {
            CommandError::file_operation("create a directory in", &parent, &error)
        })?;
        let path = directory.path().join("standard-input");
        // Copy one byte more than the limit, so that the reader notices input that is too long.
        let mut input = session.ui.piped_input().take(ARTEFACT_BYTES_MAX + 1);
        File::create(&path).and_then(|mut file| std::io::copy(&mut input, &mut file)).map_err(
            |error| CommandError::file_operation("copy standard input to", &path, &error),
        )?;
        Ok(Self { path, _directory: Some(directory) })
    }

    /// Returns the path from which the content can be read.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Returns whether `path` is `-`, which stands for standard input.
pub(crate) fn is_standard_input(path: &Path) -> bool {
    path == Path::new(STANDARD_INPUT)
}

/// Creates a temporary directory in `parent` that only this user can access. Dropping the result
/// removes it.
///
/// # Errors
///
/// Fails if `parent` does not exist or is not writable.
pub fn create_private_temp_dir(parent: &Path) -> io::Result<TempDir> {
    Builder::new().prefix("raptor-").permissions(Permissions::from_mode(0o700)).tempdir_in(parent)
}
