//! `raptor compute conformance`: tests a driver plug-in by creating and destroying real machines.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use futures_util::future::BoxFuture;
use raptor_client::confirm::confirm;
use raptor_client::error::{CommandError, ExitStatus, format_distinct_causes};
use raptor_machines::compute::conformance::LoginError;
use raptor_machines::compute::plugin::{PluginDriver, PluginSettings};
use raptor_machines::compute::{
    CheckResult, ComputeCause, ConformanceOptions, conformance, no_secrets,
};
use raptor_machines::config::Home;
use raptor_machines::executor::{own_public_key, spawned_key_file};
use raptor_machines::ssh::{Command, Host, KnownHosts, OpenSshHost, SshTarget};
use raptor_model::{Machine, MachineAccess};
use raptor_sys::text_file;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, Table};

/// How long to wait for a test machine to accept an SSH login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(300);
const LOGIN_INTERVAL: Duration = Duration::from_secs(1);

/// The plug-in to test.
#[derive(Debug, Args)]
pub struct ConformanceArguments {
    /// Path of the plug-in, or the name of an installed plug-in
    #[arg(value_name = "PATH|NAME")]
    pub plugin: String,

    /// JSON file with the settings for the plug-in
    #[arg(long, value_name = "FILE")]
    pub settings: Option<PathBuf>,

    /// Secret to pass to the plug-in, where `PLACE` is a file with mode 0600 or `$VARIABLE`
    #[arg(long, value_name = "NAME=PLACE", value_parser = parse_secret)]
    pub secret: Vec<(String, String)>,

    /// Additional environment variable to pass to the plug-in
    #[arg(long, value_name = "VARIABLE")]
    pub environment: Vec<String>,
}

fn parse_secret(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, place)) if !name.is_empty() && !place.is_empty() => {
            Ok((name.to_owned(), place.to_owned()))
        }
        _ => Err(format!("{text:?} is not NAME=PLACE")),
    }
}

#[derive(Debug, Serialize)]
struct ConformancePlan {
    machines: u32,
    plugin: PathBuf,
}

impl ConformancePlan {
    fn sentence(&self) -> String {
        format!("create and destroy {} machines with {}", self.machines, self.plugin.display())
    }
}

impl Report for ConformancePlan {
    fn text(&self, text: &mut ReportText) {
        text.line(self.sentence());
    }
}

#[derive(Debug, Serialize)]
struct Conformance {
    checks: Vec<CheckRow>,
    conforms: bool,
    plugin: PathBuf,
}

#[derive(Debug, Serialize)]
struct CheckRow {
    check: &'static str,
    passed: bool,
    problem: Option<String>,
    took_ms: u64,
}

impl From<&CheckResult> for CheckRow {
    fn from(result: &CheckResult) -> Self {
        Self {
            check: result.requirement,
            passed: result.fault.is_none(),
            problem: result.fault.as_ref().map(|fault| format_distinct_causes(fault)),
            took_ms: u64::try_from(result.took.as_millis()).unwrap_or(u64::MAX),
        }
    }
}

impl Report for Conformance {
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["CHECK", "RESULT", "SECONDS", "PROBLEM"]);
        for row in &self.checks {
            let seconds = format!("{:.1}", Duration::from_millis(row.took_ms).as_secs_f64());
            table.push([
                row.check,
                verdict(row.passed),
                &seconds,
                row.problem.as_deref().unwrap_or_default(),
            ]);
        }
        text.push(table.render());
    }

    fn exit_status(&self) -> ExitStatus {
        if self.conforms { ExitStatus::DONE } else { ExitStatus::FAILED }
    }
}

fn verdict(passed: bool) -> &'static str {
    if passed { "ok" } else { "FAILED" }
}

pub fn run<'a>(globals: &'a GlobalOptions, arguments: &ConformanceArguments) -> CommandResult<'a> {
    let plugin = open_plugin(globals, arguments)?;
    let path = plugin.program().map_err(|error| to_error(&error.into()))?;
    let machines = conformance::machine_count(true);
    let plan = ConformancePlan { machines, plugin: path.clone() };
    let question = plan.sentence();
    Ok(Outcome::change(plan, async move {
        confirm(globals, &question).await?;
        globals.note(&format!("creating and destroying {machines} machines"));
        let home = Home::new(&globals.home);
        let options = ConformanceOptions {
            authorized_keys: vec![own_public_key(&home).await?],
            create_time: None,
            log_in: Some(Box::new(|machine| log_in(home.clone(), machine))),
        };
        let results = conformance::run(&plugin, options, |result| {
            globals.note(&format!("{}: {}", result.requirement, verdict(result.fault.is_none())));
        })
        .await;
        let checks: Vec<CheckRow> = results.iter().map(CheckRow::from).collect();
        let conforms = checks.iter().all(|row| row.passed);
        Ok(Conformance { checks, conforms, plugin: path }.into())
    }))
}

fn open_plugin(
    globals: &GlobalOptions,
    arguments: &ConformanceArguments,
) -> Result<PluginDriver, CommandError> {
    let settings = match &arguments.settings {
        None => Map::new(),
        Some(file) => {
            let text = text_file::read(file, text_file::SIZE_MAX)
                .map_err(|error| CommandError::file_operation("read", file, &error))?;
            match serde_json::from_str(&text) {
                Ok(Value::Object(settings)) => settings,
                Ok(_) => {
                    return Err(CommandError::config(format!(
                        "{}: expected an object",
                        file.display()
                    )));
                }
                Err(error) => {
                    return Err(CommandError::config(format!("{}: {error}", file.display())));
                }
            }
        }
    };
    let mut plugin_settings = PluginSettings {
        settings,
        secrets: arguments.secret.iter().cloned().collect(),
        environment: arguments.environment.clone(),
        ..PluginSettings::default()
    };
    if arguments.plugin.contains('/') {
        let path = std::path::absolute(&arguments.plugin).map_err(|error| {
            CommandError::file_operation("find", Path::new(&arguments.plugin), &error)
        })?;
        return Ok(PluginDriver::from_executable("test", plugin_settings, &path));
    }
    plugin_settings.plugin = Some(arguments.plugin.clone());
    plugin_settings.check().map_err(|error| to_error(&error))?;
    let drivers_directory = Home::new(&globals.home).drivers_directory();
    Ok(PluginDriver::new("test", plugin_settings, &drivers_directory, no_secrets()))
}

fn to_error(error: &ComputeCause) -> CommandError {
    CommandError::user(format_distinct_causes(error)).with_hint(error.hint())
}

/// Waits until a new machine accepts SSH logins, and checks that it can run a command.
fn log_in(home: Home, machine: Machine) -> BoxFuture<'static, Result<(), LoginError>> {
    Box::pin(async move {
        let Some(MachineAccess::Ssh { destination, host_keys, .. }) = machine.access else {
            return Err(LoginError::NoAddress);
        };
        let mut target = SshTarget::new(destination, home.known_hosts_file());
        target.identity_file = Some(spawned_key_file(&home));
        target.host_key_alias = Some(machine.request_id.to_string());
        target.host_keys = host_keys;
        let start = Instant::now();
        let login = loop {
            match OpenSshHost::connect(target.clone()).await {
                Ok(host) => break host.run(Command::new(["true"])).await,
                Err(error) if start.elapsed() > LOGIN_TIMEOUT => break Err(error),
                Err(_) => tokio::time::sleep(LOGIN_INTERVAL).await,
            }
        };
        let _ = KnownHosts::new(home.known_hosts_file()).forget(&machine.request_id.to_string());
        match login {
            Ok(output) if output.status == 0 => Ok(()),
            Ok(output) => Err(LoginError::CommandFailed { status: output.status }),
            Err(error) => Err(LoginError::Ssh(Box::new(error))),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_option_needs_a_name_and_a_file() {
        assert_eq!(parse_secret("token=/a=b"), Ok(("token".to_owned(), "/a=b".to_owned())));
        for text in ["token", "=x", "token="] {
            assert!(parse_secret(text).is_err(), "{text}");
        }
    }
}
