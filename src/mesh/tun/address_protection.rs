//! Keeps packets for the mesh's addresses inside the mesh, whether an agent is running or not. The protection
//! is in the kernel, so it stays when the agent stops. Each member's address is unreachable unless raptor's
//! interface has a route to it. These routes have priority over the rules of other networks. The packet
//! filter allows the addresses only on raptor's interface.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv6Addr;

use rustix::io::Errno;

use crate::tun::netfilter;
use crate::tun::netlink::Netlink;
use crate::tun::routing::{self, RULE_PREFERENCE};

/// Most routes that are checked in one turn.
const TURN: usize = 64;
/// Most members in the packet filter. Beyond that only the routes protect.
const FILTERED_MAX: usize = 5_000;

/// Turns between two attempts if the kernel has no packet filter.
const RETRY_TURNS: u32 = 6;
/// More than [`AddressProtection::lead`] creates.
const RULES_MAX: usize = 16;

/// The protection of one member's addresses on its machine.
#[derive(Debug)]
pub struct AddressProtection {
    own: Ipv6Addr,
    interface: String,
    routes: Netlink,
    /// All members since the start. Connections to an evicted member may still be open.
    members: BTreeSet<Ipv6Addr>,
    /// The first address to check in the next turn.
    next: Ipv6Addr,
    /// Whether the packet filter was set already.
    is_set: bool,
    /// Number of turns.
    turns: u32,
    problem: Option<String>,
}

impl AddressProtection {
    /// The protection for the member at `own`, whose interface is `interface`.
    ///
    /// # Errors
    /// If the kernel's network configuration is not accessible.
    pub fn new(own: Ipv6Addr, interface: &str) -> io::Result<Self> {
        let (interface, members) = (interface.to_owned(), BTreeSet::new());
        let routes = Netlink::open()?;
        Ok(Self {
            own,
            interface,
            routes,
            members,
            next: own,
            is_set: false,
            turns: 0,
            problem: None,
        })
    }

    /// Also protects `members`. Call this before a route leads to them.
    ///
    /// # Errors
    /// If the kernel refuses a route or a rule.
    pub fn keep(&mut self, members: impl Iterator<Item = Ipv6Addr>) -> io::Result<()> {
        let new: Vec<_> = members.filter(|member| !self.members.contains(member)).collect();
        if new.is_empty() && self.is_set {
            return Ok(());
        }
        self.members.extend(&new);
        let was_set = std::mem::replace(&mut self.is_set, true);
        let set = self.set_unreachable(&new).and_then(|()| self.set_rule());
        if !was_set || !self.add_to_filter(&new) {
            self.set_filter();
        }
        set
    }

    /// Restores what others have removed: some of the routes each time, and everything else at once.
    ///
    /// # Errors
    /// If the kernel refuses a route or a rule.
    pub fn renew(&mut self) -> io::Result<()> {
        let part = self.members.range(self.next..).chain(self.members.range(..self.next));
        let part: Vec<_> = part.copied().take(TURN + 1).collect();
        self.next = part.get(TURN).copied().unwrap_or(self.next);
        self.set_unreachable(part.get(..TURN).unwrap_or(&part))?;
        self.set_rule()?;
        self.turns = self.turns.wrapping_add(1);
        // Each attempt can make the kernel search for a module.
        let is_due = self.problem.is_none() || self.turns.is_multiple_of(RETRY_TURNS);
        if is_due && !is_filtered(self.own) {
            self.set_filter();
        }
        Ok(())
    }

    /// Moves this rule before newer rules of other networks. Returns whether packets to `member` then go to
    /// the interface `index`.
    ///
    /// # Errors
    /// If the kernel refuses the rule.
    pub fn lead(&mut self, member: Ipv6Addr, index: u32) -> io::Result<bool> {
        remove_rules(&mut self.routes);
        self.routes.ask(routing::add_rule(None))?;
        Ok(self.leads(member, index))
    }

    /// What is not protected, and why.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Whether packets to `member` go to the interface `index`.
    pub fn leads(&mut self, member: Ipv6Addr, index: u32) -> bool {
        let answers = self.routes.exchange(&[routing::way_to(member)]).unwrap_or_default();
        answers.iter().find_map(routing::interface_of) == Some(index)
    }

    fn set_unreachable(&mut self, members: &[Ipv6Addr]) -> io::Result<()> {
        let messages: Vec<_> = members.iter().copied().map(routing::add_unreachable).collect();
        self.routes.ask_each(&messages, Errno::EXIST)
    }

    fn set_rule(&mut self) -> io::Result<()> {
        let rule = routing::add_rule(Some(RULE_PREFERENCE));
        match self.routes.ask_each(&[rule], Errno::EXIST) {
            // A kernel without routing rules has none of other networks either.
            Err(error) if error.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error()) => Ok(()),
            outcome => outcome,
        }
    }

    /// Adds `members` to the packet filter. Returns whether that worked.
    fn add_to_filter(&self, members: &[Ipv6Addr]) -> bool {
        let add = |mut filter: Netlink| filter.exchange(&netfilter::add(self.own, members));
        self.members.len() > FILTERED_MAX || Netlink::open_filter().and_then(add).is_ok()
    }

    fn set_filter(&mut self) {
        let members: Vec<_> = self.members.iter().copied().take(FILTERED_MAX).collect();
        let table = netfilter::replace(self.own, &self.interface, &members);
        let set = Netlink::open_filter().and_then(|mut filter| filter.exchange(&table));
        self.problem = set.err().map(|error| {
            format!(
                "without a key others on this machine's networks reach its mesh address {}: the \
                 kernel takes no rules of nftables ({error}); `modprobe nf_tables` may help",
                self.own
            )
        });
    }
}

/// Removes the protection of the member at `own`, whose cluster had `members`. Everything that several
/// members share is removed with the last one.
///
/// # Errors
/// If the kernel refuses.
pub fn release(own: Ipv6Addr, members: &BTreeSet<Ipv6Addr>) -> io::Result<()> {
    let mut has_others = false;
    // A kernel without nftables has no table to remove.
    if let Ok(mut filter) = Netlink::open_filter() {
        let _ = filter.exchange(&netfilter::remove(own));
        let tables = filter.exchange(&[netfilter::all_tables()]).unwrap_or_default();
        has_others = tables.iter().any(netfilter::is_ours);
    }
    let mut routes = Netlink::open()?;
    let mut gone = unreachable(&mut routes)?;
    gone.retain(|address| !has_others || members.contains(address));
    let gone: Vec<_> = gone.into_iter().map(routing::remove_unreachable).collect();
    routes.ask_each(&gone, Errno::SRCH)?;
    if !has_others {
        remove_rules(&mut routes);
    }
    Ok(())
}

/// Whether the packet filter protects the member at `own`.
pub fn is_filtered(own: Ipv6Addr) -> bool {
    let ask = |mut filter: Netlink| filter.ask(netfilter::look_for(own));
    Netlink::open_filter().and_then(ask).is_ok()
}

/// The kernel removes one matching rule at a time, and fails when there is none.
fn remove_rules(routes: &mut Netlink) {
    let mut left = RULES_MAX;
    while left > 0 && routes.ask(routing::remove_rule()).is_ok() {
        left -= 1;
    }
}

/// The addresses that are unreachable without the interface.
///
/// # Errors
/// An error of the kernel.
pub fn protected() -> io::Result<Vec<Ipv6Addr>> {
    unreachable(&mut Netlink::open()?)
}

fn unreachable(routes: &mut Netlink) -> io::Result<Vec<Ipv6Addr>> {
    let answers = routes.exchange(&[routing::all_routes()])?;
    Ok(answers.iter().filter_map(routing::unreachable_by).collect())
}
