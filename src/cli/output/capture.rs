//! Redirects the input and output of an embedded command.

use std::cell::RefCell;

/// The captured output and exit status of an embedded command.
#[derive(Debug, Clone, Default)]
pub struct Output {
    /// Whether the command exited with status 0.
    pub is_success: bool,
    /// The results that the command printed.
    pub stdout: String,
    /// The progress, warnings and errors that the command printed.
    pub stderr: String,
}

/// The task-local input and output of an embedded command.
pub(crate) struct EmbeddedIo {
    pub(crate) input: String,
    pub(crate) output: RefCell<Output>,
}

/// Returns the input of the current embedded command, or `None` if the command is not embedded.
pub(crate) fn input() -> Option<String> {
    EMBEDDING.try_with(|embedding| embedding.input.clone()).ok()
}

/// Returns whether the current task runs an embedded command.
pub(crate) fn is_active() -> bool {
    EMBEDDING.try_with(|_| ()).is_ok()
}

/// Calls `write` with the captured output of the current command. Returns `false` if the command is
/// not embedded.
pub(crate) fn write_if_embedded(write: impl FnOnce(&mut Output)) -> bool {
    EMBEDDING.try_with(|embedding| write(&mut embedding.output.borrow_mut())).is_ok()
}

tokio::task_local! {
    pub(crate) static EMBEDDING: EmbeddedIo;
}
