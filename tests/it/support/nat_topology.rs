//! A simulated internet: a central network with public addresses, and NAT routers with private
//! networks behind them. All private networks use the same addresses, as in most homes.

use std::cell::Cell;

use crate::support::namespace::Namespace;
use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;

/// The four classic types of NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Uses one external port for all destinations, and accepts packets from anyone.
    Full,
    /// Like `Full`, but accepts packets only from addresses that were contacted.
    Restricted,
    /// Like `Full`, but accepts packets only from the addresses and ports that were contacted. This
    /// is the default of Linux.
    PortRestricted,
    /// Uses a separate external port for each destination.
    Symmetric,
}

/// A NAT router with a private network behind it.
pub struct Router {
    space: Namespace,
    /// The router's external address.
    pub outer: String,
    inner: &'static str,
}

/// The central network.
pub struct Internet {
    hub: Namespace,
    cables: Cell<u8>,
}

/// The prefix of the private network behind a home router.
const HOME: &str = "192.168.1";
/// The prefix of the network between a carrier's router and a home router.
const CARRIER: &str = "100.64.1";

impl Internet {
    /// Creates the central network without machines.
    pub fn new(sandbox: &Sandbox) -> Self {
        let hub = Namespace::new(sandbox, "");
        enable_forwarding(sandbox, &hub);
        Self { hub, cables: Cell::new(0) }
    }

    /// Connects `space` through a cable named `out0`. Returns its public address.
    pub fn plug(&self, sandbox: &Sandbox, space: &Namespace) -> String {
        let number = self.cables.get() + 1;
        self.cables.set(number);
        // Use real public addresses, although no packet leaves the namespaces. A router forwards no
        // ports if its own address is in a range that is reserved for tests.
        let network = format!("11.18.{number}");
        add_cable(sandbox, &self.hub, &format!("down{number}"), space, &network);
        format!("{network}.2")
    }

    /// Creates a machine with a public address.
    pub fn public(&self, sandbox: &Sandbox) -> Namespace {
        let space = Namespace::new(sandbox, "");
        self.plug(sandbox, &space);
        space
    }

    /// Creates a home router with a public address.
    pub fn router(&self, sandbox: &Sandbox, kind: Kind) -> Router {
        let space = Namespace::new(sandbox, "");
        let outer = self.plug(sandbox, &space);
        Router::new(sandbox, space, outer, HOME, kind)
    }

    /// Creates a carrier's router, which can have a home router behind it.
    pub fn carrier(&self, sandbox: &Sandbox, kind: Kind) -> Router {
        Router { inner: CARRIER, ..self.router(sandbox, kind) }
    }
}

impl Router {
    fn new(
        sandbox: &Sandbox,
        space: Namespace,
        outer: String,
        inner: &'static str,
        kind: Kind,
    ) -> Self {
        enable_forwarding(sandbox, &space);
        let rules = rules(kind, &outer);
        space.enter(sandbox, "nft").args(["-f", "-"]).stdin(rules).success();
        Self { space, outer, inner }
    }

    /// Connects `space` to this router through a cable that is named `out0` there.
    pub fn plug(&self, sandbox: &Sandbox, space: &Namespace) {
        add_cable(sandbox, &self.space, "inside", space, self.inner);
    }

    /// Creates a machine behind this router.
    pub fn machine(&self, sandbox: &Sandbox) -> Namespace {
        let space = Namespace::new(sandbox, "");
        self.plug(sandbox, &space);
        space
    }

    /// Creates a home router behind this router.
    pub fn router(&self, sandbox: &Sandbox, kind: Kind) -> Self {
        let space = self.machine(sandbox);
        Self::new(sandbox, space, format!("{CARRIER}.2"), HOME, kind)
    }

    /// Prepares a command that runs `program` on the router.
    pub fn enter(&self, sandbox: &Sandbox, program: &str) -> Invocation {
        self.space.enter(sandbox, program)
    }

    /// Returns the number of inbound packets that the router has dropped.
    pub fn refused(&self, sandbox: &Sandbox) -> u64 {
        let list = ["list", "counter", "ip", "router", "refused"];
        let run = self.space.enter(sandbox, "nft").args(list).success();
        let mut words = run.stdout.split_whitespace().skip_while(|word| *word != "packets");
        words.nth(1).and_then(|count| count.parse().ok()).unwrap_or_else(|| panic!("{run:?}"))
    }
}

/// Removes a machine's cable.
pub fn unplug(sandbox: &Sandbox, space: &Namespace) {
    space.ip(sandbox, "link delete out0");
}

fn enable_forwarding(sandbox: &Sandbox, space: &Namespace) {
    let write = ["-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"];
    space.enter(sandbox, "sh").args(write).success();
}

/// Connects `upper` and `lower`, and makes `upper` the default gateway of `lower`.
fn add_cable(sandbox: &Sandbox, upper: &Namespace, device: &str, lower: &Namespace, network: &str) {
    let pid = lower.pid();
    upper.ip(sandbox, &format!("link add {device} type veth peer name out0 netns {pid}"));
    for (space, device, host) in [(upper, device, 1), (lower, "out0", 2)] {
        space.ip(sandbox, &format!("address add {network}.{host}/24 dev {device}"));
        space.ip(sandbox, &format!("link set {device} up"));
    }
    lower.ip(sandbox, &format!("route add default via {network}.1"));
}

/// Returns the nftables rules for a router of type `kind` that has the address `outer` on `out0`.
/// Port numbers are preserved if possible, so that each external port belongs to one internal port.
/// Unsolicited packets are dropped before they create any state.
fn rules(kind: Kind, outer: &str) -> String {
    let translation = match kind {
        Kind::Full | Kind::Restricted => format!("snat to {outer}"),
        Kind::PortRestricted => "masquerade".to_owned(),
        Kind::Symmetric => "masquerade fully-random".to_owned(),
    };
    let is_cone = matches!(kind, Kind::Full | Kind::Restricted);
    let learn = "oifname out0 update @cone { udp sport : ip saddr . udp sport } \
                 update @met { ip daddr . udp sport }";
    let learn = if is_cone { learn } else { "" };
    let guard = "iifname out0 ct state new ip saddr . udp dport != @met counter name refused drop";
    let guard = if kind == Kind::Restricted { guard } else { "" };
    let back = if is_cone { "iifname out0 dnat ip to udp dport map @cone" } else { "" };
    format!(
        "table ip router {{
          map cone {{
            type inet_service : ipv4_addr . inet_service
            flags dynamic,timeout
            timeout 2m
          }}
          set met {{
            type ipv4_addr . inet_service
            flags dynamic,timeout
            timeout 2m
          }}
          counter refused {{
          }}
          chain back {{
            type nat hook prerouting priority -100
            {back}
          }}
          chain forward {{
            type filter hook forward priority 0
            {learn}
            {guard}
          }}
          chain local {{
            type filter hook input priority 0
            iifname out0 counter name refused drop
          }}
          chain out {{
            type nat hook postrouting priority 100
            oifname out0 {translation}
          }}
        }}
        "
    )
}
