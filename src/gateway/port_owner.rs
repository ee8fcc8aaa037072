//! Finds the program that listens on a port.

use raptor_model::gateway::{ListenerError, ListenerReport};
use raptor_sys::{process, sockets};
use tokio::task::spawn_blocking;

/// The name and process id of who listens on the port, if this user may know it.
pub(crate) fn find(port: u16, is_udp: bool) -> Option<String> {
    let inodes =
        if is_udp { sockets::udp_sockets_at(port) } else { sockets::tcp_listeners_at(port) };
    let owner = process::all().find(|process| process.has_socket(&inodes))?;
    Some(format!("{} (process {})", owner.name()?, owner.pid))
}

/// Looks up who has the taken ports. This reads much of `/proc`.
pub(crate) async fn name_port_owners(reports: Vec<ListenerReport>) -> Vec<ListenerReport> {
    let named = spawn_blocking(|| reports.into_iter().map(name_port_owner).collect());
    named.await.unwrap_or_default()
}

fn name_port_owner(mut report: ListenerReport) -> ListenerReport {
    if let Some(ListenerError::Taken { port, by }) = &mut report.error {
        *by = find(*port, false).or_else(|| find(*port, true));
    }
    report
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn program_that_holds_a_port_is_named() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let owner = find(listener.local_addr().unwrap().port(), false).unwrap();
        assert!(owner.contains(&format!("process {}", std::process::id())), "{owner}");
    }
}
