//! Implements the client library's [`Ui`] for a terminal.

use std::io::{self, BufRead, IsTerminal as _, Read, Write};
use std::process::Stdio;
use std::sync::Arc;

use async_trait::async_trait;
use raptor_client::error::CommandError;
use raptor_client::ui::{DefaultChoice, MessageKind, Ui};
use raptor_model::Progress;
use raptor_sys::task::spawn_blocking;

use crate::cli::output::progress::choose_display;
use crate::cli::output::{EscapingStderr, Style, print_stderr_line};

/// A [`Ui`] that writes messages to standard error, and reads responses from standard input.
#[derive(Debug, Clone, Copy)]
pub struct TerminalUi {
    pub style: Style,
    pub verbosity: u8,
}

#[async_trait]
impl Ui for TerminalUi {
    fn shows(&self, kind: MessageKind) -> bool {
        match kind {
            MessageKind::Detail => self.verbosity > 0,
            MessageKind::Remark => !self.style.quiet && !self.style.format.is_json(),
            MessageKind::Note => !self.style.quiet,
            MessageKind::Alert => true,
        }
    }

    fn message(&self, kind: MessageKind, text: &str) {
        if self.shows(kind) {
            print_stderr_line(text);
        }
    }

    fn wants_overview(&self) -> bool {
        !self.style.format.is_json()
    }

    fn quiet(&self) -> Arc<dyn Ui> {
        Arc::new(Self { style: Style { quiet: true, ..self.style }, verbosity: 0 })
    }

    fn progress(&self) -> Arc<dyn Progress> {
        choose_display(self.style)
    }

    fn program_output(&self) -> Stdio {
        // With the terminal itself instead of a pipe, Docker shows its own progress display.
        if self.shows(MessageKind::Note) { Stdio::inherit() } else { Stdio::null() }
    }

    fn piped_input(&self) -> Box<dyn Read> {
        Box::new(io::stdin().lock())
    }

    fn can_confirm(&self) -> bool {
        io::stdin().is_terminal()
    }

    fn is_interactive(&self) -> bool {
        io::stdin().is_terminal() && io::stderr().is_terminal()
    }

    async fn confirm(&self, question: &str, default: DefaultChoice) -> Result<(), CommandError> {
        let question = question.to_owned();
        // Read the terminal on another thread, so that the runtime still receives Ctrl-C.
        let response = spawn_blocking(move || {
            ask(&question, default, &mut io::stdin().lock(), &mut EscapingStderr)
        });

        tokio::select! {
            response = response => {
                response.map_err(|error| CommandError::bug(format!("the prompt was interrupted: {error}")))?
            }
            _ = tokio::signal::ctrl_c() => Err(CommandError::interrupted()),
        }
    }
}

fn ask(
    question: &str,
    default: DefaultChoice,
    input: &mut impl BufRead,
    output: &mut impl Write,
) -> Result<(), CommandError> {
    let choices = match default {
        DefaultChoice::Yes => "Y/n",
        DefaultChoice::No => "y/N",
    };
    write!(output, "{question}? [{choices}] ")?;
    output.flush()?;

    let mut response = String::new();
    let is_end_of_input = input.read_line(&mut response)? == 0;
    match response.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        "" if default == DefaultChoice::Yes && !is_end_of_input => Ok(()),
        _ => Err(CommandError::declined()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmation_needs_an_explicit_yes() {
        for (typed, agrees) in [("y\n", true), ("YES\n", true), ("\n", false), ("", false)] {
            let mut shown = Vec::new();
            let result =
                ask("destroy 3 machines", DefaultChoice::No, &mut typed.as_bytes(), &mut shown);
            assert_eq!(result.is_ok(), agrees, "{typed:?}");
            assert_eq!(shown, b"destroy 3 machines? [y/N] ");
        }
    }

    #[test]
    fn end_of_input_does_not_choose_the_default() {
        for (typed, agrees) in [("\n", true), ("n\n", false), ("", false)] {
            let result =
                ask("continue", DefaultChoice::Yes, &mut typed.as_bytes(), &mut Vec::new());
            assert_eq!(result.is_ok(), agrees, "{typed:?}");
        }
    }
}
