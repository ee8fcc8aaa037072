//! Where the password for `sudo` comes from (decision 56).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raptor_sys::sync::lock;

use crate::ssh::host::SudoPassword;

/// As many attempts as sudo itself allows by default.
const ATTEMPTS_MAX: u32 = 3;

/// How a login gets its sudo password. The default has none, and asks nobody.
///
/// Clones share the passwords that the operator has typed. A typed password is sent only to the login for which
/// it was typed, because a hostile host could use it on the others.
#[derive(Debug, Clone, Default)]
pub struct SudoAuth {
    for_all: Option<SudoPassword>,
    prompt: Option<SudoPrompt>,
    typed: Arc<Mutex<TypedPasswords>>,
}

/// Asks the operator, and blocks meanwhile. Returns `None` if the operator gives up.
pub type SudoPrompt = fn(&SudoQuestion<'_>) -> Option<SudoPassword>;

#[derive(Debug)]
pub struct SudoQuestion<'a> {
    /// `[USER@]HOST[:PORT]`.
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

    pub fn has_prompt(&self) -> bool {
        self.prompt.is_some()
    }

    pub fn has_password(&self, login: &str) -> bool {
        self.attempt(login).password.is_some()
    }

    pub(crate) fn has_password_for_all(&self) -> bool {
        self.for_all.is_some()
    }

    pub(crate) fn attempt(&self, login: &str) -> SudoAttempt {
        let typed = lock(&self.typed).by_login.get(login).cloned();
        typed.unwrap_or_else(|| SudoAttempt { password: self.for_all.clone(), number: 0 })
    }

    /// Asks for another password after the attempt `failed`. Returns `false` if there is none to try.
    pub(crate) fn ask(&self, login: &str, failed: &SudoAttempt) -> bool {
        let Some(prompt) = self.prompt else { return false };

        // The lock is held during the question, because there is only one terminal.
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
