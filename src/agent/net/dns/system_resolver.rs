//! Configures the system's resolver to use the agent, restores it, and queries the name servers
//! that it used before.
//!
//! With systemd-resolved, the agent becomes the server for the members' domain on the mesh
//! interface. The setting disappears with the interface.
//!
//! On other systems, the agent becomes the first name server in `resolv.conf`, and the original
//! file is restored when the agent stops. The original servers stay in the file because of Docker,
//! which either copies the file into containers without its loopback addresses, or remembers it for
//! as long as they run. With only the agent listed, containers would get public servers, or no
//! server at all once the agent stops.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use raptor_machines::program::is_systemd_unit;
use tokio::net::{TcpStream, UdpSocket};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::net::dns::answer::{DOMAIN, REVERSE_DOMAIN};
use crate::net::dns::server::{DATAGRAM_LENGTH_MAX, read_message, write_message};

/// The socket of systemd-resolved (systemd-resolved.service(8)). The file remains when the service
/// stops.
const RESOLVED_SOCKET: &str = "/run/systemd/resolve/io.systemd.Resolve";

const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);

/// The way in which the system's resolver has been configured to use the agent.
#[derive(Debug)]
pub enum ResolverConfig {
    /// systemd-resolved sends queries for the members' domain to the agent, as a setting of
    /// `interface`.
    Resolved { interface: String },
    /// The agent is the first name server in `resolv.conf`.
    ResolvConf(Box<ResolvConf>),
    /// The resolver does not use the agent. `why` is the explanation for the user.
    Unconfigured { why: String },
}

/// Identifies one run of systemd-resolved by the inode and the change time of its socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SystemdResolvedId {
    inode: u64,
    ctime_seconds: i64,
    ctime_nanoseconds: i64,
}

/// Returns the ID of the latest run of systemd-resolved, or `None` if its socket does not exist.
pub(super) fn systemd_resolved_id() -> Option<SystemdResolvedId> {
    let socket = fs::metadata(RESOLVED_SOCKET).ok()?;
    Some(SystemdResolvedId {
        inode: socket.ino(),
        ctime_seconds: socket.ctime(),
        ctime_nanoseconds: socket.ctime_nsec(),
    })
}

pub(super) fn is_resolved_running() -> bool {
    UnixStream::connect(RESOLVED_SOCKET).is_ok()
}

/// Configures the system's resolver to use `local`. `interface` is the mesh interface, if there is
/// one. `may_write` allows changing `resolv.conf`.
pub(super) fn configure_resolver(
    local: SocketAddr,
    interface: Option<&str>,
    agent_directory: &Path,
    may_write: bool,
) -> ResolverConfig {
    let unconfigured = |why: String| ResolverConfig::Unconfigured {
        why: format!("{why}; configure your resolver to ask it for {DOMAIN} and {REVERSE_DOMAIN}"),
    };
    if is_resolved_running() {
        let Some(interface) = interface else {
            let why = "systemd-resolved needs a network interface, and raptor has none";
            return unconfigured(why.to_owned());
        };
        return match configure_resolved(local, interface) {
            Ok(()) => ResolverConfig::Resolved { interface: interface.to_owned() },
            Err(why) => unconfigured(format!("systemd-resolved: {why}")),
        };
    }

    if !may_write {
        return unconfigured("systemd-resolved is not running (dns.resolver)".to_owned());
    }
    if !is_only_used_in_this_namespace() {
        return unconfigured(format!("{RESOLV_CONF} may be used by processes in another network"));
    }
    if local.port() != DNS_PORT {
        return unconfigured(format!("{RESOLV_CONF} can only name servers at port {DNS_PORT}"));
    }
    match ResolvConf::install_name_server(local.ip(), agent_directory, !is_systemd_unit()) {
        Ok(taken) => ResolverConfig::ResolvConf(Box::new(taken)),
        Err(error) => unconfigured(format!("{RESOLV_CONF}: {error}")),
    }
}

/// Reverts [`configure_resolver`]. If that fails, the next start tries again.
pub(super) fn restore_resolver(resolver: ResolverConfig) -> io::Result<()> {
    match resolver {
        ResolverConfig::Unconfigured { .. } => Ok(()),
        ResolverConfig::Resolved { interface } => {
            // Failure is harmless: systemd-resolved forgets the setting with the interface.
            let _ = resolvectl(&["revert", &interface]);
            Ok(())
        }
        ResolverConfig::ResolvConf(taken) => taken.restore_original(),
    }
}

/// Returns whether `resolv.conf` is used only by processes in this agent's network namespace.
///
/// That is the case if process 1 is in the same namespace or has a different file. A sandboxed
/// systemd unit cannot inspect process 1, but always shares its network namespace.
fn is_only_used_in_this_namespace() -> bool {
    if is_systemd_unit() {
        return true;
    }

    let network = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let file = |path: &str| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let [Some(first), Some(own)] = ["1", "self"].map(network) else { return false };
    let [first_file, own_file] = [&format!("/proc/1/root{RESOLV_CONF}"), RESOLV_CONF].map(file);
    // If the file does not exist, creating it could affect process 1.
    first == own || own_file.is_some() && first_file.is_some() && first_file != own_file
}

#[derive(Debug, thiserror::Error)]
enum ResolvectlError {
    #[error("resolvectl: {0}")]
    Spawn(io::Error),
    #[error("{stderr}")]
    Failed { stderr: String },
}

fn configure_resolved(local: SocketAddr, interface: &str) -> Result<(), ResolvectlError> {
    let [members, addresses] = [DOMAIN, REVERSE_DOMAIN].map(|domain| format!("~{domain}"));
    resolvectl(&["dns", interface, &local.to_string()])?;
    resolvectl(&["domain", interface, &members, &addresses])?;
    resolvectl(&["default-route", interface, "no"])
}

fn resolvectl(arguments: &[&str]) -> Result<(), ResolvectlError> {
    let output = std::process::Command::new("resolvectl").args(arguments).output();
    let output = output.map_err(ResolvectlError::Spawn)?;
    if output.status.success() {
        return Ok(());
    }
    Err(ResolvectlError::Failed {
        stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}

/// A shared list of upstream DNS servers. The server that responded last is queried first.
#[derive(Debug, Clone, Default)]
pub struct Upstreams(Arc<RwLock<Vec<SocketAddr>>>);

impl Upstreams {
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self(Arc::new(RwLock::new(servers)))
    }

    pub fn replace(&self, servers: Vec<SocketAddr>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = servers;
    }

    fn servers(&self) -> Vec<SocketAddr> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn prefer(&self, server: SocketAddr) {
        let mut servers = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(index) = servers.iter().position(|other| *other == server) {
            servers[..=index].rotate_right(1);
        }
    }

    /// Sends a query to each server in turn over UDP. Returns the first response, or `None` if no
    /// server responds.
    pub(crate) async fn query_udp(&self, query: &[u8]) -> Option<Vec<u8>> {
        for server in self.servers() {
            if let Ok(Ok(response)) = timeout(UPSTREAM_TIMEOUT, exchange_udp(server, query)).await {
                self.prefer(server);
                return Some(response);
            }
        }
        None
    }

    /// Sends a query to each server in turn over TCP. Returns the first response, or `None` if no
    /// server responds.
    pub(crate) async fn query_tcp(&self, query: &[u8]) -> Option<Vec<u8>> {
        for server in self.servers() {
            let exchange = async {
                let mut stream = TcpStream::connect(server).await?;
                write_message(&mut stream, query).await?;
                read_message(&mut stream).await
            };
            if let Ok(Ok(response)) = timeout(UPSTREAM_TIMEOUT, exchange).await {
                return Some(response);
            }
        }
        None
    }
}

async fn exchange_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    // Each query uses a new port. The socket is connected, so that it receives only this server's
    // responses.
    let from: SocketAddr = if server.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let socket = UdpSocket::bind(from).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut buffer = vec![0u8; DATAGRAM_LENGTH_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if length >= 2 && buffer[..2] == query[..2] {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The only port that `resolv.conf` supports.
pub(super) const DNS_PORT: u16 = 53;

/// The text at the start of a `resolv.conf` that raptor has written. The path of the backup follows
/// it.
const MARK: &str = "# by raptor: the original is restored when the agent stops; a copy is in ";

/// The prefix with which raptor comments out lines of the original `resolv.conf`.
const DISABLED_PREFIX: &str = "#raptor: ";

/// The number of lines that raptor adds at the top of `resolv.conf`: the marker, the process ID and
/// the server.
const OWN_LINES: usize = 3;

/// A shell script that restores `resolv.conf` if the agent was killed and no other agent has
/// replaced it. `$1` is the agent's process ID, `$2` is the file, and `$3` is the prefix of
/// commented-out lines.
const GUARD_SCRIPT: &str = "
while kill -0 \"$1\" 2>/dev/null; do sleep 2; done
sleep 3
[ \"$(sed -n 2p \"$2\")\" = \"# agent $1\" ] || exit 0
text=$(sed -e 1,3d -e \"s/^$3//\" \"$2\") && printf '%s\\n' \"$text\" >\"$2\"
";

/// The system's `resolv.conf` while it lists the agent as the first name server.
#[derive(Debug)]
pub struct ResolvConf {
    server: IpAddr,
    backup: PathBuf,
    _guard: Option<Child>,
}

pub(super) fn backup_file(agent_directory: &Path) -> PathBuf {
    agent_directory.join("resolv.conf.original")
}

/// Returns the name servers in `resolv.conf`, which may include the agent.
pub(crate) fn name_servers() -> Vec<SocketAddr> {
    upstreams(Ipv4Addr::UNSPECIFIED.into())
}

/// Returns the name servers in `resolv.conf`, except for the agent's own address `own`.
pub fn upstreams(own: IpAddr) -> Vec<SocketAddr> {
    upstreams_in(&fs::read_to_string(RESOLV_CONF).unwrap_or_default(), own)
}

fn upstreams_in(text: &str, own: IpAddr) -> Vec<SocketAddr> {
    let mut servers = servers(text);
    if servers.is_empty() {
        // resolv.conf(5): without an entry, the server on this machine is used.
        servers.push(Ipv4Addr::LOCALHOST.into());
    }
    let others = servers.into_iter().filter(|server| *server != own);
    others.map(|server| SocketAddr::new(server, DNS_PORT)).collect()
}

fn servers(text: &str) -> Vec<IpAddr> {
    let mut servers = Vec::new();
    for line in text.lines() {
        let mut fields = line.split_whitespace();
        // An address with a zone, such as `fe80::1%eth0`, cannot be parsed.
        if fields.next() == Some("nameserver")
            && let Some(Ok(address)) = fields.next().map(str::parse)
        {
            servers.push(address);
        }
    }
    servers
}

impl ResolvConf {
    /// Makes `server` the first name server, after saving the original file in `agent_directory`.
    ///
    /// Set `is_guarded` to start a process that restores the file if the agent is killed. Fails if
    /// another process manages the file.
    pub fn install_name_server(
        server: IpAddr,
        agent_directory: &Path,
        is_guarded: bool,
    ) -> io::Result<Self> {
        let backup = backup_file(agent_directory);
        let taken = Self { server, backup, _guard: None };
        taken.write()?;
        let guard = if is_guarded { spawn_guard().ok() } else { None };
        Ok(Self { _guard: guard, ..taken })
    }

    fn write(&self) -> io::Result<()> {
        let is_link = fs::symlink_metadata(RESOLV_CONF).is_ok_and(|found| found.is_symlink());
        if is_link {
            return Err(io::Error::other("it is a link, so another program manages it"));
        }
        let found = match fs::read_to_string(RESOLV_CONF) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read?,
        };
        let Some(original) = original(&found, |backup| Path::new(backup).exists()) else {
            return Err(io::Error::other("another agent on this host uses it"));
        };

        write_backup(&self.backup, original.as_bytes())?;
        // Written in place: in containers the file is a mount and cannot be replaced.
        fs::write(
            RESOLV_CONF,
            with_server(&original, self.server, &self.backup, std::process::id()),
        )
    }

    /// Returns the content of `resolv.conf` if another process has replaced the file, and `None`
    /// otherwise.
    pub(crate) fn replaced_content(&self) -> Option<String> {
        let found = fs::read_to_string(RESOLV_CONF).ok()?;
        if found.starts_with(&mark(&self.backup)) { None } else { Some(found) }
    }

    /// Makes the agent the first name server again. Returns the servers in `text`, which another
    /// process has written.
    pub(crate) fn reapply(&self, text: &str) -> io::Result<Vec<SocketAddr>> {
        self.write()?;
        Ok(upstreams_in(text, self.server))
    }

    /// Restores the original `resolv.conf`, unless another process has replaced the file. If
    /// restoring fails, the next start of the agent tries again.
    pub fn restore_original(self) -> io::Result<()> {
        restore(&self.backup)
    }
}

fn mark(backup: &Path) -> String {
    format!("{MARK}{}\n", backup.display())
}

fn with_server(original: &str, server: IpAddr, backup: &Path, process: u32) -> String {
    let mut text = format!("{}# agent {process}\nnameserver {server}\n", mark(backup));
    for line in original.lines() {
        // With `rotate`, processes would send queries for members' names to the other servers.
        let words: Vec<&str> = line.split_whitespace().filter(|word| *word != "rotate").collect();
        if words.first() == Some(&"options") && line.contains("rotate") {
            text.extend([&words.join(" "), "\n", DISABLED_PREFIX]);
        }
        text.push_str(line);
        text.push('\n');
    }
    text
}

/// Returns the content that `resolv.conf` had before raptor changed it to `text`.
///
/// Returns `None` if the backup of another agent `exists`, because that agent will restore the
/// file. If the backup was deleted, the content is reconstructed from `text`.
fn original(text: &str, exists: impl Fn(&str) -> bool) -> Option<String> {
    let Some(marked) = text.strip_prefix(MARK) else { return Some(text.to_owned()) };
    if exists(marked.lines().next().unwrap_or_default()) {
        return None;
    }
    let lines = text.lines().skip(OWN_LINES);
    let original =
        lines.flat_map(|line| [line.strip_prefix(DISABLED_PREFIX).unwrap_or(line), "\n"]);
    Some(original.collect())
}

fn write_backup(backup: &Path, original: &[u8]) -> io::Result<()> {
    let mut file =
        fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(backup)?;
    file.write_all(original)?;
    file.sync_all()
}

/// Restores `resolv.conf` from `backup`, if the backup exists, and deletes the backup.
pub fn restore(backup: &Path) -> io::Result<()> {
    let original = match fs::read(backup) {
        Ok(original) => original,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    let mark = mark(backup);
    // Even an incomplete file, as after a power failure, starts with our mark.
    let found = fs::read(RESOLV_CONF).unwrap_or_default();
    if found.starts_with(mark.as_bytes()) || mark.as_bytes().starts_with(&found) {
        fs::write(RESOLV_CONF, original)?;
    }
    fs::remove_file(backup)
}

/// Starts a shell that restores the file if the agent is killed.
fn spawn_guard() -> io::Result<Child> {
    let process = std::process::id().to_string();
    let mut shell = Command::new("sh");
    shell
        .args(["-c", GUARD_SCRIPT, "raptor-names", &process, RESOLV_CONF, DISABLED_PREFIX])
        .current_dir("/");
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // The shell has its own process group, so that it survives a signal to the agent's group.
    shell.process_group(0).kill_on_drop(true).spawn()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_server_that_answered_last_is_asked_first() {
        let servers = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let upstreams = Upstreams::new(servers.to_vec());
        upstreams.prefer(servers[2]);
        assert_eq!(upstreams.servers(), [servers[2], servers[0], servers[1]]);
        upstreams.prefer(servers[2]);
        upstreams.prefer(SocketAddr::from(([127, 0, 0, 1], 9)));
        assert_eq!(upstreams.servers(), [servers[2], servers[0], servers[1]]);
    }

    const ORIGINAL: &str =
        "search lan\nnameserver 192.0.2.1\n nameserver  2001:db8::1 \noptions x\n";

    #[test]
    fn only_valid_nameservers_are_read_from_resolv_conf() {
        let text = format!("# nameserver 9.9.9.9\n{ORIGINAL}nameserver fe80::1%eth0\nnameserver\n");
        let expected: Vec<IpAddr> =
            ["192.0.2.1", "2001:db8::1"].map(|address| address.parse().unwrap()).to_vec();
        assert_eq!(servers(&text), expected);
        let own = "127.0.0.153".parse().unwrap();
        assert_eq!(upstreams_in("nameserver 127.0.0.153\n", own), []);
        assert_eq!(upstreams_in("search lan\n", own), ["127.0.0.1:53".parse().unwrap()]);
    }

    #[test]
    fn resolv_conf_lists_the_agent_first_and_can_be_restored() {
        let backup = Path::new("/gone/backup");
        let text = with_server(ORIGINAL, "127.0.0.153".parse().unwrap(), backup, 7);
        let expected = ["127.0.0.153", "192.0.2.1", "2001:db8::1"];
        assert_eq!(servers(&text), expected.map(|server| server.parse::<IpAddr>().unwrap()));
        let rotating = with_server("options rotate x\n", Ipv4Addr::LOCALHOST.into(), backup, 7);
        assert!(rotating.ends_with("\noptions x\n#raptor: options rotate x\n"), "{rotating}");
        assert!(text.contains("\nsearch lan\n") && text.contains("\noptions x\n"), "{text}");
        assert_eq!(original(&text, |_| false).as_deref(), Some(ORIGINAL));
        assert_eq!(original(&text, |backup| backup == "/gone/backup"), None);
        assert_eq!(original("nameserver ::1\n", |_| true).as_deref(), Some("nameserver ::1\n"));
        assert_eq!(original(MARK, |_| false).as_deref(), Some(""));
    }

    #[test]
    fn guard_restores_resolv_conf_when_the_agent_is_gone() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("resolv.conf");
        // No process has this ID, because it is above the kernel's limit.
        let process = 0x7fff_fff0;
        let run = |process: u32| {
            let text =
                with_server(ORIGINAL, "127.0.0.153".parse().unwrap(), Path::new("/b"), 0x7fff_fff0);
            fs::write(&file, text).unwrap();
            let guard = GUARD_SCRIPT.replace("sleep 3", "true");
            let mut shell = std::process::Command::new("sh");
            shell
                .args(["-c", &guard, "guard", &process.to_string()])
                .arg(&file)
                .arg(DISABLED_PREFIX);
            assert!(shell.status().unwrap().success());
            fs::read_to_string(&file).unwrap()
        };
        assert_eq!(run(process), ORIGINAL);
        assert!(run(process + 1).starts_with(MARK), "another agent's file was changed");
    }
}
