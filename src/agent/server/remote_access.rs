//! Terminals, TCP connections and views of the mesh, on this member or on another member.
//!
//! Each has two requests. The first names a member, and this agent forwards it with its own rights,
//! so only callers with the owner's rights may send it. The second concerns only the member that
//! receives it, and is never forwarded.

use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_api::request::{
    GetMesh, GetOwnMesh, OpenOwnPort, OpenOwnTerminal, OpenPort, OpenTerminal,
};
use raptor_api::{AgentError, ClientError, MeshView, TerminalRequest, UpgradedStream};
use raptor_model::Member;
use raptor_sys::task::spawn;
use tokio::io::duplex;
use tokio::time::timeout;

use crate::cluster::handle::Command;
use crate::net::tcp_forward::{DialError, dial};
use crate::peers::api::error_without_member_name;
use crate::peers::client::{EXCHANGE_TIMEOUT, no_response_error};
use crate::peers::guarded_stream::GuardedStream;
use crate::process::terminal;
use crate::server::context::{AgentContext, PORT_CONNECTIONS_PER_PEER_MAX};
use crate::server::routes::Routes;

/// The buffer size between a terminal session and its connection, in bytes.
const PIPE_SIZE: usize = 64 * 1024;

/// How long a caller may take to read the message that explains why it gets no terminal.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .json(mesh)
        .event_loop_command(|GetOwnMesh, reply| Command::Mesh(reply))
        .upgrade(open_terminal)
        .upgrade(|agent, request: OpenOwnTerminal| async move {
            let terminal = request.into_terminal().map_err(|error| invalid_argv(&error))?;
            Ok(open_own_terminal(&agent, terminal))
        })
        .upgrade(open_port)
        .upgrade(|agent, OpenOwnPort { port }| async move { open_own_port(&agent, port).await })
}

async fn mesh(agent: AgentContext, request: GetMesh) -> Result<MeshView, AgentError> {
    if let Some(name) = request.node {
        let member = agent.cluster().find_member(name).await?;
        if member.id != agent.me() {
            let client = agent.api().client(member.id);
            let response = timeout(EXCHANGE_TIMEOUT, client.call(&GetOwnMesh)).await;
            let response =
                response.unwrap_or_else(|_| Err(no_response_error(member.name.to_string())));
            return response.map_err(|error| not_reached(&member, error));
        }
    }
    agent.event_loop().ask(Command::Mesh).await
}

async fn open_terminal(
    agent: AgentContext,
    request: OpenTerminal,
) -> Result<UpgradedStream, AgentError> {
    let (name, terminal) = request.into_parts().map_err(|error| invalid_argv(&error))?;
    let member = agent.cluster().find_member(name).await?;
    if member.id == agent.me() {
        return Ok(open_own_terminal(&agent, terminal));
    }

    match agent.api().client(member.id).upgrade(&OpenOwnTerminal::new(terminal)).await {
        Ok(stream) => Ok(stream),
        // The user sees the rejection like a command that cannot start: as a message and an exit
        // status.
        Err(ClientError::Rejected(AgentError::Forbidden(reason))) => {
            let (near, far) = duplex(PIPE_SIZE);
            spawn(async move { timeout(REJECTION_TIMEOUT, terminal::reject(far, &reason)).await });
            Ok(Box::new(near))
        }
        Err(error) => Err(not_reached(&member, error)),
    }
}

/// Starts a session that lasts until the returned stream is closed.
fn open_own_terminal(agent: &AgentContext, request: TerminalRequest) -> UpgradedStream {
    let (near, far) = duplex(PIPE_SIZE);
    spawn(terminal::serve(far, request, agent.home().clone()));
    Box::new(near)
}

async fn open_port(agent: AgentContext, request: OpenPort) -> Result<UpgradedStream, AgentError> {
    let OpenPort { node, port } = request;
    let member = agent.cluster().find_member(node).await?;

    let opened = if member.id == agent.me() {
        open_own_port(&agent, port).await.map_err(ClientError::Rejected)
    } else {
        let client = agent.api().client(member.id);
        let opened = timeout(EXCHANGE_TIMEOUT, client.upgrade(&OpenOwnPort { port })).await;
        opened.unwrap_or_else(|_| Err(no_response_error(member.name.to_string())))
    };

    let name = &member.name;
    opened.map_err(|error| match error {
        ClientError::Rejected(AgentError::Refused(_)) => {
            AgentError::Refused(format!("nothing listens on port {port} of {name}"))
        }
        ClientError::Rejected(reason) => {
            AgentError::Unavailable(format!("port {port} of {name}: {reason}"))
        }
        other => not_reached(&member, other),
    })
}

/// Connects to a port of this machine. Fails with [`AgentError::Refused`] only if nothing listens
/// there.
async fn open_own_port(agent: &AgentContext, port: u16) -> Result<UpgradedStream, AgentError> {
    let mut permit = None;
    if let Some(peer) = agent.peer() {
        permit = agent.port_connection_limit().try_acquire(peer);
        if permit.is_none() {
            let reason = format!(
                "it already serves {PORT_CONNECTIONS_PER_PEER_MAX} connections of this machine"
            );
            return Err(AgentError::Unavailable(reason));
        }
    }

    match dial(agent.me().address(), port).await {
        Ok(socket) => Ok(Box::new(GuardedStream::new(socket, permit))),
        Err(error @ DialError::Refused { .. }) => Err(AgentError::Refused(error.to_string())),
        Err(error) => Err(AgentError::Unavailable(format_error_chain(&error))),
    }
}

fn invalid_argv(error: &serde_json::Error) -> AgentError {
    AgentError::Invalid(format!("argv is not a JSON list: {error}"))
}

fn not_reached(member: &Member, error: ClientError) -> AgentError {
    AgentError::Unavailable(format!(
        "{} cannot be reached: {}",
        member.name,
        error_without_member_name(error)
    ))
}
