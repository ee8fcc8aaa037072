//! How operations talk to the user.

use std::io::{self, Read};
use std::process::Stdio;
use std::sync::Arc;

use async_trait::async_trait;
use raptor_model::{NoProgress, Progress};

use crate::error::CommandError;

/// Shows messages and progress, and asks questions. Any text may quote a member, so an implementation must escape
/// control characters.
#[async_trait]
pub trait Ui: Send + Sync {
    /// Returns whether the user would see a message of this kind.
    fn shows(&self, kind: MessageKind) -> bool;

    /// Shows one line, unless [`Self::shows`] is false for its kind.
    fn message(&self, kind: MessageKind, text: &str);

    /// Returns whether the user gets a list of the members after machines have joined. The list can cost a login.
    fn wants_overview(&self) -> bool {
        false
    }

    /// Returns an interface that shows only alerts and questions.
    fn quiet(&self) -> Arc<dyn Ui>;

    /// Opens a display for the stages of long work. Dropping the display closes it.
    fn progress(&self) -> Arc<dyn Progress>;

    /// Returns the destination for what another program, such as `docker build`, writes to its standard error.
    fn program_output(&self) -> Stdio {
        Stdio::null()
    }

    /// Returns the content of the file that the user names `-`.
    fn piped_input(&self) -> Box<dyn Read> {
        Box::new(io::empty())
    }

    /// Returns whether a user can respond to [`Self::confirm`].
    fn can_confirm(&self) -> bool;

    /// Like [`Self::can_confirm`], but the user must also see the messages, which could be redirected to a file.
    fn is_interactive(&self) -> bool;

    /// Asks a question whose response is yes or no.
    ///
    /// # Errors
    ///
    /// Returns [`CommandError::declined`] for a no, and [`CommandError::interrupted`] if the user cancels.
    async fn confirm(&self, question: &str, default: DefaultChoice) -> Result<(), CommandError>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    /// For a user who has asked for details.
    Detail,
    /// A note that programs do not need, because the result contains the same information.
    Remark,
    /// Says what is happening.
    Note,
    /// A warning, or the explanation of a question. Even a quiet interface should show it.
    Alert,
}

/// What an empty response to a question means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultChoice {
    Yes,
    No,
}

/// Shows nothing, and declines every question.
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
