//! Makes the system's resolver use the agent, restores it, and asks the name servers that it used before.
//!
//! systemd-resolved gets the agent as server for the members' domain on the mesh interface. It forgets that
//! when the interface disappears. Other systems get the agent in `resolv.conf`.
//!
//! There it is the first name server, and the original ones follow. Docker copies the file into containers,
//! without loopback addresses, or remembers it for as long as they run: with the agent alone they would get
//! public servers, or none when the agent stops. The original file is restored when the agent stops.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use tokio::net::{TcpStream, UdpSocket};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::net::dns::answer::{DOMAIN, REVERSE_DOMAIN};
use crate::net::dns::server::{DATAGRAM_LENGTH_MAX, read_message, write_message};
use crate::process::program::is_systemd_unit;

/// The socket of systemd-resolved (systemd-resolved.service(8)). The file remains when the service stops.
const RESOLVED_SOCKET: &str = "/run/systemd/resolve/io.systemd.Resolve";

const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub enum ResolverConfig {
    Resolved { interface: String },
    ResolvConf(Box<ResolvConf>),
    Nothing { why: String },
}

/// Identifies one run of systemd-resolved: its socket's inode and time.
pub type SystemdResolvedId = (u64, i64, i64);

/// The current run of systemd-resolved; `None` if it does not answer.
pub(super) fn systemd_resolved_id() -> Option<SystemdResolvedId> {
    let found = fs::metadata(RESOLVED_SOCKET).ok()?;
    Some((found.ino(), found.ctime(), found.ctime_nsec()))
}

pub(super) fn is_resolved_running() -> bool {
    UnixStream::connect(RESOLVED_SOCKET).is_ok()
}

/// Configures the system's resolver to use `local`. `interface` is the mesh interface, if there is one.
/// `may_write` allows changing `resolv.conf`.
pub(super) fn configure_resolver(
    local: SocketAddr,
    interface: Option<&str>,
    agent_folder: &Path,
    may_write: bool,
) -> ResolverConfig {
    let nothing = |why: String| ResolverConfig::Nothing {
        why: format!("{why}; configure your resolver to ask it for {DOMAIN} and {REVERSE_DOMAIN}"),
    };
    if is_resolved_running() {
        let Some(interface) = interface else {
            let why = "systemd-resolved needs a network interface, and raptor has none";
            return nothing(why.to_owned());
        };
        return match configure_resolved(local, interface) {
            Ok(()) => ResolverConfig::Resolved { interface: interface.to_owned() },
            Err(why) => nothing(format!("systemd-resolved: {why}")),
        };
    }
    if !may_write {
        return nothing("systemd-resolved does not run (dns.resolver)".to_owned());
    }
    if !is_of_this_network() {
        return nothing(format!("{RESOLV_CONF} may be used by programs in another network"));
    }
    if local.port() != DNS_PORT {
        return nothing(format!("{RESOLV_CONF} can only name servers at port {DNS_PORT}"));
    }
    match ResolvConf::take(local.ip(), agent_folder, !is_systemd_unit()) {
        Ok(taken) => ResolverConfig::ResolvConf(Box::new(taken)),
        Err(error) => nothing(format!("{RESOLV_CONF}: {error}")),
    }
}

/// Reverts [`configure_resolver`]. If that fails, the next start tries again.
pub(super) fn restore_resolver(resolver: ResolverConfig) -> io::Result<()> {
    match resolver {
        ResolverConfig::Nothing { .. } => Ok(()),
        ResolverConfig::Resolved { interface } => {
            // Failure is harmless: systemd-resolved forgets the setting with the interface.
            let _ = resolvectl(&["revert", &interface]);
            Ok(())
        }
        ResolverConfig::ResolvConf(taken) => taken.release(),
    }
}

/// True if `resolv.conf` is only used by programs in this agent's network namespace. That is so if process 1
/// is in the same namespace or has another file. A sandboxed systemd unit cannot inspect process 1, but is in
/// its network.
fn is_of_this_network() -> bool {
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

/// A shared list of servers. The one that answered last is asked first.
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
        if let Some(place) = servers.iter().position(|other| *other == server).filter(|at| *at > 0)
        {
            servers[..=place].rotate_right(1);
        }
    }

    /// Asks the servers in turn over UDP. `None` if none answers.
    pub(crate) async fn ask_datagram(&self, question: &[u8]) -> Option<Vec<u8>> {
        for server in self.servers() {
            if let Ok(Ok(answer)) = timeout(UPSTREAM_TIMEOUT, datagram(server, question)).await {
                self.prefer(server);
                return Some(answer);
            }
        }
        None
    }

    /// Asks the servers in turn over TCP. `None` if none answers.
    pub(crate) async fn ask_stream(&self, question: &[u8]) -> Option<Vec<u8>> {
        for server in self.servers() {
            let asking = async {
                let mut stream = TcpStream::connect(server).await?;
                write_message(&mut stream, question).await?;
                read_message(&mut stream).await
            };
            if let Ok(Ok(answer)) = timeout(UPSTREAM_TIMEOUT, asking).await {
                return Some(answer);
            }
        }
        None
    }
}

async fn datagram(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    // A new port for each question, connected to the server, so that only its answers count.
    let from: SocketAddr = if server.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let socket = UdpSocket::bind(from).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut buffer = vec![0u8; DATAGRAM_LENGTH_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if length >= 2 && buffer[..2] == question[..2] {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The only port that `resolv.conf` supports.
pub(super) const DNS_PORT: u16 = 53;

/// Start of a `resolv.conf` that raptor wrote.
const MARK: &str = "# by raptor: the original is restored when the agent stops; a copy is in ";

/// Prefix of the original's lines that are turned into comments.
const OFF: &str = "#raptor: ";

/// Number of raptor's own lines at the top: the mark, the agent's process id, the server.
const OWN_LINES: usize = 3;

/// Restores the original if the agent was killed and no other agent has replaced it. `$1` is the agent's
/// process id, `$2` the file, `$3` the prefix of commented lines.
const GUARD: &str = "
while kill -0 \"$1\" 2>/dev/null; do sleep 2; done
sleep 3
[ \"$(sed -n 2p \"$2\")\" = \"# agent $1\" ] || exit 0
text=$(sed -e 1,3d -e \"s/^$3//\" \"$2\") && printf '%s\\n' \"$text\" >\"$2\"
";

/// A `resolv.conf` that names the agent.
#[derive(Debug)]
pub struct ResolvConf {
    server: IpAddr,
    backup: PathBuf,
    _guard: Option<Child>,
}

pub(super) fn backup_file(agent_folder: &Path) -> PathBuf {
    agent_folder.join("resolv.conf.original")
}

/// The name servers that programs on this machine ask. One may be the agent.
pub(crate) fn name_servers() -> Vec<SocketAddr> {
    upstreams(Ipv4Addr::UNSPECIFIED.into())
}

/// The system's name servers, without the agent, which listens at `own`.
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
    /// Makes `server` the first name server, after saving the original in `agent_folder`. Set `is_guarded` if
    /// nothing else restores the file after the agent was killed. Fails if the file belongs to another
    /// program.
    pub fn take(server: IpAddr, agent_folder: &Path, is_guarded: bool) -> io::Result<Self> {
        let backup = backup_file(agent_folder);
        let taken = Self { server, backup, _guard: None };
        taken.write()?;
        let guard = if is_guarded { guard().ok() } else { None };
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
            return Err(io::Error::other("another agent on this computer uses it"));
        };
        keep(&self.backup, original.as_bytes())?;
        // Written in place: in containers the file is a mount and cannot be replaced.
        fs::write(
            RESOLV_CONF,
            with_server(&original, self.server, &self.backup, std::process::id()),
        )
    }

    /// The new content if another program has replaced the file; `None` if it is still ours.
    pub(crate) fn rewritten(&self) -> Option<String> {
        let found = fs::read_to_string(RESOLV_CONF).ok()?;
        (!found.starts_with(&mark(&self.backup))).then_some(found)
    }

    /// Makes the agent the first server again. Returns the servers that the other program had set.
    pub(crate) fn take_again(&self, text: &str) -> io::Result<Vec<SocketAddr>> {
        self.write()?;
        Ok(upstreams_in(text, self.server))
    }

    /// Restores the original, unless another program has replaced the file. If that fails, the next start
    /// tries again.
    pub fn release(self) -> io::Result<()> {
        restore(&self.backup)
    }
}

fn mark(backup: &Path) -> String {
    format!("{MARK}{}\n", backup.display())
}

fn with_server(original: &str, server: IpAddr, backup: &Path, process: u32) -> String {
    let mut text = format!("{}# agent {process}\nnameserver {server}\n", mark(backup));
    for line in original.lines() {
        // With `rotate`, programs would ask the other servers for members' names.
        let words: Vec<&str> = line.split_whitespace().filter(|word| *word != "rotate").collect();
        if words.first() == Some(&"options") && line.contains("rotate") {
            text.extend([&words.join(" "), "\n", OFF]);
        }
        text.push_str(line);
        text.push('\n');
    }
    text
}

/// The original content. `None` if the file belongs to another agent that will restore it: its backup
/// `exists`. If that agent's folder was deleted, the original is taken from the comments.
fn original(text: &str, exists: impl Fn(&str) -> bool) -> Option<String> {
    let Some(marked) = text.strip_prefix(MARK) else { return Some(text.to_owned()) };
    if exists(marked.lines().next().unwrap_or_default()) {
        return None;
    }
    let lines = text.lines().skip(OWN_LINES);
    let original = lines.flat_map(|line| [line.strip_prefix(OFF).unwrap_or(line), "\n"]);
    Some(original.collect())
}

fn keep(backup: &Path, original: &[u8]) -> io::Result<()> {
    let mut file =
        fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(backup)?;
    file.write_all(original)?;
    file.sync_all()
}

/// Restores the original from `backup`, if there is one.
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
fn guard() -> io::Result<Child> {
    let process = std::process::id().to_string();
    let mut shell = Command::new("sh");
    shell.args(["-c", GUARD, "raptor-names", &process, RESOLV_CONF, OFF]).current_dir("/");
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // Its own process group, so that it survives the end of the agent's group.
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
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("resolv.conf");
        // A process id that nobody has: it is above the limit.
        let process = 0x7fff_fff0;
        let run = |process: u32| {
            let text =
                with_server(ORIGINAL, "127.0.0.153".parse().unwrap(), Path::new("/b"), 0x7fff_fff0);
            fs::write(&file, text).unwrap();
            let guard = GUARD.replace("sleep 3", "true");
            let mut shell = std::process::Command::new("sh");
            shell.args(["-c", &guard, "guard", &process.to_string()]).arg(&file).arg(OFF);
            assert!(shell.status().unwrap().success());
            fs::read_to_string(&file).unwrap()
        };
        assert_eq!(run(process), ORIGINAL);
        assert!(run(process + 1).starts_with(MARK), "another agent's file was changed");
    }
}
