//! `raptor doctor`

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use raptor_api::{WriteRequest, fields};
use raptor_client::connect::endpoint::Endpoint;
use raptor_client::display::printable;
use raptor_client::doctor::diagnosis::{Diagnosis, Verdict, diagnose};
use raptor_client::doctor::{bundle, examine, output};
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::machines::machine_shell::{Targets, choose};
use raptor_machines::ssh::{KnownHosts, SshTarget};
use raptor_sys::clock::wall_clock;
use raptor_sys::wait::announced;
use serde::Serialize;
use serde_json::json;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text};

const HOST_KEYS_MAX: usize = 8;

/// Look for the usual causes of trouble, also when no agent answers
///
/// Checks SSH, disks, agents, firewalls, UDP, NAT, MTU, clocks, names, Docker, versions, equal host keys, the
/// last backup, and whether the recovery key was saved. It changes nothing: each finding says what mends it.
///
/// It also connects to the published TCP ports of each member that this computer reaches with SSH.
///
/// The exit status is 1 while there is a problem, also if something could not be checked. Warnings
/// leave it 0.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor doctor
  raptor doctor web-1
  raptor doctor --bundle          also write logs and state into a file, for a bug report
  raptor doctor -o json")]
pub struct DoctorArguments {
    /// Show only what concerns this member
    pub node: Option<String>,

    /// Also write logs and state, without secrets, to a new .tar.gz [default: raptor-doctor-TIME.tar.gz]
    #[arg(long, value_name = "FILE", require_equals = true)]
    #[allow(clippy::option_option)] // clap's type for an option whose value may be left out.
    pub bundle: Option<Option<PathBuf>>,

    /// Check nothing; ask the member's agent for its SSH host keys, and accept only those from now on
    #[arg(long, requires = "node", conflicts_with = "bundle")]
    pub record_host_keys: bool,
}

#[derive(Debug, Serialize)]
struct DoctorReport {
    #[serde(flatten)]
    diagnosis: Diagnosis,
    bundle: Option<PathBuf>,
}

/// A word of the JSON, for people.
fn word(value: impl Serialize) -> String {
    json!(value).as_str().unwrap_or_default().replace('_', " ")
}

impl Report for DoctorReport {
    fn text(&self, text: &mut Text) {
        let mut table = Table::new(["Check", "Result"]);
        for (check, result) in &self.diagnosis.checks {
            table.push([word(check), word(result)]);
        }
        text.push(table.render());
        text.line("");
        let mut unchecked = BTreeMap::<_, Vec<String>>::new();
        for finding in &self.diagnosis.findings {
            let (message, remedy) = (printable(&finding.message), printable(&finding.remedy));
            if finding.result == Verdict::NotChecked {
                unchecked.entry((&finding.node, message)).or_default().push(word(finding.check));
            } else {
                let label = word(finding.result);
                text.push_labelled(&format!("{label}: {message}\n   hint: {remedy}\n"));
            }
        }
        for ((node, why), checks) in unchecked {
            let place = node.as_ref().map(|node| format!(" of {node}")).unwrap_or_default();
            text.line(format!("not checked: {}{place}: {why}", checks.join(", ")));
        }
        if self.diagnosis.findings.is_empty() {
            text.line("no problems");
        }
        if let Some(path) = &self.bundle {
            text.line(format!("\nwrote {}", path.display()));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        let is_bad = self.diagnosis.checks.values().any(|result| *result <= Verdict::NotChecked);
        if is_bad { ExitStatus::FAILED } else { ExitStatus::DONE }
    }
}

pub async fn run(globals: &GlobalOptions, arguments: DoctorArguments) -> CommandResult<'_> {
    let DoctorArguments { node, bundle, record_host_keys } = arguments;
    let named = || format!("raptor-doctor-{}.tar.gz", wall_clock().as_millis() / 1000).into();
    let path: Option<PathBuf> = bundle.map(|path| path.unwrap_or_else(named));
    if let Some(path) = path.as_ref().filter(|path| path.symlink_metadata().is_ok()) {
        return Err(CommandError::user(format!("{} exists already", path.display()))
            .with_hint("remove it, or name another file with --bundle=FILE"));
    }
    let targets = Targets::find(globals).await?;
    if let Some(node) = node.as_ref().filter(|_| record_host_keys) {
        return record(globals, targets, node).await;
    }
    let examining = Box::pin(examine(globals, &targets, node.as_deref(), path.is_some()));
    let cluster = announced("the machines to answer", examining).await?;
    let diagnosis = diagnose(&cluster);
    let plan = DoctorReport { diagnosis: diagnosis.clone(), bundle: None };
    let Some(path) = path else { return Ok(plan.into()) };
    Ok(Outcome::change(plan, async move {
        let unread = bundle::write(globals, &path, (&targets, &cluster), &diagnosis).await?;
        globals
            .note("the bundle has names, addresses and agents' logs: read it before you share it");
        if unread != Some(0) {
            globals.note(
                "this computer could not read all of the cluster's secrets, so the logs were searched \
                 for the rest only by their usual shapes",
            );
        }
        Ok(DoctorReport { diagnosis, bundle: Some(path) }.into())
    }))
}

/// The mesh proves which machine answers, which SSH cannot do while its key is in doubt.
async fn record<'a>(globals: &'a GlobalOptions, targets: Targets, node: &str) -> CommandResult<'a> {
    let client = targets.connection?.client;
    let target = targets.all[choose(&targets.all.iter().collect::<Vec<_>>(), node)?].clone();
    let name = &target.name;
    let failed = |why: &str| {
        CommandError::remote(format!("cannot record the host keys of {name}: {why}"))
            .with_hint(format!("`raptor doctor {name}` looks for the cause"))
    };
    let id = target.request_id.filter(|_| !target.host_keys.is_empty());
    let id = id.ok_or_else(|| failed("the cluster keeps none for it"))?;
    let shell = target.through_agent(Some(&client)).await.map_err(|cause| failed(&cause.why))?;
    let (text, failure) = output(&shell, "cut -d ' ' -f 1,2 /etc/ssh/ssh_host_*_key.pub").await;
    let is_plain =
        |word: &str| word.chars().all(|it| it.is_ascii_alphanumeric() || "+/=-".contains(it));
    let is_key =
        |line: &&str| line.split_once(' ').is_some_and(|it| is_plain(it.0) && is_plain(it.1));
    let keys: Vec<String> =
        text.lines().filter(is_key).take(HOST_KEYS_MAX).map(str::to_owned).collect();
    if failure.is_some() || keys.is_empty() {
        return Err(failed(failure.as_deref().unwrap_or("it has none in /etc/ssh")));
    }
    let changes = vec![fields::machine(id).host_keys().set(&keys)];
    let request = WriteRequest { note: format!("record the host keys of {name}"), changes };
    Ok(Outcome::change(request.clone(), async move {
        client.write(&request).await?;
        let file = globals.known_hosts();
        let stored_as = match target.endpoint {
            Some(Endpoint::Ssh(ssh)) => SshTarget::new(ssh.destination, file.clone()).key_name(),
            _ => id.to_string(),
        };
        let stored = KnownHosts::new(&file).set(&stored_as, &keys);
        stored.map_err(|error| CommandError::file("write", &file, &error))?;
        Ok(request.into())
    }))
}
