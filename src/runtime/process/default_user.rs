//! Chooses the user of a process service that has no `user`, if the agent is root.
//!
//! Each service gets its own user id, which is a hash of its name and therefore the same on all
//! members. Services that share data get the same id, because a file that one of them creates must
//! stay writable for the others. The owner of a task's working directory records the choice, so a
//! task keeps its user for life.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use raptor_model::service::{Mount, MountSource, Runtime, ServiceSpec, paths_overlap};
use raptor_model::{AppSpec, TaskSpec};

use crate::process::directory::{TaskDirectory, is_copied};
use crate::volume_name;

/// The id of the user `nobody`, and of its group.
pub(super) const NOBODY: u32 = 65534;

/// The ids of generated users. Neither distributions nor container engines assign them
/// (<https://systemd.io/UIDS-GIDS/>).
const IDS: RangeInclusive<u32> = 0x7000_0000..=0x77ff_ffff;

/// The unassigned ids for a host that is itself a container, and has only 65,536 ids.
const SMALL_IDS: RangeInclusive<u32> = 60_706..=61_183;

/// The label in a task's specification with the name from which its user's id is derived. Without
/// the label, the name is the task's own `APP/SERVICE`.
const USER_LABEL: &str = "raptor.user";

/// The value of [`USER_LABEL`] for a service that shares data with a service of the user `nobody`.
const NOBODY_LABEL: &str = "nobody";

/// The prefix of the names of generated accounts.
const ACCOUNT_PREFIX: &str = "raptor-task-";

/// The home directory of an installed agent. Other agents do not add accounts to their host.
const INSTALLED_HOME: &str = "/var/lib/raptor";

/// How many entries of a mounted directory are checked for files of `nobody`.
const CHECKED_ENTRIES_MAX: usize = 1000;

/// Records in `service`, the specification of a task of the service `name`, with which other
/// services of `app` it shares its user.
pub fn assign_default_user(app: &AppSpec, name: &str, service: &mut ServiceSpec) {
    if service.runtime != Runtime::Process {
        return;
    }
    service.labels.remove(USER_LABEL);

    let group = services_with_shared_data(app, name);
    let mut users = group.iter().filter_map(|name| app.services.get(*name)?.user());
    if users.any(|user| matches!(user.split(':').next(), Some("nobody" | "65534"))) {
        service.labels.insert(USER_LABEL.to_owned(), NOBODY_LABEL.to_owned());
    } else if let Some(first) = group.first().filter(|first| **first != name) {
        service.labels.insert(USER_LABEL.to_owned(), format!("{}/{first}", app.name));
    }
}

/// Returns `name` and the process services that share data with it, directly or through others.
fn services_with_shared_data<'a>(app: &'a AppSpec, name: &'a str) -> BTreeSet<&'a str> {
    let mut group = BTreeSet::from([name]);
    let mut unvisited = Vec::from_iter(app.services.get(name));
    while let Some(service) = unvisited.pop() {
        for (other_name, other) in &app.services {
            let is_shared =
                |mount: &Mount| other.mounts.iter().any(|theirs| is_same_data(mount, theirs));
            if other.runtime == Runtime::Process
                && service.mounts.iter().any(is_shared)
                && group.insert(other_name)
            {
                unvisited.push(other);
            }
        }
    }
    group
}

fn is_same_data(one: &Mount, other: &Mount) -> bool {
    let is_written = one.is_local_data() || other.is_local_data();
    match (&one.source, &other.source) {
        (MountSource::HostPath { path }, MountSource::HostPath { path: other })
        | (MountSource::Project { path, .. }, MountSource::Project { path: other, .. }) => {
            is_written && paths_overlap(path, other)
        }
        _ => one.volume().is_some() && one.volume() == other.volume(),
    }
}

/// Returns whether raptor may have chosen `id` for a service without `user`.
pub(super) fn is_default_id(id: u32) -> bool {
    id == NOBODY || IDS.contains(&id) || SMALL_IDS.contains(&id)
}

/// Returns the group to which all generated users belong. It may only pass through directories.
pub(super) fn shared_group() -> u32 {
    *available_ids().start()
}

/// Returns the id of the user of the task in `directory`.
pub(super) fn choose_id(directory: &TaskDirectory, spec: &TaskSpec) -> u32 {
    if let Some(id) = directory.user_id().filter(|id| is_default_id(*id)) {
        return id;
    }
    let name = user_name(spec);
    if name == NOBODY_LABEL || mounts_files_of_nobody(directory, spec) {
        return NOBODY;
    }

    let mut taken = BTreeSet::new();
    for other in TaskDirectory::live(directory.parent()) {
        // A volume cannot change its owner while a task uses it.
        if is_default_id(other.user_id)
            && !volume_names(spec).is_disjoint(&volume_names(&other.spec))
        {
            return other.user_id;
        }
        if user_name(&other.spec) != name {
            taken.insert(other.user_id);
        }
    }
    derive_id(&name, &available_ids(), &taken)
}

/// Returns the names of the volumes that a task mounts.
pub(super) fn volume_names(spec: &TaskSpec) -> BTreeSet<String> {
    let keys = spec.service.mounts.iter().filter_map(Mount::volume);
    keys.map(|key| volume_name(spec, key)).collect()
}

fn user_name(spec: &TaskSpec) -> String {
    let own = || format!("{}/{}", spec.id.app(), spec.id.service());
    spec.service.labels.get(USER_LABEL).cloned().unwrap_or_else(own)
}

/// Hashes `name` to one of `ids` that is not `taken`. The first id is left to [`shared_group`].
///
/// The hash is FNV-1a. It must never change, because files on hosts belong to these ids.
fn derive_id(name: &str, ids: &RangeInclusive<u32>, taken: &BTreeSet<u32>) -> u32 {
    let mut hash: u32 = 0x811c_9dc5;
    for byte in name.bytes() {
        hash = (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    }

    let first = ids.start() + 1;
    let preferred = first + hash % (ids.end() - ids.start());
    let mut candidates = (preferred..=*ids.end()).chain(first..preferred);
    candidates.find(|id| !taken.contains(id)).unwrap_or(preferred)
}

/// Returns [`IDS`] if this process's user namespace has them, and [`SMALL_IDS`] otherwise.
fn available_ids() -> RangeInclusive<u32> {
    let Ok(map) = fs::read_to_string("/proc/self/uid_map") else { return IDS };
    for line in map.lines() {
        let numbers: Vec<u64> =
            line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        if let [first, _, count] = numbers[..]
            && first <= u64::from(*IDS.start())
            && first + count > u64::from(*IDS.end())
        {
            return IDS;
        }
    }
    SMALL_IDS
}

/// Returns whether the task mounts a path of the host or the project that has files of `nobody`.
/// raptor does not change the owners of such paths, so the task needs that user.
fn mounts_files_of_nobody(directory: &TaskDirectory, spec: &TaskSpec) -> bool {
    let is_of_nobody = |found: fs::Metadata| found.uid() == NOBODY || found.gid() == NOBODY;
    for mount in &spec.service.mounts {
        let is_path =
            matches!(mount.source, MountSource::HostPath { .. } | MountSource::Project { .. });
        if !is_path || is_copied(spec, mount) {
            continue;
        }

        let path = directory.working_directory().join(&mount.target);
        if path.metadata().is_ok_and(is_of_nobody) {
            return true;
        }
        if mount.is_local_data()
            && let Ok(entries) = fs::read_dir(path)
            && entries
                .flatten()
                .take(CHECKED_ENTRIES_MAX)
                .any(|entry| entry.metadata().is_ok_and(is_of_nobody))
        {
            return true;
        }
    }
    false
}

/// Returns the name of the account for a generated `id`.
pub(super) fn account_name(id: u32) -> String {
    format!("{ACCOUNT_PREFIX}{id:x}")
}

/// Adds an account without a login for a generated `id`, because some programs look their user up.
///
/// Failures are ignored, because most programs work without an account.
pub(super) fn register_account(home: &Path, id: u32) {
    if home != Path::new(INSTALLED_HOME) || id == NOBODY {
        return;
    }
    let name = account_name(id);
    let entry = format!("{name}:");
    if fs::read_to_string("/etc/passwd").is_ok_and(|accounts| accounts.contains(&entry)) {
        return;
    }

    let script = r#"PATH=$PATH:/usr/sbin:/sbin; groupadd -r -g "$2" "$1"
useradd -r -l -M -u "$2" -g "$2" -d /nonexistent -s /bin/false "$1""#;
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script, "sh", &name, &id.to_string()]);
    let _ = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the user label of each service of an app. Each service mounts the named volumes.
    fn labels(services: &[(&str, &[&str], &[&str])]) -> Vec<String> {
        let mut app = AppSpec { name: "shop".into(), ..AppSpec::default() };
        for (name, volumes, options) in services {
            let mut service = ServiceSpec { runtime: Runtime::Process, ..ServiceSpec::default() };
            service.engine_options = options.iter().map(|option| (*option).to_owned()).collect();
            service.labels.insert(USER_LABEL.to_owned(), "blog/db".to_owned());
            for volume in *volumes {
                let source = MountSource::Volume { name: (*volume).to_owned(), subpath: None };
                let target = (*volume).to_owned();
                service.mounts.push(Mount {
                    target,
                    source,
                    read_only: false,
                    options: Vec::new(),
                });
            }
            app.services.insert((*name).into(), service);
        }

        let mut labels = Vec::new();
        for (name, mut service) in app.services.clone() {
            assign_default_user(&app, &name, &mut service);
            labels.push(service.labels.remove(USER_LABEL).unwrap_or_default());
        }
        labels
    }

    #[test]
    fn only_services_with_shared_data_share_a_user() {
        let chain = labels(&[
            ("a", &["x"], &[]),
            ("b", &["y"], &[]),
            ("c", &["x", "y"], &[]),
            ("d", &["z"], &[]),
        ]);
        assert_eq!(chain, ["", "shop/a", "shop/a", ""]);

        let with_nobody = labels(&[("a", &["x"], &[]), ("b", &["x"], &["--user=nobody"])]);
        assert_eq!(with_nobody[0], NOBODY_LABEL);
    }

    #[test]
    fn generated_id_is_stable_and_avoids_the_ids_of_other_services() {
        // The FNV-1a hash of "a" is 0xe40c292c.
        let id = derive_id("a", &IDS, &BTreeSet::new());
        assert_eq!(id, 0x7000_0001 + 0xe40c_292c % 0x07ff_ffff);
        assert_eq!(derive_id("a", &IDS, &[id].into()), id + 1);
    }
}
