//! The directory with a member's binaries: `releases/NAME/raptor`, and the symlink `current` to the
//! release in use.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_machines::config::Home;
use raptor_machines::ssh::InstallPaths;
use raptor_sys::files::{
    FileError, OWN_BINARY, chown_to_parent_owner, copy_with_sha256, installed_binary,
    sync_directory,
};
use serde::{Deserialize, Serialize};

use crate::process::file_job::{FileJob, LONG_TIMEOUT};

/// The directory that holds a member's releases of raptor, and selects the current release.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReleaseLibrary {
    directory: PathBuf,
    /// Whether this is the system-wide directory that `raptor slave` created, from which the init
    /// system starts the agent.
    pub(crate) is_installed: bool,
}

impl ReleaseLibrary {
    /// Returns the library of the member in `home`.
    ///
    /// A member that runs from a user's own binary gets a library in its home directory, because
    /// raptor must not replace that binary.
    pub(crate) fn of(home: &Home) -> Self {
        let path = home.root().display().to_string();
        let own = own_binary();
        let root = path.strip_suffix(&InstallPaths::default().home());
        let installed =
            root.map(|root| PathBuf::from(InstallPaths::below(root).install_directory()));
        if let Some(directory) = installed
            && fs::canonicalize(&directory).is_ok_and(|real| own.starts_with(real))
        {
            return Self { directory, is_installed: true };
        }

        // A home of member state 1 keeps its name for the directory, because the binary that starts
        // the agent looks there.
        let [old, new] = ["program", "binary"].map(|name| home.agent_directory().join(name));
        Self { directory: if old.is_dir() { old } else { new }, is_installed: false }
    }

    /// Returns the real path of the selected binary, or `None` if no release is selected.
    pub(crate) fn current_binary(&self) -> Option<PathBuf> {
        fs::canonicalize(self.directory.join("current/raptor")).ok()
    }

    pub(crate) fn binary_path(&self, release: &str) -> PathBuf {
        self.directory.join("releases").join(release).join("raptor")
    }

    /// Copies `file` into the library as `release`, and verifies its SHA-256 in case the disk has
    /// damaged it.
    ///
    /// All releases except the current and the running one are deleted first, to save space on a
    /// small disk.
    pub(crate) fn add(&self, release: &str, file: &Path, sha256: &str) -> Result<(), FileError> {
        let releases = self.directory.join("releases");
        let current = self.current_binary();
        for old in fs::read_dir(&releases).into_iter().flatten().flatten().map(|entry| entry.path())
        {
            let binary = fs::canonicalize(old.join("raptor")).ok();
            if binary
                .is_none_or(|binary| binary != own_binary() && Some(&binary) != current.as_ref())
            {
                fs::remove_dir_all(&old).map_err(FileError::new("remove", &old))?;
            }
        }

        let directory = releases.join(release);
        let binary = self.binary_path(release);
        let staging = binary.with_extension("new");
        let copy = || {
            fs::create_dir_all(&directory)?;
            // The agent's umask would keep other users from running the `raptor` command.
            for path in [&self.directory, &releases, &directory] {
                fs::set_permissions(path, Permissions::from_mode(0o755))?;
                chown_to_parent_owner(path);
            }
            let mut copy = File::create(&staging)?;
            if copy_with_sha256(File::open(file)?, |bytes| copy.write_all(bytes))? != sha256 {
                // Deleting the damaged file makes the agent download it again.
                fs::remove_file(file)?;
                return Err(io::Error::other("the downloaded file has the wrong SHA-256 checksum"));
            }
            copy.set_permissions(Permissions::from_mode(0o755))?;
            copy.sync_all()?;
            fs::rename(&staging, &binary)
        };
        if let Err(error) = copy() {
            let _ = fs::remove_file(&staging);
            return Err(FileError::new("write", &binary)(error));
        }
        sync_directory(&directory).and_then(|()| sync_directory(&releases))
    }

    /// Atomically points the symlink `current` to `release`.
    pub(crate) fn select(&self, release: &str) -> Result<(), FileError> {
        let link = self.directory.join("current");
        let staging = self.directory.join("current.new");
        let _ = fs::remove_file(&staging);
        let replaced = fs::metadata(self.binary_path(release))
            .and_then(|_| symlink(Path::new("releases").join(release), &staging))
            .and_then(|()| fs::rename(&staging, &link));
        replaced.map_err(FileError::new("replace", &link))?;
        sync_directory(&self.directory)
    }
}

/// Returns the real path of the running binary, or an empty path if it is unknown.
pub(super) fn own_binary() -> PathBuf {
    installed_binary(Path::new(OWN_BINARY)).unwrap_or_default()
}

/// A file job that copies a binary into the library.
#[derive(Serialize, Deserialize)]
pub(crate) struct AddRelease {
    pub(crate) library: ReleaseLibrary,
    pub(crate) release: String,
    pub(crate) file: PathBuf,
    pub(crate) sha256: String,
}

impl FileJob for AddRelease {
    const NAME: &'static str = "add-release";
    const TIMEOUT: Duration = LONG_TIMEOUT;
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(self.library.add(&self.release, &self.file, &self.sha256)?)
    }
}

/// A file job that selects a release of the library as the current one.
#[derive(Serialize, Deserialize)]
pub(crate) struct SelectRelease {
    pub(crate) library: ReleaseLibrary,
    pub(crate) release: String,
}

impl FileJob for SelectRelease {
    const NAME: &'static str = "select-release";
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(self.library.select(&self.release)?)
    }
}

#[cfg(test)]
mod tests {
    use raptor_machines::config::artefact_directory::digest_of;

    use super::*;

    #[test]
    fn only_a_sound_binary_is_added_and_the_current_one_always_stays() {
        let directory = tempfile::tempdir().unwrap();
        let library = ReleaseLibrary::of(&Home::new(directory.path()));
        let file = directory.path().join("file");
        let add = |release: &str, content: &[u8]| {
            fs::write(&file, content).unwrap();
            library.add(release, &file, &digest_of(release.as_bytes()))
        };
        add("one", b"one").unwrap();
        assert_eq!(library.current_binary(), None);
        library.select("one").unwrap();
        add("two", b"two").unwrap();
        assert!(add("three", b"damaged").is_err() && !file.exists());
        assert!(library.select("three").is_err() && !library.binary_path("two").exists());
        assert_eq!(fs::read(library.current_binary().unwrap()).unwrap(), b"one");
    }
}
