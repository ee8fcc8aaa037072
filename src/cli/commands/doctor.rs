//! `raptor doctor`: diagnoses common problems, writes support bundles, and records SSH host keys.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use raptor_api::WriteRequest;
use raptor_client::connect::endpoint::Endpoint;
use raptor_client::doctor::diagnosis::{Diagnosis, Verdict, diagnose};
use raptor_client::doctor::{bundle, collect_evidence, run_script};
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::machines::machine_shell::{Targets, find_target_index};
use raptor_machines::ssh::{KnownHosts, SshTarget};
use raptor_model::display::printable;
use raptor_planner::fields;
use raptor_sys::clock::wall_clock;
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;
use serde_json::json;

use crate::cli::commands::status::render_remedy;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, Table};

/// The maximum number of SSH host keys that `--record-host-keys` accepts from one machine.
const HOST_KEYS_MAX: usize = 8;

/// Diagnose common problems, even if no agent is reachable
///
/// raptor checks SSH access, disks, agents, firewalls, UDP, NAT, MTU, clocks, name resolution,
/// Docker and versions. It also looks for duplicate SSH host keys, and checks the last backup and
/// whether you have saved the recovery key. For each member that this host can reach over SSH, it
/// tries to connect to the published TCP ports.
///
/// The checks change nothing. Each finding comes with a hint on how to fix it.
///
/// The exit status is 1 if there is a problem, or if something could not be checked. Warnings do
/// not affect the exit status.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor doctor             Check the whole cluster
  raptor doctor web-1       Show the findings for one member
  raptor doctor --bundle    Also write a support bundle for a bug report")]
pub struct DoctorArguments {
    /// Show only the findings for this member
    pub node: Option<String>,

    /// Also write a support bundle with logs and state, but no secrets
    /// [default: `raptor-doctor-TIME.tar.gz`]
    #[arg(long, value_name = "FILE", require_equals = true)]
    #[allow(clippy::option_option)] // clap's type for an option whose value may be left out.
    pub bundle: Option<Option<PathBuf>>,

    /// Skip the checks, fetch the member's SSH host keys through its agent, and accept only those
    /// keys from now on
    #[arg(long, requires = "node", conflicts_with = "bundle")]
    pub record_host_keys: bool,
}

#[derive(Debug, Serialize)]
struct DoctorReport {
    #[serde(flatten)]
    diagnosis: Diagnosis,
    bundle: Option<PathBuf>,
}

/// Returns the JSON name of an enum value with spaces for underscores, such as "not checked".
fn display_name(value: impl Serialize) -> String {
    json!(value).as_str().unwrap_or_default().replace('_', " ")
}

impl Report for DoctorReport {
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Check", "Result"]);
        for (check, result) in &self.diagnosis.checks {
            table.push([display_name(check), display_name(result)]);
        }
        text.push(table.render());
        text.line("");
        let mut unchecked = BTreeMap::<_, Vec<String>>::new();
        for finding in &self.diagnosis.findings {
            let message = printable(&finding.problem.message);
            let remedy = render_remedy(&finding.problem.remedy);
            if finding.result == Verdict::NotChecked {
                unchecked
                    .entry((&finding.node, message))
                    .or_default()
                    .push(display_name(finding.check));
            } else {
                let label = display_name(finding.result);
                text.push_labelled(&format!("{label}: {message}\n{remedy}"));
            }
        }
        for ((node, reason), checks) in unchecked {
            let place = node.as_ref().map_or_default(|node| format!(" of {node}"));
            text.line(format!("not checked: {}{place}: {reason}", checks.join(", ")));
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
    let default_path =
        || format!("raptor-doctor-{}.tar.gz", wall_clock().as_millis() / 1000).into();
    let path: Option<PathBuf> = bundle.map(|path| path.unwrap_or_else(default_path));
    if let Some(path) = &path
        && path.symlink_metadata().is_ok()
    {
        return Err(CommandError::user(format!("{} already exists", path.display()))
            .with_hint("remove it, or name another file with --bundle=FILE"));
    }

    let targets = Targets::find(globals).await?;
    if record_host_keys && let Some(node) = &node {
        return fetch_and_record_host_keys(globals, targets, node).await;
    }

    let examining = Box::pin(collect_evidence(globals, &targets, node.as_deref(), path.is_some()));
    let cluster = announce_if_slow("the machines to respond", examining).await?;
    let diagnosis = diagnose(&cluster);
    let plan = DoctorReport { diagnosis: diagnosis.clone(), bundle: None };
    let Some(path) = path else { return Ok(plan.into()) };
    Ok(Outcome::change(plan, async move {
        let unread = bundle::write(globals, &path, &targets, &cluster, &diagnosis).await?;
        globals.note(
            "the bundle contains names, addresses and agent logs: read it before you share it",
        );
        if unread != Some(0) {
            globals.note(
                "this computer could not read all of the cluster's secrets, so the others were removed \
                 from the logs only where they match a common secret format",
            );
        }
        Ok(DoctorReport { diagnosis, bundle: Some(path) }.into())
    }))
}

/// Reads a member's SSH host keys through its agent, and records them in the cluster and in
/// `known_hosts`.
///
/// The mesh authenticates the machine, which SSH cannot do while the host key is in doubt.
async fn fetch_and_record_host_keys<'a>(
    globals: &'a GlobalOptions,
    targets: Targets,
    node: &str,
) -> CommandResult<'a> {
    let client = targets.connection?.client;
    let target =
        targets.all[find_target_index(&targets.all.iter().collect::<Vec<_>>(), node)?].clone();
    let name = &target.name;
    let failed = |reason: &str| {
        CommandError::remote(format!("cannot record the host keys of {name}: {reason}"))
            .with_hint(format!("run `raptor doctor {name}` to find the cause"))
    };
    let id = match target.request_id {
        Some(id) if !target.host_keys.is_empty() => id,
        _ => return Err(failed("the cluster does not store host keys for this member")),
    };

    let shell =
        target.open_agent_shell(Some(&client)).await.map_err(|cause| failed(&cause.message))?;
    let (text, failure) = run_script(&shell, "cut -d ' ' -f 1,2 /etc/ssh/ssh_host_*_key.pub").await;
    let is_plain = |part: &str| {
        part.chars()
            .all(|character| character.is_ascii_alphanumeric() || "+/=-".contains(character))
    };
    let is_key = |line: &&str| {
        line.split_once(' ').is_some_and(|(algorithm, key)| is_plain(algorithm) && is_plain(key))
    };
    let keys: Vec<String> =
        text.lines().filter(is_key).take(HOST_KEYS_MAX).map(str::to_owned).collect();
    if failure.is_some() || keys.is_empty() {
        return Err(failed(failure.as_deref().unwrap_or("there are no host keys in /etc/ssh")));
    }

    let changes = vec![fields::machine(id).host_keys().set(&keys)];
    let request = WriteRequest { note: format!("record the host keys of {name}"), changes };
    Ok(Outcome::change(request.clone(), async move {
        client.write_document(&request).await?;
        let file = globals.known_hosts_path();
        let stored_as = match target.endpoint {
            Some(Endpoint::Ssh(ssh)) => {
                SshTarget::new(ssh.destination, file.clone()).known_hosts_name()
            }
            _ => id.to_string(),
        };
        let stored = KnownHosts::new(&file).set(&stored_as, &keys);
        stored.map_err(|error| CommandError::file_operation("write", &file, &error))?;
        Ok(request.into())
    }))
}
