//! Reads files that contain secrets, after checking that other users cannot access them.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use raptor_sys::text_file;
use zeroize::Zeroizing;

/// The reason why a file with a secret is rejected. The caller adds the path to the message.
#[derive(Debug, thiserror::Error)]
pub enum PrivateFileError {
    /// The file cannot be opened or read, or is not text.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file's permissions give its group or other users access.
    #[error("other users can read it (mode {mode:04o}, expected 0600)")]
    NotPrivate {
        /// The file's Unix permission bits.
        mode: u32,
    },
    /// The file exceeds the caller's size limit.
    #[error("it is too long for a secret")]
    TooLong,
}

/// Reads a text file that only its owner may access, and that has at most `length_max` bytes.
pub(super) fn read(path: &Path, length_max: u64) -> Result<Zeroizing<String>, PrivateFileError> {
    let file = File::open(path)?;
    // Check the open file, because the path may lead to another file by now.
    let mode = file.metadata()?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(PrivateFileError::NotPrivate { mode });
    }

    match text_file::read_from(file, length_max) {
        Ok(text) => Ok(Zeroizing::new(text)),
        Err(error) if error.kind() == ErrorKind::FileTooLarge => Err(PrivateFileError::TooLong),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn secret_file_must_be_private_and_not_too_long() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        fs::write(&path, "hunter2\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(*read(&path, 8).unwrap(), "hunter2\n");
        assert_eq!(read(&path, 7).unwrap_err().to_string(), "it is too long for a secret");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let refused = read(&path, 8).unwrap_err().to_string();
        assert_eq!(refused, "other users can read it (mode 0640, expected 0600)");
        assert!(read(&directory.path().join("none"), 8).is_err());
    }
}
