//! The file of the running program.

use std::io;
use std::path::{Path, PathBuf};

/// Starts this program again. The link also works after its file was replaced or removed.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// The file to which the link `program` leads, for systemd: it cannot follow [`OWN_PROGRAM`]. After an
/// upgrade this is the new program.
///
/// # Errors
/// It is no link.
pub fn installed_program(program: &Path) -> io::Result<PathBuf> {
    let path = std::fs::read_link(program)?;
    let text = path.to_string_lossy();
    Ok(text.strip_suffix(" (deleted)").map_or_else(|| path.clone(), PathBuf::from))
}
