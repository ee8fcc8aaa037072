//! Finds the program that listens on a port.

use std::fs;
use std::io::BufReader;
use std::path::Path;

use raptor_model::gateway::{ListenerError, ListenerReport};
use raptor_sys::sockets::{self, Socket};
use tokio::task::spawn_blocking;

/// The name and process id of who listens on the port, if this user may know it.
pub(crate) fn find(port: u16, is_udp: bool) -> Option<String> {
    let tables = if is_udp { ["udp", "udp6"] } else { ["tcp", "tcp6"] };
    let inode = tables.iter().find_map(|table| {
        let table = BufReader::new(fs::File::open(Path::new("/proc/net").join(table)).ok()?);
        let is_holder = |socket: &Socket| socket.port == port;
        let holder = if is_udp {
            sockets::all(table).find(is_holder)
        } else {
            sockets::listening(table).find(is_holder)
        };
        holder.map(|socket| socket.inode)
    })?;
    let socket = format!("socket:[{inode}]");
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        let mut files = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        files.find(|file| fs::read_link(file.path()).is_ok_and(|it| it == Path::new(&socket)))?;
        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        Some(format!("{} (process {pid})", name.trim()))
    })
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
