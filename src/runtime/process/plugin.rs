//! Runtime plug-ins: executables that wrap the commands of a process task
//! (`docs/guides/runtime-plugins.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use raptor_model::service::MountSource;
use raptor_model::{Name, TaskSpec};
use raptor_sys::files::OWN_BINARY;
use rustix::fs::{Mode, OFlags};

use crate::process::directory::{TaskDirectory, is_copied, mount_source};

const PREFIX: &str = "raptor-runtime-";
const PROTOCOL: &str = "1";

/// The environment variables, besides `LD_*`, that control which code a shell script or a binary
/// loads.
const LOADER_VARIABLES: [&str; 4] = ["PATH", "BASH_ENV", "GCONV_PATH", "LOCPATH"];

/// The maximum number of plug-ins. It is limited because their names are part of every report of
/// the member.
const PLUGINS_MAX: usize = 32;

/// The kind of command that a plug-in is asked to run, which is passed as its first argument.
#[derive(Debug, Clone, Copy)]
pub(super) enum PluginAction {
    /// The plug-in starts the service's main command.
    Run,
    /// The plug-in runs an extra command in the task: a health check, a lifecycle hook or
    /// `service exec`.
    Exec,
}

pub(super) fn directory(home: &Path) -> PathBuf {
    home.join("runtimes")
}

/// Returns the names of the usable runtime plug-ins that are installed in the member's home
/// directory `home`.
pub fn enabled_plugins(home: &Path) -> BTreeSet<Name> {
    let entries = fs::read_dir(directory(home)).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.strip_prefix(PREFIX)?.parse().ok())
        .filter(|name| find(home, name).is_ok())
        .take(PLUGINS_MAX)
        .collect()
}

fn find(home: &Path, name: &Name) -> io::Result<PathBuf> {
    let path = directory(home).join(format!("{PREFIX}{name}"));
    let is_usable = fs::metadata(&path).is_ok_and(|file| {
        let mode = file.permissions().mode();
        file.is_file() && mode & 0o100 != 0 && mode & 0o002 == 0
    });

    if !is_usable {
        return Err(io::Error::other(format!(
            "{} is missing, is not executable, or is writable by everybody",
            path.display()
        )));
    }
    Ok(path)
}

/// Returns the command line that runs `argv` through the plug-in `name`, and adapts the task's
/// `environment`.
pub(super) fn wrap_command_line(
    directory: &TaskDirectory,
    spec: &TaskSpec,
    name: &Name,
    action: PluginAction,
    argv: Vec<String>,
    environment: &mut BTreeMap<String, String>,
) -> io::Result<Vec<String>> {
    let action = match action {
        PluginAction::Run => "run",
        PluginAction::Exec => "exec",
    };
    let mut wrapped =
        vec![find(directory.member_home(), name)?.display().to_string(), action.to_owned()];

    // With `PATH: node_modules/.bin`, the task could plant a binary that the plug-in runs outside
    // its sandbox.
    let loader_settings: Vec<String> = environment
        .extract_if(.., |key, _| key.starts_with("LD_") || LOADER_VARIABLES.contains(&key.as_str()))
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    if !loader_settings.is_empty() && !argv.is_empty() {
        wrapped.push("env".to_owned());
        wrapped.extend(loader_settings);
    }
    wrapped.extend(argv);

    environment.insert("RAPTOR_RUNTIME_PROTOCOL".to_owned(), PROTOCOL.to_owned());
    environment.insert("RAPTOR_MOUNTS".to_owned(), mount_list(directory, spec)?);
    Ok(wrapped)
}

/// Replaces [`OWN_BINARY`] at the start of `argv` by the path of an inherited descriptor, which the
/// caller must keep open.
///
/// `raptor cp` runs raptor's own binary inside a task, but once the plug-in has started,
/// [`OWN_BINARY`] refers to another binary.
pub(super) fn pass_own_binary(argv: &mut [String]) -> io::Result<Option<OwnedFd>> {
    let Some(program) = argv.first_mut().filter(|program| *program == OWN_BINARY) else {
        return Ok(None);
    };
    let binary = rustix::fs::open(OWN_BINARY, OFlags::RDONLY, Mode::empty())?;
    *program = format!("/proc/self/fd/{}", binary.as_raw_fd());
    Ok(Some(binary))
}

/// Fails if the mount source passes through a symlink, which another task could have planted to
/// redirect this mount.
fn reject_links(source: &Path, home: &Path) -> io::Result<()> {
    let mut parts = source
        .ancestors()
        .take_while(|part| part.parent() != Some(home) && !home.starts_with(part));
    match parts.find(|part| part.is_symlink()) {
        Some(link) => Err(io::Error::other(format!(
            "{} is a symbolic link; mount its target instead",
            link.display()
        ))),
        None => Ok(()),
    }
}

/// Returns the value of `RAPTOR_MOUNTS`: one line of `ro PATH` or `rw PATH` for each path that the
/// task needs.
fn mount_list(directory: &TaskDirectory, spec: &TaskSpec) -> io::Result<String> {
    // The links in the working directory lead to the same paths, but the task can replace those
    // links.
    let volumes = directory.member_home().join("volumes");
    let mut mounts = String::new();
    for mount in spec.service.mounts.iter().filter(|mount| !is_copied(spec, mount)) {
        let Some(source) = mount_source(&volumes, spec, mount).map_err(io::Error::other)? else {
            continue;
        };
        if mount.volume().is_none() {
            reject_links(&source, directory.member_home())?;
        }
        let source = source.display().to_string();
        if source.contains('\n') {
            return Err(io::Error::other(format!("the path {source:?} contains a line break")));
        }

        let is_shared_copy = matches!(mount.source, MountSource::Project { is_written: false, .. });
        let mode = if mount.read_only || is_shared_copy { "ro" } else { "rw" };
        let _ = writeln!(mounts, "{mode} {source}");
    }
    if let Some(secrets) = &spec.secrets {
        let _ = writeln!(mounts, "ro {}", secrets.display());
    }

    Ok(mounts)
}
