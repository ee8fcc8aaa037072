//! Generates SSH keys with `ssh-keygen`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A key pair in one of the test's directories.
#[derive(Debug, Clone)]
pub struct KeyPair {
    /// The file with the secret key.
    pub secret: PathBuf,
    /// The public key as `TYPE BASE64`, without a comment.
    pub public: String,
}

impl KeyPair {
    /// Creates an Ed25519 key pair at `directory/name`, and replaces an existing one.
    pub fn create(directory: &Path, name: &str) -> Self {
        let secret = directory.join(name);
        let public_file = directory.join(format!("{name}.pub"));
        for file in [&secret, &public_file] {
            let _absent = fs::remove_file(file);
        }
        let output = Command::new("ssh-keygen")
            .args(["-q", "-t", "ed25519", "-N", "", "-C", "", "-f"])
            .arg(&secret)
            .output()
            .expect("ssh-keygen is missing: run ./runtests.sh, which installs openssh-client");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = fs::read_to_string(public_file).unwrap();
        Self { secret, public: text.trim().to_owned() }
    }
}
