//! The ports on which containers listen. Images need not name theirs.
//!
//! The kernel goes through the sockets of the whole machine to answer, which takes 50 ms on a busy one. So
//! the agent asks seldom, and on another thread than its own.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::time::{Duration, Instant};

use raptor_model::Health;
use raptor_sys::sockets;
use tokio::task::spawn_blocking;

/// How long an answer counts.
const LIFETIME: Duration = Duration::from_millis(900);

/// The last answers, by a process of each container.
#[derive(Debug, Default)]
pub(super) struct OpenPorts {
    known: BTreeMap<u32, (Instant, Health, Vec<u16>)>,
}

impl OpenPorts {
    /// The ports in the network of a process. A container whose health has changed may have others.
    pub(super) async fn of(&mut self, pid: u32, health: Health) -> Vec<u16> {
        self.known.retain(|_, (at, ..)| at.elapsed() < LIFETIME);
        if let Some((.., ports)) = self.known.get(&pid).filter(|(_, then, _)| *then == health) {
            return ports.clone();
        }
        let ports = spawn_blocking(move || read(pid)).await.unwrap_or_default();
        self.known.insert(pid, (Instant::now(), health, ports.clone()));
        ports
    }
}

fn read(pid: u32) -> Vec<u16> {
    // The process may have ended.
    let open = |table| File::open(format!("/proc/{pid}/net/{table}")).ok();
    let tables = ["tcp", "tcp6"].into_iter().filter_map(open);
    let listening = tables.flat_map(|table| sockets::listening(BufReader::new(table)));
    listening.filter(|socket| !socket.is_loopback).map(|socket| socket.port).collect()
}
