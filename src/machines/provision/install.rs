//! Shell text that installs raptor's program, starts the agent, rolls a failed run back, and uninstalls
//! raptor (what its modules installed stays). Pure.
//!
//! Releases are installed side by side, and the link `current` selects the active one. A running agent is
//! stopped as late as possible, and started again however the script ends.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use raptor_model::snapshot::StoreId;
use raptor_model::{Name, NodeId};
use raptor_sys::docker::HOME_LABEL;
use serde_json::Value;

use crate::config::Home;
use crate::provision::RaptorBinary;
use crate::provision::probe::HostFacts;
use crate::provision::script::{ProvisionStep, ScriptBuilder};
use crate::provision::service::{Service, all_service_files, remove_all_services};
use crate::ssh::InstallPaths;
use crate::ssh::shell::quote;

/// The name of a release: the version and the start of the program's SHA-256.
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

/// Shell text that makes an uploaded `release` the active one. It runs the program first, so a program that
/// cannot run here never becomes active.
pub fn switch(release: &str) -> String {
    let release = quote(release);
    format!(
        "title install\n\
         must \"$library/releases/\"{release}/raptor version\n\
         if [ \"$(readlink \"$library/current\")\" != releases/{release} ]; then\n\
           changed=yes; must link releases/{release} \"$library/current\"\n\
         fi\n\
         {LINK_COMMAND}"
    )
}

/// Shell text that links the command to the active release, unless the user has put a file there.
pub(super) const LINK_COMMAND: &str = "if [ -L \"$command\" ] || [ ! -e \"$command\" ]; then\n\
                                       must link \"$program\" \"$command\"\nfi";

/// Defines the shell function `flush`.
pub(super) const FLUSH: &str = include_str!("flush.sh");

/// Shell text that removes all releases except `keep`.
pub fn prune(keep: &[&str]) -> String {
    let patterns: Vec<String> = keep.iter().map(|release| quote(release)).collect();
    format!(
        "for old in \"$library\"/releases/*; do\n\
         case ${{old##*/}} in {}) ;; *) rm -rf \"$old\" ;; esac; done",
        patterns.join("|")
    )
}

/// Shell text that succeeds if the agent answers.
pub(super) const ANSWERS: &str = "\"$program\" --home \"$home\" agent status -o json \
                                  >\"$work/status\" 2>\"$work/out\" </dev/null 8>&-";

pub(super) const PLACE_SNAPSHOTS: &str = include_str!("place_snapshots.sh");

/// Key of the value with which a script reports why the agent does not start.
pub(super) const FAULT: &str = "fault";

pub(super) struct AgentSetup<'a> {
    pub(super) layout: &'a InstallPaths,
    pub(super) service: &'a Service,
    pub(super) program: &'a RaptorBinary,
    pub(super) probe: &'a HostFacts,
    /// True to take the machine from another cluster.
    pub(super) force: bool,
}

impl AgentSetup<'_> {
    fn release(&self) -> String {
        release_name(&self.program.version, &self.program.sha256)
    }

    pub(super) fn install(&self, composer: &mut ScriptBuilder, init: &Value) {
        composer.add(&switch(&self.release()));
        composer.add("title 'agent init'");
        let init = quote(&init.to_string());
        let command = format!(
            "printf %s {init} | \"$program\" --home \"$home\" agent init \
             >\"$work/init\" 2>\"$work/out\" 8>&-"
        );
        if self.force {
            composer.add(&self.without_the_agent(&command));
        } else {
            composer.add(&format!("{{ {command}; }} || fail \"$?\""));
        }
        composer.add("say value init \"$(tr -d '\\n' <\"$work/init\")\"");
    }

    pub(super) fn start(&self, composer: &mut ScriptBuilder, bootstrap: &Value, health: Duration) {
        let release = self.release();
        if self.probe.release.as_ref() != Some(&release) {
            composer.add("changed=yes");
        }
        let next_description = next_description(self.layout);
        composer.add(&format!("[ ! -e {next_description} ] || changed=yes"));
        let bootstrap = quote(&bootstrap.to_string());
        let force = if self.force { " --force" } else { "" };
        composer.add("title 'agent adopt'");
        composer.add(&self.without_the_agent(&format!(
            "printf %s {bootstrap} | \"$program\" --home \"$home\" agent adopt{force} \
             >\"$work/out\" 2>&1 8>&-"
        )));
        composer.add("title 'starting the agent'");
        for file in &self.service.files {
            // Without cron, nobody would read its file.
            if file.path.contains("/cron.d/") {
                composer.add("if [ -d \"$root/etc/cron.d\" ]; then");
                composer.write_file(&file.path, file.mode, &file.text);
                composer.add("fi");
                composer.add(&format!(
                    "if [ -n \"$changed\" ] && ! has cron && ! has crond; then note {}; fi",
                    quote(&nothing_starts_it(self.layout))
                ));
            } else {
                composer.write_file(&file.path, file.mode, &file.text);
            }
        }
        composer.add(PLACE_SNAPSHOTS);
        composer.add(&self.service.prepare);
        composer.add(&format!("if [ -n \"$changed\" ] || ! {ANSWERS}; then"));
        composer.add(&self.revive_at_the_end());
        composer.add(&self.service.start);
        composer.add("revive=\nfi");
        composer.add("title 'waiting for the agent'");
        let (health_s, Service { help, why, .. }) = (health.as_secs().max(1), self.service);
        composer.add(&format!(
            "end=$(($(date +%s) + {health_s}))\nuntil {ANSWERS}; do\n\
             if [ \"$(date +%s)\" -ge \"$end\" ]; then\n\
             {{ {why}; }} >\"$work/why\" 2>&1 8>&-\ncat \"$work/why\" >>\"$work/out\"\n\
             cat \"$work/why\" >>\"$log\"\n\
             say value {FAULT} \"$(sed -n 's/^.*error: //p' \"$work/why\" | tail -n 1)\"\n\
             fail 1\nfi\n{help}\n\
             sleep 0.03 2>/dev/null || sleep 1\ndone"
        ));
        composer.add("say value status \"$(tr -d '\\n' <\"$work/status\")\"");
        composer.add("[ -z \"$changed\" ] || say value restarted 1");
        let mut keep = vec![release.as_str()];
        keep.extend(self.probe.release.as_deref());
        composer.add(&prune(&keep));
        composer.flush();
    }

    /// Shell text for a command that needs a lock on the agent's home to change anything. It first runs
    /// beside the agent, and again after the agent was stopped if that fails.
    fn without_the_agent(&self, command: &str) -> String {
        let (revive, stop) = (self.revive_at_the_end(), &self.service.stop);
        format!("if ! {{ {command}; }}; then\n{revive}\n{stop}\n{command} || fail \"$?\"\nfi")
    }

    /// Shell text that makes the script restart the agent at its end, if one was running.
    fn revive_at_the_end(&self) -> String {
        match self.probe.agent {
            Some(_) => format!("revive={}", quote(&self.service.revive)),
            None => ":".to_owned(),
        }
    }
}

fn nothing_starts_it(layout: &InstallPaths) -> String {
    let boot = format!("{}/boot", layout.library());
    format!(
        "raptor does not start after a reboot, because there is no init system and \
         no cron; run {boot} at boot"
    )
}

/// The quoted path of the description that the agent reads at its next start.
pub(super) fn next_description(layout: &InstallPaths) -> String {
    quote(&Home::new(layout.home()).next_description_file().display().to_string())
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Checkpoint {
    /// The release that this run uploaded.
    pub release: Option<String>,
    /// Indices of the steps whose `apply` started.
    pub applied: Vec<usize>,
    pub installing: bool,
    pub starting: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rollback {
    pub undone: Vec<String>,
    pub left: Vec<Leftover>,
    /// The last lines of a log that was destroyed with its machine.
    pub log_end: Vec<String>,
}

impl Rollback {
    /// True if at most the work of modules is left, which no later command needs to find.
    pub(crate) fn is_raptor_gone(&self) -> bool {
        self.left.iter().all(|leftover| matches!(leftover, Leftover::ModuleStep { .. }))
    }
}

/// Something that a failed attempt to add a machine has left behind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leftover {
    /// The changes that a step of a provisioning module has made.
    ModuleStep { title: String },
    /// A part of raptor's installation, such as `the service`.
    Installation { part: &'static str },
    /// Whatever an interrupted script has changed.
    PartialChanges,
    /// The machine itself, which could not be destroyed because of `cause`.
    Machine { name: Name, cause: String },
    /// The machine's key in the cluster.
    MemberKey { node: NodeId },
    /// The machine's record in the document.
    Record { name: Name },
}

impl fmt::Display for Leftover {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ModuleStep { title } => write!(formatter, "step {title}"),
            Self::Installation { part } => formatter.write_str(part),
            Self::PartialChanges => formatter.write_str("partial changes on the machine"),
            Self::Machine { name, cause } => write!(
                formatter,
                "the machine may still exist ({cause}); `raptor destroy {name}` tries again"
            ),
            Self::MemberKey { node } => {
                write!(
                    formatter,
                    "its key in the cluster; `raptor evict {}` removes it",
                    node.short()
                )
            }
            Self::Record { name } => {
                write!(formatter, "its record; `raptor destroy {name}` removes it")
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

/// Returns the actions of a rollback, in order. The log stays, because it explains the failure.
pub(crate) fn rollback_script(
    probe: &HostFacts,
    reached: &Checkpoint,
    steps: &[ProvisionStep],
    service: &Service,
    layout: &InstallPaths,
) -> Vec<UndoAction> {
    let mut actions = Vec::new();
    if reached.starting && !probe.service_there {
        actions.push(UndoAction::installation("the service", service.remove.clone()));
    }
    for step in reached.applied.iter().rev().filter_map(|index| steps.get(*index)) {
        if let Some(text) = &step.undo {
            let subject = Leftover::ModuleStep { title: step.title() };
            actions.push(UndoAction { subject, script: text.clone() });
        }
    }

    let mut add = |part, script| actions.push(UndoAction::installation(part, script));
    if reached.installing && !probe.home_there {
        add("the agent's home", format!("rm -rf {}", quote(&layout.home())));
    } else if reached.installing && !probe.agent_folder_there {
        add("the agent's key", format!("rm -rf {}/agent", quote(&layout.home())));
    }
    if reached.installing && !probe.command_there {
        add("the command", format!("rm -f {}", quote(&layout.command())));
    }
    let library = quote(&layout.library());
    if reached.release.is_some() || reached.installing {
        if !probe.library_there {
            add("the program", format!("rm -rf {library}"));
            return actions;
        }
        let current = format!("{library}/current");
        match &probe.release {
            Some(before) if reached.release.as_ref().is_none_or(|new| new == before) => {}
            Some(before) => add(
                "the previous release",
                format!(
                    "ln -sfn {} {current}.new; mv -fT {current}.new {current}",
                    quote(&format!("releases/{before}"))
                ),
            ),
            None => add("the link to the release", format!("rm -f {current}")),
        }
    }
    if let Some(release) =
        reached.release.as_ref().filter(|new| probe.release.as_ref() != Some(*new))
    {
        add("the new release", format!("rm -rf {library}/releases/{}", quote(release)));
    }
    if reached.installing && probe.agent.is_some() {
        let is_replaced = reached.starting && reached.release.is_some();
        let text = if is_replaced {
            format!("changed=yes; {}", service.start.replace("must ", ""))
        } else {
            let answers = "\"$program\" --home \"$home\" agent status >/dev/null 2>&1 </dev/null";
            format!("{answers} || {}", service.revive)
        };
        let next_description = next_description(layout);
        add("the change to its agent", format!("rm -f {next_description}\n{text}"));
    }
    actions
}

/// Prefix of the lines in the output of [`uninstall_script`] that name what could not be removed.
const LEFT: &str = "@raptor left ";

/// Prefix of the lines that name what was kept on purpose.
const KEPT: &str = "@raptor kept ";

/// What provisioning and the agent create in the home.
const OF_THE_HOME: [&str; 9] = [
    "agent",
    "artefacts",
    "gateway",
    "health",
    "images",
    "programs",
    "services",
    "steps",
    "provision.lock",
];

/// A file of the module `headless`, which every machine gets by default.
const JOURNAL_LIMIT: &str = "/etc/systemd/journald.conf.d/raptor.conf";

/// Files of the agent's own SSH logins. They are removed if no person uses the home.
const OF_THE_AGENT: [&str; 3] = ["known_hosts", "known_hosts.lock", "ssh"];

/// All paths that raptor may create on a machine, except the command, which is only ours if it links to our
/// program.
pub fn traces(layout: &InstallPaths) -> Vec<String> {
    let mut traces = all_service_files(layout);
    let library = format!("{}/", layout.library());
    traces.retain(|path| !path.starts_with(&library));
    traces.extend([layout.library(), log_folder(layout), layout.path(JOURNAL_LIMIT)]);
    traces.extend([layout.path("/run/raptor"), layout.agent_access_rules()]);
    traces.extend(OF_THE_HOME.map(|name| format!("{}/{name}", layout.home())));
    traces
}

/// Shell text that stops the agent and removes [`traces`], the `redundant` stores, the command if it is ours,
/// and the home if it is then empty. It continues after errors. [`UninstallReport::parse`] reads its output.
pub fn uninstall_script(layout: &InstallPaths, redundant: &BTreeSet<StoreId>) -> String {
    let home = quote(&layout.home());
    let mut all: Vec<String> = traces(layout).iter().map(|path| quote(path)).collect();
    all.extend(
        redundant.iter().map(|store| quote(&format!("{}/snapshots/{store}", layout.home()))),
    );
    // Looking for Vagrant's machines creates this folder. Without machines it holds only a cache.
    let vagrant = quote(&format!("{}/vagrant", layout.home()));
    let known = OF_THE_AGENT.map(|name| format!("{home}/{name}"));
    format!(
        "set -u\n\
         PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\n\
         cd /\n\
         root={root}; home={home}\n\
         {functions}{FLUSH}\
         {{\n\
         {services}\
         {program} --home {home} agent protect --end\n\
         clean_engine {label}\n\
         remove_secrets\n\
         remove_pinned_mounts\n\
         case $(readlink {command}) in {library}/*) rm -f {command} ;; esac\n\
         [ -e {home}/contexts.json ] || rm -rf {known}\n\
         rm -rf {all}\n\
         [ \"$(ls -A {vagrant})\" != .vagrant-home ] || rm -rf {vagrant}\n\
         remove_empty_directories\n\
         rmdir {journal}\n\
         report_home\n\
         flush \"${{stores%/*}}\"\n\
         }} 3>&1 >/dev/null 2>&1 </dev/null\n\
         case $(readlink {command} 2>/dev/null) in {library}/*) printf '{LEFT}%s\\n' {command} ;; esac\n\
         for path in {all}; do\n\
         if [ -e \"$path\" ] || [ -L \"$path\" ]; then printf '{LEFT}%s\\n' \"$path\"; fi\n\
         done\n\
         echo '@raptor end'\n",
        root = quote(layout.root()),
        functions = include_str!("uninstall.sh"),
        services = remove_all_services(layout),
        program = quote(&layout.program()),
        label = quote(&format!("label={HOME_LABEL}={}", layout.home())),
        command = quote(&layout.command()),
        library = quote(&layout.library()),
        known = known.join(" "),
        journal = quote(&layout.path("/etc/systemd/journald.conf.d")),
        all = all.join(" "),
    )
}

/// What is still on a machine after [`uninstall_script`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UninstallReport {
    /// The paths that could not be removed.
    pub left: Vec<String>,
    /// What stays on purpose: absolute paths, and descriptions such as `the Docker volume shop_db`.
    pub kept: Vec<String>,
}

impl UninstallReport {
    /// Reads the script's output. Returns `None` if it is incomplete.
    pub fn parse(output: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(output);
        let mut report = Self::default();
        for line in text.lines() {
            if let Some(path) = line.strip_prefix(LEFT) {
                report.left.push(path.to_owned());
            } else if let Some(item) = line.strip_prefix(KEPT) {
                report.kept.push(item.to_owned());
            } else if line == "@raptor end" {
                return Some(report);
            }
        }
        None
    }

    /// Tells the operator what was kept, with one line for each item.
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

fn log_folder(layout: &InstallPaths) -> String {
    let log = layout.log();
    log.rsplit_once('/').map_or(log.clone(), |(folder, _)| folder.to_owned())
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

    fn uninstall(layout: &InstallPaths, redundant: &BTreeSet<StoreId>) -> UninstallReport {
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
        for path in traces(&layout) {
            write(if path.contains(".lock") || path.contains("/etc/") {
                path
            } else {
                format!("{path}/some/file")
            });
        }
        write(format!("{}/boot", layout.library()));
        write(format!("{}/known_hosts.lock", layout.home()));
        fs::create_dir_all(root.join("usr/local/bin")).unwrap();
        symlink(layout.program(), layout.command()).unwrap();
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
        fs::remove_file(layout.command()).unwrap();
        write(layout.command());
        for name in ["contexts.json", "known_hosts", "recovery/a.key"] {
            write(format!("{}/{name}", layout.home()));
        }
        assert_eq!(run(&layout), Vec::<String>::new());
        assert!(Path::new(&layout.command()).exists());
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
        let stores = layout.path("/docker/raptor-snapshots");
        let redundant = StoreId { app: "shop".to_owned(), owner: key(1).node_id() };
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
        let answer = b"hello\n@raptor left /usr/local/lib/raptor\n@raptor end\n";
        assert_eq!(UninstallReport::parse(answer).unwrap().left, ["/usr/local/lib/raptor"]);
        assert_eq!(UninstallReport::parse(b"@raptor left /a\n"), None);
    }
}
