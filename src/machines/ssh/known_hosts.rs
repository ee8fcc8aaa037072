//! raptor's own file of known host keys, in addition to the user's.
//!
//! ssh adds keys to it (`accept-new`). This module adds keys that are known beforehand, reads keys for the
//! document, and removes those of destroyed machines.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use raptor_sys::files::{create_folder, open_or_create, write_atomic};

/// The file of known host keys.
#[derive(Debug, Clone)]
pub struct KnownHosts {
    path: PathBuf,
}

impl KnownHosts {
    /// The file at `path`; it need not exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// The keys (`TYPE BASE64`) known under `name`.
    ///
    /// # Errors
    /// The file cannot be read; a missing file counts as empty.
    pub fn keys(&self, name: &str) -> io::Result<Vec<String>> {
        Ok(keys_in(&self.read()?, name))
    }

    /// Makes `keys` the only ones known under `name`.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn set(&self, name: &str, keys: &[String]) -> io::Result<()> {
        self.change(|text| {
            if keys_in(text, name) == keys {
                return text.to_owned();
            }
            let mut text = without(text, name);
            for key in keys.iter().filter(|key| is_key(key)) {
                text.extend([name, " ", key, "\n"]);
            }
            text
        })
    }

    /// Removes every key known under `name`.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn forget(&self, name: &str) -> io::Result<()> {
        self.change(|text| without(text, name))
    }

    /// Creates the file and its folder if needed, so that ssh can add to it.
    ///
    /// # Errors
    /// They cannot be created.
    pub fn prepare(&self) -> io::Result<()> {
        if let Some(folder) = self.path.parent() {
            create_folder(folder).map_err(|error| error.source)?;
        }
        open_or_create(&self.path).map(drop)
    }

    fn read(&self) -> io::Result<String> {
        match fs::read(&self.path) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            Err(error) => Err(error),
        }
    }

    /// Rewrites the file atomically, under a lock, if `edit` changes it.
    fn change(&self, edit: impl FnOnce(&str) -> String) -> io::Result<()> {
        self.prepare()?;
        let lock = open_or_create(&self.lock_file())?;
        File::lock(&lock)?;
        let before = self.read()?;
        let after = edit(&before);
        if after == before {
            return Ok(());
        }
        write_atomic(&self.path, after.as_bytes()).map_err(|error| error.source)
    }

    fn lock_file(&self) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(".lock");
        path.into()
    }
}

/// Whether this is `TYPE BASE64`, with nothing that would start another line or field.
fn is_key(key: &str) -> bool {
    let fields: Vec<&str> = key.split_whitespace().collect();
    fields.len() >= 2 && !key.contains(['\n', '\r', '\0'])
}

fn names(line: &str, name: &str) -> bool {
    let hosts = line.split_whitespace().next().unwrap_or_default();
    hosts.split(',').any(|host| host == name)
}

fn keys_in(text: &str, name: &str) -> Vec<String> {
    text.lines()
        .filter(|line| names(line, name))
        .filter_map(|line| {
            let mut fields = line.split_whitespace().skip(1);
            Some(format!("{} {}", fields.next()?, fields.next()?))
        })
        .collect()
}

fn without(text: &str, name: &str) -> String {
    let kept = text.lines().filter(|line| !names(line, name));
    kept.flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn changing_the_keys_of_a_host_keeps_those_of_other_hosts() {
        let folder = tempfile::tempdir().unwrap();
        let hosts = KnownHosts::new(folder.path().join("a/known_hosts"));
        assert_eq!(hosts.keys("web").unwrap(), Vec::<String>::new());
        hosts.set("db", &["ssh-ed25519 BBBB".to_owned()]).unwrap();
        hosts.set("web", &["ssh-ed25519 AAAA".to_owned(), "ssh-rsa CC".to_owned()]).unwrap();
        hosts.set("web", &["ssh-ed25519 DDDD".to_owned()]).unwrap();
        assert_eq!(hosts.keys("web").unwrap(), ["ssh-ed25519 DDDD"]);
        hosts.forget("web").unwrap();
        assert_eq!(hosts.keys("web").unwrap(), Vec::<String>::new());
        assert_eq!(hosts.keys("db").unwrap(), ["ssh-ed25519 BBBB"]);
        let mode = fs::metadata(folder.path().join("a/known_hosts")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn host_key_with_a_line_break_cannot_add_another_entry() {
        let folder = tempfile::tempdir().unwrap();
        let hosts = KnownHosts::new(folder.path().join("known_hosts"));
        hosts.set("web", &["ssh-ed25519 AAAA\n* ssh-ed25519 EVIL".to_owned()]).unwrap();
        assert_eq!(hosts.keys("*").unwrap(), Vec::<String>::new());
    }
}
