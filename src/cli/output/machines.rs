//! Prints plans and results of the commands that add or remove machines.

use raptor_client::error::ExitStatus;
use raptor_client::machines::evacuation::Evacuation;
use raptor_client::machines::removal::RemovalPlan;
use raptor_client::machines::{MachineResult, RunReport, TextPlan};
use raptor_model::display::printable;
use raptor_model::{Plan, Status};

use crate::cli::output::members::Members;
use crate::cli::output::{Report, ReportText};

impl Report for Plan {
    fn text(&self, text: &mut ReportText) {
        if self.steps.is_empty() {
            text.note("nothing to do");
        }
        text.push(self.to_string());
    }
}

impl Report for TextPlan {
    fn text(&self, text: &mut ReportText) {
        for step in &self.steps {
            text.line(step);
        }
    }
}

impl Report for RunReport {
    fn text(&self, text: &mut ReportText) {
        let mut undone = Vec::new();
        for outcome in &self.outcomes {
            if outcome.is_interrupted && outcome.is_rolled_back {
                undone.push(printable(&outcome.machine));
            } else {
                describe(outcome, text);
            }
        }
        if !undone.is_empty() {
            text.stderr_line(format!("interrupted and rolled back: {}", undone.join(", ")));
        }
        match self.members.clone() {
            Some(Ok(members)) => {
                let alive = members.iter().find(|member| member.status == Status::Alive);
                let example = alive.map_or_default(|member| member.name.to_string());
                Members::new(members).text(text);
                if let Some(advice) = &self.advice {
                    text.note(format!("\n{advice}"));
                }
                let end = if self.is_new_cluster { "\n  raptor destroy --all" } else { "" };
                text.note(format!(
                    "\ntry next:\n  raptor exec -- uname -a\n  raptor ssh {example}\n  raptor status{end}"
                ));
            }
            Some(Err(error)) => text.fail(error),
            None => {}
        }
    }

    fn exit_status(&self) -> ExitStatus {
        self.overall_status()
    }
}

/// Adds the notes for one machine to `text`, or its error with details and a hint.
fn describe(outcome: &MachineResult, text: &mut ReportText) {
    let machine = printable(&outcome.machine);
    let step = printable(&outcome.step);
    let Some(error) = &outcome.error else {
        for note in &outcome.details {
            text.stderr_line(format!("{machine}: {}", printable(note)));
        }
        return;
    };
    text.stderr_line(format!("error: {machine}: {step}: {error}"));
    for detail in &outcome.details {
        text.stderr_line(format!("  {}", printable(detail)));
    }
    if let Some(hint) = &outcome.hint {
        text.stderr_line(format!("  hint: {hint}"));
    }
}

impl Report for RemovalPlan {
    fn text(&self, text: &mut ReportText) {
        for line in self.evacuation.iter().flat_map(Evacuation::lines) {
            text.line(line);
        }
        Report::text(&self.machines, text);
    }
}
