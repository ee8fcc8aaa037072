//! `raptor net connect`: connects a local client, such as `docker`, to the server that a module
//! runs on the members.

use std::io::Cursor;

use clap::Args;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use raptor_agent::net::tcp_forward;
use raptor_api::request::OpenPort;
use raptor_api::{AgentStatus, ApiClient, EchoRequest};
use raptor_client::configuration::trust;
use raptor_client::connect::agent;
use raptor_client::connect::login::find_member;
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_client::journal::{AuditedCommand, program_name};
use raptor_client::remote_program;
use raptor_machines::config::module::{ModuleClient, ModuleServer};
use raptor_model::EventKind;
use raptor_model::display::printable;
use raptor_model::sections::{CLUSTER_SECTION, CONFIG_SECTION};
use rustix::process::{Pid, Signal};
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, print_stderr_line};

/// The maximum length of an HTTP request line, in bytes.
const LINE_MAX: u64 = 1024 * 1024;

const PING_TIMEOUT_MS: u64 = 5_000;

/// Connect your local `docker` or `nomad` client to Swarm or Nomad on the members
///
/// raptor runs a command on this host, or your shell by default. It sets the environment variable
/// `DOCKER_HOST` or `NOMAD_ADDR` to a socket that leads to a Swarm manager or a Nomad server.
///
/// Only you can open the socket, and you need no token. The socket is closed when the command
/// exits, and raptor exits with the command's exit status.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net connect swarm                              Open a shell where `docker` uses Swarm
  raptor net connect swarm --node web-2 -- docker ps    Use the Docker engine of one member
  raptor net connect nomad -- nomad job run shop.nomad  Submit a job to Nomad
  raptor net connect swarm -- docker stack deploy -c compose.yaml shop")]
pub struct ConnectArguments {
    /// Module to connect to: `swarm`, `nomad`, or one of your own modules
    pub module: String,

    /// Member to connect to [default: any member on which the module is healthy]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,

    /// Command to run, and its arguments [default: your shell]
    #[arg(trailing_var_arg = true, value_name = "CMD")]
    pub argv: Vec<String>,
}

#[derive(Debug, Clone, Serialize)]
struct ConnectPlan {
    module: String,
    node: String,
    argv: Vec<String>,
}

impl Report for ConnectPlan {
    fn text(&self, text: &mut ReportText) {
        let Self { module, node, argv } = self;
        text.line(format!("run here, connected to {module} on {node}: {}", argv.join(" ")));
    }
}

pub async fn run(globals: &GlobalOptions, arguments: ConnectArguments) -> CommandResult<'_> {
    let ConnectArguments { module, node, mut argv } = arguments;
    let connection = agent::open(globals).await?;
    let document = connection.client.sections(&[CLUSTER_SECTION, CONFIG_SECTION]).await?;

    // The module sets environment variables of a process on this host, so the user must trust it.
    let loaded = trust::confirm_and_load_config(globals, Some(&document), |setting| {
        setting.section() == "modules" && setting.entry_name() == Some(module.as_str())
    });
    let modules = loaded.await?.modules;
    let Some(client) =
        modules.find_provisioning(&module).and_then(|found| found.manifest.client.clone())
    else {
        return Err(CommandError::user(format!("there is no module {module:?} with a client"))
            .with_hint("use swarm, nomad, or a module of your own that has a `client` section"));
    };

    let node = match node {
        Some(node) => find_member(&connection.client.members().await?, &node)?.name.to_string(),
        None => choose_server(&connection.client, &connection.status, &module).await?,
    };
    let is_shell = argv.is_empty();
    if is_shell {
        argv.push(std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned()));
    }

    let plan = ConnectPlan { module, node, argv };
    Ok(Outcome::change(plan.clone(), async move {
        let ConnectPlan { module, node, argv } = &plan;
        if is_shell {
            globals.note(&format!(
                "this shell is connected to {module} on {node}; type `exit` to leave it"
            ));
        }
        let program = program_name(module);
        let audit = AuditedCommand { kind: EventKind::Exec, place: node.clone(), program };
        let work = run_program(&connection.client, &client, node, argv);
        audit.run(globals, &connection.client, work).await.map(Outcome::Ended)
    }))
}

/// Returns the name of a member that runs the server of `module`.
///
/// Prefers the connected member, which is the shortest route. Otherwise picks the first server that
/// responds to a ping, because a listed server may have just failed.
async fn choose_server(
    api: &ApiClient,
    status: &AgentStatus,
    module: &str,
) -> Result<String, CommandError> {
    let health = status.modules.iter().filter(|health| health.module == module);
    let servers: Vec<_> = health.flat_map(|health| &health.members).collect();
    if servers.contains(&&status.name) {
        return Ok(status.name.to_string());
    }

    let ping = async |node: String| {
        let request = EchoRequest { node, ttl: None, timeout_ms: PING_TIMEOUT_MS };
        api.call(&request).await.ok()?.answer.map(|_| request.node)
    };
    let mut pings: FuturesUnordered<_> =
        servers.iter().map(|server| ping(server.to_string())).collect();
    while let Some(response) = pings.next().await {
        if let Some(node) = response {
            return Ok(node);
        }
    }

    servers.first().map(ToString::to_string).ok_or_else(|| {
        CommandError::user(format!("{module} is not working on any member")).with_hint(format!(
            "run `raptor status` to see why, or `raptor slave --server-type {module} HOST` to set it up"
        ))
    })
}

/// Runs `argv` on `node`, and returns its output as HTTP header lines to add to each request.
///
/// Returns an empty string if `argv` is empty, which means that the module needs no headers.
async fn read_headers(
    api: &ApiClient,
    node: &str,
    argv: &[String],
) -> Result<String, CommandError> {
    if argv.is_empty() {
        return Ok(String::new());
    }

    let mut output = Vec::new();
    let mut errors = Vec::new();
    let status = remote_program::run_without_terminal(
        api,
        node,
        argv.to_vec(),
        tokio::io::empty(),
        &mut output,
        &mut errors,
    )
    .await?;
    if status != 0 {
        let reason = printable(String::from_utf8_lossy(&errors).trim());
        return Err(CommandError::remote(format!(
            "{node} has no credentials for the module: {reason}"
        ))
        .with_hint("omit --node, or name a member that `raptor status` lists for the module"));
    }

    // The headers are only added to a connection's first request, so the connection must not be
    // reused.
    let output = String::from_utf8_lossy(&output);
    Ok(output.lines().chain(["Connection: close"]).flat_map(|line| [line, "\r\n"]).collect())
}

/// Returns a reader that yields `input` with `headers` inserted after the first line.
async fn with_headers(
    input: impl AsyncRead + Unpin,
    headers: &str,
) -> std::io::Result<impl AsyncRead + Unpin> {
    let mut input = BufReader::new(input);
    let mut start = Vec::new();
    if !headers.is_empty() && (&mut input).take(LINE_MAX).read_until(b'\n', &mut start).await? > 0 {
        start.extend(headers.as_bytes());
    }
    Ok(Cursor::new(start).chain(input))
}

/// Runs `argv` on this host, and forwards its connections to the module's server on `node` until it
/// exits.
async fn run_program(
    api: &ApiClient,
    client: &ModuleClient,
    node: &str,
    argv: &[String],
) -> Result<ExitStatus, CommandError> {
    let headers = read_headers(api, node, &client.headers).await?;

    // Use a private Unix socket. Every user of this host could connect to a TCP port, and so become
    // root on the members.
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let directory = tempfile::Builder::new().prefix("raptor-").permissions(private).tempdir()?;
    let path = directory.path().join("socket");
    let listener = UnixListener::bind(&path)
        .map_err(|error| CommandError::file_operation("open", &path, &error))?;
    let variables = client
        .environment_variables(&path.to_string_lossy())
        .map_err(|error| CommandError::config(error.to_string()))?;

    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    let mut command = Command::new(&argv[0]);
    command.args(&argv[1..]).envs(variables);
    let mut child = command.spawn().map_err(|error| {
        CommandError::user(format!("cannot start {} on this computer: {error}", argv[0]))
    })?;
    let process = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    let forward_signal = |signal| {
        if let Some(process) = process {
            // This fails if the process has just exited.
            let _ = rustix::process::kill_process(process, signal);
        }
    };

    let mut connections = FuturesUnordered::new();
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            accepted = listener.accept() => {
                connections.push(forward_connection(api, node, &client.server, &headers, accepted?.0));
            }
            Some(ended) = connections.next() => if let Err(error) = ended {
                print_stderr_line(error.message());
            },
            _ = terminate.recv() => forward_signal(Signal::TERM),
            _ = hang_up.recv() => forward_signal(Signal::HUP),
        }
    };
    Ok(status.code().map_or(ExitStatus::INTERRUPTED, ExitStatus::of_program))
}

/// Forwards one client connection to the module's server on `node`, adding `headers` to its
/// request.
async fn forward_connection(
    api: &ApiClient,
    node: &str,
    server: &ModuleServer,
    headers: &str,
    mut socket: UnixStream,
) -> Result<(), CommandError> {
    let (input, output) = socket.split();
    let input = with_headers(input, headers).await?;
    match server {
        ModuleServer::Port(port) => {
            let remote = api.upgrade(&OpenPort { node: node.to_owned(), port: *port }).await?;
            // Either side may close the connection at any time, so errors are ignored.
            let _ = tcp_forward::copy_bidirectional(tokio::io::join(input, output), remote).await;
        }
        ModuleServer::Command(argv) => {
            let mut errors = Vec::new();
            match remote_program::run_without_terminal(
                api,
                node,
                argv.clone(),
                input,
                output,
                &mut errors,
            )
            .await
            {
                Ok(status) if status != 0 => {
                    let reason = printable(String::from_utf8_lossy(&errors).trim());
                    return Err(CommandError::remote(format!("on {node}: {reason}")));
                }
                Err(error) if error.kind() != ErrorKind::ClosedPipe => return Err(error),
                _ => {}
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn headers_follow_the_request_line_and_other_protocols_pass_unchanged() {
        for (input, headers, expected) in [
            (
                "GET / HTTP/1.1\r\nA: b\r\n\r\n",
                "T: 1\r\n",
                "GET / HTTP/1.1\r\nT: 1\r\nA: b\r\n\r\n",
            ),
            ("", "T: 1\r\n", ""),
            ("a\nb", "", "a\nb"),
        ] {
            let mut sent = with_headers(input.as_bytes(), headers).await.unwrap();
            let mut text = String::new();
            sent.read_to_string(&mut text).await.unwrap();
            assert_eq!(text, expected);
        }
    }
}
