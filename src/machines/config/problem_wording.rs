//! Describes problems of the document's configuration for users.

use raptor_model::{FieldChange, FieldPath};
use raptor_planner::problems::cluster::ClusterCondition;

use crate::config::{Problem, Severity};
use crate::ssh::shell::quote;

/// Describes a configuration problem in one line, with its effect and the command that fixes it.
pub fn to_text(problem: &Problem) -> String {
    let fix =
        problem.fix.as_ref().map(|change| format!(" (`{}` fixes it)", config_command_line(change)));
    message(problem) + &fix.unwrap_or_default()
}

/// Converts a configuration problem into the form that `raptor status` lists.
pub fn to_cluster_problem(problem: &Problem) -> raptor_model::Problem {
    let command = problem.fix.as_ref().map_or_else(|| "config edit".to_owned(), arguments);
    let condition = ClusterCondition::SettingInvalid {
        path: &problem.path.to_string(),
        description: &message(problem),
        command: &command,
    };
    condition.into_problem()
}

fn message(problem: &Problem) -> String {
    let Problem { path, what, severity, fix, .. } = problem;
    let nearest = problem.nearest.as_ref().map(|nearest| format!("; did you mean {nearest:?}?"));
    let effect = match (severity, fix) {
        (Severity::Fault, Some(change)) => format!("; {} is ignored", change.path()),
        (Severity::Fault, None) => "; it is ignored".to_owned(),
        _ => String::new(),
    };
    format!("configuration: {path}: {what}{}{effect}", nearest.unwrap_or_default())
}

/// Returns whether the problem only says that variables are set for a module that this member does
/// not have. That is harmless: a module may exist only on the host of the user who adds machines.
pub fn is_of_absent_module(problem: &Problem) -> bool {
    let is_variables = matches!(problem.path.keys(), [provision, variables, _module]
        if provision == "provision" && variables == "variables");
    is_variables && problem.severity == Severity::Dangling
}

/// Returns the `raptor config` command line that makes `change`, quoted for a shell.
pub fn config_command_line(change: &FieldChange) -> String {
    format!("raptor {}", arguments(change))
}

fn arguments(change: &FieldChange) -> String {
    let path = |path: &FieldPath| quote(&path.to_string());
    match change {
        FieldChange::Set { path: place, value } => {
            format!("config set {} {}", path(place), quote(&value.to_string()))
        }
        FieldChange::SetExact { path: place, value } => {
            format!("config set {} {}", path(place), quote(value.as_str()))
        }
        FieldChange::Unset { path: place } => format!("config unset {}", path(place)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::config::Home;
    use crate::config::load::load;

    #[test]
    fn variables_of_a_module_on_another_computer_are_no_problem() {
        let directory = tempfile::tempdir().unwrap();
        let variables = json!({"greeter": {"greeting": "good day"}, "firewall": {"rolback": 1}});
        let document = json!({"provision": {"variables": variables}});
        let loaded = load(&Home::new(directory.path()), None, Some(&document)).unwrap();
        let reported = loaded.warnings.iter().filter(|problem| !is_of_absent_module(problem));
        let reported: Vec<String> = reported.map(|problem| problem.path.to_string()).collect();
        assert_eq!(loaded.warnings.len(), 2);
        assert_eq!(reported, ["provision.variables.firewall.rolback"]);
    }

    #[test]
    fn configuration_warning_names_the_path_the_reason_and_the_fix() {
        let directory = tempfile::tempdir().unwrap();
        let document = json!({
            "mesh": {"rings": "three"},
            "fleet": {"max": 3},
            "rules": {"default": {"min": 5, "max": 2}, "a b": {"min": []}},
        });
        let loaded = load(&Home::new(directory.path()), None, Some(&document)).unwrap();
        let texts: Vec<String> = loaded.warnings.iter().map(to_text).collect();
        let expected = [
            "mesh.rings: expected a whole number from 0 to 255, found the string \"three\"; mesh.rings \
             is ignored (`raptor config unset mesh.rings` fixes it)",
            "rules.\"a b\".min: expected a whole number of at least 0, found a list; rules.\"a b\" is \
             ignored (`raptor config unset 'rules.\"a b\"'` fixes it)",
            "rules.default.max: 2 is less than min, which is 5 (`raptor config set rules.default.max 5` \
             fixes it)",
            "rules.default.min: fleet.max allows 3 machines, not 5 (`raptor config set fleet.max 5` \
             fixes it)",
        ];
        assert_eq!(texts, expected.map(|line| format!("configuration: {line}")));
    }
}
