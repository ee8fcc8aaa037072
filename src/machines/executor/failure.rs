//! The errors of the executors. The outermost text is the step that failed, and its causes follow. Only this
//! file turns them into words.

use std::error::Error;
use std::fmt;

use crate::compute::error::ComputeError;
use crate::provision::{ProvisionCause, ProvisionError};
use crate::ssh::HostError;

/// Ctrl-C stopped the work.
#[derive(Debug, thiserror::Error)]
#[error("stopped by the user")]
pub struct Interrupted;

/// An error with what the user should do next.
#[derive(Debug)]
struct HintedError {
    error: anyhow::Error,
    hint: String,
}

impl fmt::Display for HintedError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.error)
    }
}

impl Error for HintedError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.error.source()
    }
}

/// Adds a hint to an error. It replaces the hints of the causes.
pub trait WithHint {
    /// Adds what the user should do next.
    fn with_hint(self, hint: impl Into<String>) -> anyhow::Error;
}

impl<E: Into<anyhow::Error>> WithHint for E {
    fn with_hint(self, hint: impl Into<String>) -> anyhow::Error {
        HintedError { error: self.into(), hint: hint.into() }.into()
    }
}

fn find<E: Error + 'static>(error: &anyhow::Error) -> Option<&E> {
    error.chain().find_map(|cause| cause.downcast_ref())
}

/// True if Ctrl-C stopped the work.
pub fn is_interrupted(error: &anyhow::Error) -> bool {
    find::<Interrupted>(error).is_some()
}

/// The step that failed.
pub fn step(error: &anyhow::Error) -> String {
    let provisioning = find::<ProvisionError>(error);
    provisioning.map_or_else(|| error.to_string(), |error| error.step.clone())
}

/// The causes in one line.
pub fn cause(error: &anyhow::Error) -> String {
    // These only repeat the machine and the step.
    let is_repetition = |cause: &(dyn Error + 'static)| {
        cause.is::<HostError>() || matches!(cause.downcast_ref(), Some(ProvisionCause::Host(_)))
    };
    let causes = error.chain().skip(1).filter(|cause| !is_repetition(*cause));
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// What the user should do next.
pub fn hint(error: &anyhow::Error) -> Option<String> {
    let hint = error.chain().find_map(|cause| {
        let own = cause.downcast_ref().map(|error: &HintedError| error.hint.clone());
        own.or_else(|| cause.downcast_ref().map(ProvisionError::hint))
            .or_else(|| cause.downcast_ref().map(HostError::hint))
            .or_else(|| cause.downcast_ref().map(ComputeError::hint))
    });
    hint.filter(|hint| !hint.is_empty())
}

/// The step and the causes in one line.
pub fn text(error: &anyhow::Error) -> String {
    let (step, cause) = (step(error), cause(error));
    if cause.is_empty() { step } else { format!("{step}: {cause}") }
}

/// The exit status of the command that failed on a machine, and the last lines of its output.
pub fn output(error: &anyhow::Error) -> (Option<i32>, &[String]) {
    let provisioning = find::<ProvisionError>(error);
    provisioning.map_or((None, &[]), |error| (error.exit_status, &error.last_lines))
}

#[cfg(test)]
mod tests {
    use anyhow::{Context as _, anyhow};

    use super::*;
    use crate::ssh::SshCause;

    #[test]
    fn failure_names_the_step_the_causes_and_the_outermost_hint() {
        let lost = SshCause::Disconnected { detail: "gone".to_owned() };
        let failed = || HostError::new("web-1", "copying", SshCause::SessionRefused);
        let error = Err::<(), _>(failed()).context("copy raptor").unwrap_err();
        assert_eq!(step(&error), "copy raptor");
        assert_eq!(cause(&error), SshCause::SessionRefused.to_string());
        assert_eq!(hint(&error), Some(failed().hint()));
        let error = error.with_hint("wait");
        assert_eq!(
            (text(&error), hint(&error).unwrap()),
            (format!("copy raptor: {}", SshCause::SessionRefused), "wait".to_owned())
        );
        let error = anyhow::Error::from(lost).context("log in");
        assert!(text(&error).starts_with("log in: ") && !is_interrupted(&error));
        assert_eq!(hint(&anyhow!("no").context("try")), None);
        assert!(is_interrupted(&anyhow!(Interrupted).context("create it").with_hint("again")));
    }
}
