//! Reads and writes the file with a machine's secret key.
//!
//! The file has one line, `raptor-identity-1 BASE32`, which encodes the 32 bytes of
//! [`SecretKey::to_seed`].

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use data_encoding::BASE32_NOPAD;
use raptor_model::shell::quote_for_hint;
use raptor_model::{IdentityError, SecretKey};
use raptor_sys::files::{FileError, create_directory, read_bounded, write_atomic};
use zeroize::Zeroizing;

/// The first word of a key file, which identifies its format.
const FORMAT_TAG: &str = "raptor-identity-1";

/// The maximum number of bytes to read from a key file. Valid files are much smaller.
const SIZE_MAX: u64 = 4096;

/// A failure to read or write a key file.
#[derive(Debug, thiserror::Error)]
pub enum IdentityFileError {
    /// The file system reported an error.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file's permissions give other users access to the key.
    #[error(
        "other users can read the key {path} (mode {mode:04o}); if nobody else has read it, run: chmod 600 {}",
        quote_for_hint(path.display())
    )]
    Exposed {
        /// The path of the key file.
        path: PathBuf,
        /// The file's Unix permission bits.
        mode: u32,
    },
    /// The file's content is not in raptor's key format.
    #[error("{path} does not contain a raptor key")]
    Malformed {
        /// The path of the key file.
        path: PathBuf,
    },
    /// The file is well formed, but its key is not a valid identity in the mesh.
    #[error("the key in {path} cannot be used")]
    Unusable {
        /// The path of the key file.
        path: PathBuf,
        /// The reason why the key was rejected.
        #[source]
        source: IdentityError,
    },
}

/// Reads the machine's secret key from `path`. Returns `None` if the file does not exist.
///
/// # Errors
///
/// Fails if the file is unreadable, is accessible to other users, or does not contain a valid key.
pub fn load(path: &Path) -> Result<Option<SecretKey>, IdentityFileError> {
    let Some(content) = read_raw(path)? else { return Ok(None) };
    let seed =
        parse(&content).ok_or_else(|| IdentityFileError::Malformed { path: path.to_owned() })?;
    let unusable = |source| IdentityFileError::Unusable { path: path.to_owned(), source };
    SecretKey::from_seed(&seed).map(Some).map_err(unusable)
}

/// Returns the raw content of the key file at `path`, or `None` if the file does not exist.
///
/// # Errors
///
/// Fails if the file is unreadable, is accessible to other users, or is larger than 4 KiB.
pub fn read_raw(path: &Path) -> Result<Option<Zeroizing<Vec<u8>>>, IdentityFileError> {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(FileError::new("read", path)(error).into()),
    };
    let mode = metadata.permissions().mode() & 0o7777;
    if mode & 0o077 != 0 {
        return Err(IdentityFileError::Exposed { path: path.to_owned(), mode });
    }
    Ok(Some(Zeroizing::new(read_bounded(path, SIZE_MAX)?)))
}

/// Reads the secret key from `path`. If the file does not exist, generates a key from `random` and
/// saves it there.
pub(crate) fn load_or_create(
    path: &Path,
    random: impl FnMut(&mut [u8; 32]),
) -> Result<SecretKey, IdentityFileError> {
    if let Some(key) = load(path)? {
        return Ok(key);
    }
    if let Some(directory) = path.parent() {
        create_directory(directory)?;
    }
    let key = SecretKey::generate(random);
    let digits = Zeroizing::new(BASE32_NOPAD.encode(key.to_seed().as_slice()));
    let line = Zeroizing::new(format!("{FORMAT_TAG} {}\n", digits.as_str()));
    write_atomic(path, line.as_bytes())?;
    Ok(key)
}

/// Extracts the key's seed from the content of a key file. Returns `None` if the content is
/// malformed.
fn parse(content: &[u8]) -> Option<Zeroizing<[u8; 32]>> {
    let digits = content.strip_prefix(FORMAT_TAG.as_bytes())?.trim_ascii();
    let bytes = Zeroizing::new(BASE32_NOPAD.decode(digits).ok()?);
    let mut seed = Zeroizing::new([0u8; 32]);
    if bytes.len() != seed.len() {
        return None;
    }
    seed.copy_from_slice(&bytes);
    Some(seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random() -> impl FnMut(&mut [u8; 32]) {
        let mut counter = 0u32;
        move |seed| {
            counter += 1;
            seed[..4].copy_from_slice(&counter.to_le_bytes());
        }
    }

    #[test]
    fn identity_key_is_created_once_in_a_private_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("agent/identity.key");
        assert!(load(&path).unwrap().is_none());
        let key = load_or_create(&path, random()).unwrap();
        let again = load_or_create(&path, |_| panic!("a second key")).unwrap();
        assert_eq!(key.node_id(), again.node_id());
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn identity_key_that_others_can_read_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("identity.key");
        load_or_create(&path, random()).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let error = load(&path).unwrap_err();
        assert!(error.to_string().contains("chmod 600"), "{error}");
    }

    #[test]
    fn malformed_key_file_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("identity.key");
        for content in ["", "raptor-identity-1 ", "raptor-identity-1 AAAA", "ssh-ed25519 AAAA"] {
            write_atomic(&path, content.as_bytes()).unwrap();
            assert!(matches!(load(&path), Err(IdentityFileError::Malformed { .. })), "{content}");
        }
    }
}
