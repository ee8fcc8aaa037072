//! A private directory in memory (tmpfs) for secrets, behind a symbolic link on disk. The link
//! gives the directory the same path after a reboot.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use crate::{clock, simulation};

const PREFIX: &str = "raptor-secrets-";

/// Returns whether `directory` is on a tmpfs, and so is kept only in memory.
pub fn is_tmpfs(directory: &Path) -> bool {
    /// `TMPFS_MAGIC` of statfs(2).
    const TMPFS: i128 = 0x0102_1994;
    rustix::fs::statfs(directory).is_ok_and(|found| i128::from(found.f_type) == TMPFS)
}

/// Returns the directory behind `link`. Returns `None` if a reboot has removed the directory, even
/// if another user has since created a directory of that name.
pub fn find(link: &Path) -> Option<PathBuf> {
    let directory = fs::read_link(link).ok()?;
    let found = fs::symlink_metadata(&directory).ok()?;
    let is_named = directory.file_name()?.to_string_lossy().starts_with(PREFIX);
    if !is_named || !found.is_dir() || found.uid() != geteuid().as_raw() {
        return None;
    }
    Some(directory)
}

/// Makes `link` lead to a directory in memory, unless it already does. On a system without a tmpfs,
/// such as macOS, the directory is created beside the link.
///
/// # Errors
///
/// Fails if no directory can be created, or if the link cannot be written.
pub fn create(link: &Path) -> io::Result<()> {
    if find(link).is_some() {
        return Ok(());
    }

    let name = format!(
        "{PREFIX}{:016x}",
        u64::from_le_bytes(clock::random_bytes().map_err(io::Error::other)?)
    );
    let mut parents = tmpfs_directories();
    // A simulated machine must not share files with other runs, whose random names are the same.
    if parents.is_empty() || simulation::current().is_some() {
        parents = Vec::from_iter(link.parent().map(Path::to_owned));
    }

    let mut last_error = io::Error::from(io::ErrorKind::NotFound);
    for parent in parents {
        let directory = parent.join(&name);
        match create_traversable(&directory) {
            Ok(()) => {
                label_for_containers(&directory);
                let _ = fs::remove_file(link);
                return symlink(directory, link);
            }
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Returns the usual runtime directories that are in memory on this system, best first.
fn tmpfs_directories() -> Vec<PathBuf> {
    let mut candidates = Vec::new();
    if let Some(unit_directory) = std::env::var_os("RUNTIME_DIRECTORY") {
        candidates.push(PathBuf::from(unit_directory));
    }

    // In a container, `/run` is on disk and `/dev` is in memory. `/dev/shm` comes last: after a
    // reboot any user can take the old name there, containers share it, and systemd cleans it at a
    // logout.
    let user_directory = format!("/run/user/{}", geteuid().as_raw());
    candidates.extend(["/run", &user_directory, "/dev", "/dev/shm"].map(PathBuf::from));

    candidates.retain(|candidate| is_tmpfs(candidate));
    candidates
}

/// Creates a directory that other users can pass through but not list. Tasks that run as other
/// users need that to reach their own subdirectories.
fn create_traversable(directory: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o711))
}

/// Deletes `link` and the directory behind it. Failures are ignored, because the next reboot
/// removes what is left.
pub fn remove(link: &Path) {
    if let Some(directory) = find(link) {
        let _ = fs::remove_dir_all(directory);
    }
    let _ = fs::remove_file(link);
}

/// Gives `directory` the `SELinux` label that lets containers read it. New files inherit the label.
///
/// Docker itself only labels the source of a `--volume`. That option is unsuitable for secrets: if
/// a secret is missing after a boot, Docker would create an empty directory in its place and start
/// the container.
fn label_for_containers(directory: &Path) {
    const LABEL: &[u8] = b"system_u:object_r:container_file_t:s0";

    if !Path::new("/sys/fs/selinux/enforce").exists() {
        return;
    }

    // The policy of a host without a container engine may not know the label. Processes do not need
    // it.
    let flags = rustix::fs::XattrFlags::empty();
    let _ = rustix::fs::setxattr(directory, "security.selinux", LABEL, flags);
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn directory_is_in_memory_and_comes_back_empty_after_a_boot() {
        let home = tempfile::tempdir().unwrap();
        let link = home.path().join("memory");
        for _ in 0..2 {
            create(&link).unwrap();
            fs::File::create_new(link.join("a")).unwrap();
            create(&link).unwrap();
            assert!(is_tmpfs(&link) && link.join("a").exists());
            fs::remove_dir_all(find(&link).unwrap()).unwrap();
        }
        create(&link).unwrap();
        let directory = find(&link).unwrap();
        let is_open_to_all = directory.parent().unwrap().metadata().unwrap().mode() & 0o002 != 0;
        assert!(!is_open_to_all || !geteuid().is_root(), "{}", directory.display());
        remove(&link);
        assert!(!directory.exists());
    }
}
