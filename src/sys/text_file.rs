//! Reads the text files that users write: Compose and environment files, inventories, the
//! configuration, and keys.
//!
//! Files that raptor only passes on, such as mounted files and the values of secrets, are bytes and
//! are not read here.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use raptor_model::text_decoding::decode_with_unix_newlines;
use zeroize::Zeroizing;

const MEBIBYTE: u64 = 1024 * 1024;

/// The maximum size in bytes of a user's text file, unless its kind has its own limit.
pub const SIZE_MAX: u64 = 4 * MEBIBYTE;

/// Reads the text file at `path`, as [`read_from`] describes.
///
/// # Errors
///
/// Fails if the file cannot be opened, and as [`read_from`] does.
pub fn read(path: &Path, size_max: u64) -> io::Result<String> {
    read_from(File::open(path)?, size_max)
}

/// Reads at most `size_max` bytes of UTF-8, or of UTF-16 with a byte order mark. The result has no
/// byte order mark, and its lines end with a line feed alone.
///
/// # Errors
///
/// Fails with the kind `FileTooLarge` if there are more bytes, and with `InvalidData` if they have
/// another encoding.
pub fn read_from(source: impl Read, size_max: u64) -> io::Result<String> {
    let mut bytes = Zeroizing::new(Vec::new());
    let size = source.take(size_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if size as u64 > size_max {
        let message = if size_max.is_multiple_of(MEBIBYTE) {
            format!("it is larger than {} MiB", size_max / MEBIBYTE)
        } else {
            format!("it is larger than {size_max} bytes")
        };
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }

    match decode_with_unix_newlines(&bytes) {
        Ok(text) => Ok(text.into_owned()),
        Err(error) => Err(io::Error::new(ErrorKind::InvalidData, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_input_is_rejected_with_the_limit() {
        let error = read_from(io::repeat(b'a'), SIZE_MAX).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
        assert_eq!(error.to_string(), "it is larger than 4 MiB");
        assert_eq!(read_from(b"a\r\n".as_slice(), 3).unwrap(), "a\n");
    }
}
