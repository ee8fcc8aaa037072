//! Lets an operation talk to the user of a dialog instead of the terminal of `raptor ui`.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use raptor_client::error::CommandError;
use raptor_client::ui::{DefaultChoice, MessageKind, Ui};
use raptor_model::{NoProgress, Progress};
use raptor_sys::sync::lock;
use serde::{Deserialize, Serialize};

/// What a dialog shows: the plan of an action, or the details of its result.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DialogContent {
    pub(super) lines: Vec<String>,
    /// What the command would print to standard error, such as warnings.
    pub(super) notes: Vec<String>,
    /// What the command would ask before it begins.
    pub(super) question: Option<String>,
}

/// The user interface for one action of the web UI. It collects the action's messages, and confirms
/// only the plan that the dialog has shown to the user. Clones share the messages.
#[derive(Clone)]
pub(super) struct DialogUi {
    agreed_plan: DialogContent,
    messages: Arc<Mutex<Vec<String>>>,
}

impl DialogUi {
    pub(super) fn new(agreed_plan: DialogContent) -> Self {
        Self { agreed_plan, messages: Arc::default() }
    }

    /// Checks that the user has agreed to the `current` plan.
    ///
    /// # Errors
    ///
    /// Fails if the plan has changed since the dialog showed it, for example because another user
    /// has deployed.
    pub(super) fn check_agreement(&self, current: &DialogContent) -> Result<(), CommandError> {
        if *current == self.agreed_plan {
            return Ok(());
        }
        Err(CommandError::user("nothing was done, because the plan has changed")
            .with_hint("review the current plan, and confirm again"))
    }

    pub(super) fn take_messages(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.messages))
    }
}

#[async_trait]
impl Ui for DialogUi {
    fn shows(&self, kind: MessageKind) -> bool {
        matches!(kind, MessageKind::Note | MessageKind::Alert)
    }

    fn message(&self, kind: MessageKind, text: &str) {
        if self.shows(kind) {
            lock(&self.messages).push(text.to_owned());
        }
    }

    fn quiet(&self) -> Arc<dyn Ui> {
        Arc::new(self.clone())
    }

    fn progress(&self) -> Arc<dyn Progress> {
        Arc::new(NoProgress)
    }

    fn can_confirm(&self) -> bool {
        true
    }

    fn is_interactive(&self) -> bool {
        false
    }

    async fn confirm(&self, question: &str, _: DefaultChoice) -> Result<(), CommandError> {
        if self.agreed_plan.question.as_deref() == Some(question) {
            return Ok(());
        }
        Err(CommandError::user(format!(
            "the action stopped, because you have not confirmed this: {question}?"
        ))
        .with_hint("reopen the dialog to see the current plan, or run the command in a terminal"))
    }
}
