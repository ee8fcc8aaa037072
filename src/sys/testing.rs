//! Helpers for the tests of other crates.

use std::path::Path;
use std::process::Command;

/// Writes an executable script.
///
/// A child process writes the file, because `cargo test` runs tests in threads. If this process
/// opened the file itself, a process that another test spawns could inherit the descriptor for a
/// moment, and running the script would fail with `ETXTBSY`.
pub fn write_script(path: &Path, text: &str) {
    let write = r#"printf %s "$1" >"$0.new" && chmod 755 "$0.new" && mv "$0.new" "$0""#;
    let status = Command::new("sh").args(["-c", write]).arg(path).arg(text).status();
    assert!(status.is_ok_and(|status| status.success()), "cannot write {}", path.display());
}
