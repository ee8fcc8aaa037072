//! Collects what `raptor doctor` needs. [`diagnosis`] judges it, and [`bundle`] packs it for others.

pub mod bundle;
pub mod diagnosis;
mod firewall;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use raptor_api::ServiceReport;
use raptor_api::request::GetMesh;
use raptor_machines::config::Home;
use raptor_machines::machine_file::MachineFile;
use raptor_model::Name;
use raptor_sys::clock::wall_clock;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::configuration;
use crate::doctor::diagnosis::{Cluster, Machine};
use crate::error::CommandError;
use crate::machines::machine_shell::{Shell, Target, Targets, choose};
use crate::network::port_check::PortCheck;
use crate::session::Session;
use crate::status::ClusterStatus;

/// Machines that are examined at once.
pub const CONCURRENT: usize = 32;

/// More than the limits in the script together.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(45);

/// Machines whose ports are tried at once. Each port needs a file descriptor, and a Mac allows only 256.
const CONCURRENT_PORT_CHECKS: usize = 3;

const APPS_TIMEOUT: Duration = Duration::from_secs(10);

const LINKS_TIMEOUT: Duration = Duration::from_secs(10);

const OUTPUT_LENGTH_MAX: u64 = 2 << 20;

const SURVEY: &str = include_str!("doctor/survey.sh");

/// The logs of a machine in the bundle, and the scripts that print them.
const LOGS: [(&str, &str); 2] =
    [("agent.log", "agent_log 5000"), ("modules.log", include_str!("doctor/module_logs.sh"))];

/// Key in the document's `backups` for the last `raptor backup`. The others are names of targets.
pub(crate) const MANUAL_BACKUP: &str = "by hand";

pub use raptor_api::fields::RECOVERY_SAVED;

/// Examines all machines also for one `node`, because clocks, keys and links are judged by comparison.
pub async fn examine(
    session: &Session,
    targets: &Targets,
    node: Option<&str>,
    with_logs: bool,
) -> Result<Cluster, CommandError> {
    if let Some(word) = node.filter(|_| targets.connection.is_ok()) {
        choose(&targets.all.iter().collect::<Vec<_>>(), word)?;
    }
    let each = targets.all.iter().map(|it| Box::pin(machine(session, targets, it, with_logs)));
    let status = async {
        let connection = targets.connection.as_ref().ok()?;
        Some(ClusterStatus::read(&connection.client, connection.status.clone()).await.agent)
    };
    let (mut machines, status): (Vec<Machine>, _) =
        tokio::join!(stream::iter(each).buffered(CONCURRENT).collect(), status);
    // This home may know two addresses of one machine.
    let mut seen = BTreeSet::new();
    machines.retain(|it| seen.insert(it.target.name.clone()));
    machines.sort_by(|one, other| one.target.name.cmp(&other.target.name));
    check_ports(targets, &mut machines).await;
    let all: Vec<&Target> = machines.iter().map(|it| &it.target).collect();
    let only = node.map(|word| choose(&all, word).map(|place| all[place].name.clone()));
    let config = configuration::as_written(session, targets.document.as_ref());
    let key_file = status.as_ref().map(|it| Home::new(&session.home).recovery_file(it.cluster_id));
    Ok(Cluster {
        only: only.transpose()?,
        machines,
        status,
        document: targets.document.clone(),
        config: config.map(|loaded| loaded.config),
        key_file: key_file.filter(|path| path.exists()),
        raptor: session.command(),
        now: wall_clock(),
    })
}

async fn check_ports(targets: &Targets, machines: &mut [Machine]) {
    // Other checks report an agent that does not respond.
    let Some(client) = targets.client() else { return };
    let Ok(Ok(apps)) = timeout(APPS_TIMEOUT, client.apps()).await else { return };
    let services: Vec<ServiceReport> = apps.into_iter().flat_map(|app| app.services).collect();

    for batch in machines.chunks_mut(CONCURRENT_PORT_CHECKS) {
        join_all(batch.iter_mut().map(|machine| check_ports_of(machine, &services))).await;
    }
}

async fn check_ports_of(machine: &mut Machine, services: &[ServiceReport]) {
    let has_login = matches!(machine.login, Some(Ok(())));
    let endpoint = if has_login { machine.target.endpoint.as_ref() } else { None };
    machine.ports = PortCheck::run(&machine.target.name, endpoint, services).await;
}

async fn machine(
    session: &Session,
    targets: &Targets,
    target: &Target,
    with_logs: bool,
) -> Machine {
    let mut machine = Machine { target: target.clone(), ..Machine::default() };
    // Logins that are bound to fail would only fill the machine's log.
    let is_tried = targets.has_logins || target.is_here() || !target.is_alive();
    let direct = if is_tried { target.direct(session).await } else { None };
    let login = direct.as_ref().filter(|_| !target.is_here());
    machine.login = login.map(|opened| match opened {
        // The login itself works, and a command that needs the password asks for it.
        Err(cause) if cause.needs_sudo_password && target.is_alive() => Ok(()),
        Err(cause) => Err(cause.clone()),
        Ok(_) => Ok(()),
    });
    let shell = match direct {
        Some(Ok(shell)) => Ok(shell),
        _ => target.through_agent(targets.client()).await,
    };
    match shell {
        Ok(shell) => {
            let began = wall_clock();
            let (text, failure) = output(&shell, SURVEY).await;
            machine.set_survey(&text, began, wall_clock());
            machine.failure = failure;
            for (file, script) in LOGS.into_iter().filter(|_| with_logs) {
                let (log, failure) = output(&shell, script).await;
                machine.logs.insert(file, log + &failure.unwrap_or_default());
            }
        }
        Err(cause) => machine.failure = Some(format!("no SSH login works, and {}", cause.why)),
    }
    if machine.is_silent() {
        machine.login_command = target.login_command(session);
    }
    if let Some(name) = machine.section("machine").and_then(name_in)
        && target.member.is_none()
    {
        machine.target.name = name.to_string();
    }
    if let Some(client) = targets.client().filter(|_| target.is_alive()) {
        let request = GetMesh { node: Some(target.name.clone()) };
        machine.mesh =
            timeout(LINKS_TIMEOUT, client.call(&request)).await.ok().and_then(Result::ok);
    }
    machine
}

/// What a script has printed, and why it has not come to its end.
pub async fn output(shell: &Shell, script: &str) -> (String, Option<String>) {
    let (writer, reader) = tokio::io::duplex(64 * 1024);
    let mut bytes = Vec::new();
    let reading = async { reader.take(OUTPUT_LENGTH_MAX).read_to_end(&mut bytes).await };
    let (ended, _) = tokio::join!(timeout(SCRIPT_TIMEOUT, shell.run(script, writer)), reading);
    let failure = match ended {
        Ok(ended) => ended.err().map(|cause| cause.why),
        Err(_) => Some(format!("no answer within {} s", SCRIPT_TIMEOUT.as_secs())),
    };
    (String::from_utf8_lossy(&bytes).into_owned(), failure)
}

/// The name in the machine's own file.
pub async fn stored_name(shell: &Shell) -> Option<String> {
    name_in(&output(shell, r#"cat "$home/agent/agent.json""#).await.0).map(|name| name.to_string())
}

fn name_in(machine_file: &str) -> Option<Name> {
    Some(serde_json::from_str::<MachineFile>(machine_file).ok()?.description.name)
}
