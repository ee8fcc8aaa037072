//! A plan, together with the work that performs it.

use futures_util::future::LocalBoxFuture;

use crate::error::CommandError;

/// A planned change that has not started yet. A dry run shows `plan` and drops `perform`.
#[must_use]
pub struct PlannedChange<'a, P, T> {
    /// The description of the change that is shown to the user.
    pub plan: P,
    /// The future that makes the change. Nothing happens until it is awaited.
    pub perform: LocalBoxFuture<'a, Result<T, CommandError>>,
    /// The error with which `perform` is expected to fail. A dry run shows the plan, and then fails
    /// with this error.
    pub predicted_failure: Option<CommandError>,
}

impl<'a, P, T> PlannedChange<'a, P, T> {
    /// Pairs `plan` with the future that performs it, without polling that future.
    pub fn new(plan: P, perform: impl Future<Output = Result<T, CommandError>> + 'a) -> Self {
        Self { plan, perform: Box::pin(perform), predicted_failure: None }
    }

    /// Sets [`Self::predicted_failure`].
    pub(crate) fn with_predicted_failure(self, predicted_failure: Option<CommandError>) -> Self {
        Self { predicted_failure, ..self }
    }
}

/// The outcome of planning: either a change to perform, or the final result if there is nothing to
/// do.
#[must_use]
pub enum Prepared<'a, P, T> {
    /// Nothing needs to change. Contains the result of the operation.
    Unneeded(T),
    /// The change that the caller still has to perform.
    Change(PlannedChange<'a, P, T>),
}

impl<P, T> Prepared<'_, P, T> {
    /// Performs the change, if one is needed.
    ///
    /// # Errors
    ///
    /// Returns the error of the change.
    pub async fn perform(self) -> Result<T, CommandError> {
        match self {
            Self::Unneeded(result) => Ok(result),
            Self::Change(change) => change.perform.await,
        }
    }
}
