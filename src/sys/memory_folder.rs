//! A private folder that is in memory, behind a link on the disk. The link gives it the same path after a
//! boot.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use crate::{clock, simulation};

const PREFIX: &str = "raptor-secrets-";

pub fn is_tmpfs(folder: &Path) -> bool {
    /// `TMPFS_MAGIC` of statfs(2).
    const TMPFS: i128 = 0x0102_1994;
    rustix::fs::statfs(folder).is_ok_and(|found| i128::from(found.f_type) == TMPFS)
}

/// The folder behind `link`, unless a boot has removed it. Another user may have made one of its name since.
pub fn find(link: &Path) -> Option<PathBuf> {
    let folder = fs::read_link(link).ok()?;
    let found = fs::symlink_metadata(&folder).ok()?;
    let is_named = folder.file_name()?.to_string_lossy().starts_with(PREFIX);
    (is_named && found.is_dir() && found.uid() == geteuid().as_raw()).then_some(folder)
}

/// Makes `link` lead to a folder. On a system without a tmpfs, such as macOS, it is beside the link.
pub fn create(link: &Path) -> io::Result<()> {
    if find(link).is_some() {
        return Ok(());
    }
    let name =
        format!("{PREFIX}{:016x}", u64::from_le_bytes(clock::random().map_err(io::Error::other)?));
    // In a container, `/run` is on the disk and `/dev` in memory. `/dev/shm` comes last: after a boot any
    // user can take the old name there, containers share it, and systemd cleans it at a logout.
    let of_unit = std::env::var_os("RUNTIME_DIRECTORY").map(PathBuf::from);
    let of_user = format!("/run/user/{}", geteuid().as_raw());
    let usual = ["/run", &of_user, "/dev", "/dev/shm"];
    let in_memory = of_unit.into_iter().chain(usual.map(PathBuf::from)).filter(|it| is_tmpfs(it));
    let mut places: Vec<PathBuf> = in_memory.collect();
    // A simulated machine must not share files with other runs, whose random names are the same.
    if places.is_empty() || simulation::current().is_some() {
        places = Vec::from_iter(link.parent().map(Path::to_owned));
    }
    let mut error = io::Error::from(io::ErrorKind::NotFound);
    for folder in places.into_iter().map(|place| place.join(&name)) {
        // Tasks of other users pass through it to their own folders.
        let open = |()| fs::set_permissions(&folder, Permissions::from_mode(0o711));
        match DirBuilder::new().mode(0o700).create(&folder).and_then(open) {
            Ok(()) => {
                label_for_containers(&folder);
                let _ = fs::remove_file(link);
                return symlink(folder, link);
            }
            Err(last) => error = last,
        }
    }
    Err(error)
}

/// Deletes the folder with all that is in it. What cannot be deleted goes at the next boot.
pub fn remove(link: &Path) {
    if let Some(folder) = find(link) {
        let _ = fs::remove_dir_all(folder);
    }
    let _ = fs::remove_file(link);
}

/// Gives `directory` the `SELinux` label of shared volumes, which new files inherit.
///
/// Docker only labels the source of a `--volume`. With that option, it would replace a secret that is missing
/// after a boot with an empty directory, and start the container.
fn label_for_containers(directory: &Path) {
    const LABEL: &[u8] = b"system_u:object_r:container_file_t:s0";

    if !Path::new("/sys/fs/selinux/enforce").exists() {
        return;
    }

    // The policy of a host without a container engine may not know the label. Processes do not need it.
    let flags = rustix::fs::XattrFlags::empty();
    let _ = rustix::fs::setxattr(directory, "security.selinux", LABEL, flags);
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn folder_is_in_memory_and_comes_back_empty_after_a_boot() {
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
        let folder = find(&link).unwrap();
        let is_open_to_all = folder.parent().unwrap().metadata().unwrap().mode() & 0o002 != 0;
        assert!(!is_open_to_all || !geteuid().is_root(), "{}", folder.display());
        remove(&link);
        assert!(!folder.exists());
    }
}
