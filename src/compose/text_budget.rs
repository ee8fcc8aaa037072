//! Bounds the text that reading a project may produce.
//!
//! Variables, `extends`, `env_file` and configs all copy text, so a few lines can ask for terabytes.
//! Every such copy is charged to one budget, which bounds both memory and time.

use std::cell::Cell;

use crate::{ProjectFileError, ProjectFiles};

const TEXT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The error for a project that exceeds its budget.
pub(super) const TOO_MUCH_TEXT: &str =
    "the app's files, variables and copied values expand to more than 32 MiB of text";

/// The advice that goes with [`TOO_MUCH_TEXT`].
pub(super) const TOO_MUCH_TEXT_ADVICE: &str =
    "Look for a variable that repeats itself, and mount large values as files";

/// The number of bytes of text that a project has read and copied so far.
///
/// Once the budget is exceeded, files and variables appear to be missing, so that reading finishes
/// quickly. The reader then reports only [`TOO_MUCH_TEXT`].
#[derive(Debug, Default)]
pub(super) struct TextBudget {
    used: Cell<usize>,
}

impl TextBudget {
    pub(super) fn is_exceeded(&self) -> bool {
        self.used.get() > TEXT_BYTES_MAX
    }

    pub(super) fn charge(&self, bytes: usize) {
        self.used.set(self.used.get().saturating_add(bytes));
    }

    /// Returns a copy of `text`, or `None` if that exceeds the budget.
    pub(super) fn copy(&self, text: &str) -> Option<String> {
        self.charge(text.len());
        if self.is_exceeded() { None } else { Some(text.to_owned()) }
    }

    /// Reads a text file like [`ProjectFiles::read`], and charges its size.
    pub(super) fn read(
        &self,
        files: &dyn ProjectFiles,
        path: &str,
    ) -> Result<Option<String>, ProjectFileError> {
        if self.is_exceeded() {
            return Ok(None);
        }
        let text = files.read(path)?;
        self.charge(text.as_ref().map_or(0, String::len));
        Ok(text)
    }
}
