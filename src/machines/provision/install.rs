//! Generates the shell code that installs the raptor binary, starts the agent, rolls back a failed
//! run, and uninstalls raptor. This module does no I/O.
//!
//! Releases are installed side by side, and the symlink `current` selects the active one. A running
//! agent is stopped as late as possible, and is started again however the script exits.
//! Uninstalling keeps what provisioning modules have installed.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use raptor_model::snapshot::RepositoryId;
use raptor_model::{Name, NodeId};
use raptor_sys::docker::HOME_LABEL;
use serde_json::Value;

use crate::config::Home;
use crate::provision::RaptorBinary;
use crate::provision::probe::HostFacts;
use crate::provision::script::{ProvisionStep, ScriptBuilder};
use crate::provision::service::{Service, all_service_files, remove_services_script};
use crate::ssh::InstallPaths;
use crate::ssh::shell::quote;

/// Returns the directory name of an installed release, such as `0.1.0-01234567`: the version, and
/// the first eight digits of the binary's SHA-256.
pub fn release_name(version: &str, sha256: &str) -> String {
    let version: String = version
        .chars()
        .map(|character| {
            if character.is_ascii_alphanumeric() || ".-+".contains(character) {
                character
            } else {
                '_'
            }
        })
        .collect();
    format!("{version}-{}", sha256.chars().take(8).collect::<String>())
}

/// Returns shell code that makes an uploaded `release` the active one. It runs the binary first, so
/// that a binary that cannot run on the machine never becomes active.
pub(crate) fn activate_release_script(release: &str) -> String {
    let release = quote(release);
    format!(
        "title install\n\
         must \"$library/releases/\"{release}/raptor version\n\
         if [ \"$(readlink \"$library/current\")\" != releases/{release} ]; then\n\
           changed=yes; must link releases/{release} \"$library/current\"\n\
         fi\n\
         {LINK_COMMAND_SCRIPT}"
    )
}

/// Shell code that links the `raptor` command to the active release, unless the user has put a file
/// there.
pub(super) const LINK_COMMAND_SCRIPT: &str = include_str!("link_command.sh");

/// Returns shell code that removes the symlink `path`, if it leads to a release of raptor.
fn unlink_command_script(layout: &InstallPaths, path: &str) -> String {
    let library = quote(&layout.install_directory());
    let path = quote(path);
    format!("case $(readlink {path}) in {library}/*) rm -f {path} ;; esac\n")
}

/// Shell code that defines the function `flush`, which writes cached changes to disk.
pub(super) const FLUSH_SHELL_FUNCTION: &str = include_str!("flush.sh");

/// Returns shell code that removes all installed releases except those in `keep`.
pub(crate) fn prune_releases_script(keep: &[&str]) -> String {
    let patterns: Vec<String> = keep.iter().map(|release| quote(release)).collect();
    format!(
        "for old in \"$library\"/releases/*; do\n\
         case ${{old##*/}} in {}) ;; *) rm -rf \"$old\" ;; esac; done",
        patterns.join("|")
    )
}

/// A shell command that succeeds if the agent responds.
pub(super) const AGENT_CHECK_COMMAND: &str = "\"$binary\" --home \"$home\" agent status -o json \
                                  >\"$work/status\" 2>\"$work/out\" </dev/null 8>&-";

/// Shell code that puts the snapshots on Docker's disk if that disk is much larger and there are no
/// snapshots yet.
pub(super) const PLACE_SNAPSHOTS_SCRIPT: &str = include_str!("place_snapshots.sh");

/// The key under which a script reports why the agent does not start.
pub(super) const STARTUP_ERROR_KEY: &str = "fault";

/// The data needed to generate the scripts that install and start the agent on one machine.
pub(super) struct AgentSetup<'a> {
    pub(super) layout: &'a InstallPaths,
    pub(super) service: &'a Service,
    pub(super) binary: &'a RaptorBinary,
    pub(super) facts: &'a HostFacts,
    /// Whether to take the machine even if it belongs to another cluster.
    pub(super) force: bool,
}

impl AgentSetup<'_> {
    fn release(&self) -> String {
        release_name(&self.binary.version, &self.binary.sha256)
    }

    /// Adds the commands that activate the release and run `raptor agent init` with the input
    /// `init`. The script reports the output as the value `init`.
    pub(super) fn add_install_commands(&self, builder: &mut ScriptBuilder, init: &Value) {
        builder.add(&activate_release_script(&self.release()));
        builder.add("title 'agent init'");

        let init = quote(&init.to_string());
        let command = format!(
            "printf %s {init} | \"$binary\" --home \"$home\" agent init \
             >\"$work/init\" 2>\"$work/out\" 8>&-"
        );
        if self.force {
            builder.add(&self.stopping_agent_if_needed(&command));
        } else {
            builder.add(&format!("{{ {command}; }} || fail \"$?\""));
        }

        builder.add("say value init \"$(tr -d '\\n' <\"$work/init\")\"");
    }

    /// Adds the commands that store the cluster's `bootstrap` data, install and start the service,
    /// and wait until the agent responds. A healthy agent is restarted only if something has
    /// changed.
    pub(super) fn add_start_commands(
        &self,
        builder: &mut ScriptBuilder,
        bootstrap: &Value,
        health_timeout: Duration,
    ) {
        let release = self.release();
        if self.facts.release.as_ref() != Some(&release) {
            builder.add("changed=yes");
        }
        let next_description_path = next_description_path(self.layout);
        builder.add(&format!("[ ! -e {next_description_path} ] || changed=yes"));

        let bootstrap = quote(&bootstrap.to_string());
        let force = if self.force { " --force" } else { "" };
        builder.add("title 'agent adopt'");
        builder.add(&self.stopping_agent_if_needed(&format!(
            "printf %s {bootstrap} | \"$binary\" --home \"$home\" agent adopt{force} \
             >\"$work/out\" 2>&1 8>&-"
        )));

        builder.add("title 'starting the agent'");
        for file in &self.service.files {
            // Skip the cron entry on a machine without a cron directory, where nothing would read
            // it.
            if file.path.contains("/cron.d/") {
                builder.add("if [ -d \"$root/etc/cron.d\" ]; then");
                builder.add_write_file(&file.path, file.mode, &file.text);
                builder.add("fi");
                builder.add(&format!(
                    "if [ -n \"$changed\" ] && ! has cron && ! has crond; then note {}; fi",
                    quote(&no_autostart_note(self.layout))
                ));
            } else {
                builder.add_write_file(&file.path, file.mode, &file.text);
            }
        }

        builder.add(PLACE_SNAPSHOTS_SCRIPT);
        builder.add(&self.service.prepare);
        builder.add(&format!("if [ -n \"$changed\" ] || ! {AGENT_CHECK_COMMAND}; then"));
        builder.add(&self.restart_agent_on_exit());
        builder.add(&self.service.start);
        builder.add("revive=\nfi");

        builder.add("title 'waiting for the agent'");
        let health_s = health_timeout.as_secs().max(1);
        let Service { while_waiting, diagnose, .. } = self.service;
        builder.add(&format!(
            "end=$(($(date +%s) + {health_s}))\nuntil {AGENT_CHECK_COMMAND}; do\n\
             if [ \"$(date +%s)\" -ge \"$end\" ]; then\n\
             {{ {diagnose}; }} >\"$work/why\" 2>&1 8>&-\ncat \"$work/why\" >>\"$work/out\"\n\
             cat \"$work/why\" >>\"$log\"\n\
             say value {STARTUP_ERROR_KEY} \"$(sed -n 's/^.*error: //p' \"$work/why\" | tail -n 1)\"\n\
             fail 1\nfi\n{while_waiting}\n\
             sleep 0.03 2>/dev/null || sleep 1\ndone"
        ));
        builder.add("say value status \"$(tr -d '\\n' <\"$work/status\")\"");
        builder.add("[ -z \"$changed\" ] || say value restarted 1");

        let mut keep = vec![release.as_str()];
        if let Some(previous) = &self.facts.release {
            keep.push(previous);
        }
        builder.add(&prune_releases_script(&keep));
        builder.add_flush();
    }

    /// Returns shell code for a `command` that may need the lock on the agent's home directory. The
    /// command is first tried while the agent runs. If that fails, the agent is stopped and the
    /// command is repeated.
    fn stopping_agent_if_needed(&self, command: &str) -> String {
        let (revive, stop) = (self.restart_agent_on_exit(), &self.service.stop);
        format!("if ! {{ {command}; }}; then\n{revive}\n{stop}\n{command} || fail \"$?\"\nfi")
    }

    /// Returns shell code that makes the script start the agent again when it exits, if an agent
    /// was running before.
    fn restart_agent_on_exit(&self) -> String {
        match self.facts.agent {
            Some(_) => format!("revive={}", quote(&self.service.revive)),
            None => ":".to_owned(),
        }
    }
}

/// Returns the warning for a machine on which nothing starts the agent after a reboot.
fn no_autostart_note(layout: &InstallPaths) -> String {
    let boot = format!("{}/boot", layout.install_directory());
    format!(
        "raptor will not start after a reboot, because there is no init system and no cron; run {boot} at boot"
    )
}

/// Returns the shell-quoted path of the machine description that the agent applies at its next
/// start.
pub(super) fn next_description_path(layout: &InstallPaths) -> String {
    quote(&Home::new(layout.home()).next_description_file().display().to_string())
}

/// How far a provisioning run has got, which determines what a rollback must undo.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Checkpoint {
    /// The release that this run uploaded.
    pub release: Option<String>,
    /// The indices of the module steps whose `apply` script was started.
    pub applied: Vec<usize>,
    /// Whether the run has begun to apply modules or to install the agent.
    pub installing: bool,
    /// Whether the run has begun to install and start the service.
    pub starting: bool,
}

/// The result of rolling back a machine whose setup has failed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rollback {
    /// What was undone, as phrases for the user, such as `the service`.
    pub undone: Vec<String>,
    /// What could not be undone, and so remains.
    pub left: Vec<Leftover>,
    /// The last lines of a log that was destroyed with its machine.
    pub log_end: Vec<String>,
}

impl Rollback {
    /// Returns whether the rollback has removed everything of raptor. Changes by provisioning
    /// modules may remain, because no later command needs to clean them up.
    pub(crate) fn is_raptor_gone(&self) -> bool {
        self.left.iter().all(|leftover| matches!(leftover, Leftover::ModuleStep { .. }))
    }
}

/// Something that a failed attempt to add a machine has left behind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leftover {
    /// The changes that a step of a provisioning module has made.
    ModuleStep {
        /// The step as `module/name`.
        title: String,
    },
    /// A part of raptor's installation.
    Installation {
        /// The part as a phrase for the user, such as `the service`.
        part: &'static str,
    },
    /// Whatever an interrupted script has changed.
    PartialChanges,
    /// The machine itself, which could not be destroyed.
    Machine {
        /// The name with which `raptor destroy` can try again.
        name: Name,
        /// The driver's error message.
        cause: String,
    },
    /// The machine's key, which is still a member of the cluster.
    MemberKey {
        /// The member to evict.
        node: NodeId,
    },
    /// The machine's record in the document.
    Record {
        /// The name with which `raptor destroy` can remove the record.
        name: Name,
    },
}

impl fmt::Display for Leftover {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ModuleStep { title } => write!(formatter, "step {title}"),
            Self::Installation { part } => formatter.write_str(part),
            Self::PartialChanges => formatter.write_str("partial changes on the machine"),
            Self::Machine { name, cause } => write!(
                formatter,
                "the machine may still exist ({cause}); run `raptor destroy {name}` to try again"
            ),
            Self::MemberKey { node } => {
                write!(
                    formatter,
                    "its key in the cluster; run `raptor evict {}` to remove it",
                    node.short()
                )
            }
            Self::Record { name } => {
                write!(formatter, "its record; run `raptor destroy {name}` to remove it")
            }
        }
    }
}

/// One action of a rollback.
#[derive(Debug)]
pub(crate) struct UndoAction {
    /// What remains if the action fails.
    pub(crate) subject: Leftover,
    /// The shell commands.
    pub(crate) script: String,
}

impl UndoAction {
    fn installation(part: &'static str, script: String) -> Self {
        Self { subject: Leftover::Installation { part }, script }
    }
}

/// Returns the actions that undo a provisioning run up to `checkpoint`, in order. The provisioning
/// log is kept, because it explains the failure.
pub(crate) fn rollback_actions(
    facts: &HostFacts,
    checkpoint: &Checkpoint,
    steps: &[ProvisionStep],
    service: &Service,
    layout: &InstallPaths,
) -> Vec<UndoAction> {
    let mut actions = Vec::new();
    if checkpoint.starting && !facts.has_service {
        actions.push(UndoAction::installation("the service", service.remove.clone()));
    }
    for step in checkpoint.applied.iter().rev().filter_map(|index| steps.get(*index)) {
        if let Some(text) = &step.undo {
            let subject = Leftover::ModuleStep { title: step.title() };
            actions.push(UndoAction { subject, script: text.clone() });
        }
    }

    let mut add = |part, script| actions.push(UndoAction::installation(part, script));
    if checkpoint.installing && !facts.has_home {
        add("the agent's home", format!("rm -rf {}", quote(&layout.home())));
    } else if checkpoint.installing && !facts.has_agent_directory {
        add("the agent's key", format!("rm -rf {}/agent", quote(&layout.home())));
    }
    if checkpoint.installing && !facts.has_command {
        add("the command", format!("rm -f {}", quote(&layout.command_symlink())));
    }

    // Without an active release, the link for sudo would dangle.
    let unlink = unlink_command_script(layout, &layout.sudo_command_symlink());
    let library = quote(&layout.install_directory());
    if checkpoint.release.is_some() || checkpoint.installing {
        if !facts.has_library {
            add("the binary", format!("{unlink}rm -rf {library}"));
            return actions;
        }
        let current = format!("{library}/current");
        match &facts.release {
            Some(before) if checkpoint.release.as_ref().is_none_or(|new| new == before) => {}
            Some(before) => add(
                "the previous release",
                format!(
                    "ln -sfn {} {current}.new; mv -fT {current}.new {current}",
                    quote(&format!("releases/{before}"))
                ),
            ),
            None => add("the link to the release", format!("{unlink}rm -f {current}")),
        }
    }

    if let Some(release) =
        checkpoint.release.as_ref().filter(|new| facts.release.as_ref() != Some(*new))
    {
        add("the new release", format!("rm -rf {library}/releases/{}", quote(release)));
    }
    if checkpoint.installing && facts.agent.is_some() {
        let is_replaced = checkpoint.starting && checkpoint.release.is_some();
        let text = if is_replaced {
            format!("changed=yes; {}", service.start.replace("must ", ""))
        } else {
            let responds = "\"$binary\" --home \"$home\" agent status >/dev/null 2>&1 </dev/null";
            format!("{responds} || {}", service.revive)
        };
        let next_description_path = next_description_path(layout);
        add("the change to its agent", format!("rm -f {next_description_path}\n{text}"));
    }
    actions
}

/// The prefix of the lines in the output of [`uninstall_script`] that name what could not be
/// removed.
const LEFT_PREFIX: &str = "@raptor left ";

/// The prefix of the lines in the output of [`uninstall_script`] that name what was kept on
/// purpose.
const KEPT_PREFIX: &str = "@raptor kept ";

/// The entries that provisioning and the agent create in raptor's home directory.
const HOME_ENTRIES: [&str; 9] = [
    "agent",
    "artefacts",
    "gateway",
    "health",
    "images",
    "binaries",
    "services",
    "steps",
    "provision.lock",
];

/// The journald configuration of the module `headless`, which every machine gets by default.
const JOURNAL_LIMIT: &str = "/etc/systemd/journald.conf.d/raptor.conf";

/// The entries of the home directory that the agent uses for its own SSH logins. Uninstalling
/// removes them only if no user runs raptor with the same home directory.
const AGENT_SSH_ENTRIES: [&str; 3] = ["known_hosts", "known_hosts.lock", "ssh"];

/// Returns all paths that raptor may create on a machine. The `raptor` command is left out, because
/// it belongs to the installation only if it links to the installed binary.
pub fn installed_paths(layout: &InstallPaths) -> Vec<String> {
    let mut traces = all_service_files(layout);
    let library = format!("{}/", layout.install_directory());
    traces.retain(|path| !path.starts_with(&library));
    traces.extend([
        layout.install_directory(),
        log_directory(layout),
        layout.under_root(JOURNAL_LIMIT),
    ]);
    traces.extend([layout.under_root("/run/raptor"), layout.sudoers_file()]);
    traces.extend(HOME_ENTRIES.map(|name| format!("{}/{name}", layout.home())));
    traces
}

/// Returns a script that stops the agent and removes raptor. It continues after errors, and
/// [`UninstallReport::parse`] reads its output.
///
/// The script removes [`installed_paths`], the `redundant` snapshot repositories, the `raptor`
/// command if it links to the installed binary, and the home directory if that is then empty.
pub fn uninstall_script(layout: &InstallPaths, redundant: &BTreeSet<RepositoryId>) -> String {
    let home = quote(&layout.home());
    let mut all: Vec<String> = installed_paths(layout).iter().map(|path| quote(path)).collect();
    all.extend(
        redundant
            .iter()
            .map(|repository| quote(&format!("{}/snapshots/{repository}", layout.home()))),
    );
    // Looking for Vagrant's machines creates this directory. Without machines it holds only a
    // cache.
    let vagrant = quote(&format!("{}/vagrant", layout.home()));
    let known = AGENT_SSH_ENTRIES.map(|name| format!("{home}/{name}"));

    format!(
        "set -u\n\
         PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\n\
         cd /\n\
         root={root}; home={home}\n\
         {functions}{FLUSH_SHELL_FUNCTION}\
         {{\n\
         {services}\
         {binary} --home {home} agent protect --end\n\
         clean_engine {label}\n\
         remove_secrets\n\
         remove_task_accounts {home}\n\
         remove_pinned_mounts\n\
         {unlink_command}{unlink_sudo_command}\
         [ -e {home}/contexts.json ] || rm -rf {known}\n\
         rm -rf {all}\n\
         [ \"$(ls -A {vagrant})\" != .vagrant-home ] || rm -rf {vagrant}\n\
         remove_empty_directories\n\
         rmdir {journal}\n\
         report_home\n\
         flush \"${{stores%/*}}\"\n\
         }} 3>&1 >/dev/null 2>&1 </dev/null\n\
         for path in {command} {sudo_command}; do\n\
         case $(readlink \"$path\" 2>/dev/null) in {library}/*) printf '{LEFT_PREFIX}%s\\n' \"$path\" ;; esac\n\
         done\n\
         for path in {all}; do\n\
         if [ -e \"$path\" ] || [ -L \"$path\" ]; then printf '{LEFT_PREFIX}%s\\n' \"$path\"; fi\n\
         done\n\
         echo '@raptor end'\n",
        root = quote(layout.root()),
        functions = concat!(include_str!("uninstall.sh"), include_str!("task_accounts.sh")),
        services = remove_services_script(layout),
        binary = quote(&layout.active_binary()),
        label = quote(&format!("label={HOME_LABEL}={}", layout.home())),
        command = quote(&layout.command_symlink()),
        sudo_command = quote(&layout.sudo_command_symlink()),
        unlink_command = unlink_command_script(layout, &layout.command_symlink()),
        unlink_sudo_command = unlink_command_script(layout, &layout.sudo_command_symlink()),
        library = quote(&layout.install_directory()),
        known = known.join(" "),
        journal = quote(&layout.under_root("/etc/systemd/journald.conf.d")),
        all = all.join(" "),
    )
}

/// What is still on a machine after raptor was uninstalled.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UninstallReport {
    /// The paths that could not be removed.
    pub left: Vec<String>,
    /// What stays on purpose: absolute paths, and descriptions such as `the Docker volume shop_db`.
    pub kept: Vec<String>,
}

impl UninstallReport {
    /// Parses the output of the uninstall script. Returns `None` if the script did not finish.
    pub fn parse(output: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(output);
        let mut report = Self::default();
        for line in text.lines() {
            if let Some(path) = line.strip_prefix(LEFT_PREFIX) {
                report.left.push(path.to_owned());
            } else if let Some(item) = line.strip_prefix(KEPT_PREFIX) {
                report.kept.push(item.to_owned());
            } else if line == "@raptor end" {
                return Some(report);
            }
        }
        None
    }

    /// Returns messages that tell the user what was kept: one for each item, and a final warning.
    /// The list is empty if nothing was kept.
    pub fn notes(&self) -> Vec<String> {
        let mut notes: Vec<String> = self.kept.iter().map(|item| format!("kept {item}")).collect();
        if !notes.is_empty() {
            notes.push(
                "this data may exist nowhere else; save or delete it before you give the machine away".to_owned(),
            );
        }
        notes
    }
}

fn log_directory(layout: &InstallPaths) -> String {
    let log = layout.provisioning_log();
    log.rsplit_once('/').map_or(log.clone(), |(directory, _)| directory.to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::Path;
    use std::process::Command;

    use raptor_model::identity::testing::key;

    use super::*;

    fn write(path: impl AsRef<Path>) {
        fs::create_dir_all(path.as_ref().parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }

    fn uninstall(layout: &InstallPaths, redundant: &BTreeSet<RepositoryId>) -> UninstallReport {
        let script = uninstall_script(layout, redundant);
        let output = Command::new("sh").arg("-c").arg(script).output().unwrap();
        UninstallReport::parse(&output.stdout).unwrap()
    }

    fn run(layout: &InstallPaths) -> Vec<String> {
        uninstall(layout, &BTreeSet::new()).left
    }

    fn files(root: &Path) -> Vec<String> {
        let output = Command::new("find").arg(root).args(["!", "-type", "d"]).output().unwrap();
        String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
    }

    fn installed(root: &Path) -> InstallPaths {
        let layout = InstallPaths::below(root.display().to_string());
        for path in installed_paths(&layout) {
            write(if path.contains(".lock") || path.contains("/etc/") {
                path
            } else {
                format!("{path}/some/file")
            });
        }
        write(format!("{}/boot", layout.install_directory()));
        write(format!("{}/known_hosts.lock", layout.home()));
        fs::create_dir_all(root.join("usr/local/bin")).unwrap();
        fs::create_dir_all(root.join("usr/sbin")).unwrap();
        symlink(layout.active_binary(), layout.command_symlink()).unwrap();
        symlink(layout.active_binary(), layout.sudo_command_symlink()).unwrap();
        layout
    }

    #[test]
    fn uninstall_removes_all_files_of_raptor() {
        let root = tempfile::tempdir().unwrap();
        let layout = installed(root.path());
        write(root.path().join("etc/cron.d/mine"));
        write(format!("{}/vagrant/.vagrant-home/boxes/debian", layout.home()));
        assert_eq!(run(&layout), Vec::<String>::new());
        assert_eq!(files(root.path()), [root.path().join("etc/cron.d/mine").display().to_string()]);
        assert!(!Path::new(&layout.home()).exists());
        assert_eq!(run(&layout), Vec::<String>::new(), "again");
    }

    #[test]
    fn uninstall_keeps_files_of_the_user() {
        let root = tempfile::tempdir().unwrap();
        let layout = installed(root.path());
        fs::remove_file(layout.command_symlink()).unwrap();
        write(layout.command_symlink());
        for name in ["contexts.json", "known_hosts", "recovery/a.key"] {
            write(format!("{}/{name}", layout.home()));
        }
        assert_eq!(run(&layout), Vec::<String>::new());
        assert!(Path::new(&layout.command_symlink()).exists());
        for name in ["contexts.json", "known_hosts", "recovery/a.key"] {
            assert!(Path::new(&layout.home()).join(name).exists(), "{name}");
        }
    }

    #[test]
    fn uninstall_deletes_secrets_and_redundant_stores_and_names_the_rest() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let layout = installed(&root);
        let home = layout.home();
        let stores = layout.under_root("/docker/raptor-snapshots");
        let redundant = RepositoryId { app: "shop".into(), owner: key(1).node_id() };
        write(format!("{stores}/{redundant}/password"));
        symlink(&stores, format!("{home}/snapshots")).unwrap();
        write(root.join("dev/raptor-secrets-1/token"));
        symlink(root.join("dev/raptor-secrets-1"), format!("{home}/services/memory")).unwrap();
        let kept = [
            format!("{home}/recovery/a.key"),
            format!("{stores}/last"),
            format!("{home}/volumes/db"),
        ];
        for path in &kept {
            write(path);
        }

        let report = uninstall(&layout, &BTreeSet::from([redundant]));

        assert_eq!(report.kept, kept);
        assert_eq!(files(&root).len(), kept.len() + 1, "only the link to the stores stays as well");
    }

    #[test]
    fn uninstall_reports_files_that_could_not_be_removed() {
        let output = b"hello\n@raptor left /usr/local/lib/raptor\n@raptor end\n";
        assert_eq!(UninstallReport::parse(output).unwrap().left, ["/usr/local/lib/raptor"]);
        assert_eq!(UninstallReport::parse(b"@raptor left /a\n"), None);
    }
}
