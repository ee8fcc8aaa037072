//! What the programs of modules say about their health. Each renews a file in `health/` of the home, whose
//! lines begin with `ok: `, `problem: ` or `warning: `.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_model::{Problem, ProblemKind};
use raptor_sys::files::read_bounded;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::AgentContext;
use crate::core::problems::Subsystem;
use crate::handle::Command;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// An older file says nothing about now.
const AGE_MAX: Duration = Duration::from_secs(90);

const FILE_SIZE_MAX: u64 = 64 * 1024;

const FILE_COUNT_MAX: usize = 32;

/// Bytes of all reports in a member's facts.
const SUMMARY_SIZE_MAX: usize = 2048;

/// Each with the most characters of a line. What does not fit is left out from the end, so these leave room
/// for a problem.
const LEVELS: [(&str, usize); 3] = [("ok", 80), ("problem", 400), ("warning", 400)];

/// `LEVEL MODULE: TEXT`, as it travels in a member's facts.
pub(crate) struct ReportLine<'a> {
    level: &'a str,
    pub module: &'a str,
    pub text: &'a str,
}

impl<'a> ReportLine<'a> {
    pub fn parse(line: &'a str) -> Self {
        let (level, rest) = line.split_once(' ').unwrap_or(("", line));
        let (module, text) = rest.split_once(": ").unwrap_or(("a module", rest));
        Self { level, module, text }
    }

    pub fn is_ok(&self) -> bool {
        self.level == "ok"
    }

    /// `names` are the members that have said it.
    pub fn problem(&self, names: &str) -> Problem {
        let text = format!("{} on {names}: {}", self.module, self.text);
        Problem::from_error(ProblemKind::Module, &text, "see the module's log there")
            .warning_if(self.level == "warning")
    }
}

pub(crate) async fn run(agent: AgentContext, folder: PathBuf) {
    let mut told = None;
    loop {
        let folder = folder.clone();
        let Ok(lines) = spawn_blocking(move || summary(&read(&folder))).await else { return };
        if lines != told {
            told.clone_from(&lines);
            // It fails only if the agent stops.
            let _ = agent
                .handle()
                .ask(|reply| Command::Problem(Subsystem::Modules, lines, reply))
                .await;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Each module with its report; none if that is old or cannot be read.
fn read(folder: &Path) -> Vec<(String, Option<String>)> {
    let mut reports = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten().take(FILE_COUNT_MAX) {
        let module = entry.file_name().to_string_lossy().into_owned();
        // A report that is being written.
        if module.contains('.') {
            continue;
        }
        let changed = entry.metadata().and_then(|file| file.modified());
        // The clock may have been set back.
        let age = changed.map(|time| time.elapsed().unwrap_or_else(|ahead| ahead.duration()));
        let content = read_bounded(&entry.path(), FILE_SIZE_MAX).ok();
        let content = content.filter(|_| age.is_ok_and(|age| age <= AGE_MAX));
        reports.push((module, content.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())));
    }
    reports.sort();
    reports
}

fn summary(reports: &[(String, Option<String>)]) -> Option<String> {
    let mut lines = Vec::new();
    for (module, report) in reports {
        let silent = format!(
            "problem: its health is unknown, because it has stopped reporting; `raptor slave` starts it \
             again. If it was removed, delete `health/{module}` in raptor's home there"
        );
        for line in report.as_ref().unwrap_or(&silent).lines().filter(|line| !line.is_empty()) {
            let known = LEVELS.iter().enumerate().find_map(|(rank, (level, _))| {
                Some((rank, line.strip_prefix(level)?.strip_prefix(": ")?))
            });
            let (rank, text) = known.unwrap_or((1, line));
            let (level, length_max) = LEVELS[rank];
            let line: String =
                format!("{level} {module}: {text}").chars().take(length_max).collect();
            lines.push((rank, line));
        }
    }
    lines.sort_by_key(|(rank, _)| *rank);
    let mut all = String::new();
    for (_, line) in lines {
        if all.len() + line.len() >= SUMMARY_SIZE_MAX {
            break;
        }
        all.extend([&line, "\n"]);
    }
    (!all.is_empty()).then_some(all)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn report_of_a_module_becomes_problems_and_an_old_one_is_not_believed() {
        let folder = tempfile::tempdir().unwrap();
        let told = || summary(&read(folder.path())).unwrap_or_default();
        assert_eq!(told(), "");
        let file = folder.path().join("swarm");
        fs::write(&file, "warning: slow; wait\nnonsense\nok: 3 nodes\n").unwrap();
        fs::write(folder.path().join("swarm.new"), "problem: half").unwrap();
        assert_eq!(
            told(),
            "ok swarm: 3 nodes\nproblem swarm: nonsense\nwarning swarm: slow; wait\n"
        );
        let warning = ReportLine::parse("warning swarm: slow; wait").problem("a, b");
        assert!(warning.is_warning());
        assert_eq!([warning.message, warning.remedy], ["swarm on a, b: slow", "wait"]);

        for time in [SystemTime::now() - 2 * AGE_MAX, SystemTime::now() + 2 * AGE_MAX] {
            fs::File::open(&file).unwrap().set_modified(time).unwrap();
            assert!(told().starts_with("problem swarm: its health is unknown"), "{}", told());
        }
    }

    #[test]
    fn long_reports_fit_into_the_facts_and_keep_a_problem() {
        let long = "𝄞".repeat(999);
        let report = format!("warning: {long}\nproblem: {long}\nproblem: {long}\nok: {long}\n");
        let told = summary(&[("swarm".to_owned(), Some(report))]).unwrap();
        assert!(told.len() <= SUMMARY_SIZE_MAX);
        let levels: Vec<&str> = told.lines().map(|line| ReportLine::parse(line).level).collect();
        assert_eq!(levels, ["ok", "problem"]);
    }
}
