//! Host directories: the absolute paths on a member that services write.
//!
//! A host directory is a volume whose name is its path. The *original* is at that path, and belongs
//! to the user. After a move or a recovery, the files are *stored* among raptor's own volumes.

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

/// The name under which snapshots and stored copies hold a host path that is a single file.
pub const FILE_ENTRY: &str = ".raptor-file";

/// The longest readable part of a [`storage_name`].
const READABLE_LENGTH_MAX: usize = 60;
const DIGEST_BYTES: usize = 8;

/// The kernel's limit for the length of a path.
const PATH_LENGTH_MAX: usize = 4096;

/// The directories that belong to the operating system or to the container engine, with everything
/// in them.
const SYSTEM_TREES: [&str; 22] = [
    "/bin",
    "/boot",
    "/dev",
    "/etc/ssl/certs",
    "/lib",
    "/lib64",
    "/proc",
    "/run",
    "/sbin",
    "/sys",
    "/tmp/.X11-unix",
    "/usr/bin",
    "/usr/lib",
    "/usr/lib64",
    "/usr/libexec",
    "/usr/sbin",
    "/usr/share/zoneinfo",
    "/var/lib/containerd",
    "/var/lib/docker/containers",
    "/var/lock",
    "/var/log/journal",
    "/var/run",
];

/// Other paths of the system. A directory inside them, such as `/etc/pihole`, may hold data.
const SYSTEM_PATHS: [&str; 21] = [
    "/",
    "/etc",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/etc/shadow",
    "/etc/timezone",
    "/tmp",
    "/usr",
    "/var",
    "/var/lib",
    "/var/lib/docker",
    "/var/lib/docker/volumes",
    "/var/lib/raptor",
    "/var/log",
    "/var/tmp",
];

/// Returns whether the absolute `path` holds no data of an app, because it is a part of the system
/// or is named like a socket.
pub fn is_system_path(path: &str) -> bool {
    SYSTEM_PATHS.contains(&path)
        || SYSTEM_TREES.iter().any(|tree| path_below(tree, path).is_some())
        || is_named_like_socket(path)
}

/// Returns whether the name of `path` is that of a socket, such as `docker.sock`.
pub fn is_named_like_socket(path: &str) -> bool {
    matches!(path.rsplit(['.', '_']).next(), Some("sock" | "socket"))
}

/// Returns the part of `path` below `directory`, which is empty if both are equal. Returns `None`
/// if `path` is not within `directory`.
pub fn path_below<'a>(directory: &str, path: &'a str) -> Option<&'a str> {
    let rest = path.strip_prefix(directory)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('/') }
}

/// Returns whether the volume called `name` is a host directory.
pub fn is_host_directory(name: &str) -> bool {
    name.starts_with('/')
}

/// Returns whether `name` is a normalised absolute path that is safe to print.
pub fn is_valid_host_directory(name: &str) -> bool {
    let Some(relative) = name.strip_prefix('/') else { return false };
    name.len() <= PATH_LENGTH_MAX
        && !name.contains(char::is_control)
        && relative.split('/').all(|part| !["", ".", ".."].contains(&part))
}

/// Returns the name of the directory that holds the volume `name`, in a snapshot and among raptor's
/// volumes. `/srv/photos` becomes `srv_photos.` and a digest, and other names stay as they are.
pub fn storage_name(name: &str) -> String {
    if !is_host_directory(name) {
        return name.to_owned();
    }

    let words = name.split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut readable = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("_");
    readable.truncate(READABLE_LENGTH_MAX);
    if readable.is_empty() {
        readable.push_str("host");
    }
    format!("{readable}.{}", HEXLOWER.encode(&Sha256::digest(name)[..DIGEST_BYTES]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::is_valid_name;

    #[test]
    fn data_may_be_inside_a_directory_of_the_system() {
        for path in ["/", "/etc/localtime", "/lib/modules", "/var/run/docker.sock", "/srv/a.sock"] {
            assert!(is_system_path(path), "{path}");
        }
        for path in ["/etc/pihole", "/library", "/var/lib/mysql", "/var/log/shop", "/srv/socks"] {
            assert!(!is_system_path(path), "{path}");
        }
    }

    #[test]
    fn every_path_has_its_own_valid_storage_name() {
        let long = format!("/{}", "a".repeat(300));
        let paths = ["/srv/a b", "/srv/a_b", "/srv/a/b", "/写真", "/-", &long, &format!("{long}b")];
        let names: std::collections::BTreeSet<_> = paths.map(storage_name).into();

        assert_eq!(names.len(), paths.len());
        assert!(names.iter().all(|name| is_valid_name(name) && name.len() < 80), "{names:?}");
    }

    /// Snapshots and the directories of members have these names, so they must never change.
    #[test]
    fn storage_names_are_stable() {
        assert_eq!(storage_name("/srv/photos"), "srv_photos.79bc008a1a118289");
        assert_eq!(storage_name("shop_db"), "shop_db");
    }
}
