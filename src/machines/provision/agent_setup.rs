//! Shell text that installs and starts the agent. A running agent is stopped as late as possible, and it is
//! started again however the script ends. Pure.

use std::time::Duration;

use serde_json::Value;

use crate::config::Home;
use crate::provision::install::{prune, release_name, switch};
use crate::provision::probe::HostFacts;
use crate::provision::script::ScriptBuilder;
use crate::provision::service::Service;
use crate::provision::spec::RaptorBinary;
use crate::ssh::InstallPaths;
use crate::ssh::quote::quote;

/// Shell text that succeeds if the agent answers.
pub(super) const ANSWERS: &str = "\"$program\" --home \"$home\" agent status -o json \
                                  >\"$work/status\" 2>\"$work/out\" </dev/null 8>&-";

/// Key of the value with which a script reports why the agent does not start.
pub(super) const FAULT: &str = "fault";

/// The input for installing the agent on one machine.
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
