//! A plan, together with the work that performs it.

use futures_util::future::LocalBoxFuture;

use crate::error::CommandError;

/// A change that has not begun. A dry run shows `plan` and drops `perform`.
#[must_use]
pub struct PlannedChange<'a, P, T> {
    pub plan: P,
    pub perform: LocalBoxFuture<'a, Result<T, CommandError>>,
}

impl<'a, P, T> PlannedChange<'a, P, T> {
    pub fn new(plan: P, perform: impl Future<Output = Result<T, CommandError>> + 'a) -> Self {
        Self { plan, perform: Box::pin(perform) }
    }
}

/// A change, or its result if there is nothing to do.
#[must_use]
pub enum Prepared<'a, P, T> {
    Unneeded(T),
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
