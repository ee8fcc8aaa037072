//! The folder with a member's programs: `releases/NAME/raptor`, and the link `current` to the one in use.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_machines::config::Home;
use raptor_machines::ssh::InstallPaths;
use raptor_sys::files::{
    FileError, OWN_PROGRAM, give_to_owner, installed_program, sha256_of_copy, sync_folder,
};
use serde::{Deserialize, Serialize};

use crate::process::file_job::{FileJob, LONG_TIMEOUT};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Library {
    folder: PathBuf,
    /// True for the one that `raptor slave` has installed, from which the init system starts the agent.
    pub(crate) is_installed: bool,
}

impl Library {
    /// A member that runs from its user's program gets one in its home: that program is the user's.
    pub(crate) fn of(home: &Home) -> Self {
        let (path, own) = (home.root().display().to_string(), own_program());
        let root = path.strip_suffix(&InstallPaths::default().home());
        let installed = root.map(|root| PathBuf::from(InstallPaths::below(root).library()));
        match installed
            .filter(|folder| fs::canonicalize(folder).is_ok_and(|it| own.starts_with(it)))
        {
            Some(folder) => Self { folder, is_installed: true },
            None => Self { folder: home.agent_folder().join("program"), is_installed: false },
        }
    }

    pub(crate) fn current(&self) -> Option<PathBuf> {
        fs::canonicalize(self.folder.join("current/raptor")).ok()
    }

    pub(crate) fn program(&self, release: &str) -> PathBuf {
        self.folder.join("releases").join(release).join("raptor")
    }

    /// Copies `file` here, and checks its SHA-256 on the way: a disk may have damaged it since its download.
    /// All other releases but the current one go first, so a small disk needs room for two.
    pub(crate) fn add(&self, release: &str, file: &Path, sha256: &str) -> Result<(), FileError> {
        let (releases, current) = (self.folder.join("releases"), self.current());
        for old in fs::read_dir(&releases).into_iter().flatten().flatten().map(|entry| entry.path())
        {
            let program = fs::canonicalize(old.join("raptor")).ok();
            if program.is_none_or(|it| it != own_program() && Some(&it) != current.as_ref()) {
                fs::remove_dir_all(&old).map_err(FileError::new("remove", &old))?;
            }
        }
        let (folder, program) = (releases.join(release), self.program(release));
        let staging = program.with_extension("new");
        let copy = || {
            fs::create_dir_all(&folder)?;
            // The agent's umask would keep other users from the `raptor` command.
            for folder in [&self.folder, &releases, &folder] {
                fs::set_permissions(folder, Permissions::from_mode(0o755))?;
                give_to_owner(folder);
            }
            let mut copy = File::create(&staging)?;
            if sha256_of_copy(File::open(file)?, |bytes| copy.write_all(bytes))? != sha256 {
                // It is downloaded again.
                fs::remove_file(file)?;
                return Err(io::Error::other("the downloaded file has another SHA-256"));
            }
            copy.set_permissions(Permissions::from_mode(0o755))?;
            copy.sync_all()?;
            fs::rename(&staging, &program)
        };
        if let Err(error) = copy() {
            let _ = fs::remove_file(&staging);
            return Err(FileError::new("write", &program)(error));
        }
        sync_folder(&folder).and_then(|()| sync_folder(&releases))
    }

    /// Makes `release` the current one in one step.
    pub(crate) fn select(&self, release: &str) -> Result<(), FileError> {
        let (link, staging) = (self.folder.join("current"), self.folder.join("current.new"));
        let _ = fs::remove_file(&staging);
        let replaced = fs::metadata(self.program(release))
            .and_then(|_| symlink(Path::new("releases").join(release), &staging))
            .and_then(|()| fs::rename(&staging, &link));
        replaced.map_err(FileError::new("replace", &link))?;
        sync_folder(&self.folder)
    }
}

/// The real path of this program; empty if it is unknown.
pub(super) fn own_program() -> PathBuf {
    installed_program(Path::new(OWN_PROGRAM)).unwrap_or_default()
}

/// Copies a binary into the library.
#[derive(Serialize, Deserialize)]
pub(crate) struct AddRelease {
    pub(crate) library: Library,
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

/// Makes a release the current one.
#[derive(Serialize, Deserialize)]
pub(crate) struct SelectRelease {
    pub(crate) library: Library,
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
    use raptor_machines::config::artefact_store::digest_of;

    use super::*;

    #[test]
    fn only_a_sound_program_is_added_and_the_current_one_always_stays() {
        let folder = tempfile::tempdir().unwrap();
        let (library, file) = (Library::of(&Home::new(folder.path())), folder.path().join("file"));
        let add = |release: &str, content: &[u8]| {
            fs::write(&file, content).unwrap();
            library.add(release, &file, &digest_of(release.as_bytes()))
        };
        add("one", b"one").unwrap();
        assert_eq!(library.current(), None);
        library.select("one").unwrap();
        add("two", b"two").unwrap();
        assert!(add("three", b"damaged").is_err() && !file.exists());
        assert!(library.select("three").is_err() && !library.program("two").exists());
        assert_eq!(fs::read(library.current().unwrap()).unwrap(), b"one");
    }
}
