//! Which published ports the module `firewall` blocks on this machine. Other firewalls are not understood.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::BlockedPort;
use raptor_model::exposure::Scope;
use raptor_model::gateway::{Listener, ListenerReport, Protocol};
use raptor_model::service::PortProtocol;
use raptor_sys::files;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

/// What `provisioning/firewall/rules.sh` prints. The module removes it when it is undone.
const RULES: &str = "/etc/nftables.d/raptor.nft";
const FILE_SIZE_MAX: u64 = 64 * 1024;
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Clones share everything.
#[derive(Debug, Clone, Default)]
pub(crate) struct Firewall {
    /// None without the module.
    rules: watch::Sender<Option<String>>,
}

impl Firewall {
    /// Reads the rules for ever, and notifies `wake` of a change.
    pub(crate) async fn follow(self, wake: Arc<Notify>) {
        loop {
            let bytes = files::read_bounded(Path::new(RULES), FILE_SIZE_MAX).ok();
            let rules = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            if self.rules.send_replace(rules.clone()) != rules {
                wake.notify_one();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The firewall lets loopback and the mesh pass, so only ports for other clients can be blocked.
    pub(crate) fn blocked<'a>(
        &self,
        outcomes: impl Iterator<Item = (&'a Listener, &'a ListenerReport)>,
    ) -> Vec<BlockedPort> {
        let Some(rules) = &*self.rules.borrow() else { return Vec::new() };
        let published = outcomes.filter(|(it, _)| !it.is_internal && it.network.is_none());
        let blocked = published.filter_map(|(listener, report)| {
            let route = listener.routes.iter().find(|it| it.access.scope > Scope::Mesh)?;
            let port = report.address?.port();
            let is_udp = listener.protocol == Protocol::Udp;
            let protocol = if is_udp { PortProtocol::Udp } else { PortProtocol::Tcp };
            let is_open = accepted(rules, protocol).any(|range| range.contains(&port));
            (!is_open).then(|| BlockedPort { service: route.service.clone(), port, protocol })
        });
        blocked.collect()
    }
}

/// From lines such as `tcp dport { 22, 8000-8010 } accept`. A port that is given by its name could be any.
fn accepted(rules: &str, protocol: PortProtocol) -> impl Iterator<Item = RangeInclusive<u16>> {
    let start = format!("{protocol} dport ");
    let lists =
        rules.lines().filter_map(move |it| it.trim().strip_prefix(&start)?.strip_suffix(" accept"));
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
        let read = |protocol| accepted(rules, protocol).collect::<Vec<_>>();
        assert_eq!(read(PortProtocol::Tcp), [22..=22, 80..=80, 8000..=8010]);
        assert_eq!(read(PortProtocol::Udp), [7946..=7946]);
    }
}
