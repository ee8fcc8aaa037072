//! The return value of every command, and the code that honours `--dry-run`, prints the result and
//! chooses the exit status.

use futures_util::future::LocalBoxFuture;
use raptor_client::change::{PlannedChange, Prepared};
use raptor_client::confirm::Risk;
use raptor_client::error::{CommandError, ExitStatus};
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{AnyReport, Report, ReportText, print_report};

pub type CommandResult<'a> = Result<Outcome<'a>, CommandError>;

/// The plan of a dry run, followed by the risks that the real run asks about.
#[derive(Debug, Serialize)]
pub struct PlanWithRisks<P> {
    #[serde(flatten)]
    pub plan: P,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub risks: Vec<Risk>,
}

impl<P: Report> Report for PlanWithRisks<P> {
    const SORTS_KEYS: bool = P::SORTS_KEYS;

    fn text(&self, text: &mut ReportText) {
        self.plan.text(text);
        for risk in &self.risks {
            text.line(risk.to_string());
        }
    }
}

/// What remains to be done when a command's handler returns.
pub enum Outcome<'a> {
    /// The command has finished, and its report must be printed.
    Done(Box<dyn AnyReport>),
    /// A dry run has found that the command would fail. It prints the plan, and then fails too.
    FailingPlan(Box<dyn AnyReport>, CommandError),
    /// The command wants to change something. A dry run polls only `plan`, and a real run polls
    /// only `perform`, so a command that returns this variant cannot forget `--dry-run`.
    Change {
        plan: LocalBoxFuture<'a, CommandResult<'a>>,
        perform: LocalBoxFuture<'a, CommandResult<'a>>,
    },
    /// The command has finished and has no report, because it has streamed its output or has no
    /// output.
    Ended(ExitStatus),
}

impl<R: Report + 'static> From<R> for Outcome<'_> {
    fn from(report: R) -> Self {
        Self::Done(Box::new(report))
    }
}

impl<'a, P: Report + 'static, T: Report + 'static> From<PlannedChange<'a, P, T>> for Outcome<'a> {
    fn from(change: PlannedChange<'a, P, T>) -> Self {
        let plan = Self::plan(change.plan, change.predicted_failure);
        Self::change_with_lazy_plan(async { Ok(plan) }, async { Ok(change.perform.await?.into()) })
    }
}

impl<'a, P: Report + 'static, T: Report + 'static> From<Prepared<'a, P, T>> for Outcome<'a> {
    fn from(prepared: Prepared<'a, P, T>) -> Self {
        match prepared {
            Prepared::Unneeded(result) => result.into(),
            Prepared::Change(change) => change.into(),
        }
    }
}

impl<'a> Outcome<'a> {
    /// A successful exit with nothing left to print.
    pub const ENDED: Self = Self::Ended(ExitStatus::DONE);

    /// Creates the outcome of a dry run, which fails after printing `plan` if the real run would.
    pub fn plan(plan: impl Report + 'static, predicted_failure: Option<CommandError>) -> Self {
        match predicted_failure {
            Some(error) => Self::FailingPlan(Box::new(plan), error),
            None => plan.into(),
        }
    }

    /// Creates an outcome that prints `plan` in a dry run, and runs `perform` otherwise.
    pub fn change(
        plan: impl Report + 'static,
        perform: impl Future<Output = CommandResult<'a>> + 'a,
    ) -> Self {
        Self::change_with_lazy_plan(async { Ok(plan.into()) }, perform)
    }

    /// Like [`Self::change`], but computes the plan lazily. Use this if only the plan needs certain
    /// requests.
    pub fn change_with_lazy_plan(
        plan: impl Future<Output = CommandResult<'a>> + 'a,
        perform: impl Future<Output = CommandResult<'a>> + 'a,
    ) -> Self {
        Self::Change { plan: Box::pin(plan), perform: Box::pin(perform) }
    }

    /// Performs the change unless this is a dry run, and prints the result.
    pub async fn perform_and_print(
        mut self,
        globals: &GlobalOptions,
    ) -> Result<ExitStatus, CommandError> {
        loop {
            self = match self {
                Self::Done(report) => return print_report(report.as_ref(), globals.style()),
                Self::FailingPlan(plan, error) => {
                    print_report(plan.as_ref(), globals.style())?;
                    return Err(error);
                }
                Self::Ended(status) => return Ok(status),
                Self::Change { plan, .. } if globals.dry_run => plan.await?,
                Self::Change { perform, .. } => perform.await?,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::arguments::Arguments;

    #[tokio::test]
    async fn dry_run_shows_the_plan_and_performs_nothing() {
        for (option, expected) in [("--dry-run", ExitStatus::DONE), ("--yes", ExitStatus::PARTIAL)]
        {
            let words = ["raptor", "--home", "/h", option, "members"];
            let globals = GlobalOptions::new(Arguments::parse_from(words).global).unwrap();
            let perform = async { Ok(Outcome::Ended(ExitStatus::PARTIAL)) };
            let outcome = Outcome::change_with_lazy_plan(async { Ok(Outcome::ENDED) }, perform);
            assert_eq!(outcome.perform_and_print(&globals).await, Ok(expected));
        }
    }
}
