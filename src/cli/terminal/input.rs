//! The terminal in raw mode, which is always reset, and secrets that the user types.

use std::io::{self, BufRead, IsTerminal, Read, Write};

use raptor_model::text_decoding::{decode, without_marks};
use rustix::termios::{LocalModes, OptionalActions, Termios};
use zeroize::Zeroizing;

use crate::cli::error::CliError;

/// Maximum length of a typed secret, in bytes.
const TYPED_LENGTH_MAX: usize = 4096;

/// Control keys as the terminal sends them in raw mode.
const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const BACKSPACE: u8 = 0x08;
const CTRL_U: u8 = 0x15;
const DELETE: u8 = 0x7f;

/// Reads one line: hidden from the terminal, or from standard input if there is no terminal.
pub fn ask(prompt: &str) -> Result<Zeroizing<String>, CliError> {
    let mut stdin = std::io::stdin().lock();
    if !stdin.is_terminal() {
        return read(&mut stdin);
    }
    let mut stderr = std::io::stderr();
    // Hide the input before the prompt appears, because the user may type at once.
    let hidden = TerminalModeGuard::hidden()?;
    stderr.write_all(prompt.as_bytes())?;
    stderr.flush()?;
    let secret = read_keys(&mut stdin);
    drop(hidden);
    stderr.write_all(b"\n")?;
    secret
}

/// Reads a text of at most `size_max` bytes: one hidden line from the terminal, or all of standard input
/// if there is no terminal. Removes the last line break.
pub fn ask_text(prompt: &str, size_max: usize) -> Result<Zeroizing<String>, CliError> {
    if std::io::stdin().is_terminal() {
        return ask(prompt);
    }
    read_text(&mut std::io::stdin().lock(), size_max)
}

fn read_text(input: &mut impl Read, size_max: usize) -> Result<Zeroizing<String>, CliError> {
    // The buffer never grows, so no copy is left elsewhere in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(size_max + 2));
    let limit = u64::try_from(size_max + 1).unwrap_or(u64::MAX);
    input.take(limit).read_to_end(&mut bytes)?;
    if bytes.len() > size_max {
        return Err(CliError::user(format!("the input is longer than {size_max} bytes")));
    }
    let text = decode(&bytes)
        .map_err(|error| CliError::user(format!("the input is not valid text: {error}")))?;
    let text = Zeroizing::new(text.into_owned());
    let ended = text.strip_suffix('\n').unwrap_or(&text);
    let ended = ended.strip_suffix('\r').unwrap_or(ended);
    // Remove invisible characters that were copied together with a single line.
    let meant = if ended.contains('\n') { ended } else { without_marks(ended) };
    checked(Zeroizing::new(meant.to_owned()))
}

/// Reads keys up to the end of the line. Ctrl-C arrives as a key, so that the terminal is reset before
/// the program ends.
fn read_keys(input: &mut impl Read) -> Result<Zeroizing<String>, CliError> {
    // The buffer never grows, so no copy is left elsewhere in memory.
    let mut typed = Zeroizing::new(Vec::with_capacity(TYPED_LENGTH_MAX));
    let mut key = [0];
    while input.read(&mut key)? > 0 {
        match key[0] {
            b'\r' | b'\n' | CTRL_D => break,
            CTRL_C => return Err(CliError::interrupted()),
            CTRL_U => typed.clear(),
            BACKSPACE | DELETE => {
                // Remove all bytes of the last character.
                while typed.pop().is_some_and(|byte| byte & 0xc0 == 0x80) {}
            }
            byte if typed.len() < TYPED_LENGTH_MAX => typed.push(byte),
            _ => return Err(CliError::user("the input is too long")),
        }
    }
    let text =
        std::str::from_utf8(&typed).map_err(|_| CliError::user("the input is not valid UTF-8"))?;
    checked(Zeroizing::new(text.to_owned()))
}

fn read(input: &mut impl BufRead) -> Result<Zeroizing<String>, CliError> {
    let mut line = Zeroizing::new(String::new());
    input.read_line(&mut line)?;
    checked(Zeroizing::new(without_marks(&line).to_owned()))
}

fn checked(secret: Zeroizing<String>) -> Result<Zeroizing<String>, CliError> {
    if secret.is_empty() {
        return Err(CliError::user("nothing was entered"));
    }
    Ok(secret)
}

/// The terminal of standard input in another mode. Dropping this value resets it.
#[derive(Debug)]
pub struct TerminalModeGuard {
    before: Termios,
}

impl TerminalModeGuard {
    /// Passes every key through unchanged, for a session on another machine.
    pub fn raw() -> io::Result<Self> {
        Self::change(Termios::make_raw)
    }

    /// Hides the input and reads key by key, for passwords.
    pub fn hidden() -> io::Result<Self> {
        let modes = LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG;
        Self::change(|termios| termios.local_modes.remove(modes))
    }

    fn change(edit: impl FnOnce(&mut Termios)) -> io::Result<Self> {
        let before = rustix::termios::tcgetattr(io::stdin())?;
        let mut after = before.clone();
        edit(&mut after);
        rustix::termios::tcsetattr(io::stdin(), OptionalActions::Drain, &after)?;
        Ok(Self { before })
    }
}

impl Drop for TerminalModeGuard {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to reset.
        let _ = rustix::termios::tcsetattr(io::stdin(), OptionalActions::Drain, &self.before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::error::ExitStatus;

    #[test]
    fn password_is_one_line_without_its_newline() {
        assert_eq!(read(&mut "pass word \r\nnext".as_bytes()).unwrap().as_str(), "pass word ");
        assert!(read(&mut "\n".as_bytes()).is_err());
    }

    #[test]
    fn secret_text_keeps_its_lines_and_loses_only_the_last_newline() {
        let read = |text: &str| read_text(&mut text.as_bytes(), 8).map(|text| text.to_string());
        assert_eq!(read("a\nb\n\n").unwrap(), "a\nb\n");
        assert_eq!(read(" a\r\n").unwrap(), " a");
        assert_eq!(read("12345678").unwrap(), "12345678");
        assert!(read("123456789").is_err() && read("\n").is_err() && read("").is_err());
        assert_eq!(read("\u{feff}a\r\n").unwrap(), "a");
        assert_eq!(read("a\u{200b}\n").unwrap(), "a");
        let utf16 = [0xff, 0xfe, b'a', 0, b'\r', 0, b'\n', 0];
        assert_eq!(read_text(&mut utf16.as_slice(), 8).unwrap().as_str(), "a");
        assert!(read_text(&mut [0xc3, 0x28].as_slice(), 8).is_err());
    }

    #[test]
    fn typed_password_can_be_edited_with_the_usual_keys() {
        for (keys, expected) in [
            ("open\r", "open"),
            ("opem\u{7f}n\nrest", "open"),
            ("é\u{8}ö\u{4}", "ö"),
            ("wrong\u{15}right\r", "right"),
            ("\u{7f}a", "a"),
        ] {
            assert_eq!(read_keys(&mut keys.as_bytes()).unwrap().as_str(), expected, "{keys:?}");
        }
        let interrupted = read_keys(&mut "ope\u{3}n\r".as_bytes()).unwrap_err();
        assert_eq!(interrupted.exit_status(), ExitStatus::INTERRUPTED);
        assert!(read_keys(&mut "\r".as_bytes()).is_err());
        assert!(read_keys(&mut vec![b'x'; TYPED_LENGTH_MAX + 1].as_slice()).is_err());
    }
}
