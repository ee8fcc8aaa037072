//! Asks for sudo passwords.

use std::io::IsTerminal as _;
use std::sync::atomic::{AtomicBool, Ordering};

use raptor_client::error::{CommandError, ExitStatus};
use raptor_machines::ssh::{SudoAuth, SudoPassword, SudoQuestion};
use raptor_model::display::printable;
use rustix::process::{Signal, getpid, kill_process};

use crate::cli::output::progress;
use crate::cli::terminal;

static WAS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Returns whether the user pressed Ctrl-C at a sudo prompt. The login may fail before the signal
/// is handled.
pub fn was_interrupted() -> bool {
    WAS_INTERRUPTED.load(Ordering::Relaxed)
}

/// Reads the password for `--ask-sudo-pass`, which is used on all machines.
pub fn ask_shared_password() -> Result<SudoAuth, CommandError> {
    let password = SudoPassword::new(terminal::ask_secret_line("sudo password: ")?)
        .map_err(CommandError::usage)?;
    Ok(SudoAuth::with_password(password))
}

/// Returns a [`SudoAuth`] that prompts for the password when a host needs one, if there is a
/// terminal.
pub fn ask_when_needed() -> SudoAuth {
    if std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
        SudoAuth::with_prompt(prompt)
    } else {
        SudoAuth::default()
    }
}

fn prompt(question: &SudoQuestion<'_>) -> Option<SudoPassword> {
    let retry = if question.is_retry { "Sorry, try again.\r\n" } else { "" };
    let reuse = if question.previous.is_some() { " (Enter reuses the last one)" } else { "" };
    let text = format!("{retry}sudo password for {}{reuse}: ", printable(question.login));

    match progress::suspend(|| terminal::ask_hidden(&text)) {
        Ok(typed) if typed.is_empty() => question.previous.cloned(),
        Ok(typed) => SudoPassword::new(typed).ok(),
        Err(error) => {
            // Hidden input delivers Ctrl-C as a key, but the command listens for the signal, so
            // raise that signal.
            if error.exit_status() == ExitStatus::INTERRUPTED {
                WAS_INTERRUPTED.store(true, Ordering::Relaxed);
                let _ = kill_process(getpid(), Signal::INT);
            }
            None
        }
    }
}
