//! Reads the file of a secret, which may be binary.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;

use raptor_compose::SecretFile;
use raptor_store::document::BATCH_SIZE_MAX;
use serde::Serialize;
use serde_json::json;
use zeroize::Zeroizing;

use crate::error::CommandError;

/// The maximum size of a secret in bytes. A larger value does not fit into one document write once
/// it is encoded as base64.
const SIZE_MAX: u64 = BATCH_SIZE_MAX as u64 / 4 * 3;

/// Reads the content, mode and owner of a secret's file. Returns `None` if the file does not exist.
pub fn read(path: &str) -> io::Result<Option<SecretFile>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let metadata = file.metadata()?;
    let mut content = Zeroizing::new(Vec::new());
    if file.take(SIZE_MAX + 1).read_to_end(&mut content)? as u64 > SIZE_MAX {
        return Err(io::Error::other(format!("a secret can be at most {} KiB", SIZE_MAX / 1024)));
    }
    let mode = metadata.mode() & 0o777;
    let owner = Some((metadata.uid(), metadata.gid()));
    Ok(Some(SecretFile { content, mode, owner }))
}

/// Rejects encrypted secrets that together do not fit into the single write of a deploy, before
/// anything is uploaded.
pub(crate) fn check_total_size(secrets: &(impl Serialize + ?Sized)) -> Result<(), CommandError> {
    if json!(secrets).to_string().len() <= BATCH_SIZE_MAX {
        return Ok(());
    }
    let limit = BATCH_SIZE_MAX / 1024;
    Err(CommandError::user(format!(
        "the new secrets of this deploy exceed {limit} KiB when encrypted"
    ))
    .with_hint("add them in several deploys, or mount large files with `:ro`"))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{FieldChange, Timestamp};
    use raptor_store::secrets::seal;

    use super::*;

    #[test]
    fn large_file_fits_into_a_write_and_two_do_not() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let of_size = |size| {
            file.as_file().set_len(size).unwrap();
            read(file.path().to_str().unwrap())
        };
        assert!(of_size(SIZE_MAX + 1).is_err());
        let text = "A".repeat(of_size(750 * 1024).unwrap().unwrap().content.len());
        let sealed = seal(&text, [key(1).node_id()], &[], Timestamp::default(), &[1; 32]).unwrap();
        let change = FieldChange::Set { path: "secrets.a".parse().unwrap(), value: json!(sealed) };
        assert!(check_total_size(std::slice::from_ref(&change)).is_ok());
        assert!(check_total_size(&[change.clone(), change]).is_err());
    }
}
