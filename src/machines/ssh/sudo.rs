//! Provides the passwords for `sudo`, from the command line or from a prompt.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raptor_sys::sync::lock;

use crate::ssh::host::SudoPassword;

/// How often the user is asked for the password of one login. This is also sudo's default.
const ATTEMPTS_MAX: u32 = 3;

/// The source of sudo passwords. The default value has no password, and never prompts.
///
/// Clones share the passwords that the user has typed. A typed password is sent only to the login
/// for which it was typed, because a hostile host could use it on the others.
#[derive(Debug, Clone, Default)]
pub struct SudoAuth {
    for_all: Option<SudoPassword>,
    prompt: Option<SudoPrompt>,
    typed: Arc<Mutex<TypedPasswords>>,
}

/// A callback that asks the user for a sudo password, and blocks meanwhile. It returns `None` if
/// the user gives up.
pub type SudoPrompt = fn(&SudoQuestion<'_>) -> Option<SudoPassword>;

/// What a prompt for a sudo password needs to tell the user.
#[derive(Debug)]
pub struct SudoQuestion<'a> {
    /// The login that needs the password, as `[USER@]HOST[:PORT]`.
    pub login: &'a str,
    /// Whether sudo has rejected the previous password.
    pub is_retry: bool,
    /// The password that was last typed for another login. The operator may choose to reuse it.
    pub previous: Option<&'a SudoPassword>,
}

#[derive(Debug, Default)]
struct TypedPasswords {
    by_login: BTreeMap<String, SudoAttempt>,
    latest: Option<SudoPassword>,
    has_given_up: bool,
}

/// The password to try for one login, and how many prompts preceded it.
#[derive(Debug, Clone)]
pub(crate) struct SudoAttempt {
    pub(crate) password: Option<SudoPassword>,
    /// How often the operator has been asked for this login.
    number: u32,
}

impl SudoAuth {
    /// Uses one password for all logins.
    pub fn with_password(password: SudoPassword) -> Self {
        Self { for_all: Some(password), ..Self::default() }
    }

    /// Calls `prompt` whenever sudo turns out to need a password.
    pub fn with_prompt(prompt: SudoPrompt) -> Self {
        Self { prompt: Some(prompt), ..Self::default() }
    }

    /// Uses the passwords that are known, but asks for no others.
    #[must_use]
    pub fn without_prompt(&self) -> Self {
        Self { prompt: None, ..self.clone() }
    }

    /// Returns whether the user can be asked for a password.
    pub fn has_prompt(&self) -> bool {
        self.prompt.is_some()
    }

    /// Returns whether a password for `login` is known without asking.
    pub fn has_password(&self, login: &str) -> bool {
        self.password_to_try(login).password.is_some()
    }

    pub(crate) fn has_password_for_all(&self) -> bool {
        self.for_all.is_some()
    }

    pub(crate) fn password_to_try(&self, login: &str) -> SudoAttempt {
        let typed = lock(&self.typed).by_login.get(login).cloned();
        typed.unwrap_or_else(|| SudoAttempt { password: self.for_all.clone(), number: 0 })
    }

    /// Asks the user for another password after the attempt `failed`. Returns `false` if there is
    /// none to try.
    pub(crate) fn ask_for_another_password(&self, login: &str, failed: &SudoAttempt) -> bool {
        let Some(prompt) = self.prompt else { return false };

        // The lock is held during the prompt, because there is only one terminal.
        let mut typed = lock(&self.typed);
        if typed.by_login.get(login).is_some_and(|current| current.number > failed.number) {
            return true;
        }
        if typed.has_given_up || failed.number >= ATTEMPTS_MAX {
            return false;
        }

        let is_retry = failed.number > 0;
        let previous = if is_retry { None } else { typed.latest.as_ref() };
        let Some(password) = prompt(&SudoQuestion { login, is_retry, previous }) else {
            typed.has_given_up = true;
            return false;
        };

        typed.latest = Some(password.clone());
        let attempt = SudoAttempt { password: Some(password), number: failed.number + 1 };
        typed.by_login.insert(login.to_owned(), attempt);
        true
    }
}
