//! Collects the evidence for `raptor doctor`. [`diagnosis`] evaluates it, and [`bundle`] packs it
//! into a support bundle.

pub mod bundle;
pub mod diagnosis;
mod firewall;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use raptor_api::request::GetMesh;
use raptor_machines::config::Home;
use raptor_machines::machine_file::MachineFile;
use raptor_model::Name;
use raptor_planner::services::status::ServiceReport;
use raptor_sys::clock::wall_clock;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::configuration;
use crate::doctor::diagnosis::evidence::{ClusterEvidence, MachineEvidence};
use crate::error::CommandError;
use crate::machines::machine_shell::{Shell, Target, Targets, find_target_index};
use crate::network::port_check::PortCheck;
use crate::session::Session;
use crate::status::ClusterStatus;

pub use raptor_model::sections::RECOVERY_SAVED_SECTION;

/// How long an agent may take for each request of `doctor`.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of machines that are examined at the same time.
pub const CONCURRENT_MACHINES_MAX: usize = 32;

/// The timeout for a script on a machine. It exceeds the sum of the timeouts inside the survey
/// script.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(45);

/// The number of machines whose ports are checked at the same time. Each port needs a file
/// descriptor, and macOS allows only 256.
const CONCURRENT_PORT_CHECKS: usize = 3;

/// The maximum number of bytes that are read from a script's output.
const MAX_OUTPUT_BYTES: u64 = 2 << 20;

/// The script that prints a machine's state, in sections that start with `=== NAME`.
const SURVEY_SCRIPT: &str = include_str!("doctor/survey.sh");

/// The file names of a machine's logs in the bundle, each with the script that prints the log.
const LOGS: [(&str, &str); 2] =
    [("agent.log", "agent_log 5000"), ("modules.log", include_str!("doctor/module_logs.sh"))];

/// The key in the document's `backups` section that records the last `raptor backup`. The other
/// keys are the names of backup targets.
pub(crate) const MANUAL_BACKUP_KEY: &str = "by hand";

/// Collects the evidence from all machines. With `with_logs`, also collects their logs for a
/// bundle.
///
/// All machines are examined even if `node` selects one, because clocks, keys and links are judged
/// by comparison.
///
/// # Errors
///
/// Fails unless `node` matches exactly one machine.
pub async fn collect_evidence(
    session: &Session,
    targets: &Targets,
    node: Option<&str>,
    with_logs: bool,
) -> Result<ClusterEvidence, CommandError> {
    if let Some(name) = node
        && targets.connection.is_ok()
    {
        find_target_index(&targets.all.iter().collect::<Vec<_>>(), name)?;
    }

    let examinations = targets
        .all
        .iter()
        .map(|target| Box::pin(examine_machine(session, targets, target, with_logs)));
    let status = async {
        let connection = targets.connection.as_ref().ok()?;
        Some(ClusterStatus::read(&connection.client, connection.status.clone()).await.agent)
    };
    let (mut machines, status): (Vec<MachineEvidence>, _) = tokio::join!(
        stream::iter(examinations).buffered(CONCURRENT_MACHINES_MAX).collect(),
        status
    );

    // Two stored addresses may lead to the same machine.
    let mut seen = BTreeSet::new();
    machines.retain(|machine| seen.insert(machine.target.name.clone()));
    machines.sort_by(|left, right| left.target.name.cmp(&right.target.name));
    check_ports(targets, &mut machines).await;

    let all: Vec<&Target> = machines.iter().map(|machine| &machine.target).collect();
    let only = node.map(|name| find_target_index(&all, name).map(|index| all[index].name.clone()));
    let config = configuration::load_with_untrusted(session, targets.document.as_ref());
    let key_file =
        status.as_ref().map(|status| Home::new(&session.home).recovery_key_file(status.cluster_id));
    Ok(ClusterEvidence {
        only: only.transpose()?,
        machines,
        status,
        document: targets.document.clone(),
        config: config.map(|loaded| loaded.config),
        key_file: key_file.filter(|path| path.exists()),
        raptor: session.command_prefix(),
        now: wall_clock(),
    })
}

/// Checks whether this host can reach each machine's published ports, and stores the result in the
/// machine.
async fn check_ports(targets: &Targets, machines: &mut [MachineEvidence]) {
    // Other checks report an agent that does not respond.
    let Some(client) = targets.client() else { return };
    let Ok(Ok(apps)) = timeout(AGENT_TIMEOUT, client.apps()).await else { return };
    let services: Vec<ServiceReport> = apps.into_iter().flat_map(|app| app.services).collect();

    for batch in machines.chunks_mut(CONCURRENT_PORT_CHECKS) {
        join_all(batch.iter_mut().map(|machine| check_ports_of(machine, &services))).await;
    }
}

async fn check_ports_of(machine: &mut MachineEvidence, services: &[ServiceReport]) {
    let has_login = matches!(machine.login, Some(Ok(())));
    let endpoint = if has_login { machine.target.endpoint.as_ref() } else { None };
    machine.ports = PortCheck::run(&machine.target.name, endpoint, services).await;
}

/// Collects the evidence from one machine, over SSH if possible and otherwise through its agent.
async fn examine_machine(
    session: &Session,
    targets: &Targets,
    target: &Target,
    with_logs: bool,
) -> MachineEvidence {
    let mut machine = MachineEvidence { target: target.clone(), ..MachineEvidence::default() };
    // Logins that are bound to fail would only fill the machine's log.
    let should_log_in = targets.has_logins || target.is_on_this_host() || !target.is_alive();
    let direct = if should_log_in { target.open_direct_shell(session).await } else { None };
    if !target.is_on_this_host() {
        machine.login = direct.as_ref().map(|opened| match opened {
            // The login itself works, and a command that needs the password asks for it.
            Err(cause) if cause.needs_sudo_password && target.is_alive() => Ok(()),
            Err(cause) => Err(cause.clone()),
            Ok(_) => Ok(()),
        });
    }

    let shell = match direct {
        Some(Ok(shell)) => Ok(shell),
        _ => target.open_agent_shell(targets.client()).await,
    };
    match shell {
        Ok(shell) => {
            let started = wall_clock();
            let (text, failure) = run_script(&shell, SURVEY_SCRIPT).await;
            machine.parse_survey(&text, started, wall_clock());
            machine.failure = failure;
            if with_logs {
                for (file, script) in LOGS {
                    let (log, failure) = run_script(&shell, script).await;
                    machine.logs.insert(file, log + &failure.unwrap_or_default());
                }
            }
        }
        Err(cause) => machine.failure = Some(format!("no SSH login works, and {}", cause.message)),
    }

    if machine.is_unreachable() {
        machine.login_command = target.login_command(session);
    }
    if let Some(name) = machine.survey_section("machine").and_then(name_in_machine_file)
        && target.member.is_none()
    {
        machine.target.name = name.to_string();
    }
    if let Some(client) = targets.client()
        && target.is_alive()
    {
        let request = GetMesh { node: Some(target.name.clone()) };
        machine.mesh =
            timeout(AGENT_TIMEOUT, client.call(&request)).await.ok().and_then(Result::ok);
    }
    machine
}

/// Runs `script`, and returns its output together with an error message if it did not finish.
pub async fn run_script(shell: &Shell, script: &str) -> (String, Option<String>) {
    let (writer, reader) = tokio::io::duplex(64 * 1024);
    let mut bytes = Vec::new();
    let reading = async { reader.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await };
    let (result, _) = tokio::join!(timeout(SCRIPT_TIMEOUT, shell.run(script, writer)), reading);
    let failure = match result {
        Ok(result) => result.err().map(|cause| cause.message),
        Err(_) => Some(format!("no response within {} s", SCRIPT_TIMEOUT.as_secs())),
    };
    (String::from_utf8_lossy(&bytes).into_owned(), failure)
}

/// Reads the machine's name from its own `agent.json`. Returns `None` if that file cannot be read.
pub async fn read_machine_name(shell: &Shell) -> Option<String> {
    name_in_machine_file(&run_script(shell, r#"cat "$home/agent/agent.json""#).await.0)
        .map(|name| name.to_string())
}

fn name_in_machine_file(machine_file: &str) -> Option<Name> {
    Some(serde_json::from_str::<MachineFile>(machine_file).ok()?.description.name)
}
