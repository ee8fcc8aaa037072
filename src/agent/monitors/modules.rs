//! Reads the health reports of modules. Each module regularly rewrites a file in `health/` in
//! raptor's home directory, whose lines begin with `ok: `, `data: `, `problem: ` or `warning: `.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_sys::files::read_bounded;
use raptor_sys::task::spawn_blocking;
use serde_json::json;

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::facts::{Fact, ModuleCause, ModuleReport, ModuleReportLevel};
use crate::cluster::view::ClusterView;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The age after which a module's report is considered stale.
const AGE_MAX: Duration = Duration::from_secs(90);

const FILE_SIZE_MAX: u64 = 64 * 1024;

const REPORT_FILES_MAX: usize = 32;

/// The most bytes that all module reports may take in the facts that a member announces.
const SUMMARY_SIZE_MAX: usize = 2048;

/// The syntax of the report lines of one level.
struct LineFormat {
    level: ModuleReportLevel,
    prefix: &'static str,
    /// The most characters of a line's text that are kept.
    length_max: usize,
}

const PROBLEM_FORMAT: LineFormat =
    LineFormat { level: ModuleReportLevel::Problem, prefix: "problem:", length_max: 380 };

/// The line format of each report level. A summary that is too long is cut from the end, so `ok:`
/// and `data:` lines have short limits that leave space for a problem.
const LINE_FORMATS: [LineFormat; 4] = [
    LineFormat { level: ModuleReportLevel::Ok, prefix: "ok:", length_max: 70 },
    LineFormat { level: ModuleReportLevel::Data, prefix: "data:", length_max: 20 },
    PROBLEM_FORMAT,
    LineFormat { level: ModuleReportLevel::Warning, prefix: "warning:", length_max: 380 },
];

/// The words with which a module's problem report begins if Docker is at fault. See "Report health"
/// in `docs/guides/modules.md`.
const ENGINE_PREFIX: &str = "Docker does not answer";

/// The controller that announces the health reports in a directory to all members.
pub(crate) struct ModuleHealthAnnouncer {
    cluster: Cluster,
    directory: PathBuf,
    announced: Vec<ModuleReport>,
}

impl ModuleHealthAnnouncer {
    pub(crate) fn new(cluster: Cluster, directory: PathBuf) -> Self {
        Self { cluster, directory, announced: Vec::new() }
    }
}

impl Controller for ModuleHealthAnnouncer {
    const NAME: &'static str = "module-health";
    const NEEDS_DOCUMENT: bool = false;
    type Input = ();

    fn input(_: &ClusterView) {}

    async fn reconcile(&mut self, (): &Self::Input) -> ReconcileResult {
        let directory = self.directory.clone();
        let reports = spawn_blocking(move || summarise(&read_reports(&directory))).await?;
        if reports != self.announced {
            self.announced.clone_from(&reports);
            self.cluster.announce_fact(Fact::ModuleReports(reports)).await;
        }
        Ok(Requeue::After(CHECK_INTERVAL))
    }
}

/// Returns the name and the report of each module. The report is `None` if it is stale or cannot be
/// read.
fn read_reports(directory: &Path) -> Vec<(String, Option<String>)> {
    let mut reports = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten().take(REPORT_FILES_MAX) {
        let module = entry.file_name().to_string_lossy().into_owned();
        // A name with a dot belongs to a report that is still being written.
        if module.contains('.') {
            continue;
        }

        let changed = entry.metadata().and_then(|file| file.modified());
        // The clock may have been set back.
        let age = changed.map(|time| time.elapsed().unwrap_or_else(|ahead| ahead.duration()));
        let is_fresh = age.is_ok_and(|age| age <= AGE_MAX);
        let content = if is_fresh { read_bounded(&entry.path(), FILE_SIZE_MAX).ok() } else { None };
        reports.push((module, content.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())));
    }
    reports.sort();
    reports
}

/// Parses the reports, sorts their lines by level, and keeps as many lines as fit in
/// [`SUMMARY_SIZE_MAX`].
fn summarise(reports: &[(String, Option<String>)]) -> Vec<ModuleReport> {
    let mut lines = Vec::new();
    for (module, report) in reports {
        let Some(report) = report else {
            let cause = Some(ModuleCause::Silent);
            lines.push(ModuleReport {
                cause,
                ..ModuleReport::new(ModuleReportLevel::Problem, module, "")
            });
            continue;
        };
        let written = report.lines().filter(|line| !line.is_empty());
        lines.extend(written.map(|line| parse_line(module, line)));
    }
    lines.sort_by_key(|line| line.level);

    // Count the size of a JSON array: the opening bracket, and a comma or the closing bracket after
    // each line.
    let mut size = 1;
    let fits = |line: &ModuleReport| {
        size += json!(line).to_string().len() + 1;
        size <= SUMMARY_SIZE_MAX
    };
    lines.into_iter().take_while(fits).collect()
}

/// Parses `LEVEL: TEXT`, or `LEVEL: TEXT; REMEDY` for a problem or a warning. A line without a
/// level is a problem.
fn parse_line(module: &str, line: &str) -> ModuleReport {
    let known =
        LINE_FORMATS.iter().find_map(|format| Some((format, line.strip_prefix(format.prefix)?)));
    let (format, text) = known.unwrap_or((&PROBLEM_FORMAT, line));
    let level = format.level;
    let text: String = text.trim().chars().take(format.length_max).collect();

    let mut report = ModuleReport::new(level, module, &text);
    if matches!(level, ModuleReportLevel::Problem | ModuleReportLevel::Warning) {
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
        let problem = parse_line("db", "problem: it is slow; run reboot")
            .to_problem(&members(), Role::Worker);
        assert_eq!(problem.remedy.to_string(), format!("{WORKER_MARK}run reboot"));
        assert_eq!(problem.command, None);

        // A worker need not split its line.
        let unsplit = ModuleReport::new(ModuleReportLevel::Problem, "db", "it is slow; run reboot");
        let problem = unsplit.to_problem(&members(), Role::Worker);
        assert_eq!(problem.message, format!("db on a, b: {WORKER_MARK}it is slow; run reboot"));
        assert_eq!(problem.remedy.to_string(), "see the module's log there");
    }

    #[test]
    fn module_can_blame_docker() {
        let report =
            parse_line("nomad", "problem: Docker does not answer, so it runs nothing; wait");
        assert_eq!(report.to_problem(&members(), Role::Full).reason, Reason::ModuleLacksEngine);
    }

    #[test]
    fn report_of_a_module_becomes_problems_and_an_old_one_is_not_believed() {
        let directory = tempfile::tempdir().unwrap();
        let announced = || summarise(&read_reports(directory.path()));
        assert_eq!(announced(), []);
        let file = directory.path().join("swarm");
        fs::write(&file, "warning: slow; wait\nnonsense\ndata:\nok: 3 nodes\n").unwrap();
        fs::write(directory.path().join("swarm.new"), "problem: half").unwrap();
        let line =
            |level: &str, text: &str| json!({"level": level, "module": "swarm", "text": text});
        let ok = line("ok", "3 nodes");
        let data = line("data", "");
        let slow = json!({"level": "warning", "module": "swarm", "text": "slow", "remedy": "wait"});
        assert_eq!(json!(announced()), json!([ok, data, line("problem", "nonsense"), slow]));
        let warning = announced()[3].to_problem(&members(), Role::Full);
        assert!(warning.is_warning());
        assert_eq!([warning.message, warning.remedy.to_string()], ["swarm on a, b: slow", "wait"]);
        let forged =
            ModuleReport { module: "x on a: y; `rm`".to_owned(), ..announced()[2].clone() };
        assert_eq!(
            forged.to_problem(&members(), Role::Worker).message,
            "x_on_a__y___rm_ on a, b: nonsense"
        );

        for time in [SystemTime::now() - 2 * AGE_MAX, SystemTime::now() + 2 * AGE_MAX] {
            fs::File::open(&file).unwrap().set_modified(time).unwrap();
            let message = announced()[0].to_problem(&members(), Role::Full).message;
            assert!(message.starts_with("swarm on a, b: its health is unknown"), "{message}");
        }
    }

    #[test]
    fn long_reports_fit_into_the_facts_and_keep_a_problem() {
        let long = "𝄞".repeat(999);
        let report = format!("warning: {long}\nproblem: {long}\nproblem: {long}\nok: {long}\n");
        let announced = summarise(&[("swarm".to_owned(), Some(report))]);
        assert!(json!(announced).to_string().len() <= SUMMARY_SIZE_MAX);
        let levels: Vec<ModuleReportLevel> = announced.iter().map(|line| line.level).collect();
        assert_eq!(levels, [ModuleReportLevel::Ok, ModuleReportLevel::Problem]);

        let late = format!("{}problem: down\ndata: db\n", "warning: slow\n".repeat(100));
        let announced = summarise(&[("swarm".to_owned(), Some(late))]);
        assert_eq!(
            [announced[0].level, announced[1].level],
            [ModuleReportLevel::Data, ModuleReportLevel::Problem]
        );
    }
}
