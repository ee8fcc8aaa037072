//! The user of a process task: who that is, what it is given, and acting as it.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use raptor_model::TaskSpec;
use raptor_model::service::{Mount, ServiceSpec};
use raptor_model::shell::hint_argument;
use raptor_sys::files::outermost_home;
use raptor_sys::os::{O_PATH, allow_search, fchown, set_thread_user};
use raptor_sys::untrusted_files::path_of;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Gid, Uid, getegid, geteuid};

use crate::process::folder::TaskFolder;
use crate::process::plugin;
use crate::volume_name;

/// The default user, for a machine that does not list it.
const NOBODY: &str = "nobody:x:65534:65534:::";

/// Another user than that of this process, which is root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct User {
    pub(super) name: String,
    pub(super) home: PathBuf,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl User {
    /// None: the service runs as the agent does.
    pub(super) fn of(service: &ServiceSpec) -> io::Result<Option<Self>> {
        let is_root = geteuid().is_root();
        let default = (service.drops_root && is_root).then_some("nobody");
        let Some(written) = service.user().or(default) else { return Ok(None) };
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
            let why = format!("only an agent that is root can run it as {written}; remove `user`");
            return Err(io::Error::other(why));
        }
        user.map(Some)
    }

    /// As Docker reads `USER[:GROUP]`, but a number without an account does not get the group of root.
    fn find(written: &str, passwd: &str, groups: &str) -> io::Result<Self> {
        let (user, group) = written.split_once(':').unwrap_or((written, ""));
        let unknown = |kind: &str, name: &str| {
            io::Error::other(format!(
                "its member has no {kind} {name}; create it, or write a number"
            ))
        };
        // The largest number means "no change" to the kernel.
        let number = |text: &str| text.parse().ok().filter(|id| *id != u32::MAX);
        let account = entries(passwd).find(|it| it[0] == user || it[2] == user);
        let field = |index: usize| account.as_ref().and_then(|it| it.get(index).copied());
        let uid = number(field(2).unwrap_or(user)).ok_or_else(|| unknown("user", user))?;
        let name = field(0).unwrap_or(user);
        let (gid, groups) = if group.is_empty() {
            let own = entries(groups).filter(|it| it[3].split(',').any(|member| member == name));
            (field(3).and_then(number).unwrap_or(uid), own.filter_map(|it| number(it[2])).collect())
        } else {
            let gid = entries(groups).find(|it| it[0] == group).map_or(group, |it| it[2]);
            (number(gid).ok_or_else(|| unknown("group", group))?, Vec::new())
        };
        Ok(Self {
            name: name.to_owned(),
            home: field(5).unwrap_or_default().into(),
            uid,
            gid,
            groups,
        })
    }

    /// Gives the user the task's files, and a way to them through raptor's home. Only once: afterwards the
    /// user could lead root elsewhere by links.
    pub(super) fn admit(&self, folder: &TaskFolder, spec: &TaskSpec) -> io::Result<()> {
        // After a boot they are new.
        if let Some(secrets) = spec.secrets.as_ref().filter(|_| self.uid != 0) {
            self.take_secrets(secrets, &spec.service)?;
        }
        let alone = File::open(folder.work())?;
        if alone.metadata()?.uid() == 0 {
            alone.lock()?;
        }
        if self.uid == 0 || alone.metadata()?.uid() != 0 {
            return Ok(());
        }
        let home = folder.home();
        let volumes = home.join("volumes");
        let mut ways = vec![folder.path().to_owned()];
        if spec.service.plugin.is_some() {
            ways.push(plugin::directory(home));
        }
        for path in spec.carried.values() {
            // Further down, a project folder has the person's modes, and tasks may change it.
            let volume = path.ancestors().find(|it| it.parent() == Some(volumes.as_path()));
            ways.extend(volume.or(path.parent()).map(Path::to_owned));
        }
        for mount in &spec.service.mounts {
            if let Some(key) = mount.volume() {
                self.take(&volumes.join(volume_name(spec, key)))?;
                ways.push(volumes.clone());
            }
        }
        let outermost = outermost_home(home);
        [outermost, home].into_iter().try_for_each(close_entries)?;
        for way in
            ways.iter().flat_map(|way| way.ancestors()).filter(|it| it.starts_with(outermost))
        {
            self.open(way)?;
        }
        if run_as(Some(self), || folder.work().metadata()).is_err() {
            return Err(self.error(outermost, "a folder above it is closed; move the home, or"));
        }
        for key in spec.service.mounts.iter().filter_map(Mount::volume) {
            self.check_volume(&volumes.join(volume_name(spec, key)))?;
        }
        // Programs open `/dev/stdout` again.
        for name in ["stdout", "stderr"] {
            lchown(folder.path().join(name), Some(self.uid), Some(self.gid))?;
        }
        self.take(&folder.work())
    }

    /// A volume of another user stays that user's: a second service may need it so.
    fn check_volume(&self, volume: &Path) -> io::Result<()> {
        if run_as(Some(self), || volume.join(".").metadata()).is_ok() {
            return Ok(());
        }
        let (Self { name, uid, gid, .. }, owner) = (self, volume.metadata()?.uid());
        Err(io::Error::other(format!(
            "the user {name} cannot enter a volume of the user {owner}; write `user: \"{owner}\"`, or run \
             `chown -R {uid}:{gid} {}` on its member",
            hint_argument(volume.display())
        )))
    }

    /// The folder stays in the group of root: an agent in its sandbox deletes the files by that right.
    fn take_secrets(&self, folder: &Path, service: &ServiceSpec) -> io::Result<()> {
        let alone = File::open(folder)?;
        if alone.metadata()?.uid() == 0 {
            alone.lock()?;
        }
        if alone.metadata()?.uid() != 0 {
            return Ok(());
        }
        for (name, mount) in service.secret_files() {
            lchown(folder.join(name), mount.uid.or(Some(self.uid)), mount.gid.or(Some(self.gid)))?;
        }
        fs::set_permissions(folder, Permissions::from_mode(0o570))?;
        lchown(folder, Some(self.uid), None)
    }

    fn open(&self, folder: &Path) -> io::Result<()> {
        let file = File::open(folder)?;
        if file.metadata()?.mode() & 0o001 != 0 {
            return Ok(());
        }
        file.lock()?;
        allow_search(&file, Uid::from_raw(self.uid))
            .map_err(|error| self.error(folder, &format!("{error}; mount it with ACLs, or")))
    }

    fn error(&self, folder: &Path, why: &str) -> io::Error {
        let (name, folder) = (&self.name, folder.display());
        io::Error::other(format!("the user {name} cannot enter {folder}: {why} write `user: root`"))
    }

    /// Gives away what root owns. A folder comes after its content, so that the user cannot change it
    /// meanwhile, and an interrupted run goes on.
    fn take(&self, path: &Path) -> io::Result<()> {
        // A running task may be allowed to write to a directory of root, and replace its entries with links.
        let flags = O_PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        let found = handle.metadata()?;
        if found.uid() != 0 {
            return Ok(());
        }
        if found.is_dir() {
            for entry in fs::read_dir(path_of(&handle))? {
                self.take(&entry?.path())?;
            }
        }
        Ok(fchown(&handle, Some(Uid::from_raw(self.uid)), Some(Gid::from_raw(self.gid)))?)
    }
}

/// Until now, only the mode of a home has kept others from what people and scripts put there.
fn close_entries(home: &Path) -> io::Result<()> {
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

/// The lines of passwd(5) or group(5).
fn entries(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().map(|line| line.split(':').collect::<Vec<_>>()).filter(|fields| fields.len() > 3)
}

/// Does `work` with the rights of `user`, in a thread of its own. Programs that it starts are the user's.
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
                    "cannot become {name}: {error}; `user: root` needs no change"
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

/// Whether this process or `user` finds `question` true. In a container, root may not look into the processes
/// of other users.
pub(super) fn sees(user: Option<&User>, question: impl Fn() -> bool + Sync) -> bool {
    question() || (user.is_some() && run_as(user, || Ok(question())).unwrap_or(false))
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
        assert_eq!(User::of(&ServiceSpec::default()).unwrap(), None);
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
