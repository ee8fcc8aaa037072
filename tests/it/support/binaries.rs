//! Builds the binaries that the upgrade tests install.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use raptor_machines::config::artefact_directory::digest_of;

pub struct NextBinary {
    pub path: PathBuf,
    pub sha256: String,
}

impl NextBinary {
    /// Returns a working binary: a copy of `RAPTOR_TEST_NEXT`, which `just two-builds` sets, or
    /// else of this build. One bit in the padding of the ELF header is flipped, which changes the
    /// SHA-256 and the build id.
    pub fn healthy(directory: &Path) -> Self {
        let other = std::env::var_os("RAPTOR_TEST_NEXT");
        let mut bytes =
            fs::read(other.unwrap_or_else(|| env!("CARGO_BIN_EXE_raptor").into())).unwrap();
        bytes[15] ^= 1;
        let path = directory.join("raptor-next");
        fs::write(&path, &bytes).unwrap();
        Self { path, sha256: digest_of(&bytes) }
    }

    /// Compiles a binary that claims to be raptor 99.0.0, but only runs the given C statements.
    pub fn broken(directory: &Path, statements: &str) -> Self {
        let source = directory.join("broken.c");
        let path = directory.join("raptor-broken");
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
