//! Says what is wrong when a host's DNS record does not lead to the cluster. An ACME server would see the
//! same, and count it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use raptor_model::Name;

/// Most addresses in an advice.
const ADVISED_MAX: usize = 3;

/// What answered at port 80 of one of a host's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostAnswer {
    /// A gateway of the cluster.
    Gateway,
    /// Another program.
    Other,
    /// Nobody; and why.
    Nobody(String),
}

/// The addresses of the members.
#[derive(Debug, Clone, Default)]
pub struct MemberAddresses {
    /// Which member has an address.
    pub all: BTreeMap<IpAddr, Name>,
    /// Those of the member that asks. Its router may not let it reach its own public address.
    pub own: BTreeSet<IpAddr>,
}

impl MemberAddresses {
    /// Where a DNS record could lead.
    fn advice(&self) -> String {
        let public = self.all.iter().filter(|(address, _)| is_public(**address));
        let public: Vec<String> =
            public.take(ADVISED_MAX).map(|(address, name)| format!("{address} ({name})")).collect();
        if public.is_empty() {
            "the public address of a member, or of a router that forwards the ports 80 and 443 to one"
                .to_owned()
        } else {
            public.join(" or ")
        }
    }
}

/// What is wrong with the DNS record of `host`, and what to do; none if an ACME server may look.
pub fn reachability_problem(
    host: &str,
    answers: &BTreeMap<IpAddr, HostAnswer>,
    members: &MemberAddresses,
) -> Option<String> {
    if answers.is_empty() {
        let advice = members.advice();
        return Some(format!("{host} has no DNS record: add one that leads to {advice}"));
    }
    answers.iter().find_map(|(address, answer)| {
        let why = match (answer, members.all.get(address)) {
            (HostAnswer::Gateway, _) => return None,
            _ if members.own.contains(address) => return None,
            (HostAnswer::Nobody(why), Some(member)) => {
                return Some(format!(
                    "{host} leads to {member} ({address}), whose port 80 does not answer ({why}): open the \
                     ports 80 and 443 in its firewall, or forward them in its router"
                ));
            }
            (HostAnswer::Nobody(why), None) => format!("whose port 80 does not answer ({why})"),
            (HostAnswer::Other, _) => "where another program answers at port 80".to_owned(),
        };
        let advice = members.advice();
        Some(format!("{host} leads to {address}, {why}: change its DNS record to {advice}"))
    })
}

fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let [first, second, ..] = address.octets();
            let is_shared = first == 100 && (64..128).contains(&second);
            !address.is_private()
                && !address.is_loopback()
                && !address.is_link_local()
                && !is_shared
        }
        // Global unicast.
        IpAddr::V6(address) => address.segments()[0] & 0xe000 == 0x2000,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(answers: &[(&str, HostAnswer)]) -> Option<String> {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let member = |text: &str, name: &str| (address(text), name.parse::<Name>().unwrap());
        let members = MemberAddresses {
            all: [
                member("198.51.100.1", "a"),
                member("192.168.1.7", "b"),
                member("203.0.113.9", "c"),
            ]
            .into(),
            own: [address("203.0.113.9")].into(),
        };
        let answers = answers.iter().map(|(at, answer)| (address(at), answer.clone())).collect();
        reachability_problem("shop.org", &answers, &members)
    }

    #[test]
    fn dns_record_that_leads_elsewhere_is_reported_with_what_to_do() {
        let nobody = || HostAnswer::Nobody("timed out".to_owned());
        assert_eq!(problem(&[("192.0.2.1", HostAnswer::Gateway)]), None);
        // A router may not let a member reach itself by its public address.
        assert_eq!(problem(&[("203.0.113.9", nobody())]), None);
        for (answers, expected) in [
            (
                &[][..],
                "shop.org has no DNS record: add one that leads to 198.51.100.1 (a) or 203.0.113.9 (c)",
            ),
            (
                &[("192.0.2.1", HostAnswer::Other)],
                "shop.org leads to 192.0.2.1, where another program answers at port 80: change its DNS \
                 record to 198.51.100.1 (a) or 203.0.113.9 (c)",
            ),
            (
                &[("198.51.100.1", nobody())],
                "shop.org leads to a (198.51.100.1), whose port 80 does not answer (timed out): open the \
                 ports 80 and 443 in its firewall, or forward them in its router",
            ),
        ] {
            assert_eq!(problem(answers).as_deref(), Some(expected));
        }
        // Each address must lead to the cluster, because the server chooses one.
        let answers = [("192.0.2.1", HostAnswer::Gateway), ("192.0.2.2", nobody())];
        assert!(problem(&answers).unwrap().contains("192.0.2.2"));
    }
}
