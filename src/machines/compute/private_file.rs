//! Reads files with secrets, which nobody else may read.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use raptor_model::text_decoding::decode;
use zeroize::Zeroizing;

/// The text of the file, of at most `length_max` bytes; or why it is refused.
pub(super) fn read(path: &Path, length_max: u64) -> Result<Zeroizing<String>, String> {
    let to_text = |error: io::Error| error.to_string();
    let file = File::open(path).map_err(to_text)?;
    // Check the open file: its path may lead to another one by then.
    let mode = file.metadata().map_err(to_text)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(format!("other users can read it (mode {mode:04o}, expected 0600)"));
    }
    let mut bytes = Zeroizing::new(Vec::new());
    let length = file.take(length_max + 1).read_to_end(&mut bytes).map_err(to_text)?;
    if length as u64 > length_max {
        return Err("it is too long for a secret".to_owned());
    }
    let text = decode(&bytes).map_err(|error| error.to_string())?;
    Ok(Zeroizing::new(text.into_owned()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn secret_file_must_be_private_and_not_too_long() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        fs::write(&path, "hunter2\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(*read(&path, 8).unwrap(), "hunter2\n");
        assert_eq!(read(&path, 7).unwrap_err(), "it is too long for a secret");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let refused = read(&path, 8).unwrap_err();
        assert_eq!(refused, "other users can read it (mode 0640, expected 0600)");
        assert!(read(&folder.path().join("none"), 8).is_err());
    }
}
