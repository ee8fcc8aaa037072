//! Asks for confirmation before something is removed.

use std::sync::Arc;

use raptor_machines::executor::ConfirmCallback;

use crate::error::{CommandError, ErrorKind, ExitStatus};
use crate::session::Session;
use crate::ui::DefaultChoice;

/// Asks the user to confirm `question`, unless `--yes` was given. The default choice is no.
///
/// # Errors
///
/// Fails if the user declines or presses Ctrl-C, or if there is no terminal to ask on.
pub async fn confirm(session: &Session, question: &str) -> Result<(), CommandError> {
    if session.yes {
        return Ok(());
    }
    if !session.ui.can_confirm() {
        return Err(CommandError::user(format!(
            "there is no terminal on which to ask \"{question}?\""
        ))
        .with_hint("to confirm, add --yes or set RAPTOR_YES=1"));
    }
    session.ui.confirm(question, DefaultChoice::No).await
}

/// Like [`confirm`], but returns `false` instead of an error if the user declines.
///
/// # Errors
///
/// Fails if the user presses Ctrl-C, or if there is no terminal to ask on.
pub(crate) async fn ask_yes_no(session: &Session, question: &str) -> Result<bool, CommandError> {
    match confirm(session, question).await {
        Err(error)
            if error.kind() == ErrorKind::Stopped
                && error.exit_status() != ExitStatus::INTERRUPTED =>
        {
            Ok(false)
        }
        answer => answer.map(|()| true),
    }
}

/// Asks the user to confirm `question`, unless `--yes` was given. The default choice is yes.
pub(crate) async fn confirm_unless_no(
    session: &Session,
    question: &str,
) -> Result<(), CommandError> {
    if session.yes {
        return Ok(());
    }
    session.ui.confirm(question, DefaultChoice::Yes).await
}

/// Returns a callback with which the executor can ask for confirmation while it works. Returns
/// `None` if there is no terminal.
pub(crate) fn confirmation_callback(session: &Session) -> Option<ConfirmCallback> {
    if !session.ui.is_interactive() {
        return None;
    }

    let session = session.clone();
    let confirm: ConfirmCallback = Arc::new(move |question: String| {
        let session = session.clone();
        Box::pin(async move { confirm_unless_no(&session, &question).await.is_ok() })
    });
    Some(confirm)
}
