//! Removes raptor from this machine.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::{fs, io};

use futures_util::future::join_all;
use raptor_machines::compute::docker::remove_service_containers;
use raptor_machines::compute::local;
use raptor_machines::config::Home;
use raptor_machines::provision::install::{self, UninstallReport};
use raptor_machines::ssh::{InstallPaths, openssh};
use raptor_model::Name;
use raptor_model::shell::quote_for_hint;
use raptor_sys::files::subdirectories;
use raptor_sys::memory_directory;
use serde::Serialize;

use crate::change::{PlannedChange, Prepared};
use crate::confirm::confirm;
use crate::connect::contexts::Contexts;
use crate::connect::endpoint::Endpoint;
use crate::error::{CommandError, ErrorKind};
use crate::machines::stop::stop_agent_in_home;
use crate::recovery::overwrite::SAFETY_BACKUPS_DIRECTORY;
use crate::session::Session;
use crate::ui::MessageKind;
use crate::volumes::add_data_loss_to_prompt;

/// The names of all entries that raptor keeps in its home directory, except the recovery keys.
const HOME_ENTRY_NAMES: [&str; 22] = [
    "agent",
    "artefacts",
    "builds",
    "expiry",
    "gateway",
    "health",
    "images",
    "machines",
    "modules",
    "config-baselines",
    "nesting",
    "founding",
    "binaries",
    "services",
    "ssh",
    "contexts.json",
    "contexts.json.damaged",
    "known_hosts",
    "known_hosts.lock",
    "mutable_config.json",
    "trusted",
    SAFETY_BACKUPS_DIRECTORY,
];

/// The name of the directory in which Vagrant keeps its own state, beside its machines.
const VAGRANT_HOME: &str = ".vagrant-home";

struct CleanupPlan {
    /// The home directories of the agents to stop.
    stop: Vec<Home>,
    /// The entries of the home directory to remove.
    remove: Vec<PathBuf>,
    /// The installed files outside the home directory to remove.
    installed: Vec<PathBuf>,
}

/// The plan or the result of `raptor clean`.
#[derive(Debug, Clone, Serialize)]
pub struct Cleanup {
    /// The files and directories to remove.
    pub remove: Vec<PathBuf>,
    /// The sockets of the agents to stop.
    pub stop: Vec<PathBuf>,
    /// Whether this is the result instead of the plan. The user has then seen the list, so it is
    /// not printed again.
    #[serde(skip)]
    pub is_done: bool,
}

impl Cleanup {
    /// Formats the cleanup with one line for each agent and each path.
    pub fn lines(&self) -> String {
        let stop = self.stop.iter().map(|path| format!("stop the agent at {}\n", path.display()));
        stop.chain(self.remove.iter().map(|path| format!("remove {}\n", path.display()))).collect()
    }
}

/// Removes the firewall rules of the agent in the session's home. Only the agent's crate knows them.
pub type RemoveFirewallRules = fn(&Session) -> Result<(), CommandError>;

/// Plans to stop the agents of the session's home and to delete their files. If that home belongs
/// to the installation at `layout`, the installation is removed too.
///
/// # Errors
///
/// Fails if the home cannot be read, or if the session names one cluster and the home has others.
pub fn plan(
    session: &Session,
    delete_recovery_keys: bool,
    layout: InstallPaths,
    remove_firewall_rules: RemoveFirewallRules,
) -> Result<Prepared<'_, Cleanup, Cleanup>, CommandError> {
    let home = &session.home;
    if let Some(named) = &session.cluster
        && let Some(other) =
            Contexts::load(home).unwrap_or_default().contexts.into_keys().find(|name| name != named)
    {
        let message = format!(
            "`clean` removes all clusters in this home directory: not only {named}, but also {other}"
        );
        return Err(CommandError::user(message).with_hint(format!(
            "to remove only that cluster, run `raptor -c {named} destroy --all`; to remove all clusters, \
             leave out -c and RAPTOR_CLUSTER"
        )));
    }

    let mut work = find_work(home, &layout)
        .map_err(|error| CommandError::file_operation("read", home, &error))?;
    let keys = Home::new(home).recovery_keys_directory();
    match keys.read_dir().map(Iterator::count) {
        Ok(count) if count > 0 && !delete_recovery_keys => session.note(&format!(
            "{} is kept, because the clusters' backups cannot be restored without these keys; add \
             --delete-recovery-keys to delete them",
            keys.display()
        )),
        Ok(_) => work.remove.push(keys),
        Err(_) => {}
    }

    let installed_elsewhere = home != Path::new(&layout.home())
        && Path::new(&layout.install_directory()).symlink_metadata().is_ok();
    if installed_elsewhere {
        let library = layout.install_directory();
        let home = layout.home();
        session.note(&format!(
            "raptor is also installed on this machine, in {library} and {home}: `sudo raptor --home {} \
             clean` removes it",
            quote_for_hint(&home)
        ));
    }

    let plan = Cleanup {
        remove: [work.remove.as_slice(), &work.installed].concat(),
        stop: work.stop.iter().map(Home::socket_file).collect(),
        is_done: false,
    };
    let done = Cleanup { is_done: true, ..plan.clone() };
    if plan.remove.is_empty() {
        session.note(&format!("raptor has no files in {}", home.display()));
        return Ok(Prepared::Unneeded(done));
    }

    for cluster in clusters_elsewhere(home) {
        session.note(&format!(
            "this computer will forget cluster {cluster}, but its machines elsewhere keep running; to \
             destroy them first: `raptor -c {cluster} destroy --all`"
        ));
    }
    let settings = Home::new(home).config_file();
    if work.remove.contains(&settings) {
        session.note(&format!(
            "your settings in {} are deleted too; copy that file to keep them",
            settings.display()
        ));
    }
    let data = local_volumes(home);
    for volume in &data {
        session.note(&format!("the volume {volume} is deleted with its machine"));
    }

    Ok(Prepared::Change(PlannedChange::new(plan, async move {
        // Even in quiet mode, the user must see what the prompt is about.
        let kind = if session.yes { MessageKind::Note } else { MessageKind::Alert };
        session.ui.message(kind, done.lines().trim_end());
        let question = format!("remove these {} entries", done.remove.len());
        confirm(session, &add_data_loss_to_prompt(question, &data)).await?;
        perform(session, &work, &layout, remove_firewall_rules).await?;
        Ok(done)
    })))
}

async fn perform(
    session: &Session,
    work: &CleanupPlan,
    layout: &InstallPaths,
    remove_firewall_rules: RemoveFirewallRules,
) -> Result<(), CommandError> {
    let home = &session.home;
    stop_agents(&work.stop).await?;
    remove_containers(home).await?;
    remove_firewall_rules(session)?;
    let mut report =
        if work.installed.is_empty() { clean_user_home(home)? } else { uninstall(layout).await? };
    if !report.left.is_empty() {
        return Err(CommandError::user(format!("could not remove {}", report.left.join(", ")))
            .with_hint("try `sudo raptor clean`"));
    }
    for path in &work.remove {
        remove(path).map_err(|error| CommandError::file_operation("remove", path, &error))?;
    }
    // All home directories share the SSH directory, so only the default home cleans it.
    if home == Path::new(&InstallPaths::default().home()) {
        openssh::remove_unused_control_directory();
    }
    // A directory that still has files stays: `raptor prune` needs the records of temporary
    // machines, and other files are not raptor's.
    let _ = fs::remove_dir(Home::new(home).temporary_machines_directory());
    let _ = fs::remove_dir(home);

    report
        .kept
        .retain(|item| !work.remove.iter().any(|removed| Path::new(item).starts_with(removed)));
    for note in report.notes() {
        session.note(&note);
    }
    Ok(())
}

/// Deletes the secrets of the tasks in a home without an installation, and reports the data that
/// stays.
fn clean_user_home(root: &Path) -> io::Result<UninstallReport> {
    for home in homes(root)? {
        memory_directory::remove(&Home::new(home).secrets_directory_link());
    }

    let home = Home::new(root);
    let mut data = subdirectories(&home.volumes_directory())?;
    data.extend(subdirectories(&home.snapshots_directory())?);
    let kept = data.iter().map(|path| path.display().to_string()).collect();
    Ok(UninstallReport { left: Vec::new(), kept })
}

/// Stops the agents of `homes`, all at once so that the last ones do not replace the first. The
/// agents announce that they are leaving, so that the other members do not wait for them.
async fn stop_agents(homes: &[Home]) -> Result<(), CommandError> {
    let stopped = join_all(homes.iter().map(|home| stop_agent_in_home(home, true))).await;
    stopped.into_iter().collect()
}

/// Removes the service containers of all agents in `home`, including agents that are not running.
async fn remove_containers(home: &Path) -> Result<(), CommandError> {
    for home in homes(home).map_err(|error| CommandError::file_operation("read", home, &error))? {
        let removed = remove_service_containers(&home).await;
        removed.map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
    }
    Ok(())
}

/// Returns the clusters known to `home` that have machines on other hosts.
fn clusters_elsewhere(home: &Path) -> Vec<Name> {
    let contexts = Contexts::load(home).unwrap_or_default().contexts;
    let is_elsewhere = |endpoint: &Endpoint| !matches!(endpoint, Endpoint::Unix(_));
    let known = contexts.into_iter().filter(|(_, context)| {
        context.connections.iter().chain(&context.endpoints).any(is_elsewhere)
    });
    known.map(|(name, _)| name).collect()
}

/// Lists the running agents and the files that belong to raptor in `home`, and the installed files
/// if `home` is that of the installation.
fn find_work(home: &Path, layout: &InstallPaths) -> io::Result<CleanupPlan> {
    let is_there = |path: &PathBuf| path.symlink_metadata().is_ok();
    // Without machines, the directory has only Vagrant's own state.
    let vagrant = home.join("vagrant");
    let is_unused =
        subdirectories(&vagrant)?.iter().all(|directory| directory.ends_with(VAGRANT_HOME));

    let mut owned: Vec<PathBuf> = HOME_ENTRY_NAMES.iter().map(|name| home.join(name)).collect();
    if is_unused {
        owned.push(vagrant);
    }

    let mut installed = Vec::new();
    if home == Path::new(&layout.home()) {
        installed.extend(install::installed_paths(layout).into_iter().map(PathBuf::from));
        let is_ours = |target: PathBuf| target.starts_with(layout.install_directory());
        for command in [layout.command_symlink(), layout.sudo_command_symlink()] {
            if fs::read_link(&command).is_ok_and(is_ours) {
                installed.push(command.into());
            }
        }
        installed.retain(is_there);
    }
    let remove =
        owned.into_iter().filter(is_there).filter(|path| !installed.contains(path)).collect();
    Ok(CleanupPlan { stop: running_homes(home)?, remove, installed })
}

/// Uninstalls raptor from this machine. All snapshot repositories stay, because only the cluster
/// knows which are redundant.
async fn uninstall(layout: &InstallPaths) -> Result<UninstallReport, CommandError> {
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", &install::uninstall_script(layout, &BTreeSet::new())]).stdin(Stdio::null());
    let output = shell.output().await?;
    UninstallReport::parse(&output.stdout).ok_or_else(|| {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        CommandError::user(format!("uninstalling raptor was interrupted: {stderr}"))
            .with_hint("run `raptor clean` again")
    })
}

/// Returns the paths of the volumes in the home directories of the `local` machines.
fn local_volumes(home: &Path) -> Vec<String> {
    let machines = homes(home).unwrap_or_default().into_iter().skip(1);
    let volumes =
        machines.filter_map(|home| subdirectories(&Home::new(home).volumes_directory()).ok());
    volumes.flatten().map(|path| path.display().to_string()).collect()
}

/// Returns `home`, followed by the home directories of its `local` machines
/// (`machines/CLUSTER/NAME`).
fn homes(home: &Path) -> io::Result<Vec<PathBuf>> {
    let homes = Home::new(home).with_local_machines()?;
    Ok(homes.iter().map(|home| home.root().to_owned()).collect())
}

/// Returns the home directories whose agent is running or about to be restarted.
fn running_homes(home: &Path) -> io::Result<Vec<Home>> {
    let runs = |home: &Home| {
        home.socket_file().symlink_metadata().is_ok() || local::is_running(home.root())
    };
    Ok(homes(home)?.into_iter().map(Home::new).filter(runs).collect())
}

fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        // It was removed with the installed files.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the operation as `raptor --yes clean` does.
    async fn clean(home: &Path, delete_recovery_keys: bool, layout: &InstallPaths) {
        let session = Session { yes: true, ..Session::new(home) };
        plan(&session, delete_recovery_keys, layout.clone(), |_| Ok(()))
            .unwrap()
            .perform()
            .await
            .unwrap();
    }

    fn dry_run(home: &Path, layout: &InstallPaths) {
        drop(
            plan(&Session { dry_run: true, ..Session::new(home) }, false, layout.clone(), |_| {
                Ok(())
            })
            .unwrap(),
        );
    }

    #[tokio::test]
    async fn clean_removes_all_raptor_files_from_an_existing_host() {
        let root = tempfile::tempdir().unwrap();
        let layout = InstallPaths::below(root.path().display().to_string());
        let home = PathBuf::from(layout.home());
        let log = PathBuf::from(layout.provisioning_log());
        let binary = PathBuf::from(layout.release_binary("1"));
        for path in [&log, &binary, &home.join("steps/a"), &home.join("known_hosts.lock")] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        fs::create_dir_all(root.path().join("usr/local/bin")).unwrap();
        std::os::unix::fs::symlink(layout.active_binary(), layout.command_symlink()).unwrap();

        let other = tempfile::tempdir().unwrap();
        clean(other.path(), false, &layout).await;
        assert!(binary.exists(), "the command removed another home's binary");
        dry_run(&home, &layout);
        assert!(binary.exists());
        clean(&home, false, &layout).await;
        assert!(!home.exists() && !log.exists() && !binary.exists());
        assert!(Path::new(&layout.command_symlink()).symlink_metadata().is_err());
    }

    #[tokio::test]
    async fn clean_deletes_only_raptor_files_from_the_home() {
        let home = tempfile::tempdir().unwrap();
        let machine = home.path().join("machines/default/web-1/agent");
        fs::create_dir_all(&machine).unwrap();
        // A killed agent leaves a socket on which nothing listens.
        drop(std::os::unix::net::UnixListener::bind(machine.join("agent.sock")).unwrap());
        fs::write(home.path().join("contexts.json"), "{}").unwrap();
        fs::write(home.path().join("diary.txt"), "mine").unwrap();

        let layout = InstallPaths::default();
        dry_run(home.path(), &layout);
        assert!(machine.exists());
        fs::create_dir_all(home.path().join("vagrant/.vagrant-home/boxes")).unwrap();
        let keys = home.path().join("recovery");
        fs::create_dir(&keys).unwrap();
        fs::write(keys.join("a.key"), "k").unwrap();
        clean(home.path(), false, &layout).await;
        assert!(keys.join("a.key").exists(), "the recovery key was deleted");
        clean(home.path(), true, &layout).await;
        let left: Vec<_> = fs::read_dir(home.path()).unwrap().collect();
        assert_eq!(left.len(), 1);
        assert_eq!(fs::read_to_string(home.path().join("diary.txt")).unwrap(), "mine");
    }
}
