//! Performs the steps for which a gateway needs root, in a separate helper process.
//!
//! The gateway parses traffic from the internet, so it starts the helper and then drops root. The
//! helper does not trust the gateway: each request names one narrow step, which the helper
//! validates.
//!
//! For each step, the gateway sends a new socket through the helper's standard input. That socket
//! then carries the request, the response's text, and the response's file descriptors. A gateway
//! that is not root performs the steps itself.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::thread;

use raptor_model::NodeId;
use raptor_model::gateway::ContainerNetwork;
use raptor_sys::files::{OWN_BINARY, write_atomic};
use raptor_sys::os::{enter_network_namespace, keep_only_network_capabilities};
use raptor_sys::task::spawn_blocking;
use serde::{Deserialize, Serialize};

use crate::client::SOCKET_NAME;
use crate::control::{receive_fd, send_fd};
use crate::running::{TABLE_NAME, TABLE_SIZE_MAX};
use crate::{access_log, container_dns, container_network, listener, peer};

/// The user id and group id of the unprivileged gateway. No account has this id, so no other
/// unprivileged process can signal the gateway.
const GATEWAY_UID: u32 = 65_529;

/// The environment variable that tells the helper the gateway's directory.
const DIRECTORY_VARIABLE: &str = "RAPTOR_GATEWAY_DIRECTORY";

/// The socket that is connected to the helper's standard input. Unset if there is no helper.
static HELPER: OnceLock<UnixStream> = OnceLock::new();

/// An operation that may need root. Every directory in a step must be the gateway's own directory.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PrivilegedStep {
    /// Checks whether the directory exists. The response's text is empty if it does not.
    FindDirectory(PathBuf),
    /// Writes this JSON text to the table file in the directory.
    WriteTable(PathBuf, String),
    /// Deletes the control socket in the directory.
    RemoveSocket(PathBuf),
    /// Truncates the gateway's log, and deletes old access logs.
    LimitLogs(PathBuf),
    AppendAccessLog {
        directory: PathBuf,
        name: String,
        lines: String,
    },
    /// Attaches the gateway to a Docker network. Responds with the socket that receives diverted
    /// packets, and the socket that re-injects them.
    JoinNetwork(ContainerNetwork),
    /// Responds with a socket that is bound inside the gateway's namespace in a Docker network.
    BindInNetwork {
        network: ContainerNetwork,
        address: SocketAddr,
        is_udp: bool,
    },
    LeaveNetwork(ContainerNetwork),
    /// Diverts a container's DNS queries for `names`, and responds with the socket that receives
    /// them. An empty list stops the diversion.
    DivertQueries {
        namespace: PathBuf,
        names: Vec<Vec<u8>>,
    },
    /// Finds the process that occupies a port. The response's text names it, or is empty if it is
    /// unknown.
    FindPortOwner(u16),
    /// Responds with a connection to an agent that can be used only as a stream to the gateway of
    /// `node`.
    OpenStream {
        agent: PathBuf,
        node: NodeId,
    },
}

/// The result of a successful [`PrivilegedStep`].
#[derive(Debug, Default)]
pub(crate) struct StepOutput {
    pub(crate) text: String,
    pub(crate) sockets: Vec<OwnedFd>,
}

/// The wire format of a step's result: the text and the number of file descriptors, or the OS error
/// number and the message.
type Outcome = Result<(String, usize), (Option<i32>, String)>;

impl StepOutput {
    fn with_sockets(sockets: impl IntoIterator<Item = OwnedFd>) -> Self {
        Self { text: String::new(), sockets: sockets.into_iter().collect() }
    }

    /// Removes and returns the last socket of the response.
    pub(crate) fn take_socket(&mut self) -> io::Result<OwnedFd> {
        self.sockets.pop().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

impl PrivilegedStep {
    /// Runs the step on a blocking thread. The step continues even if this future is dropped.
    pub(crate) async fn run(self) -> io::Result<StepOutput> {
        spawn_blocking(|| self.run_blocking()).await?
    }

    /// Runs the step in the helper process, or in this process if there is no helper.
    pub(crate) fn run_blocking(self) -> io::Result<StepOutput> {
        let Some(helper) = HELPER.get() else { return self.perform() };

        let (mut stream, other_end) = UnixStream::pair()?;
        send_fd(helper, other_end.as_fd())?;
        drop(other_end);
        stream.write_all(&serde_json::to_vec(&self)?)?;
        stream.shutdown(Shutdown::Write)?;

        let mut length = [0; 8];
        stream.read_exact(&mut length)?;
        let outcome: Outcome = serde_json::from_reader((&stream).take(u64::from_be_bytes(length)))?;
        let (text, count) = outcome.map_err(|(number, message)| {
            number.map_or_else(|| io::Error::other(message), io::Error::from_raw_os_error)
        })?;
        let sockets = (0..count).map(|_| receive_fd(&stream)).collect::<io::Result<_>>()?;
        Ok(StepOutput { text, sockets })
    }

    /// Returns whether the step stays within what the gateway with the directory `own` needs.
    fn is_allowed(&self, own: &Path) -> bool {
        let is_named =
            |path: &Path, name: &str| path.file_name().is_some_and(|actual| actual == name);
        match self {
            Self::FindDirectory(directory)
            | Self::WriteTable(directory, _)
            | Self::RemoveSocket(directory)
            | Self::LimitLogs(directory) => directory == own,
            Self::AppendAccessLog { directory, name, .. } => {
                directory == own && is_named(Path::new(name), name)
            }
            Self::JoinNetwork(network)
            | Self::BindInNetwork { network, .. }
            | Self::LeaveNetwork(network) => network.is_valid(),
            Self::DivertQueries { namespace, .. } => {
                namespace.parent().is_some_and(|directory| is_named(directory, "netns"))
            }
            Self::FindPortOwner(_) => true,
            Self::OpenStream { agent, .. } => {
                let home = own.parent().and_then(|home| home.canonicalize().ok());
                let found = agent.canonicalize().ok().zip(home);
                found.is_some_and(|(socket, home)| {
                    socket.starts_with(home) && is_named(&socket, "agent.sock")
                })
            }
        }
    }

    fn perform(self) -> io::Result<StepOutput> {
        let text = |text: Option<String>| StepOutput {
            text: text.unwrap_or_default(),
            sockets: Vec::new(),
        };
        match self {
            Self::FindDirectory(directory) => {
                let found = if directory.exists() { Some("found".to_owned()) } else { None };
                return Ok(text(found));
            }
            Self::WriteTable(directory, table) => {
                write_atomic(&directory.join(TABLE_NAME), table.as_bytes())
                    .map_err(|error| error.source)?;
            }
            Self::RemoveSocket(directory) => fs::remove_file(directory.join(SOCKET_NAME))?,
            Self::LimitLogs(directory) => access_log::truncate_and_prune_logs(&directory),
            Self::AppendAccessLog { directory, name, lines } => {
                access_log::append(&directory, &name, &lines)?;
            }
            Self::JoinNetwork(network) => {
                return container_network::attach_namespace(&network).map(StepOutput::with_sockets);
            }
            Self::BindInNetwork { network, address, is_udp } => {
                let bind = || listener::bind(address, is_udp, false);
                return Ok(StepOutput::with_sockets([in_namespace(
                    &container_network::namespace_path(&network),
                    bind,
                )?]));
            }
            Self::LeaveNetwork(network) => container_network::remove_namespace_blocking(&network),
            Self::DivertQueries { namespace, names } => {
                return in_namespace(&namespace, || container_dns::open_diverted_sockets(&names))
                    .map(StepOutput::with_sockets);
            }
            Self::FindPortOwner(port) => {
                let find = |is_udp| listener::port_owner(port, is_udp);
                return Ok(text(find(false).or_else(|| find(true))));
            }
            Self::OpenStream { agent, node } => {
                return Ok(StepOutput::with_sockets([peer::client::request_stream(&agent, node)?]));
            }
        }
        Ok(StepOutput::default())
    }
}

/// Runs `work` inside a network namespace. Sockets that `work` creates stay in that namespace.
pub(crate) fn in_namespace<T: Send>(
    namespace: &Path,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let namespace = File::open(namespace)?;
    // Only the new thread enters the namespace, and that thread exits here.
    let enter =
        || enter_network_namespace(&namespace).map_err(io::Error::from).and_then(|()| work());
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, enter)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("a thread has failed")))
    })
}

/// Starts the helper and drops root. This process keeps only the capabilities to bind low ports and
/// to use the addresses of clients.
pub(crate) fn start_helper_and_drop_root(directory: &Path) -> io::Result<()> {
    // Credentials belong to each thread, and only threads that start later inherit those of this
    // thread.
    if fs::read_dir("/proc/self/task")?.count() > 1 {
        return Err(io::Error::other("the process already has other threads"));
    }

    let (channel, other_end) = UnixStream::pair()?;
    let mut helper = Command::new(OWN_BINARY);
    helper
        .arg0("raptor")
        .args(["agent", "task", "gateway-helper"])
        .env(DIRECTORY_VARIABLE, directory);
    helper.stdin(OwnedFd::from(other_end)).stdout(Stdio::null()).spawn()?;
    // This function runs only once in a process, so the cell is still empty.
    let _ = HELPER.set(channel);
    Ok(keep_only_network_capabilities(GATEWAY_UID)?)
}

/// Runs this process as the privileged helper of the gateway that started it, until that gateway
/// exits.
///
/// # Errors
///
/// Fails if `RAPTOR_GATEWAY_DIRECTORY` is not set, or if standard input is not a socket on which
/// requests can be received.
pub fn serve_helper() -> io::Result<()> {
    let directory = std::env::var_os(DIRECTORY_VARIABLE).ok_or(io::ErrorKind::InvalidInput)?;
    let channel = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    loop {
        let stream = match receive_fd(&channel) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            stream => UnixStream::from(stream?),
        };
        let directory = PathBuf::from(&directory);
        // If the thread cannot start, the stream is closed and the gateway gets an error.
        let _ = thread::Builder::new().spawn(move || serve_step(&stream, &directory));
    }
}

/// Reads one step from `stream`, performs it if it is allowed, and sends the result.
fn serve_step(mut stream: &UnixStream, directory: &Path) -> io::Result<()> {
    let mut request = Vec::new();
    // Escaping the table as a JSON string may double its length.
    stream.take(2 * TABLE_SIZE_MAX).read_to_end(&mut request)?;
    let step: PrivilegedStep = serde_json::from_slice(&request)?;

    let rejected = || Err(io::Error::other("the gateway's helper rejected the request"));
    let done = if step.is_allowed(directory) { step.perform() } else { rejected() };
    let outcome: Outcome = match &done {
        Ok(StepOutput { text, sockets }) => Ok((text.clone(), sockets.len())),
        Err(error) => Err((error.raw_os_error(), error.to_string())),
    };

    let text = serde_json::to_vec(&outcome)?;
    stream.write_all(&[&(text.len() as u64).to_be_bytes()[..], &text].concat())?;
    done?.sockets.iter().try_for_each(|socket| send_fd(stream, socket.as_fd()))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn helper_refuses_what_leaves_the_gateway() {
        let home = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let own = home.path().join("gateway");
        let stream = |directory: &Path, name: &str| {
            fs::write(directory.join(name), "").unwrap();
            PrivilegedStep::OpenStream { agent: directory.join(name), node: key(1).node_id() }
        };
        let log = |name: &str| PrivilegedStep::AppendAccessLog {
            directory: own.clone(),
            name: name.to_owned(),
            lines: String::new(),
        };
        assert!(
            log("a.shop.web").is_allowed(&own)
                && stream(home.path(), "agent.sock").is_allowed(&own)
        );
        let network = ContainerNetwork::new("br-1", "172.18.0.0/16").unwrap();
        for step in [
            log(".."),
            log("../../agent"),
            log("/etc"),
            stream(home.path(), "docker.sock"),
            stream(other.path(), "agent.sock"),
            PrivilegedStep::WriteTable(own.join(".."), String::new()),
            PrivilegedStep::LeaveNetwork(ContainerNetwork {
                bridge: "/../x".to_owned(),
                ..network
            }),
            PrivilegedStep::DivertQueries { namespace: "/dev/watchdog".into(), names: Vec::new() },
        ] {
            assert!(!step.is_allowed(&own), "{step:?}");
        }
    }
}
