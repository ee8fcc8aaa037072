//! Asks for the user's confirmation.
//!
//! There are two kinds of question. `--yes` answers a routine question, which [`confirm`] asks.
//! A command that exists to delete what the user has named, such as `volume rm`, asks a routine
//! question too.
//!
//! A [`Risk`] is a loss of data or of protection that the command line does not name. `--yes` never
//! accepts a risk. That takes the flag of its [`Consent`], or a user at a terminal.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use raptor_machines::executor::ConfirmCallback;
use serde::{Serialize, Serializer};

use crate::error::{CommandError, ErrorKind, ExitStatus};
use crate::session::Session;
use crate::ui::DefaultChoice;

/// A kind of risk that a user can accept in advance, with a flag of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consent {
    /// A service starts without data that it has had.
    MissingData,
    /// A deploy deletes files from a path that services write to.
    FileDeletion,
    /// A deploy merges local files into a directory in which a service has written.
    FileMerge,
    /// Several replicas begin to write to the same data.
    SharedWrites,
    /// A firewall's rules no longer protect a port.
    FirewallBypass,
    /// A login gets lasting access to the agent, which equals root on every member.
    SudoRule,
    /// Machines are created as privileged containers, which are root on their host, or a process
    /// service runs as the agent's user.
    Privileged,
    /// A backup replaces the apps and settings of a running cluster.
    Overwrite,
    /// An update or a removal continues although its snapshot has failed.
    NoSnapshot,
    /// raptor begins to copy a large volume, or a host directory that it has not copied so far.
    FirstCopy,
    /// A service stops using a directory on its host, and continues with a copy on another member.
    LeaveHost,
}

impl Consent {
    /// Returns the flag that gives this consent, such as `--allow-privileged`.
    pub const fn flag(self) -> &'static str {
        match self {
            Self::MissingData => "--allow-missing-data",
            Self::FileDeletion => "--allow-file-deletion",
            Self::FileMerge => "--allow-file-merge",
            Self::SharedWrites => "--allow-shared-writes",
            Self::FirewallBypass => "--allow-firewall-bypass",
            Self::SudoRule => "--allow-sudo-rule",
            Self::Privileged => "--allow-privileged",
            Self::Overwrite => "--allow-overwrite",
            Self::NoSnapshot => "--allow-no-snapshot",
            Self::FirstCopy => "--allow-first-copy",
            Self::LeaveHost => "--allow-leave-host",
        }
    }
}

/// Serialises a consent as its flag.
impl Serialize for Consent {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.flag())
    }
}

/// An action that `--yes` does not confirm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Risk {
    /// The consent that allows the action.
    #[serde(rename = "flag")]
    pub consent: Consent,
    /// The action, phrased as an order, such as `start without the data in shop_db`.
    pub action: String,
}

impl Risk {
    /// Creates the risk of an `action` that needs `consent`.
    pub fn new(consent: Consent, action: impl Into<String>) -> Self {
        Self { consent, action: action.into() }
    }
}

/// Formats the risk as a line of a plan.
impl fmt::Display for Risk {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "needs {}: {}", self.consent.flag(), self.action)
    }
}

/// Returns the question that [`confirm_risks`] asks, or `None` if flags have accepted all `risks`.
pub fn risk_question(session: &Session, risks: &[Risk]) -> Option<String> {
    let actions: Vec<&str> = unaccepted(session, risks).map(|risk| risk.action.as_str()).collect();
    if actions.is_empty() { None } else { Some(actions.join("; ")) }
}

fn unaccepted<'a>(session: &'a Session, risks: &'a [Risk]) -> impl Iterator<Item = &'a Risk> {
    risks.iter().filter(|risk| !session.consents.contains(&risk.consent))
}

/// Asks the user to accept those `risks` whose flags were not given. `--yes` has no effect here.
/// The default choice is no.
///
/// # Errors
///
/// Fails if the user declines or presses Ctrl-C. Without a terminal, the error names the missing
/// flags.
pub async fn confirm_risks(session: &Session, risks: &[Risk]) -> Result<(), CommandError> {
    let Some(question) = risk_question(session, risks) else { return Ok(()) };
    if session.ui.can_confirm() {
        return session.ui.confirm(&question, DefaultChoice::No).await;
    }

    let missing: BTreeSet<Consent> = unaccepted(session, risks).map(|risk| risk.consent).collect();
    let flags: Vec<&str> = missing.into_iter().map(Consent::flag).collect();
    Err(no_terminal_error(&question).with_hint(format!("to allow that, add {}", flags.join(" "))))
}

/// Offers an optional step that has a `risk`, and returns whether the user wants it. Returns `None`
/// if its flag was not given and nobody can be asked, as in a dry run.
///
/// # Errors
///
/// Fails if the user presses Ctrl-C.
pub(crate) async fn offer_risk(
    session: &Session,
    risk: Risk,
) -> Result<Option<bool>, CommandError> {
    let can_ask = session.ui.can_confirm() && !session.dry_run;
    if !can_ask && !session.consents.contains(&risk.consent) {
        return Ok(None);
    }
    is_accepted(confirm_risks(session, &[risk]).await).map(Some)
}

fn no_terminal_error(question: &str) -> CommandError {
    CommandError::user(format!("there is no terminal on which to ask \"{question}?\""))
}

/// Asks a routine `question`, unless `--yes` was given. The default choice is no.
///
/// # Errors
///
/// Fails if the user declines or presses Ctrl-C, or if there is no terminal to ask on.
pub async fn confirm(session: &Session, question: &str) -> Result<(), CommandError> {
    if session.yes {
        return Ok(());
    }
    if !session.ui.can_confirm() {
        return Err(
            no_terminal_error(question).with_hint("to confirm, add --yes or set RAPTOR_YES=1")
        );
    }
    session.ui.confirm(question, DefaultChoice::No).await
}

/// Like [`confirm`], but returns `false` instead of an error if the user declines.
///
/// # Errors
///
/// Fails if the user presses Ctrl-C, or if there is no terminal to ask on.
pub(crate) async fn ask_yes_no(session: &Session, question: &str) -> Result<bool, CommandError> {
    is_accepted(confirm(session, question).await)
}

/// Turns the result of a confirmation into `false` if the user has declined.
fn is_accepted(confirmation: Result<(), CommandError>) -> Result<bool, CommandError> {
    match confirmation {
        Err(error)
            if error.kind() == ErrorKind::Stopped
                && error.exit_status() != ExitStatus::INTERRUPTED =>
        {
            Ok(false)
        }
        answer => answer.map(|()| true),
    }
}

/// Asks a routine `question`, unless `--yes` was given. The default choice is yes.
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

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use async_trait::async_trait;
    use raptor_model::{NoProgress, Progress};

    use super::*;
    use crate::ui::{MessageKind, SilentUi, Ui};

    /// A terminal whose user declines everything.
    #[derive(Default)]
    struct DecliningUser {
        questions: Mutex<Vec<String>>,
    }

    #[async_trait]
    impl Ui for DecliningUser {
        fn shows(&self, _: MessageKind) -> bool {
            false
        }

        fn message(&self, _: MessageKind, _: &str) {}

        fn quiet(&self) -> Arc<dyn Ui> {
            Arc::new(SilentUi)
        }

        fn progress(&self) -> Arc<dyn Progress> {
            Arc::new(NoProgress)
        }

        fn can_confirm(&self) -> bool {
            true
        }

        fn is_interactive(&self) -> bool {
            true
        }

        async fn confirm(&self, question: &str, _: DefaultChoice) -> Result<(), CommandError> {
            self.questions.lock().unwrap().push(question.to_owned());
            Err(CommandError::declined())
        }
    }

    fn session_with_yes(consents: &[Consent]) -> Session {
        Session { yes: true, consents: consents.iter().copied().collect(), ..Session::new("/h") }
    }

    fn risks() -> [Risk; 2] {
        [Risk::new(Consent::MissingData, "start empty"), Risk::new(Consent::FileDeletion, "delete")]
    }

    #[tokio::test]
    async fn each_risk_needs_its_own_flag_despite_yes() {
        let hint = async |consents: &[Consent]| {
            let confirmed = confirm_risks(&session_with_yes(consents), &risks()).await;
            confirmed.err().map(|error| error.hint().unwrap().to_owned())
        };

        assert_eq!(
            hint(&[Consent::Privileged]).await.unwrap(),
            "to allow that, add --allow-missing-data --allow-file-deletion"
        );
        assert_eq!(
            hint(&[Consent::MissingData]).await.unwrap(),
            "to allow that, add --allow-file-deletion"
        );
        assert_eq!(hint(&[Consent::MissingData, Consent::FileDeletion]).await, None);
    }

    #[tokio::test]
    async fn user_at_a_terminal_is_asked_about_a_risk_despite_yes() {
        let user = Arc::new(DecliningUser::default());
        let session = Session { ui: user.clone(), ..session_with_yes(&[Consent::MissingData]) };

        assert_eq!(confirm(&session, "routine").await, Ok(()));
        assert_eq!(confirm_risks(&session, &risks()).await, Err(CommandError::declined()));
        assert_eq!(*user.questions.lock().unwrap(), ["delete"]);
    }

    #[tokio::test]
    async fn yes_does_not_accept_an_offer() {
        let offer = async |session: Session| {
            offer_risk(&session, Risk::new(Consent::SudoRule, "add the rule")).await.unwrap()
        };
        let on_terminal =
            Session { ui: Arc::new(DecliningUser::default()), ..session_with_yes(&[]) };

        assert_eq!(offer(session_with_yes(&[])).await, None);
        assert_eq!(offer(session_with_yes(&[Consent::SudoRule])).await, Some(true));
        assert_eq!(offer(on_terminal.clone()).await, Some(false));
        assert_eq!(offer(Session { dry_run: true, ..on_terminal }).await, None);
    }
}
