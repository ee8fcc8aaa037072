//! Binaries to upgrade to.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use raptor_machines::config::artefact_directory::digest_of;

pub struct NextBinary {
    pub path: PathBuf,
    pub sha256: String,
}

impl NextBinary {
    /// The binary that `RAPTOR_TEST_NEXT` names: `just two-builds` sets it. Otherwise this build with
    /// another byte in the padding of its header, which changes its SHA-256 and its build id.
    pub fn healthy(directory: &Path) -> Self {
        let other = std::env::var_os("RAPTOR_TEST_NEXT");
        let mut bytes =
            fs::read(other.unwrap_or_else(|| env!("CARGO_BIN_EXE_raptor").into())).unwrap();
        bytes[15] ^= 1;
        let path = directory.join("raptor-next");
        fs::write(&path, &bytes).unwrap();
        Self { path, sha256: digest_of(&bytes) }
    }

    /// A binary that calls itself raptor 99.0.0, and only runs these statements of C.
    pub fn broken(directory: &Path, statements: &str) -> Self {
        let (source, path) = (directory.join("broken.c"), directory.join("raptor-broken"));
        let text = format!(
            "#include <stdio.h>\n#include <stdlib.h>\n#include <unistd.h>\n\
             char marks[] = \"<raptor-version>99.0.0</raptor-version><raptor-protocols>1-9</raptor-protocols>\";\n\
             int main(void) {{ {statements} }}\n"
        );
        fs::write(&source, text).unwrap();
        assert!(
            Command::new("cc")
                .arg("-static")
                .arg(&source)
                .arg("-o")
                .arg(&path)
                .status()
                .unwrap()
                .success()
        );
        Self { sha256: digest_of(&fs::read(&path).unwrap()), path }
    }

    pub fn is_run_by(&self, pid: i32) -> bool {
        fs::read(format!("/proc/{pid}/exe")).is_ok_and(|bytes| digest_of(&bytes) == self.sha256)
    }
}
