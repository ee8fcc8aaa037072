//! Resolves the user that a process task runs as, grants that user access to the task's files, and
//! acts as that user.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use raptor_model::TaskSpec;
use raptor_model::service::{Mount, ServiceSpec};
use raptor_model::shell::quote_for_hint;
use raptor_sys::files::outermost_home;
use raptor_sys::os::{
    O_PATH, fchown, grant_group_traverse_acl, grant_traverse_acl, set_thread_user,
};
use raptor_sys::untrusted_files::proc_fd_path;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Gid, Uid, getegid, geteuid};

use crate::process::default_user::{self, is_default_id};
use crate::process::directory::TaskDirectory;
use crate::process::{metadata, plugin};
use crate::volume_name;

/// The passwd(5) entry of `nobody`, for hosts that do not define that user.
const NOBODY: &str = "nobody:x:65534:65534:::";

/// A Unix account to which a root agent switches to run a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct User {
    pub(super) name: String,
    pub(super) home: PathBuf,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    /// Whether raptor has chosen this user, because the service has no `user`.
    is_default: bool,
}

impl User {
    /// Returns the user that the task must switch to, or `None` if it runs as the agent's own user.
    pub(super) fn of(directory: &TaskDirectory, spec: &TaskSpec) -> io::Result<Option<Self>> {
        if let Some(written) = spec.service.user() {
            return Self::named(written);
        }
        if !spec.service.drops_root || !geteuid().is_root() {
            return Ok(None);
        }

        let id = default_user::choose_id(directory, spec);
        if id == default_user::NOBODY {
            return Ok(Self::named("nobody")?.map(|user| Self { is_default: true, ..user }));
        }
        Ok(Some(Self {
            name: default_user::account_name(id),
            home: PathBuf::new(),
            uid: id,
            gid: id,
            groups: vec![default_user::shared_group()],
            is_default: true,
        }))
    }

    /// Returns the user that a service's `user` names, or `None` if that is the agent's own user.
    fn named(written: &str) -> io::Result<Option<Self>> {
        let is_root = geteuid().is_root();
        let [passwd, group] =
            ["/etc/passwd", "/etc/group"].map(|path| fs::read_to_string(path).unwrap_or_default());
        let user = Self::find(written, &format!("{passwd}\n{NOBODY}"), &group);
        if let Ok(user) = &user
            && user.uid == geteuid().as_raw()
            && (user.gid == getegid().as_raw() || !written.contains(':'))
        {
            return Ok(None);
        }
        if !is_root {
            let message =
                format!("only an agent that runs as root can run it as {written}; remove `user`");
            return Err(io::Error::other(message));
        }
        user.map(Some)
    }

    /// Resolves `USER[:GROUP]` against the contents of `/etc/passwd` and `/etc/group`, as Docker
    /// does. Unlike in Docker, a numeric user without an account does not get root's group.
    fn find(written: &str, passwd: &str, groups: &str) -> io::Result<Self> {
        let (user, group) = written.split_once(':').unwrap_or((written, ""));
        let unknown = |kind: &str, name: &str| {
            io::Error::other(format!(
                "its member has no {kind} {name}; create it, or use a numeric id"
            ))
        };
        // Reject `u32::MAX`, which means "no change" to the kernel.
        let number = |text: &str| text.parse().ok().filter(|id| *id != u32::MAX);
        let account = entries(passwd).find(|fields| fields[0] == user || fields[2] == user);
        let field = |index: usize| account.as_ref().and_then(|fields| fields.get(index).copied());
        let uid = number(field(2).unwrap_or(user)).ok_or_else(|| unknown("user", user))?;
        let name = field(0).unwrap_or(user);

        let (gid, groups) = if group.is_empty() {
            let own =
                entries(groups).filter(|fields| fields[3].split(',').any(|member| member == name));
            (
                field(3).and_then(number).unwrap_or(uid),
                own.filter_map(|fields| number(fields[2])).collect(),
            )
        } else {
            let gid =
                entries(groups).find(|fields| fields[0] == group).map_or(group, |fields| fields[2]);
            (number(gid).ok_or_else(|| unknown("group", group))?, Vec::new())
        };
        Ok(Self {
            name: name.to_owned(),
            home: field(5).unwrap_or_default().into(),
            uid,
            gid,
            groups,
            is_default: false,
        })
    }

    /// Does everything that must precede the start of a process of the task.
    pub(super) fn prepare(&self, directory: &TaskDirectory, spec: &TaskSpec) -> io::Result<()> {
        if self.is_default {
            default_user::register_account(directory.member_home(), self.uid);
        }
        self.grant_access(directory, spec)?;
        // The agent tries again, and reports a failure.
        let _ = metadata::update(directory.parent());
        Ok(())
    }

    /// Makes this user the owner of the task's files, and lets the user traverse raptor's home
    /// directory to reach them. This is done only once, because afterwards the user could redirect
    /// root with symlinks.
    fn grant_access(&self, directory: &TaskDirectory, spec: &TaskSpec) -> io::Result<()> {
        // Secrets are the exception, because they are written anew after each reboot.
        if self.uid != 0
            && let Some(secrets) = &spec.secrets
        {
            self.take_secrets(secrets, &spec.service)?;
        }

        let lock_handle = File::open(directory.working_directory())?;
        if lock_handle.metadata()?.uid() == 0 {
            lock_handle.lock()?;
        }
        if self.uid == 0 || lock_handle.metadata()?.uid() != 0 {
            return Ok(());
        }

        let home = directory.member_home();
        let volumes = home.join("volumes");
        let mut paths_to_reach = vec![directory.path().to_owned()];
        if spec.service.plugin.is_some() {
            paths_to_reach.push(plugin::directory(home));
        }
        for path in spec.carried.values() {
            // Stop at the volume's root: below it, a project directory has the user's own modes,
            // and tasks may change it.
            let volume =
                path.ancestors().find(|ancestor| ancestor.parent() == Some(volumes.as_path()));
            if let Some(parent) = volume.or(path.parent()) {
                paths_to_reach.push(parent.to_owned());
            }
        }
        for mount in &spec.service.mounts {
            if let Some(key) = mount.volume() {
                self.take_volume(directory, &volumes, &volume_name(spec, key))?;
                paths_to_reach.push(volumes.clone());
            }
        }

        let outermost = outermost_home(home);
        revoke_access_of_others(outermost)?;
        revoke_access_of_others(home)?;
        for path in &paths_to_reach {
            for ancestor in path.ancestors().filter(|ancestor| ancestor.starts_with(outermost)) {
                let is_common =
                    ancestor != path || *path == volumes || *path == plugin::directory(home);
                self.allow_traversal(ancestor, is_common)?;
            }
        }

        if run_as(Some(self), || directory.working_directory().metadata()).is_err() {
            // The outermost parent that the user cannot search is the one that blocks the way.
            let is_closed =
                |parent: &&Path| run_as(Some(self), || parent.join(".").metadata()).is_err();
            let closed = outermost.ancestors().filter(is_closed).last().unwrap_or(outermost);
            let reason = format!(
                "a parent directory is not accessible; run `chmod o+x {}`, move raptor's home directory, or",
                closed.display()
            );
            return Err(self.error(outermost, &reason));
        }
        for key in spec.service.mounts.iter().filter_map(Mount::volume) {
            self.check_volume(&volumes.join(volume_name(spec, key)))?;
        }

        // The user must own the pipes, because some servers reopen `/dev/stdout`.
        for name in ["stdout", "stderr"] {
            lchown(directory.path().join(name), Some(self.uid), Some(self.gid))?;
        }
        self.take_ownership(&directory.working_directory(), 0)
    }

    /// Makes this user the owner of the volume `name`, if it is new. A default user also takes it
    /// from an earlier default user, unless a task still uses it.
    fn take_volume(&self, directory: &TaskDirectory, volumes: &Path, name: &str) -> io::Result<()> {
        let volume = volumes.join(name);
        let owner = volume.symlink_metadata()?.uid();
        if !self.is_default || owner == self.uid || !is_default_id(owner) {
            return self.take_ownership(&volume, 0);
        }

        let tasks = TaskDirectory::live(directory.parent());
        match tasks.iter().find(|task| {
            task.user_id == owner && default_user::volume_names(&task.spec).contains(name)
        }) {
            None => self.take_ownership(&volume, owner),
            Some(task) => Err(io::Error::other(format!(
                "its volumes are in use by services with different users; run `raptor service stop {}/{}` \
                 first, and start it again afterwards",
                task.spec.id.app(),
                task.spec.id.service()
            ))),
        }
    }

    /// Fails if this user cannot enter `volume`. Its owner is not changed, because another service
    /// may depend on it.
    fn check_volume(&self, volume: &Path) -> io::Result<()> {
        if run_as(Some(self), || volume.join(".").metadata()).is_ok() {
            return Ok(());
        }
        let Self { name, uid, gid, .. } = self;
        let owner = volume.metadata()?.uid();
        Err(io::Error::other(format!(
            "the user {name} cannot enter a volume of the user {owner}; set `user: \"{owner}\"`, or run \
             `chown -R {uid}:{gid} {}` on its member",
            quote_for_hint(volume.display())
        )))
    }

    /// Makes this user the owner of the task's secrets. The directory keeps root's group, through
    /// which a sandboxed agent can still delete the files.
    fn take_secrets(&self, directory: &Path, service: &ServiceSpec) -> io::Result<()> {
        let lock_handle = File::open(directory)?;
        if lock_handle.metadata()?.uid() == 0 {
            lock_handle.lock()?;
        }
        if lock_handle.metadata()?.uid() != 0 {
            return Ok(());
        }
        for (name, mount) in service.secret_files() {
            lchown(
                directory.join(name),
                mount.uid.or(Some(self.uid)),
                mount.gid.or(Some(self.gid)),
            )?;
        }
        fs::set_permissions(directory, Permissions::from_mode(0o570))?;
        lchown(directory, Some(self.uid), None)
    }

    /// Adds an ACL entry that lets this user traverse a directory, unless everybody already may.
    ///
    /// An ACL holds only a few hundred entries. A directory that `is_common` to all services
    /// therefore gets one entry for all generated users.
    fn allow_traversal(&self, directory: &Path, is_common: bool) -> io::Result<()> {
        let file = File::open(directory)?;
        if file.metadata()?.mode() & 0o001 != 0 {
            return Ok(());
        }
        file.lock()?;
        let group = default_user::shared_group();
        let granted = if is_common && self.groups.contains(&group) {
            grant_group_traverse_acl(&file, Gid::from_raw(group))
        } else {
            grant_traverse_acl(&file, Uid::from_raw(self.uid))
        };
        granted.map_err(|error| self.error(directory, &format!("{error}; mount it with ACLs, or")))
    }

    fn error(&self, directory: &Path, reason: &str) -> io::Error {
        let name = &self.name;
        let directory = directory.display();
        io::Error::other(format!(
            "the user {name} cannot enter {directory}: {reason} set `user: root`"
        ))
    }

    /// Recursively transfers the files of `owner` at `path` to this user. A directory is
    /// transferred after its contents, so that the user cannot modify it in the meantime, and an
    /// interrupted run can be resumed.
    fn take_ownership(&self, path: &Path, owner: u32) -> io::Result<()> {
        // A running task may be allowed to write to a directory of root, and replace its entries
        // with links.
        let flags = O_PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        let found = handle.metadata()?;
        if found.uid() != owner {
            return Ok(());
        }
        if found.is_dir() {
            for entry in fs::read_dir(proc_fd_path(&handle))? {
                self.take_ownership(&entry?.path(), owner)?;
            }
        }
        Ok(fchown(&handle, Some(Uid::from_raw(self.uid)), Some(Gid::from_raw(self.gid)))?)
    }
}

/// Removes all permissions for "others" from the entries of `home`. Until a user may traverse the
/// home directory, only its own mode protects the files that operators and scripts put there.
fn revoke_access_of_others(home: &Path) -> io::Result<()> {
    for entry in fs::read_dir(home)?.flatten() {
        if let Ok(found) = entry.metadata()
            && !found.is_symlink()
            && found.mode() & 0o007 != 0
        {
            match fs::set_permissions(entry.path(), Permissions::from_mode(found.mode() & 0o7770)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                changed => changed?,
            }
        }
    }
    Ok(())
}

/// Splits the contents of passwd(5) or group(5) into the fields of each line, skipping malformed
/// lines.
fn entries(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().map(|line| line.split(':').collect::<Vec<_>>()).filter(|fields| fields.len() > 3)
}

/// Runs `work` as `user` on a separate thread, so that the processes it spawns belong to that user.
/// With `None`, runs `work` directly.
pub(super) fn run_as<T: Send>(
    user: Option<&User>,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let Some(user) = user else { return work() };
    let runtime = tokio::runtime::Handle::try_current().ok();
    let change = || {
        let _entered = runtime.as_ref().map(tokio::runtime::Handle::enter);
        let groups: Vec<Gid> = user.groups.iter().map(|gid| Gid::from_raw(*gid)).collect();
        set_thread_user(Uid::from_raw(user.uid), Gid::from_raw(user.gid), &groups).map_err(
            |error| {
                let name = &user.name;
                io::Error::other(format!(
                    "cannot switch to the user {name}: {error}; set `user: root` to run without switching users"
                ))
            },
        )?;
        work()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, change)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("a thread has failed")))
    })
}

/// Returns whether `predicate` holds when evaluated as this process or as `user`. Inside a
/// container, even root may be unable to inspect the processes of other users.
pub(super) fn holds_as_self_or_user(
    user: Option<&User>,
    predicate: impl Fn() -> bool + Sync,
) -> bool {
    predicate() || (user.is_some() && run_as(user, || Ok(predicate())).unwrap_or(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_and_groups_are_found_by_name_and_number() {
        let find = |written| {
            let found =
                User::find(written, "ann:x:7:8::/home/ann:sh", "a:x:9:bob,ann\nb:x:10:anna");
            found.map(|user| (user.uid, user.gid, user.groups)).ok()
        };
        assert_eq!([find("ann"), find("7")], [Some((7, 8, vec![9])), Some((7, 8, vec![9]))]);
        assert_eq!([find("ann:b"), find("5:6")], [Some((7, 10, vec![])), Some((5, 6, vec![]))]);
        assert_eq!(find("5"), Some((5, 5, vec![])));
        assert_eq!([find("bob"), find("ann:c"), find("4294967295")], [None, None, None]);
    }

    #[test]
    fn revision_from_before_the_default_user_runs_as_the_agent() {
        let spec = crate::fixtures::spec("shop.web.1.1", &["true"]);
        assert_eq!(User::of(&TaskDirectory::new("/no/task"), &spec).unwrap(), None);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn task_of_another_user_cannot_gain_privileges() {
        let status = std::thread::spawn(|| {
            // Only root can change its user, but the flag is set before that fails.
            let changed = set_thread_user(Uid::from_raw(65534), Gid::from_raw(65534), &[]);
            assert!(changed.is_ok() || !geteuid().is_root());
            fs::read_to_string("/proc/thread-self/status").unwrap()
        });
        assert!(status.join().unwrap().contains("NoNewPrivs:\t1"));
    }
}
