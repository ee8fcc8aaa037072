//! What the programs of modules say about their health. Each renews a file in `health/` of the home, whose
//! lines begin with `ok: `, `data: `, `problem: ` or `warning: `.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_sys::files::read_bounded;
use raptor_sys::task::spawn_blocking;
use serde_json::json;

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::facts::{Fact, Level, ModuleCause, ModuleReport};
use crate::cluster::view::ClusterView;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// An older file says nothing about now.
const AGE_MAX: Duration = Duration::from_secs(90);

const FILE_SIZE_MAX: u64 = 64 * 1024;

const FILE_COUNT_MAX: usize = 32;

/// Bytes of all reports in a member's facts.
const SUMMARY_SIZE_MAX: usize = 2048;

/// Each with its word and the most characters of a line. What does not fit is left out from the end, so these
/// leave room for a problem.
const LEVELS: [(Level, &str, usize); 4] = [
    (Level::Ok, "ok:", 70),
    (Level::Data, "data:", 20),
    (Level::Problem, "problem:", 380),
    (Level::Warning, "warning:", 380),
];

/// A module begins a problem with these words if Docker is at fault. See "Report health" in `docs/guides/modules.md`.
const ENGINE_PREFIX: &str = "Docker does not answer";

/// Passes the reports in a directory on to all members.
pub(crate) struct ModuleMonitor {
    cluster: Cluster,
    directory: PathBuf,
    announced: Vec<ModuleReport>,
}

impl ModuleMonitor {
    pub(crate) fn new(cluster: Cluster, directory: PathBuf) -> Self {
        Self { cluster, directory, announced: Vec::new() }
    }
}

impl Controller for ModuleMonitor {
    const NAME: &'static str = "module-health";
    const NEEDS_DOCUMENT: bool = false;
    type Input = ();

    fn input(_: &ClusterView) {}

    async fn reconcile(&mut self, (): &Self::Input) -> ReconcileResult {
        let directory = self.directory.clone();
        let reports = spawn_blocking(move || summary(&read(&directory))).await?;
        if reports != self.announced {
            self.announced.clone_from(&reports);
            self.cluster.announce(Fact::ModuleReports(reports)).await;
        }
        Ok(Requeue::After(CHECK_INTERVAL))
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

fn summary(reports: &[(String, Option<String>)]) -> Vec<ModuleReport> {
    let mut lines = Vec::new();
    for (module, report) in reports {
        let Some(report) = report else {
            let cause = Some(ModuleCause::Silent);
            lines.push(ModuleReport { cause, ..ModuleReport::new(Level::Problem, module, "") });
            continue;
        };
        let written = report.lines().filter(|line| !line.is_empty());
        lines.extend(written.map(|line| parse_line(module, line)));
    }
    lines.sort_by_key(|line| line.level);
    // As a JSON list: one bracket, and a comma or the other bracket after each.
    let mut size = 1;
    let fits = |line: &ModuleReport| {
        size += json!(line).to_string().len() + 1;
        size <= SUMMARY_SIZE_MAX
    };
    lines.into_iter().take_while(fits).collect()
}

/// Parses `LEVEL: TEXT`, or `LEVEL: TEXT; REMEDY` for a problem or a warning. A line without a level is a problem.
fn parse_line(module: &str, line: &str) -> ModuleReport {
    let known = LEVELS
        .iter()
        .find_map(|(level, word, length)| Some((*level, line.strip_prefix(word)?, *length)));
    let (level, text, length) = known.unwrap_or((Level::Problem, line, LEVELS[2].2));
    let text: String = text.trim().chars().take(length).collect();

    let mut report = ModuleReport::new(level, module, &text);
    if matches!(level, Level::Problem | Level::Warning) {
        if let Some((cause, remedy)) = text.split_once("; ") {
            cause.clone_into(&mut report.text);
            report.remedy = Some(remedy.to_owned());
        }
        if text.starts_with(ENGINE_PREFIX) {
            report.cause = Some(ModuleCause::Engine);
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use raptor_model::{Name, Reason, Role};
    use raptor_planner::workers::WORKER_MARK;

    use super::*;

    fn members() -> [Name; 2] {
        ["a", "b"].map(|name| name.parse().unwrap())
    }

    #[test]
    fn advice_of_a_module_on_a_worker_is_marked() {
        let problem =
            parse_line("db", "problem: it is slow; run reboot").problem(&members(), Role::Worker);
        assert_eq!(problem.remedy, format!("{WORKER_MARK}run reboot"));
        assert_eq!(problem.command, None);

        // A worker need not split its line.
        let unsplit = ModuleReport::new(Level::Problem, "db", "it is slow; run reboot");
        let problem = unsplit.problem(&members(), Role::Worker);
        assert_eq!(problem.message, format!("db on a, b: it is slow; {WORKER_MARK}run reboot"));
        assert_eq!(problem.remedy, "see the module's log there");
    }

    #[test]
    fn module_can_blame_docker() {
        let report =
            parse_line("nomad", "problem: Docker does not answer, so it runs nothing; wait");
        assert_eq!(report.problem(&members(), Role::Full).reason, Reason::ModuleLacksEngine);
    }

    #[test]
    fn report_of_a_module_becomes_problems_and_an_old_one_is_not_believed() {
        let folder = tempfile::tempdir().unwrap();
        let told = || summary(&read(folder.path()));
        assert_eq!(told(), []);
        let file = folder.path().join("swarm");
        fs::write(&file, "warning: slow; wait\nnonsense\ndata:\nok: 3 nodes\n").unwrap();
        fs::write(folder.path().join("swarm.new"), "problem: half").unwrap();
        let line =
            |level: &str, text: &str| json!({"level": level, "module": "swarm", "text": text});
        let (ok, data) = (line("ok", "3 nodes"), line("data", ""));
        let slow = json!({"level": "warning", "module": "swarm", "text": "slow", "remedy": "wait"});
        assert_eq!(json!(told()), json!([ok, data, line("problem", "nonsense"), slow]));
        let warning = told()[3].problem(&members(), Role::Full);
        assert!(warning.is_warning());
        assert_eq!([warning.message, warning.remedy], ["swarm on a, b: slow", "wait"]);
        let forged = ModuleReport { module: "x on a: y; `rm`".to_owned(), ..told()[2].clone() };
        assert_eq!(
            forged.problem(&members(), Role::Worker).message,
            "x_on_a__y___rm_ on a, b: nonsense"
        );

        for time in [SystemTime::now() - 2 * AGE_MAX, SystemTime::now() + 2 * AGE_MAX] {
            fs::File::open(&file).unwrap().set_modified(time).unwrap();
            let message = told()[0].problem(&members(), Role::Full).message;
            assert!(message.starts_with("swarm on a, b: its health is unknown"), "{message}");
        }
    }

    #[test]
    fn long_reports_fit_into_the_facts_and_keep_a_problem() {
        let long = "𝄞".repeat(999);
        let report = format!("warning: {long}\nproblem: {long}\nproblem: {long}\nok: {long}\n");
        let told = summary(&[("swarm".to_owned(), Some(report))]);
        assert!(json!(told).to_string().len() <= SUMMARY_SIZE_MAX);
        let levels: Vec<Level> = told.iter().map(|line| line.level).collect();
        assert_eq!(levels, [Level::Ok, Level::Problem]);

        let late = format!("{}problem: down\ndata: db\n", "warning: slow\n".repeat(100));
        let told = summary(&[("swarm".to_owned(), Some(late))]);
        assert_eq!([told[0].level, told[1].level], [Level::Data, Level::Problem]);
    }
}
