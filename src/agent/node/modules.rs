//! What the modules on all members report. Members tell each other in their facts.

use std::collections::BTreeMap;

use raptor_api::ModuleHealth;
use raptor_api::fields::{self, Field};
use raptor_model::{FieldChange, Name, NodeId, Problem, Role};
use raptor_planner::services::volumes::MODULE_DATA;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::cluster::facts::{Level, ModuleReport};
use crate::node::Core;

/// Key in the facts: a list of [`ModuleReport`].
const MODULES: &str = "modules";

/// Of one member.
const REPORTS_MAX: usize = 32;

impl Core {
    pub(crate) fn set_module_reports(&mut self, reports: Vec<ModuleReport>) {
        self.module_reports = reports;
        self.refresh_soon();
    }

    pub(crate) fn module_facts(&self) -> Option<(String, Value)> {
        (!self.module_reports.is_empty()).then(|| (MODULES.to_owned(), json!(self.module_reports)))
    }

    /// Those of this member and of all that answer.
    fn reports_by_member(&self) -> BTreeMap<NodeId, Vec<ModuleReport>> {
        let told = |node| {
            let list = self.parts.gossip.facts(node)?.rest.get(MODULES)?.as_array()?;
            let reports = list.iter().filter_map(|it| ModuleReport::deserialize(it).ok());
            Some((node, reports.take(REPORTS_MAX).collect()))
        };
        let own = (self.me(), self.module_reports.clone());
        self.living().into_iter().filter_map(told).chain([own]).collect()
    }

    /// Members that say the same share an entry.
    pub(crate) fn module_status(&self) -> (Vec<ModuleHealth>, Vec<Problem>) {
        let mut told = BTreeMap::<(ModuleReport, Role), Vec<Name>>::new();
        for (node, reports) in self.reports_by_member() {
            // Not the name in its facts, with which it could blame another.
            let Some(member) = self.document_members().members.get(&node) else { continue };
            for report in reports {
                let key = (report, member.role);
                told.entry(key).or_default().push(member.name.clone());
            }
        }
        let (mut health, mut problems) = (Vec::new(), Vec::new());
        for ((report, role), mut members) in told {
            match report.level {
                // A worker must not attract the clients of a module.
                Level::Ok if !role.is_worker() => {
                    members.sort();
                    let (module, summary) = (report.module, report.text);
                    health.push(ModuleHealth { module, summary, members });
                }
                Level::Problem | Level::Warning => problems.push(report.problem(&members, role)),
                Level::Ok | Level::Data => {}
            }
        }
        (health, problems)
    }

    /// Writes into the records of machines whether a module has data there. The facts would not do: rules
    /// also decide about machines that nobody has heard of since the agents started.
    pub(crate) fn record_module_data(&mut self) {
        let (me, members) = (self.me(), &self.document_members().members);
        let role = |node: &NodeId| members.get(node).map(|member| member.role);
        let reports = self.reports_by_member();
        let is_writer = |node: &&NodeId| role(node) == Some(Role::Full);
        let first = reports.keys().find(is_writer).copied();
        let mut changes = Vec::new();
        for (id, machine) in self.committed.machines.iter() {
            let Some((node, reports)) = machine.node.and_then(|it| reports.get_key_value(&it))
            else {
                continue;
            };
            let is_full = is_writer(&node);
            if Some(me) != if is_full { Some(*node) } else { first } {
                continue;
            }
            let field = fields::machine(*id).module_data();
            let recorded = machine.rest.get(MODULE_DATA).and_then(Value::as_str);
            changes.extend(data_change(&field, recorded, reports, is_full));
        }
        if !changes.is_empty() && self.disk_problem.is_none() {
            self.write_correction("note the data of a module", &changes);
        }
    }
}

/// A module that says nothing may still have its data. A worker cannot take its word back, because it could
/// fill the document's history that way.
fn data_change(
    field: &Field<String>,
    recorded: Option<&str>,
    reports: &[ModuleReport],
    is_full_member: bool,
) -> Option<FieldChange> {
    let mut of_data = reports.iter().filter(|report| report.level == Level::Data);
    if let Some(module) = recorded {
        let is_gone = of_data.any(|report| report.module == module && report.text.is_empty());
        return (is_gone && is_full_member).then(|| field.unset());
    }
    let module: Name = of_data.find(|report| !report.text.is_empty())?.module.parse().ok()?;
    Some(field.set(module.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_of_a_module_is_recorded_until_a_full_member_says_that_it_is_gone() {
        // Any field with a string will do.
        let field = fields::recovery_saved();
        let says = |text: &str| [ModuleReport::new(Level::Data, "swarm", text)];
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
