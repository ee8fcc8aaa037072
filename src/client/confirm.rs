//! Asks for confirmation before something is removed.

use std::sync::Arc;

use raptor_machines::executor::Confirm;

use crate::error::{CommandError, ErrorKind, ExitStatus};
use crate::session::Session;
use crate::ui::DefaultChoice;

/// Asks `question`, unless `--yes` was given. Ctrl-C ends the question.
pub async fn confirm(session: &Session, question: &str) -> Result<(), CommandError> {
    if session.yes {
        return Ok(());
    }
    if !session.ui.can_confirm() {
        return Err(CommandError::user(format!(
            "{question}: this needs confirmation, but there is no terminal"
        ))
        .with_hint("add --yes, or set RAPTOR_YES=1"));
    }
    session.ui.confirm(question, DefaultChoice::No).await
}

/// [`confirm`] for a question whose "no" does not end the command.
pub async fn agrees(session: &Session, question: &str) -> Result<bool, CommandError> {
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

/// Asks `question`, unless `--yes` was given. Enter means yes.
pub async fn confirm_unless_no(session: &Session, question: &str) -> Result<(), CommandError> {
    if session.yes {
        return Ok(());
    }
    session.ui.confirm(question, DefaultChoice::Yes).await
}

/// [`confirm_unless_no`] for a question that comes up during the work; none without a terminal.
pub(crate) fn callback(session: &Session) -> Option<Confirm> {
    if !session.ui.is_interactive() {
        return None;
    }

    let session = session.clone();
    let confirm: Confirm = Arc::new(move |question: String| {
        let session = session.clone();
        Box::pin(async move { confirm_unless_no(&session, &question).await.is_ok() })
    });
    Some(confirm)
}
