//! The tables of `raptor top`.

use raptor_api::usage::{ClusterUsage, TaskUsage, UnreachableMember, Usage, UsageSeries};
use raptor_client::error::ExitStatus;
use raptor_client::usage::{AverageAndPeak, ClusterHistory};
use raptor_model::display::{format_bytes, printable};
use serde::Serialize;

use crate::cli::output::{Report, ReportText, Table};

const UNKNOWN: &str = "-";

const CURRENT_HEADINGS: [&str; 6] = ["CPU", "Memory", "Read/s", "Write/s", "Recv/s", "Sent/s"];

const PAST_HEADINGS: [&str; 8] =
    ["CPU", "Peak CPU", "Memory", "Peak memory", "Read/s", "Write/s", "Recv/s", "Sent/s"];

/// The report of `raptor top` for one sample of the cluster's resource usage.
#[derive(Debug, Serialize)]
pub struct CurrentUsage {
    #[serde(flatten)]
    pub usage: ClusterUsage,
    /// Whether the text output includes the table of members. The JSON output always lists them.
    #[serde(skip)]
    pub shows_members: bool,
}

impl CurrentUsage {
    /// Returns the live view for a terminal of this size. Warnings come first, so that they are
    /// never hidden.
    pub fn render_live_view(&self, rows: usize, columns: usize) -> String {
        let tables = self.tables();
        let mut lines: Vec<String> = self.usage.unreachable.iter().map(warning).collect();
        lines.extend(tables.lines().map(str::to_owned));

        // The cursor needs the last row, or the first line would scroll away.
        if lines.len() >= rows {
            let hidden = lines.split_off(rows.saturating_sub(2)).len();
            lines.push(format!("{hidden} more lines; run `raptor top | less` to see them all"));
        }

        // A wrapped line would take two rows. Like `top`, the view cuts off what does not fit.
        let fitting = |line: &String| line.chars().take(columns).collect::<String>() + "\n";
        lines.iter().map(fitting).collect()
    }

    fn tables(&self) -> String {
        let mut tables = Vec::new();
        if self.shows_members {
            tables.push(self.member_table());
        }
        if !self.shows_members || !self.usage.tasks.is_empty() {
            tables.push(self.task_table());
        }
        tables.join("\n")
    }

    fn member_table(&self) -> String {
        let mut table = Table::new([&["Node"], &CURRENT_HEADINGS[..], &["Disk free"]].concat());
        for member in &self.usage.members {
            let mut cells = vec![member.node.to_string()];
            cells.extend(current_cells(&member.machine.usage));
            cells.push(cell(member.machine.disk_free_bytes, format_bytes));
            table.push(cells);
        }
        table.render()
    }

    /// Renders the table of tasks, busiest first, because a terminal may be too short for all
    /// tasks.
    fn task_table(&self) -> String {
        let cpu = |task: &TaskUsage| task.usage.cpu_percent.unwrap_or(f64::NEG_INFINITY);
        let mut tasks: Vec<&TaskUsage> = self.usage.tasks.iter().collect();
        tasks.sort_by(|left, right| cpu(right).total_cmp(&cpu(left)));

        let mut table = Table::new([&["Task", "Node"], &CURRENT_HEADINGS[..]].concat());
        for task in tasks {
            let names = [task.id.to_string(), task.node.to_string()];
            table.push(names.into_iter().chain(current_cells(&task.usage)));
        }
        table.render()
    }
}

impl Report for CurrentUsage {
    fn text(&self, text: &mut ReportText) {
        text.push(self.tables());
    }

    fn remarks(&self, text: &mut ReportText) {
        for member in &self.usage.unreachable {
            text.stderr_line(warning(member));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        let failed = self.usage.unreachable.len();
        ExitStatus::of_failures(failed, failed + self.usage.members.len())
    }
}

/// The report of `raptor top --since`. Its text shows averages and peaks, and its JSON has every
/// value.
#[derive(Debug, Serialize)]
pub struct PastUsage {
    #[serde(flatten)]
    pub history: ClusterHistory,
    /// Whether the text output includes the table of members. The JSON output always lists them.
    #[serde(skip)]
    pub shows_members: bool,
}

impl PastUsage {
    fn member_table(&self) -> String {
        let mut table = Table::new([&["Node"], &PAST_HEADINGS[..], &["From (UTC)"]].concat());
        for member in &self.history.members {
            let mut cells = vec![member.node.to_string()];
            cells.extend(past_cells(&member.series));
            // The history starts with the agent, so it may be shorter than the user has asked for.
            cells.push(member.series.start.format_date_time());
            table.push(cells);
        }
        table.render()
    }

    fn service_table(&self) -> String {
        let mut table = Table::new([&["Service", "Node"], &PAST_HEADINGS[..]].concat());
        for placed in &self.history.services {
            let history = &placed.history;
            let names = [format!("{}/{}", history.app, history.service), placed.node.to_string()];
            table.push(names.into_iter().chain(past_cells(&history.series)));
        }
        table.render()
    }
}

impl Report for PastUsage {
    fn text(&self, text: &mut ReportText) {
        let mut tables = Vec::new();
        if self.shows_members {
            tables.push(self.member_table());
        }
        if !self.shows_members || !self.history.services.is_empty() {
            tables.push(self.service_table());
        }
        text.push(tables.join("\n"));
    }

    fn remarks(&self, text: &mut ReportText) {
        for member in &self.history.unreachable {
            text.stderr_line(warning(member));
        }
        for member in self.history.members.iter().filter(|member| member.omitted_services > 0) {
            text.stderr_line(format!(
                "warning: {} runs too many services to record them all; the history omits {} of them",
                member.node, member.omitted_services
            ));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        let failed = self.history.unreachable.len();
        ExitStatus::of_failures(failed, failed + self.history.members.len())
    }
}

fn warning(member: &UnreachableMember) -> String {
    format!("warning: {} and its tasks are not shown: {}", member.node, printable(&member.error))
}

fn current_cells(usage: &Usage) -> [String; 6] {
    let cpu_limit = usage.cpu_limit_percent.map(|limit| format!("{limit}%"));
    [
        with_limit(cell(usage.cpu_percent, percent), cpu_limit),
        with_limit(
            cell(usage.memory_bytes, format_bytes),
            usage.memory_limit_bytes.map(format_bytes),
        ),
        cell(usage.disk_read_bytes_per_s, format_bytes),
        cell(usage.disk_written_bytes_per_s, format_bytes),
        cell(usage.network_received_bytes_per_s, format_bytes),
        cell(usage.network_sent_bytes_per_s, format_bytes),
    ]
}

fn past_cells(series: &UsageSeries) -> [String; 8] {
    let cpu = AverageAndPeak::of_numbers(&series.cpu_percent);
    let memory = AverageAndPeak::of_bytes(&series.memory_bytes);
    let average =
        |column| cell(AverageAndPeak::of_bytes(column), |summary| format_bytes(summary.average));
    [
        cell(cpu, |cpu| percent(cpu.average)),
        cell(cpu, |cpu| percent(cpu.peak)),
        cell(memory, |memory| format_bytes(memory.average)),
        cell(memory, |memory| format_bytes(memory.peak)),
        average(&series.disk_read_bytes_per_s),
        average(&series.disk_written_bytes_per_s),
        average(&series.network_received_bytes_per_s),
        average(&series.network_sent_bytes_per_s),
    ]
}

fn cell<T>(value: Option<T>, format: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| UNKNOWN.to_owned(), format)
}

fn with_limit(used: String, limit: Option<String>) -> String {
    match limit {
        Some(limit) => format!("{used} / {limit}"),
        None => used,
    }
}

fn percent(percent: f64) -> String {
    format!("{percent:.1}%")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sample() -> CurrentUsage {
        let task = |id: &str, cpu_percent: f64| {
            json!({
                "id": id, "app": "shop", "service": "web", "node": "a",
                "cpu_percent": cpu_percent,
            })
        };
        let usage = json!({
            "at": "2026-01-01T00:00:00Z",
            "members": [{
                "node": "a", "cpu_percent": 12.34, "cpu_limit_percent": 200.0,
                "memory_bytes": 1 << 20, "memory_limit_bytes": 1 << 30, "disk_read_bytes_per_s": 0,
            }],
            "tasks": [task("shop.web.1.1", 1.0), task("shop.web.2.1", 9.0)],
            "unreachable": [{"node": "b", "error": "timeout"}],
        });
        CurrentUsage { usage: serde_json::from_value(usage).unwrap(), shows_members: true }
    }

    #[test]
    fn tables_show_limits_and_unknown_values_and_the_busiest_task_first() {
        assert_eq!(
            sample().tables(),
            "Node  CPU           Memory             Read/s  Write/s  Recv/s  Sent/s  Disk free\n\
             a     12.3% / 200%  1.0 MiB / 1.0 GiB  0 B     -        -       -       -\n\
             \n\
             Task          Node  CPU   Memory  Read/s  Write/s  Recv/s  Sent/s\n\
             shop.web.2.1  a     9.0%  -       -       -        -       -\n\
             shop.web.1.1  a     1.0%  -       -       -        -       -\n"
        );
    }

    #[test]
    fn live_view_fits_the_terminal_and_keeps_its_warnings() {
        assert_eq!(sample().render_live_view(8, 80).lines().count(), 7);
        assert_eq!(sample().render_live_view(8, 50).lines().map(str::len).max(), Some(50));

        let screen = sample().render_live_view(7, 80);
        let lines: Vec<&str> = screen.lines().collect();
        assert_eq!(lines.len(), 6);
        assert_eq!(lines[0], "warning: b and its tasks are not shown: timeout");
        assert!(lines[5].starts_with("2 more lines"), "{screen}");
    }
}
