//! `raptor clean`

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::{fs, io};

use clap::Args;
use futures_util::future::join_all;
use raptor_client::confirm::confirm;
use raptor_client::connect::contexts::Contexts;
use raptor_client::connect::endpoint::Endpoint;
use raptor_client::error::{CommandError, ErrorKind};
use raptor_client::volumes::with_lost_data;
use raptor_machines::compute::docker::remove_service_containers;
use raptor_machines::compute::local;
use raptor_machines::config::Home;
use raptor_machines::provision::install::{self, UninstallReport};
use raptor_machines::ssh::{InstallPaths, openssh};
use raptor_model::Name;
use raptor_model::shell::hint_argument;
use raptor_sys::files::subdirectories;
use raptor_sys::memory_folder;
use serde::Serialize;

use crate::cli::commands::agent;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text, print_message};

/// Everything that raptor keeps in its home, except the recovery keys.
const OWNED: [&str; 20] = [
    "agent",
    "artefacts",
    "expiry",
    "gateway",
    "health",
    "images",
    "machines",
    "modules",
    "config-baselines",
    "nesting",
    "founding",
    "programs",
    "services",
    "ssh",
    "contexts.json",
    "contexts.json.damaged",
    "known_hosts",
    "known_hosts.lock",
    "mutable_config.json",
    "trusted",
];

/// Vagrant's own folder beside its machines.
const VAGRANT_HOME: &str = ".vagrant-home";

/// Remove raptor from this machine
///
/// Stops the agent of this home and its `local` machines, and deletes their files and `mutable_config.json`.
/// On a machine added with `slave`, or with `join` as root, it also removes the program, its service and its log.
///
/// What modules installed stays, and so do files that are not raptor's. Recovery keys stay, too: without
/// its key, nobody can open a cluster's backups. Other members keep running, and see that
/// this one left.
///
/// The volumes and snapshots of this machine's own member stay, and the command names them.
#[derive(Debug, Clone, Copy, Args)]
#[command(after_long_help = "Examples:
  raptor clean --dry-run
  raptor clean --yes
  sudo raptor clean                   on a machine added with `raptor slave`")]
pub struct CleanArguments {
    /// Also delete the recovery keys: without a copy of them, the clusters' backups are lost
    #[arg(long)]
    pub delete_recovery_keys: bool,
}

struct CleanupPlan {
    /// Homes of the agents to stop.
    stop: Vec<Home>,
    /// Entries of the home to remove.
    remove: Vec<PathBuf>,
    /// Files that were installed outside the home.
    installed: Vec<PathBuf>,
}

#[derive(Debug, Clone, Serialize)]
struct Cleanup {
    remove: Vec<PathBuf>,
    /// The sockets of the agents.
    stop: Vec<PathBuf>,
    /// People have seen the plan then, and need not see it again.
    #[serde(skip)]
    is_done: bool,
}

impl Cleanup {
    fn lines(&self) -> String {
        let stop = self.stop.iter().map(|path| format!("stop the agent at {}\n", path.display()));
        stop.chain(self.remove.iter().map(|path| format!("remove {}\n", path.display()))).collect()
    }
}

impl Report for Cleanup {
    fn text(&self, text: &mut Text) {
        if !self.is_done {
            text.push(self.lines());
        }
    }
}

pub fn run(globals: &GlobalOptions, arguments: CleanArguments) -> CommandResult<'_> {
    run_below(globals, arguments, InstallPaths::default())
}

fn run_below(
    globals: &GlobalOptions,
    arguments: CleanArguments,
    layout: InstallPaths,
) -> CommandResult<'_> {
    let home = &globals.home;
    if let Some(named) = &globals.cluster
        && let Some(other) =
            Contexts::load(home).unwrap_or_default().contexts.into_keys().find(|it| it != named)
    {
        let why = format!(
            "`clean` removes all clusters of this home: not only {named}, but also {other}"
        );
        return Err(CommandError::user(why).with_hint(format!(
            "`raptor -c {named} destroy --all` ends one; to remove all, leave out -c and RAPTOR_CLUSTER"
        )));
    }
    let mut work = work(home, &layout).map_err(|error| CommandError::file("read", home, &error))?;
    let keys = Home::new(home).recovery_folder();
    match keys.read_dir().map(Iterator::count) {
        Ok(count) if count > 0 && !arguments.delete_recovery_keys => globals.note(&format!(
            "{} stays: nobody can open the clusters' backups without these keys; \
             --delete-recovery-keys deletes them",
            keys.display()
        )),
        Ok(_) => work.remove.push(keys),
        Err(_) => {}
    }
    let installed_elsewhere = home != Path::new(&layout.home())
        && Path::new(&layout.library()).symlink_metadata().is_ok();
    if installed_elsewhere {
        let (library, home) = (layout.library(), layout.home());
        globals.note(&format!(
            "raptor is also installed on this machine, in {library} and {home}: `sudo raptor --home {} \
             clean` removes it",
            hint_argument(&home)
        ));
    }
    let plan = Cleanup {
        remove: [work.remove.as_slice(), &work.installed].concat(),
        stop: work.stop.iter().map(Home::socket_file).collect(),
        is_done: false,
    };
    let done = Cleanup { is_done: true, ..plan.clone() };
    if plan.remove.is_empty() {
        globals.note(&format!("there is nothing of raptor in {}", home.display()));
        return Ok(done.into());
    }
    for cluster in clusters_elsewhere(home) {
        globals.note(&format!(
            "this computer will forget cluster {cluster}, but its machines elsewhere keep running; to \
             destroy them first: `raptor -c {cluster} destroy --all`"
        ));
    }
    let settings = Home::new(home).config_file();
    if work.remove.contains(&settings) {
        globals.note(&format!(
            "your settings in {} are deleted too; copy that file to keep them",
            settings.display()
        ));
    }
    let data = local_volumes(home);
    for volume in &data {
        globals.note(&format!("the volume {volume} is deleted with its machine"));
    }
    Ok(Outcome::change(plan, async move {
        if !(globals.yes && globals.quiet) {
            print_message(done.lines().trim_end());
        }
        let question = format!("remove these {} entries", done.remove.len());
        confirm(globals, &with_lost_data(question, &data)).await?;
        perform(globals, &work, &layout).await?;
        Ok(done.into())
    }))
}

async fn perform(
    globals: &GlobalOptions,
    work: &CleanupPlan,
    layout: &InstallPaths,
) -> Result<(), CommandError> {
    let home = &globals.home;
    leave(&work.stop).await?;
    end_containers(home).await?;
    agent::release(globals)?;
    let mut report =
        if work.installed.is_empty() { clean_user_home(home)? } else { uninstall(layout).await? };
    if !report.left.is_empty() {
        return Err(CommandError::user(format!("could not remove {}", report.left.join(", ")))
            .with_hint("try `sudo raptor clean`"));
    }
    for path in &work.remove {
        remove(path).map_err(|error| CommandError::file("remove", path, &error))?;
    }
    // All homes share this folder; only the default home cleans it.
    if home == Path::new(&InstallPaths::default().home()) {
        openssh::remove_unused();
    }
    // A folder with files stays: `raptor prune` needs the records of temporary machines, and other files are
    // not raptor's.
    let _ = fs::remove_dir(Home::new(home).temporary_machines_folder());
    let _ = fs::remove_dir(home);

    report
        .kept
        .retain(|item| !work.remove.iter().any(|removed| Path::new(item).starts_with(removed)));
    for note in report.notes() {
        globals.note(&note);
    }
    Ok(())
}

/// Deletes the secrets of the tasks in a home without an installation, and reports the data that stays.
fn clean_user_home(root: &Path) -> io::Result<UninstallReport> {
    for home in homes(root)? {
        memory_folder::remove(&Home::new(home).memory_link());
    }

    let home = Home::new(root);
    let mut data = subdirectories(&home.volumes_folder())?;
    data.extend(subdirectories(&home.snapshots_folder())?);
    let kept = data.iter().map(|path| path.display().to_string()).collect();
    Ok(UninstallReport { left: Vec::new(), kept })
}

/// Stops agents. All at once, or the last ones would replace the first. The other members are told that
/// these leave, so that they do not wait for them.
async fn leave(homes: &[Home]) -> Result<(), CommandError> {
    let stopped = join_all(homes.iter().map(|home| agent::stop(home, true))).await;
    stopped.into_iter().collect()
}

/// Ends the service containers of all agents, also of those that do not run.
async fn end_containers(home: &Path) -> Result<(), CommandError> {
    for home in homes(home).map_err(|error| CommandError::file("read", home, &error))? {
        let removed = remove_service_containers(&home).await;
        removed.map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    }
    Ok(())
}

/// Clusters with machines on other computers, as far as this home knows.
fn clusters_elsewhere(home: &Path) -> Vec<Name> {
    let contexts = Contexts::load(home).unwrap_or_default().contexts;
    let is_elsewhere = |endpoint: &Endpoint| !matches!(endpoint, Endpoint::Unix(_));
    let known = contexts.into_iter().filter(|(_, context)| {
        context.connections.iter().chain(&context.endpoints).any(is_elsewhere)
    });
    known.map(|(name, _)| name).collect()
}

fn work(home: &Path, layout: &InstallPaths) -> io::Result<CleanupPlan> {
    let is_there = |path: &PathBuf| path.symlink_metadata().is_ok();
    // Without machines, the folder has only Vagrant's own notes.
    let vagrant = home.join("vagrant");
    let is_unused = subdirectories(&vagrant)?.iter().all(|folder| folder.ends_with(VAGRANT_HOME));
    let owned = OWNED.iter().map(|name| home.join(name)).chain(is_unused.then_some(vagrant));
    let mut installed = Vec::new();
    if home == Path::new(&layout.home()) {
        installed.extend(install::traces(layout).into_iter().map(PathBuf::from));
        let command = PathBuf::from(layout.command());
        let is_ours = |target: PathBuf| target.starts_with(layout.library());
        installed.extend(fs::read_link(&command).is_ok_and(is_ours).then_some(command));
        installed.retain(is_there);
    }
    let remove = owned.filter(is_there).filter(|path| !installed.contains(path)).collect();
    Ok(CleanupPlan { stop: running(home)?, remove, installed })
}

/// Uninstalls raptor from this machine. All stores stay, because only the cluster knows which are redundant.
async fn uninstall(layout: &InstallPaths) -> Result<UninstallReport, CommandError> {
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", &install::uninstall_script(layout, &BTreeSet::new())]).stdin(Stdio::null());
    let output = shell.output().await?;
    UninstallReport::parse(&output.stdout).ok_or_else(|| {
        let why = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        CommandError::user(format!("uninstalling raptor was interrupted: {why}"))
            .with_hint("run `raptor clean` again")
    })
}

/// The volumes in the homes of the local machines.
fn local_volumes(home: &Path) -> Vec<String> {
    let machines = homes(home).unwrap_or_default().into_iter().skip(1);
    let volumes =
        machines.filter_map(|home| subdirectories(&Home::new(home).volumes_folder()).ok());
    volumes.flatten().map(|path| path.display().to_string()).collect()
}

/// This home, and those of the local machines (`machines/CLUSTER/NAME`).
fn homes(home: &Path) -> io::Result<Vec<PathBuf>> {
    let homes = Home::new(home).with_local_machines()?;
    Ok(homes.iter().map(|home| home.root().to_owned()).collect())
}

/// The homes whose agent answers or is about to be restarted.
fn running(home: &Path) -> io::Result<Vec<Home>> {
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
    use clap::Parser;

    use super::*;
    use crate::cli::arguments::Arguments;

    const KEEP: CleanArguments = CleanArguments { delete_recovery_keys: false };

    async fn run(globals: &GlobalOptions, arguments: CleanArguments) -> Result<(), CommandError> {
        run_below(globals, arguments, &InstallPaths::default()).await
    }

    async fn run_below(
        globals: &GlobalOptions,
        arguments: CleanArguments,
        layout: &InstallPaths,
    ) -> Result<(), CommandError> {
        super::run_below(globals, arguments, layout.clone())?.finish(globals).await.map(drop)
    }

    fn globals(home: &Path, option: &str) -> GlobalOptions {
        let home = home.display().to_string();
        let words = ["raptor", "--quiet", "--home", &home, option, "clean"];
        GlobalOptions::new(Arguments::parse_from(words).global).unwrap()
    }

    #[tokio::test]
    async fn clean_removes_all_raptor_files_from_an_existing_host() {
        let root = tempfile::tempdir().unwrap();
        let layout = InstallPaths::below(root.path().display().to_string());
        let home = PathBuf::from(layout.home());
        let log = PathBuf::from(layout.log());
        let program = PathBuf::from(layout.release("1"));
        for path in [&log, &program, &home.join("steps/a"), &home.join("known_hosts.lock")] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        fs::create_dir_all(root.path().join("usr/local/bin")).unwrap();
        std::os::unix::fs::symlink(layout.program(), layout.command()).unwrap();

        let other = tempfile::tempdir().unwrap();
        run_below(&globals(other.path(), "--yes"), KEEP, &layout).await.unwrap();
        assert!(program.exists(), "the command removed another home's program");
        run_below(&globals(&home, "--dry-run"), KEEP, &layout).await.unwrap();
        assert!(program.exists());
        run_below(&globals(&home, "--yes"), KEEP, &layout).await.unwrap();
        assert!(!home.exists() && !log.exists() && !program.exists());
        assert!(Path::new(&layout.command()).symlink_metadata().is_err());
    }

    #[tokio::test]
    async fn clean_deletes_only_raptor_files_from_the_home() {
        let home = tempfile::tempdir().unwrap();
        let machine = home.path().join("machines/default/web-1/agent");
        fs::create_dir_all(&machine).unwrap();
        // The socket of a killed agent: nothing answers there.
        drop(std::os::unix::net::UnixListener::bind(machine.join("agent.sock")).unwrap());
        fs::write(home.path().join("contexts.json"), "{}").unwrap();
        fs::write(home.path().join("diary.txt"), "mine").unwrap();

        run(&globals(home.path(), "--dry-run"), KEEP).await.unwrap();
        assert!(machine.exists());
        fs::create_dir_all(home.path().join("vagrant/.vagrant-home/boxes")).unwrap();
        let keys = home.path().join("recovery");
        fs::create_dir(&keys).unwrap();
        fs::write(keys.join("a.key"), "k").unwrap();
        run(&globals(home.path(), "--yes"), KEEP).await.unwrap();
        assert!(keys.join("a.key").exists(), "the recovery key was deleted");
        let delete = CleanArguments { delete_recovery_keys: true };
        run(&globals(home.path(), "--yes"), delete).await.unwrap();
        let left: Vec<_> = fs::read_dir(home.path()).unwrap().collect();
        assert_eq!(left.len(), 1);
        assert_eq!(fs::read_to_string(home.path().join("diary.txt")).unwrap(), "mine");
    }
}
