//! Prints the result of `raptor plan --without`.

use raptor_api::fleet::FailureForecast;
use raptor_model::Name;
use raptor_model::display::{format_duration, printable};
use raptor_model::shell::quote_for_hint;
use raptor_planner::machines::fleet::forecast::CreatedMachine;
use raptor_planner::services::plan::forecast::{ServiceForecast, VolumeForecast};
use raptor_sys::clock::wall_clock;

use crate::cli::output::{Report, ReportText};

impl Report for FailureForecast {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("Without {}:", list(&self.without)));

        let created = self.machines.created.iter().map(machine_line);
        let blocked = self.machines.blocked.iter().map(|reason| format!("not replaced: {reason}"));
        section(text, "Machines", created.chain(blocked), "no rule needs a new machine");
        section(
            text,
            "Services",
            self.apps.services.iter().map(service_line),
            "no task is affected",
        );

        let uncopied = self.apps.lose_copies.iter();
        let uncopied = uncopied
            .map(|volume| format!("{volume} survives, but loses its copies on other members"));
        section(
            text,
            "Volumes",
            self.apps.volumes.iter().map(volume_line).chain(uncopied),
            "no volume is affected",
        );
    }
}

fn section(
    text: &mut ReportText,
    heading: &str,
    lines: impl Iterator<Item = String>,
    if_empty: &str,
) {
    text.line(format!("\n{heading}"));
    let mut lines = lines.peekable();
    if lines.peek().is_none() {
        text.line(format!("  {if_empty}"));
    }
    for line in lines {
        text.line(format!("  {}", printable(&line)));
    }
}

fn list<'a>(names: impl IntoIterator<Item = &'a Name>) -> String {
    names.into_iter().map(Name::as_str).collect::<Vec<_>>().join(", ")
}

fn machine_line(machine: &CreatedMachine) -> String {
    let CreatedMachine { rule, compute_type, server_type, by, .. } = machine;
    let action = match &machine.spare_host {
        Some(host) => format!("adds the spare host {host}"),
        None if machine.stand_in => format!("creates a {compute_type} stand-in inside itself"),
        None => format!("creates a {compute_type} machine"),
    };
    let engine = if machine.needs_engine { " with Docker" } else { "" };
    format!("{by} {action} (rule {rule}, server type {server_type}{engine})")
}

fn service_line(forecast: &ServiceForecast) -> String {
    let ServiceForecast { app, service, before, after, waits } = forecast;
    let outcome = if after.is_empty() {
        "is down".to_owned()
    } else if after.len() < before.len() {
        format!("keeps {} of {} tasks, on {}", after.len(), before.len(), list(after))
    } else {
        format!("moves from {} to {}", list(before), list(after))
    };
    match waits {
        Some(reason) => format!("{app}/{service} {outcome}: {reason}"),
        None => format!("{app}/{service} {outcome}"),
    }
}

fn volume_line(forecast: &VolumeForecast) -> String {
    let VolumeForecast { app, volume, owner, .. } = forecast;
    let Some(copy) = &forecast.copy else {
        let owner = owner.as_ref().map_or("its former member", Name::as_str);
        return format!("{volume} of {app} is lost with {owner}: no copy survives");
    };

    let outcome = match &forecast.fails_over_to {
        Some(successor) => format!("fails over to {successor}"),
        None => format!("waits for `raptor volume recover {}`", quote_for_hint(volume)),
    };
    let place = if copy.is_backup { "at the backup target" } else { "on" };
    let age = format_duration(wall_clock().since(copy.copied_at));
    let line = format!("{volume} {outcome}; the copy {place} {} is {age} old", copy.holder);
    match &forecast.obstacle {
        Some(obstacle) => format!("{line}, but {obstacle}"),
        None => line,
    }
}
