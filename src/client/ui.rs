//! Defines [`Ui`], the interface through which operations talk to the user.

use std::io::{self, Read};
use std::process::Stdio;
use std::sync::Arc;

use async_trait::async_trait;
use raptor_model::{NoProgress, Progress};

use crate::error::CommandError;

/// Shows messages and progress, and asks questions. Any text may quote a member, so an
/// implementation must escape control characters.
#[async_trait]
pub trait Ui: Send + Sync {
    /// Returns whether the user would see a message of this kind.
    fn shows(&self, kind: MessageKind) -> bool;

    /// Shows one line, unless [`Self::shows`] is false for its kind.
    fn message(&self, kind: MessageKind, text: &str);

    /// Returns whether to show the list of members after machines have joined. Fetching it may need
    /// an SSH login.
    fn wants_overview(&self) -> bool {
        false
    }

    /// Returns an interface that shows only alerts and questions.
    fn quiet(&self) -> Arc<dyn Ui>;

    /// Opens a display for the stages of long work. Dropping the display closes it.
    fn progress(&self) -> Arc<dyn Progress>;

    /// Returns where a child process, such as `docker build`, should write its standard error.
    fn program_output(&self) -> Stdio {
        Stdio::null()
    }

    /// Returns the content of the input file `-`, which is usually standard input.
    fn piped_input(&self) -> Box<dyn Read> {
        Box::new(io::empty())
    }

    /// Returns whether a user can respond to [`Self::confirm`].
    fn can_confirm(&self) -> bool;

    /// Like [`Self::can_confirm`], but the user must also see the messages, which could be
    /// redirected to a file.
    fn is_interactive(&self) -> bool;

    /// Asks a question whose response is yes or no.
    ///
    /// # Errors
    ///
    /// Returns [`CommandError::declined`] for a no, and [`CommandError::interrupted`] if the user
    /// cancels.
    async fn confirm(&self, question: &str, default: DefaultChoice) -> Result<(), CommandError>;
}

/// The importance of a message, from which a [`Ui`] decides whether to show it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    /// Diagnostic information, for a user who has asked for verbose output.
    Detail,
    /// A note that scripts do not need, because the result contains the same information.
    Remark,
    /// An ordinary message about what is happening.
    Note,
    /// A warning, or the explanation of a question. Even a quiet interface should show it.
    Alert,
}

/// The choice that applies if the user just presses Enter at a confirmation prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultChoice {
    /// Pressing Enter confirms.
    Yes,
    /// Pressing Enter declines.
    No,
}

/// A [`Ui`] that shows nothing, and declines every confirmation.
#[derive(Debug, Clone, Copy)]
pub struct SilentUi;

#[async_trait]
impl Ui for SilentUi {
    fn shows(&self, _: MessageKind) -> bool {
        false
    }

    fn message(&self, _: MessageKind, _: &str) {}

    fn quiet(&self) -> Arc<dyn Ui> {
        Arc::new(Self)
    }

    fn progress(&self) -> Arc<dyn Progress> {
        Arc::new(NoProgress)
    }

    fn can_confirm(&self) -> bool {
        false
    }

    fn is_interactive(&self) -> bool {
        false
    }

    async fn confirm(&self, _: &str, _: DefaultChoice) -> Result<(), CommandError> {
        Err(CommandError::declined())
    }
}
