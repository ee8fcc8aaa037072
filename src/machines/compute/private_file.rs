//! Reads files that contain secrets, after checking that other users cannot access them.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use raptor_model::text_decoding::{TextEncodingError, decode};
use zeroize::Zeroizing;

/// The reason why a file with a secret is rejected. The caller adds the path to the message.
#[derive(Debug, thiserror::Error)]
pub enum PrivateFileError {
    /// The file cannot be opened or read.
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
    /// The file's content cannot be decoded as text.
    #[error(transparent)]
    Encoding(#[from] TextEncodingError),
}

/// Reads a text file that only its owner may access, and that has at most `length_max` bytes.
pub(super) fn read(path: &Path, length_max: u64) -> Result<Zeroizing<String>, PrivateFileError> {
    let file = File::open(path)?;
    // Check the open file, because the path may lead to another file by now.
    let mode = file.metadata()?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(PrivateFileError::NotPrivate { mode });
    }

    let mut bytes = Zeroizing::new(Vec::new());
    let length = file.take(length_max + 1).read_to_end(&mut bytes)?;
    if length as u64 > length_max {
        return Err(PrivateFileError::TooLong);
    }
    Ok(Zeroizing::new(decode(&bytes)?.into_owned()))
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
