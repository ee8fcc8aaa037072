//! Progress reporting for long operations, independent of how the progress is shown.

use std::sync::Arc;

/// A receiver of progress updates from a long operation. The command line prints one line for each
/// machine, and tests record the updates.
pub trait Progress: Send + Sync {
    /// Reports that `machine` starts `stage`, which is a few words such as `copying raptor`.
    fn stage(&self, machine: &str, stage: &str);
    /// Reports that the current stage of `machine` has transferred `bytes` so far, out of `total`
    /// if that is known. This may be called for every chunk. The next stage ends the transfer.
    fn transferred(&self, _machine: &str, _bytes: u64, _total: Option<u64>) {}
    /// Reports that the work on `machine` has succeeded, with a short `summary` of the result.
    fn done(&self, machine: &str, summary: &str);
    /// Reports that the work on `machine` has failed. `summary` is only the outcome, such as
    /// `not copied`, because the final report shows the cause.
    fn failed(&self, machine: &str, summary: &str);
    /// Shows a warning about the whole operation. It is shown once, however many machines report
    /// it.
    fn warn(&self, _warning: &str) {}
    /// Hides the progress display so that a prompt can use the terminal, or shows the display
    /// again.
    fn hide(&self, _is_hidden: bool) {}
}

/// A [`Progress`] that discards all updates.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoProgress;

impl Progress for NoProgress {
    fn stage(&self, _machine: &str, _stage: &str) {}
    fn done(&self, _machine: &str, _summary: &str) {}
    fn failed(&self, _machine: &str, _summary: &str) {}
}

/// A [`Progress`] that appends a note, such as the reason for a delay, to every stage.
pub struct AnnotatedProgress {
    /// The receiver to which the updates are forwarded.
    pub progress: Arc<dyn Progress>,
    /// The text to append in parentheses.
    pub note: String,
}

impl Progress for AnnotatedProgress {
    fn stage(&self, machine: &str, stage: &str) {
        self.progress.stage(machine, &format!("{stage} ({})", self.note));
    }

    fn transferred(&self, machine: &str, bytes: u64, total: Option<u64>) {
        self.progress.transferred(machine, bytes, total);
    }

    fn done(&self, machine: &str, summary: &str) {
        self.progress.done(machine, summary);
    }

    fn failed(&self, machine: &str, summary: &str) {
        self.progress.failed(machine, summary);
    }

    fn warn(&self, warning: &str) {
        self.progress.warn(warning);
    }

    fn hide(&self, is_hidden: bool) {
        self.progress.hide(is_hidden);
    }
}
