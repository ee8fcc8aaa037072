//! Redirects the input and output of an embedded command.

use std::cell::RefCell;

/// What a command would have given to its parent process.
#[derive(Debug, Clone, Default)]
pub struct Output {
    pub is_success: bool,
    pub stdout: String,
    pub stderr: String,
}

pub(crate) struct Embedding {
    pub(crate) input: String,
    pub(crate) output: RefCell<Output>,
}

pub(crate) fn input() -> Option<String> {
    EMBEDDING.try_with(|embedding| embedding.input.clone()).ok()
}

pub(crate) fn is_active() -> bool {
    EMBEDDING.try_with(|_| ()).is_ok()
}

/// Adds to the output of an embedded command. Returns `false` in any other command.
pub(crate) fn write(write: impl FnOnce(&mut Output)) -> bool {
    EMBEDDING.try_with(|embedding| write(&mut embedding.output.borrow_mut())).is_ok()
}

tokio::task_local! {
    pub(crate) static EMBEDDING: Embedding;
}
