//! `raptor forward`

use std::sync::Arc;

use clap::Args;
use raptor_api::member_overview;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::cli::connect::{ReconnectingClient, agent};
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::print;
use crate::cli::tunnel::{ForwardSpec, LocalListener, listener};

/// Forward local ports to TCP ports of members
///
/// Like `ssh -L`, but through the agents: it works wherever members can reach each other, directly or
/// not. A connection ends at the member's own port, on its loopback or mesh address. No root is needed.
/// raptor prints a line for each open port, and runs until Ctrl-C.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor forward 8080:web-1:80                      http://127.0.0.1:8080 is port 80 of web-1
  raptor forward 5432:db-1:5432 6379:cache-1:6379   several at once
  raptor forward 0:web-1:80                         any free port; raptor prints which
  raptor forward '*:8080:web-1:80'                  also open to other computers")]
pub struct ForwardArguments {
    /// Local address [default: loopback] and port, then the member and its port
    #[arg(required = true, value_name = "[LOCAL:]PORT:NODE:PORT")]
    pub forwards: Vec<ForwardSpec>,
}

/// Opens all ports, then forwards connections until the program ends.
///
/// # Errors
/// No agent answers, a member is unknown, or a port cannot be opened. No port is open then.
pub async fn run(
    globals: &GlobalOptions,
    arguments: ForwardArguments,
) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    let members = connection.client.members().await?;
    let mut wanted = Vec::new();
    for mut forward in arguments.forwards {
        let member = member_overview::find(&members, &forward.node).map_err(|error| {
            CliError::user(error.to_string()).with_hint("`raptor members` lists all members")
        })?;
        forward.node = member.name.to_string();
        wanted.push((member.id.to_string(), forward));
    }
    if globals.dry_run {
        return wanted
            .iter()
            .try_for_each(|(_, forward)| print_forward(globals, forward))
            .map(|()| ExitStatus::DONE);
    }
    let mut listeners = Vec::new();
    for (node, mut forward) in wanted {
        let listener = LocalListener::open(globals, forward.local).await?;
        forward.local = listener.local;
        listeners.push((listener, node, forward));
    }
    let client = Arc::new(ReconnectingClient::new(globals, connection));
    let mut serving = JoinSet::new();
    for (listener, node, forward) in listeners {
        print_forward(globals, &forward)?;
        let client = Arc::clone(&client);
        let port = forward.port;
        serving.spawn(
            listener.serve(move |socket| carry(Arc::clone(&client), node.clone(), port, socket)),
        );
    }
    serving.join_next().await;
    Err(CliError::bug("a listener closed unexpectedly"))
}

fn print_forward(globals: &GlobalOptions, forward: &ForwardSpec) -> Result<(), CliError> {
    if globals.format.is_json() {
        let ForwardSpec { local, node, port } = forward;
        return print(&format!("{}\n", json!({ "local": local, "node": node, "port": port })));
    }
    print(&format!("{forward}\n"))
}

async fn carry(client: Arc<ReconnectingClient>, node: String, port: u16, socket: TcpStream) {
    match client.connect(&node, port).await {
        Ok(far) => listener::join(socket, far).await,
        Err(error) => listener::turn_away(&socket, &error),
    }
}
