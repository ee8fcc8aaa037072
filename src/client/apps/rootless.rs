//! Finds the guards that a member cannot provide for a deploy, because its agent is not root.

use std::collections::BTreeSet;

use raptor_model::service::{Runtime, ServiceSpec};
use raptor_model::{AppSpec, Member, MemberAttributes};

use crate::confirm::{Consent, Risk};

/// Returns a risk for each process and each port that `spec` newly allows on a member whose agent is
/// not root. Such an agent can neither switch users, nor read the rules in `DOCKER-USER`.
pub(super) fn rootless_risks(
    old: Option<&AppSpec>,
    spec: &AppSpec,
    members: &[Member],
) -> Vec<Risk> {
    let mut risks = Vec::new();
    for member in members.iter().filter(|member| member.is_rootless) {
        let attributes = MemberAttributes::from(member);
        let host = &member.name;

        for (name, service) in &spec.services {
            let old = old.and_then(|old| old.services.get(name));
            if may_run_process(service, &attributes)
                && !old.is_some_and(|old| may_run_process(old, &attributes))
            {
                let action = format!(
                    "let {name} run on {host} with all the rights of its agent, which is not root"
                );
                risks.push(Risk::new(Consent::Privileged, action));
            }

            let known = old.map_or_default(|old| open_container_ports(old, &attributes));
            if !open_container_ports(service, &attributes).is_subset(&known) {
                let action = format!(
                    "publish the ports of {name} on {host}, whose agent is not root and cannot follow DOCKER-USER"
                );
                risks.push(Risk::new(Consent::FirewallBypass, action));
            }
        }
    }
    risks
}

fn may_run_process(service: &ServiceSpec, member: &MemberAttributes) -> bool {
    service.runtime == Runtime::Process && service.placement.allows(member, "")
}

/// Returns the container ports of `service` that `member` would open to other hosts.
fn open_container_ports(service: &ServiceSpec, member: &MemberAttributes) -> BTreeSet<u16> {
    if service.runtime == Runtime::Process || !service.placement.allows(member, "") {
        return BTreeSet::new();
    }

    let mut targets = BTreeSet::new();
    for port in &service.ports {
        let is_loopback = port.host_ip.is_some_and(|address| address.is_loopback());
        if !is_loopback && service.may_be_published_by(port, member) {
            targets.insert(port.target);
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn process_or_port_that_is_new_on_a_rootless_member_is_a_risk() {
        let member = |name: &str, is_rootless: bool| -> Member {
            let row = json!({
                "id": key(1).node_id(), "name": name, "address": "fc00::1", "status": "alive",
                "type": "", "build": "", "protocol": 1, "dc": "a", "compute_type": "adopted",
                "endpoints": [], "joined_at": "2026-01-01T00:00:00Z", "labels": {}, "is_rootless": is_rootless,
            });
            serde_json::from_value(row).unwrap()
        };
        let members = [member("pi", true), member("vps", false)];
        let app = |runtime: Runtime, machines: &[&str]| {
            let mut service = ServiceSpec { runtime, ..ServiceSpec::default() };
            service.placement.members = machines.iter().map(|name| (*name).to_owned()).collect();
            AppSpec { services: [("web".into(), service)].into(), ..AppSpec::default() }
        };
        let anywhere = app(Runtime::Process, &[]);
        let on_vps = app(Runtime::Process, &["vps"]);
        let count = |old: Option<&AppSpec>, new: &AppSpec| rootless_risks(old, new, &members).len();

        assert_eq!([count(None, &anywhere), count(Some(&on_vps), &anywhere)], [1, 1]);
        assert_eq!([count(None, &on_vps), count(Some(&anywhere), &anywhere)], [0, 0]);
        assert!(rootless_risks(None, &app(Runtime::default(), &[]), &members).is_empty());

        let container = |port: Value| {
            let mut spec = app(Runtime::default(), &[]);
            spec.services.get_mut("web").unwrap().ports.push(serde_json::from_value(port).unwrap());
            spec
        };
        let open = container(json!({"published": 8080, "target": 80}));
        let local = container(json!({"host_ip": "127.0.0.1", "published": 8080, "target": 80}));
        assert_eq!([count(None, &open), count(Some(&local), &open)], [1, 1]);
        assert_eq!([count(None, &local), count(Some(&open), &open)], [0, 0]);
    }
}
