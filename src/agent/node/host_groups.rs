//! Works out which members share a host, from their facts and machine records.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use raptor_model::{NodeId, Purpose};
use raptor_planner::host_groups::{DriverSite, HostEvidence, HostGroups, recorded_guests};
use raptor_sys::files::file_id;
use serde_json::{Value, json};

use crate::node::Core;
use crate::node::fleet::driver_scopes_of;

/// The key in a member's facts that identifies its root directory. See [`HostEvidence::root`].
const ROOT: &str = "root";

pub(super) fn root_fact() -> (String, Value) {
    (ROOT.to_owned(), json!(file_id(Path::new("/"))))
}

impl Core {
    pub(crate) fn host_groups(&self) -> HostGroups {
        let records = &self.committed;
        let site = |compute_type: &str, scope: &str| {
            // The built-in compute types are not in the document, and are named after their
            // drivers.
            let driver = records.config["compute_types"][compute_type]["driver"].as_str();
            DriverSite::new(driver.unwrap_or(compute_type), scope)
        };

        let existing: BTreeSet<NodeId> =
            records.machines.values().filter_map(|machine| machine.node).collect();
        let mut locations = BTreeMap::<NodeId, HostEvidence>::new();
        for machine in records.machines.values() {
            if let Some(node) = machine.node {
                locations.entry(node).or_default().guests = &recorded_guests(machine) & &existing;
            }
            if let (Some(node), Some(scope)) = (machine.node, &machine.lifecycle.driver_scope) {
                locations.entry(node).or_default().site = site(&machine.compute_type, scope);
            }
        }

        for (node, admission) in &self.document_members().members {
            // A lying worker could make two hosts look like one, and so influence where copies are
            // placed.
            if !admission.role.may(Purpose::DescribeHost) {
                continue;
            }
            let Some(facts) = self.parts.gossip.facts(*node) else { continue };
            let location = locations.entry(*node).or_default();
            location.root = facts.rest.get(ROOT).and_then(Value::as_str).map(str::to_owned);
            for (compute_type, scope) in driver_scopes_of(facts).iter().flatten() {
                location.driver_sites.extend(site(compute_type, scope));
            }
        }
        HostGroups::new(&locations)
    }
}
