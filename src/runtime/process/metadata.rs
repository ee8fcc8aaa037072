//! Keeps the users of process tasks from the cloud's metadata service, which hands out the
//! machine's credentials and user data.
//!
//! The agent enables the block with a marker file in the tasks directory. A supervisor updates the
//! rules before it starts its task, so the task is never ahead of them, even after a reboot.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use raptor_netlink::nftables::{
    Chain, Expr, Family, Field, Hook, NF_IP_PRI_MANGLE, Nftables, Payload, Rule, TCP, Table,
    TableId,
};

use crate::process::directory::TaskDirectory;

/// The IPv4 addresses of metadata services.
pub const IPV4_ADDRESSES: [Ipv4Addr; 4] = [
    Ipv4Addr::new(169, 254, 169, 254), // Most clouds
    Ipv4Addr::new(169, 254, 42, 42),   // Scaleway
    Ipv4Addr::new(100, 100, 100, 200), // Alibaba
    Ipv4Addr::new(168, 63, 129, 16),   // Azure
];

const IPV6_ADDRESSES: [Ipv6Addr; 5] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254), // Amazon
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),  // Google
    Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42),   // Scaleway
    Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1), // Linode
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0xa9fe, 0xa9fe), // OpenStack
];

/// The port that stays open, because some clouds have their DNS server at the same address.
pub const DNS_PORT: u16 = 53;

/// The name of the marker file. It is also the lock for changing the rules.
const MARKER: &str = "block-metadata";

/// Enables the block for the tasks in the directory `tasks`, and brings the rules up to date.
///
/// # Errors
///
/// Fails if the marker cannot be created, or if the kernel rejects the rules.
pub fn enable(tasks: &Path) -> io::Result<()> {
    if !tasks.join(MARKER).exists() {
        fs::write(tasks.join(MARKER), "")?;
    }
    update(tasks)
}

/// Removes the rules for the tasks in the directory `tasks`. A process that may not use nftables has
/// not installed any, so errors are ignored.
pub fn remove(tasks: &Path) {
    if let Ok(id) = table_id(tasks)
        && let Ok(mut nftables) = Nftables::open()
    {
        let _ = nftables.delete_table(&id);
    }
}

/// Makes the rules match the tasks in the directory `tasks`, if the block is enabled.
pub(super) fn update(tasks: &Path) -> io::Result<()> {
    let Ok(marker) = File::open(tasks.join(MARKER)) else { return Ok(()) };
    marker.lock()?;

    let users = blocked_users(tasks);
    if users.is_empty() {
        remove(tasks);
        return Ok(());
    }

    let id = table_id(tasks)?;
    let mut nftables = Nftables::open()?;
    let rejecting = table(&id, &users, &Expr::RejectWithTcpReset);
    // Each chain is named after its user, so the names show which users are blocked.
    let installed: BTreeSet<String> =
        nftables.active_rules(&id)?.into_iter().map(|rule| rule.chain).collect();
    if installed == rejecting.chains.iter().map(|chain| chain.name.clone()).collect() {
        return Ok(());
    }

    // After a reset, libraries that look for a cloud give up at once. But `reject` needs a kernel
    // module.
    nftables
        .replace_table(&rejecting)
        .or_else(|_| Nftables::open()?.replace_table(&table(&id, &users, &Expr::Drop)))
}

/// Returns the ids of the tasks' users, except root and the users of tasks that have opted in.
fn blocked_users(tasks: &Path) -> BTreeSet<u32> {
    let tasks = TaskDirectory::live(tasks);
    let mut users: BTreeSet<u32> = tasks.iter().map(|task| task.user_id).collect();
    for task in tasks.iter().filter(|task| task.spec.service.cloud_metadata) {
        users.remove(&task.user_id);
    }
    users
}

/// The table's name contains the directory's inode number, because two clusters can share a host.
fn table_id(tasks: &Path) -> io::Result<TableId> {
    Ok(TableId::new(Family::Inet, format!("raptor_metadata_{}", tasks.metadata()?.ino())))
}

fn table(id: &TableId, users: &BTreeSet<u32>, verdict: &Expr) -> Table {
    let mut chains = Vec::new();
    for user in users {
        let mut rules = vec![
            Rule::new().differs(Field::Protocol, &[TCP]).then(Expr::Accept),
            Rule::new().differs(Field::SocketUser, &user.to_ne_bytes()).then(Expr::Accept),
            Rule::new().destination_port(DNS_PORT).then(Expr::Accept),
        ];
        for address in
            IPV4_ADDRESSES.map(IpAddr::V4).into_iter().chain(IPV6_ADDRESSES.map(IpAddr::V6))
        {
            let field = if address.is_ipv4() {
                Payload::IPV4_DESTINATION
            } else {
                Payload::IPV6_DESTINATION
            };
            // A packet without a socket has passed the rule above, because it has no user at all.
            let to_service = Rule::new().family(Family::of(address)).address(field, address);
            rules.push(
                to_service.equals(Field::SocketUser, &user.to_ne_bytes()).then(verdict.clone()),
            );
        }
        chains.push(Chain::filter(&format!("user_{user}"), Hook::Output, NF_IP_PRI_MANGLE, rules));
    }
    Table { id: id.clone(), sets: Vec::new(), chains }
}
