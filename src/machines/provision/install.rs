//! Shell text that installs raptor's program, starts the agent, and rolls a failed run back. Pure.
//!
//! Releases are installed side by side, and the link `current` selects the active one. A running agent is
//! stopped as late as possible, and started again however the script ends.

use std::time::Duration;

use serde_json::Value;

use crate::config::Home;
use crate::provision::RaptorBinary;
use crate::provision::probe::HostFacts;
use crate::provision::script::ScriptBuilder;
use crate::provision::service::Service;
use crate::provision::steps::ProvisionStep;
use crate::ssh::InstallPaths;
use crate::ssh::quote::quote;

/// The name of a release: the version and the start of the program's SHA-256.
pub(crate) fn release_name(version: &str, sha256: &str) -> String {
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
         if [ -L \"$command\" ] || [ ! -e \"$command\" ]; then\n\
           must link \"$program\" \"$command\"\n\
         fi"
    )
}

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

    /// Adds the program and the machine's identity.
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

    /// Adds the membership, the service and the health check.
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
        let mut keep = vec![release.as_str()];
        keep.extend(self.probe.release.as_deref());
        composer.add(&prune(&keep));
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

/// How far a run came before it failed.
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
    pub left: Vec<String>,
}

/// The actions of a rollback, in order: a description and shell text. The log stays, because it explains the
/// failure.
pub(crate) fn rollback_script(
    probe: &HostFacts,
    reached: &Checkpoint,
    steps: &[ProvisionStep],
    service: &Service,
    layout: &InstallPaths,
) -> Vec<(String, String)> {
    let mut actions: Vec<(String, String)> = Vec::new();
    let mut add = |what: &str, text: String| actions.push((what.to_owned(), text));
    if reached.starting && !probe.service_there {
        add("the service", service.remove.clone());
    }
    for step in reached.applied.iter().rev().filter_map(|index| steps.get(*index)) {
        if let Some(text) = &step.undo {
            add(&format!("step {}", step.title()), text.clone());
        }
    }
    if reached.installing && !probe.home_there {
        add("the agent's home", format!("rm -rf {}", quote(&layout.home())));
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
