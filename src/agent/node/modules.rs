//! Collects the health reports of the modules on all members, which members publish in their facts.

use std::collections::BTreeMap;

use raptor_api::ModuleHealth;
use raptor_model::{FieldChange, Name, NodeId, Problem, Purpose, Role};
use raptor_planner::fields;
use raptor_planner::fields::Field;
use raptor_planner::services::volumes::MODULE_DATA_KEY;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::cluster::facts::{ModuleReport, ModuleReportLevel};
use crate::node::Core;

/// The key in a member's facts that holds its list of [`ModuleReport`]s.
const MODULES: &str = "modules";

/// The maximum number of module reports that are read from one member's facts.
const REPORTS_MAX: usize = 32;

impl Core {
    pub(crate) fn set_module_reports(&mut self, reports: Vec<ModuleReport>) {
        self.module_reports = reports;
        self.refresh_members_soon();
    }

    pub(crate) fn module_facts(&self) -> Option<(String, Value)> {
        if self.module_reports.is_empty() {
            return None;
        }
        Some((MODULES.to_owned(), json!(self.module_reports)))
    }

    /// Returns the module reports of this member and of all reachable members.
    fn reports_by_member(&self) -> BTreeMap<NodeId, Vec<ModuleReport>> {
        let mut by_member = BTreeMap::new();
        for node in self.other_alive_members() {
            let facts = self.parts.gossip.facts(node);
            let Some(list) = facts.and_then(|facts| facts.rest.get(MODULES)?.as_array()) else {
                continue;
            };
            let reports = list.iter().filter_map(|report| ModuleReport::deserialize(report).ok());
            by_member.insert(node, reports.take(REPORTS_MAX).collect());
        }
        by_member.insert(self.me(), self.module_reports.clone());
        by_member
    }

    /// Returns the healthy modules and the modules' problems. Members with identical reports share
    /// an entry.
    pub(crate) fn module_status(&self) -> (Vec<ModuleHealth>, Vec<Problem>) {
        let mut members_by_report = BTreeMap::<(ModuleReport, Role), Vec<Name>>::new();
        for (node, reports) in self.reports_by_member() {
            // Use the name from the document. With the name in its facts, a member could blame
            // another member.
            let Some(member) = self.document_members().members.get(&node) else { continue };
            for report in reports {
                let key = (report, member.role);
                members_by_report.entry(key).or_default().push(member.name.clone());
            }
        }

        let mut health = Vec::new();
        let mut problems = Vec::new();
        for ((report, role), mut members) in members_by_report {
            match report.level {
                // A worker must not attract the clients of a module.
                ModuleReportLevel::Ok if role.may(Purpose::AnnounceModule) => {
                    members.sort();
                    health.push(ModuleHealth {
                        module: report.module,
                        summary: report.text,
                        members,
                    });
                }
                ModuleReportLevel::Problem | ModuleReportLevel::Warning => {
                    problems.push(report.to_problem(&members, role));
                }
                ModuleReportLevel::Ok | ModuleReportLevel::Data => {}
            }
        }
        (health, problems)
    }

    /// Records in the document which machines have a module's data. The facts are not enough,
    /// because rules also decide about machines that nobody has heard from since the agents
    /// started.
    pub(crate) fn record_module_data(&mut self) {
        let me = self.me();
        let members = &self.document_members().members;
        let role = |node: &NodeId| members.get(node).map(|member| member.role);
        let reports = self.reports_by_member();
        let is_writer =
            |node: &&NodeId| role(node).is_some_and(|role| role.may(Purpose::WriteDocument));
        let first_full_member = reports.keys().find(is_writer).copied();

        let mut changes = Vec::new();
        for (id, machine) in self.committed.machines.iter() {
            let Some((node, reports)) = machine.node.and_then(|node| reports.get_key_value(&node))
            else {
                continue;
            };
            // A worker cannot write to the document, so a full member writes on its behalf.
            let is_full = is_writer(&node);
            let writer = if is_full { Some(*node) } else { first_full_member };
            if writer != Some(me) {
                continue;
            }
            let field = fields::machine(*id).module_with_data();
            let recorded = machine.rest.get(MODULE_DATA_KEY).and_then(Value::as_str);
            changes.extend(data_change(&field, recorded, reports, is_full));
        }

        if !changes.is_empty() && self.writes.disk_problem().is_none() {
            self.write_correction("note the data of a module", &changes);
        }
    }
}

/// Returns the change that updates `field` from the module `reports`, or `None` if no change is
/// needed. The field names a module that has data on a machine, and its current value is
/// `recorded`.
///
/// The field is cleared only if that module reports explicitly that it has no data. A worker cannot
/// clear it, because the worker could otherwise flood the document's history.
fn data_change(
    field: &Field<String>,
    recorded: Option<&str>,
    reports: &[ModuleReport],
    is_full_member: bool,
) -> Option<FieldChange> {
    let mut data_reports = reports.iter().filter(|report| report.level == ModuleReportLevel::Data);
    if let Some(module) = recorded {
        let is_gone = data_reports.any(|report| report.module == module && report.text.is_empty());
        return if is_gone && is_full_member { Some(field.unset()) } else { None };
    }
    let module: Name = data_reports.find(|report| !report.text.is_empty())?.module.parse().ok()?;
    Some(field.set(module.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_of_a_module_is_recorded_until_a_full_member_says_that_it_is_gone() {
        // Any field with a string will do.
        let field = fields::saved_recovery_key();
        let says = |text: &str| [ModuleReport::new(ModuleReportLevel::Data, "swarm", text)];
        let set = field.set("swarm");
        assert_eq!(data_change(&field, None, &says("shop_db"), false), Some(set));
        assert_eq!(data_change(&field, None, &says(""), true), None);
        for (reports, is_full) in [(&says("other")[..], true), (&[], true), (&says(""), false)] {
            assert_eq!(data_change(&field, Some("swarm"), reports, is_full), None);
        }
        let unset = field.unset();
        assert_eq!(data_change(&field, Some("swarm"), &says(""), true), Some(unset));
    }
}
