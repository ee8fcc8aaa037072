//! Prints the table of members.

use std::collections::BTreeMap;

use raptor_client::display;
use raptor_model::{MachineAccess, MachineRecords, Member, NodeId, Timestamp};
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::cli::output::{Report, Table, Text};

/// The members, sorted by name.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct Members {
    members: Vec<Member>,
    /// Their SSH destinations, as they were given to `slave` or by a compute type.
    #[serde(skip)]
    logins: BTreeMap<NodeId, String>,
}

impl Members {
    pub fn new(mut members: Vec<Member>) -> Self {
        members.sort_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
        Self { members, logins: BTreeMap::new() }
    }

    pub fn with_logins(mut self, machines: &MachineRecords) -> Self {
        for machine in machines.values() {
            if let (Some(node), Some(MachineAccess::Ssh { destination, .. })) =
                (machine.node, &machine.access)
            {
                self.logins.insert(node, destination.to_string());
            }
        }
        self
    }
}

impl Report for Members {
    fn text(&self, text: &mut Text) {
        text.push(table(&self.members, &self.logins, text.is_wide(), wall_clock()));
    }
}

fn table(
    members: &[Member],
    logins: &BTreeMap<NodeId, String>,
    wide: bool,
    now: Timestamp,
) -> String {
    let narrow = ["Node", "Address", "Status", "Type", "Build", "Protocol", "DC"];
    let rest: &[&str] = if wide { &["Compute", "Via", "RTT", "Age", "SSH"] } else { &[] };
    let shortened: &[&str] = if wide { &[] } else { &["Address"] };
    let role = members.iter().any(|member| member.role.is_worker()).then_some("Role");
    let inside = members.iter().any(|member| member.inside.is_some()).then_some("Inside");
    let drained = members.iter().any(|member| member.drained).then_some("Drained");
    let mut table = Table::new(
        narrow.into_iter().chain(role).chain(inside).chain(drained).chain(rest.iter().copied()),
    )
    .shortening(shortened);
    for member in members {
        let mut cells = narrow_cells(member);
        cells.extend(role.map(|_| member.role.to_string()));
        if inside.is_some() {
            cells.push(inside_cell(member));
        }
        if drained.is_some() {
            cells.push(if member.drained { "yes" } else { "no" }.to_owned());
        }
        if wide {
            cells.extend(wide_cells(member, now));
            cells.push(logins.get(&member.id).cloned().unwrap_or_default());
        }
        table.push(cells);
    }
    table.render()
}

fn narrow_cells(member: &Member) -> Vec<String> {
    // A member that was never reached has reported neither version nor protocol.
    let protocol = if member.protocol == 0 { String::new() } else { member.protocol.to_string() };
    vec![
        member.name.to_string(),
        member.address.to_string(),
        member.status.to_string(),
        member.server_type.clone(),
        member.build.clone(),
        protocol,
        member.dc.to_string(),
    ]
}

fn inside_cell(member: &Member) -> String {
    match &member.inside {
        Some(host) if member.stand_in => format!("{host} (stand-in)"),
        Some(host) => host.to_string(),
        None => String::new(),
    }
}

fn wide_cells(member: &Member, now: Timestamp) -> Vec<String> {
    vec![
        member.compute_type.clone(),
        member.via.as_ref().map(ToString::to_string).unwrap_or_default(),
        member.rtt_ms.map(|rtt| format!("{rtt:.1} ms")).unwrap_or_default(),
        display::format_duration(now.since(member.joined_at)),
    ]
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{Role, Status};

    use super::*;

    fn member(name: &str, status: Status) -> Member {
        Member {
            role: Role::Full,
            id: key(0).node_id(),
            name: name.parse().unwrap(),
            address: "fc00::1".parse().unwrap(),
            status,
            server_type: "headless".to_owned(),
            build: "0.1.0".to_owned(),
            protocol: 1,
            dc: "default".parse().unwrap(),
            compute_type: "local".to_owned(),
            endpoints: Vec::new(),
            nat: raptor_model::NatKind::Unknown,
            via: None,
            rtt_ms: Some(0.44),
            joined_at: Timestamp::from_millis(1_000),
            labels: BTreeMap::default(),
            restarting_for_ms: None,
            ipv4: None,
            inside: None,
            stand_in: false,
            drained: false,
        }
    }

    #[test]
    fn members_table_has_the_documented_columns() {
        let mut booting = member("web-10", Status::Booting);
        (booting.protocol, booting.build) = (0, String::new());
        let members = [member("web-2", Status::Alive), booting];
        let now = Timestamp::from_millis(62_000);
        assert_eq!(
            table(&members, &BTreeMap::new(), false, now),
            "Node    Address  Status   Type      Build  Protocol  DC\n\
             web-2   fc00::1  alive    headless  0.1.0  1         default\n\
             web-10  fc00::1  booting  headless  -      -         default\n"
        );
        let logins = BTreeMap::from([(members[0].id, "root@10.0.0.7".to_owned())]);
        let wide = table(&members[..1], &logins, true, now);
        assert!(
            wide.lines().next().unwrap().ends_with("DC       Compute  Via  RTT     Age    SSH")
        );
        assert!(
            wide.lines().last().unwrap().ends_with("local    -    0.4 ms  1m 1s  root@10.0.0.7")
        );
    }
}
