//! Three namespaces in a row, `a` - `b` - `c`, each with a member of the same cluster. `a` and `c`
//! reach each other only through `b`.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::support::namespace::Namespace;
use crate::support::run::{Invocation, Running};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// One of the members.
pub struct Member {
    pub namespace: Namespace,
    pub home: PathBuf,
    /// Its mesh address.
    pub address: Ipv6Addr,
    /// The IPv4 mesh address, which is `None` until [`Member::read_ipv4`] is called.
    ipv4: Option<Ipv4Addr>,
    /// The agent's process, or `None` while the agent is not running.
    pub agent: Option<Running>,
}

/// The members and their namespaces.
pub struct Overlay {
    pub members: Vec<Member>,
}

/// Fails unless this test can enter the namespaces that it creates and add TUN interfaces there.
#[track_caller]
pub fn require_root() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    assert!(fs::exists("/dev/net/tun").unwrap(), "this test needs /dev/net/tun");
}

impl Overlay {
    /// Creates `mtus.len() + 1` members, with cables of these MTUs between them. All create a
    /// network interface, except the member `unprivileged`, which lacks the permission.
    pub fn new(sandbox: &Sandbox, mtus: &[u16], unprivileged: Option<usize>) -> Self {
        let names = &NAMES[..=mtus.len()];
        let namespaces: Vec<Namespace> =
            names.iter().map(|_| Namespace::new(sandbox, "")).collect();
        for (index, mtu) in mtus.iter().enumerate() {
            let left = &namespaces[index];
            let right = &namespaces[index + 1];
            let cable = format!("link add to{} mtu {mtu} type veth", index + 1);
            let other = format!("peer name to{index} mtu {mtu} netns {}", right.pid());
            left.ip(sandbox, &format!("{cable} {other}"));
            for (end, device, last) in [(left, index + 1, 1), (right, index, 2)] {
                end.ip(sandbox, &format!("address add 10.77.{index}.{last}/24 dev to{device}"));
                end.ip(sandbox, &format!("link set to{device} up"));
            }
        }
        let mut row = Self { members: Vec::new() };
        for (index, namespace) in namespaces.into_iter().enumerate() {
            row.admit(sandbox, namespace, unprivileged == Some(index));
        }
        let count = row.members.len();
        for member in &mut row.members {
            member.wait_for(sandbox, count);
            member.read_ipv4(sandbox, |_| true);
        }
        row
    }

    fn admit(&mut self, sandbox: &Sandbox, namespace: Namespace, unprivileged: bool) {
        let name = NAMES[self.members.len()];
        let config = json!({"mesh": {"listen": "[::]:0"}});
        let mut member = Member::enter(sandbox, namespace, name, &config, self.members.last());
        member.run(sandbox, unprivileged);
        self.members.push(member);
    }
}

impl Member {
    /// Creates a member that joins the cluster of `before` with a ticket, or founds a new cluster
    /// if `before` is `None`. `config` becomes its configuration file. The agent is not left
    /// running.
    pub fn enter(
        sandbox: &Sandbox,
        namespace: Namespace,
        name: &str,
        config: &Value,
        before: Option<&Self>,
    ) -> Self {
        let home = sandbox.path().join(name);
        fs::create_dir(&home).unwrap();
        fs::write(home.join("mutable_config.json"), config.to_string()).unwrap();
        let mut request = json!({"name": name, "compute_type": "test", "server_type": "headless"});
        if before.is_none() {
            request["found"] = json!({"cluster": "row", "nonce": 1});
        }
        let mut member =
            Self { namespace, home, address: Ipv6Addr::UNSPECIFIED, ipv4: None, agent: None };
        let init = member.raptor(sandbox).args(["agent", "init"]).stdin(request.to_string());
        let reply: Value = init.success().stdout_json();
        member.address = reply["address"].as_str().unwrap().parse().unwrap();
        if let Some(before) = before {
            let ticket = before.raptor(sandbox).args(["ticket", "create"]).success().stdout;
            // Use a separate UTS namespace too, because the cluster names a member after its host
            // name.
            let set_host_name = "echo \"$0\" > /proc/sys/kernel/hostname && exec \"$@\"";
            let raptor = env!("CARGO_BIN_EXE_raptor");
            let join = member.namespace.enter(sandbox, "unshare");
            let join = join
                .args(["-u", "sh", "-c", set_host_name, name, raptor, "--home"])
                .arg(&member.home);
            join.args(["join", "-"]).stdin(ticket).success();
            member.raptor(sandbox).args(["agent", "stop"]).success();
        }
        member
    }

    /// Runs `raptor` on this member.
    pub fn raptor(&self, sandbox: &Sandbox) -> Invocation {
        let raptor = env!("CARGO_BIN_EXE_raptor");
        self.namespace.enter(sandbox, raptor).arg("--home").arg(&self.home)
    }

    /// Starts the member's agent as a child of this test.
    pub fn run(&mut self, sandbox: &Sandbox, unprivileged: bool) {
        let raptor = env!("CARGO_BIN_EXE_raptor");
        let program = if unprivileged { "setpriv" } else { raptor };
        let mut command = self.namespace.enter(sandbox, program);
        if unprivileged {
            let without = ["--bounding-set=-net_admin", "--inh-caps=-net_admin", raptor];
            command = command.args(without);
        }
        let agent = command.arg("--home").arg(&self.home).args(["agent", "run"]).start();
        self.agent = Some(agent);
        let socket = self.home.join("agent/agent.sock");
        wait_until(CONVERGENCE_LIMIT, "an agent", || {
            if socket.exists() { Ok(()) } else { Err("no socket") }
        });
    }

    /// Waits until this member reports `count` members as alive.
    pub fn wait_for(&self, sandbox: &Sandbox, count: usize) {
        wait_until(CONVERGENCE_LIMIT, &format!("{count} alive"), || {
            let run = self.raptor(sandbox).args(["members"]).run();
            let alive = run.stdout.matches(" alive ").count();
            if alive == count { Ok(()) } else { Err(format!("{run:?}")) }
        });
    }

    /// Waits until this member lists an IPv4 address for itself that `fits` accepts, and stores it.
    pub fn read_ipv4(&mut self, sandbox: &Sandbox, fits: impl Fn(&Ipv4Addr) -> bool) {
        self.ipv4 = Some(wait_until(CONVERGENCE_LIMIT, "an IPv4 address", || {
            let all = self.raptor(sandbox).args(["members", "-o", "json"]).success().stdout_json();
            let own = all
                .as_array()
                .unwrap()
                .iter()
                .find(|member| member["address"] == json!(self.address));
            let address = own.and_then(|own| own["ipv4"].as_str()?.parse().ok());
            address.filter(&fits).ok_or_else(|| all.to_string())
        }));
    }

    /// Returns the member's mesh addresses, IPv6 first.
    pub fn addresses(&self) -> Vec<IpAddr> {
        [self.address.into()].into_iter().chain(self.ipv4.map(IpAddr::V4)).collect()
    }

    /// Returns the `interface` field of `raptor status`.
    pub fn interface(&self, sandbox: &Sandbox) -> String {
        let status = self.raptor(sandbox).args(["status", "-o", "json"]).run().stdout_json();
        status["interface"].as_str().unwrap().to_owned()
    }

    /// Returns whether the interface `raptor0` exists in the member's namespace.
    pub fn has_device(&self, sandbox: &Sandbox) -> bool {
        self.namespace.enter(sandbox, "ip").args(["link", "show", "raptor0"]).run().code() == 0
    }

    /// Runs `work` on a separate thread in the member's namespace.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.namespace.inside(work)
    }
}
