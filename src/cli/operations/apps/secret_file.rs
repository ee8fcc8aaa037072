//! Reads the file of a secret, which may be binary.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;

use raptor_compose::SecretFile;
use zeroize::Zeroizing;

/// The value is stored in the document, which every member has.
const SIZE_MAX: u64 = 4 * 1024 * 1024;

pub(super) fn read(path: &str) -> io::Result<Option<SecretFile>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let metadata = file.metadata()?;
    let mut content = Zeroizing::new(Vec::new());
    if file.take(SIZE_MAX + 1).read_to_end(&mut content)? as u64 > SIZE_MAX {
        return Err(io::Error::other("it is larger than 4 MiB"));
    }
    let (mode, owner) = (metadata.mode() & 0o777, Some((metadata.uid(), metadata.gid())));
    Ok(Some(SecretFile { content, mode, owner }))
}
