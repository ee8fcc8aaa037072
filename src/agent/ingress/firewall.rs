//! Detects the published ports that raptor's `firewall` module blocks on this machine. Other
//! firewalls are ignored.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_model::exposure::Scope;
use raptor_model::gateway::{Listener, ListenerReport, Protocol};
use raptor_model::service::PortProtocol;
use raptor_planner::services::member_report::BlockedPort;
use raptor_sys::files;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

/// The file with the output of `provisioning/firewall/rules.sh`. Undoing the `firewall` module
/// removes the file.
const RULES_FILE: &str = "/etc/nftables.d/raptor.nft";
const FILE_SIZE_MAX: u64 = 64 * 1024;
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The current rules of the `firewall` module on this machine. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Firewall {
    /// The content of the rules file, or `None` if the module is not installed.
    rules: watch::Sender<Option<String>>,
}

impl Firewall {
    /// Polls the rules file, and notifies `wake` whenever it changes. Never returns.
    pub(crate) async fn watch_rules_file(self, wake: Arc<Notify>) {
        loop {
            let bytes = files::read_bounded(Path::new(RULES_FILE), FILE_SIZE_MAX).ok();
            let rules = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            if self.rules.send_replace(rules.clone()) != rules {
                wake.notify_one();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the published ports that the firewall blocks. Ports that serve only loopback or the
    /// mesh are never blocked, because the firewall allows that traffic.
    pub(crate) fn blocked_ports<'a>(
        &self,
        outcomes: impl Iterator<Item = (&'a Listener, &'a ListenerReport)>,
    ) -> Vec<BlockedPort> {
        let Some(rules) = &*self.rules.borrow() else { return Vec::new() };

        let mut blocked = Vec::new();
        for (listener, report) in outcomes {
            if listener.is_internal || listener.network.is_some() {
                continue;
            }
            let Some(route) = listener.routes.iter().find(|route| route.access.scope > Scope::Mesh)
            else {
                continue;
            };
            let Some(address) = report.address else { continue };

            let port = address.port();
            let is_udp = listener.protocol == Protocol::Udp;
            let protocol = if is_udp { PortProtocol::Udp } else { PortProtocol::Tcp };
            if !accepted_ports(rules, protocol).any(|range| range.contains(&port)) {
                blocked.push(BlockedPort {
                    service: route.service.clone(),
                    port,
                    protocol,
                    unclear_rule: None,
                });
            }
        }
        blocked
    }
}

/// Parses the allowed port ranges from lines such as `tcp dport { 22, 8000-8010 } accept`.
/// A port that is given as a service name is treated as allowing all ports.
fn accepted_ports(
    rules: &str,
    protocol: PortProtocol,
) -> impl Iterator<Item = RangeInclusive<u16>> {
    let start = format!("{protocol} dport ");
    let lists = rules
        .lines()
        .filter_map(move |line| line.trim().strip_prefix(&start)?.strip_suffix(" accept"));
    lists.flat_map(|list| list.trim_matches(['{', '}']).split(',')).map(|entry| {
        let (first, last) = entry.split_once('-').unwrap_or((entry, entry));
        first.trim().parse().unwrap_or(0)..=last.trim().parse().unwrap_or(u16::MAX)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_ranges_are_read_from_the_rules() {
        let rules = "  ip6 saddr fe80::/10 udp dport 546 accept
                       tcp dport { 22 } accept
                       udp dport 7946 accept
                       tcp dport { 80, 8000-8010 } accept";
        let read = |protocol| accepted_ports(rules, protocol).collect::<Vec<_>>();
        assert_eq!(read(PortProtocol::Tcp), [22..=22, 80..=80, 8000..=8010]);
        assert_eq!(read(PortProtocol::Udp), [RangeInclusive::new(7946, 7946)]);
    }
}
