//! Controls the user's terminal: hidden input, raw mode, and sessions on other machines through an
//! agent or `ssh`.

pub(crate) mod line_editor;
pub(crate) mod sudo;
pub(crate) mod ui;

use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::process::Stdio;
use std::time::Duration;

use futures_util::{Stream, stream};
use raptor_api::request::OpenTerminal;
use raptor_api::{ApiClient, TerminalRequest};
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::remote_program::{WindowSize, relay_session};
use raptor_machines::ssh::SecretFile;
use raptor_machines::ssh::shell::quote;
use raptor_model::text_decoding::{decode, trim_invisible};
use rustix::process::{Pid, Signal};
use rustix::termios::{LocalModes, OptionalActions, Termios};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::cli::output::capture;

/// Maximum length of a typed secret, in bytes.
const TYPED_LENGTH_MAX: usize = 4096;

// The bytes that the terminal sends for control keys in raw mode.
const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const BACKSPACE: u8 = 0x08;
const CTRL_U: u8 = 0x15;
const DELETE: u8 = 0x7f;

/// Prompts for a non-empty secret without echoing it. Without a terminal, reads one line from
/// standard input.
pub fn ask_secret_line(prompt: &str) -> Result<Zeroizing<String>, CommandError> {
    if !std::io::stdin().is_terminal() {
        return read(&mut std::io::stdin().lock());
    }
    require_non_empty(ask_hidden(prompt)?)
}

/// Prompts for one line on the terminal without echoing it. The line may be empty.
pub fn ask_hidden(prompt: &str) -> Result<Zeroizing<String>, CommandError> {
    let mut stdin = std::io::stdin().lock();
    let mut stderr = std::io::stderr();
    // Hide the input before the prompt appears, because the user may type at once.
    let hidden = TerminalModeGuard::without_echo()?;
    stderr.write_all(prompt.as_bytes())?;
    stderr.flush()?;
    let secret = read_keys(&mut stdin);
    drop(hidden);
    stderr.write_all(b"\n")?;
    secret
}

/// Reads a secret text. On a terminal, prompts for one hidden line. Otherwise reads all of standard
/// input, up to `size_max` bytes, and removes the final line break.
pub fn ask_secret_text(prompt: &str, size_max: usize) -> Result<Zeroizing<String>, CommandError> {
    if let Some(input) = capture::input() {
        return read_text(&mut input.as_bytes(), size_max);
    }
    if std::io::stdin().is_terminal() {
        return ask_secret_line(prompt);
    }
    read_text(&mut std::io::stdin().lock(), size_max)
}

/// Reads the value of a secret. On a terminal, prompts for one hidden line. Otherwise reads all of
/// standard input, up to `size_max` bytes. Only a single line of text is changed: it loses its
/// final line break.
pub fn ask_secret_value(prompt: &str, size_max: usize) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    if let Some(input) = capture::input() {
        return read_value(&mut input.as_bytes(), size_max);
    }
    if std::io::stdin().is_terminal() {
        return Ok(Zeroizing::new(ask_secret_line(prompt)?.as_bytes().to_vec()));
    }
    read_value(&mut std::io::stdin().lock(), size_max)
}

fn read_value(input: &mut impl Read, size_max: usize) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    let bytes = read_all(input, size_max)?;
    match single_line(&bytes) {
        Some(line) => Ok(Zeroizing::new(require_non_empty(line)?.as_bytes().to_vec())),
        None => Ok(bytes),
    }
}

/// Returns the line without its line break and byte order mark, if `bytes` is one line of text.
fn single_line(bytes: &[u8]) -> Option<Zeroizing<String>> {
    let text = Zeroizing::new(match bytes {
        // PowerShell writes UTF-16. A random key may begin with the same mark, but will not go on
        // with ASCII characters.
        [0xff, 0xfe, _, ..] | [0xfe, 0xff, _, ..] => {
            decode(bytes).ok().filter(|text| text.is_ascii())?.into_owned()
        }
        _ => str::from_utf8(bytes).ok()?.to_owned(),
    });

    let line = text.strip_prefix('\u{feff}').unwrap_or(&text);
    let line = line.strip_suffix("\r\n").or_else(|| line.strip_suffix('\n')).unwrap_or(line);
    if line.chars().any(|character| character.is_control() && character != '\t') {
        return None;
    }
    Some(Zeroizing::new(line.to_owned()))
}

fn read_all(input: &mut impl Read, size_max: usize) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    // The buffer is never reallocated, so no copy of the secret is left behind in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(size_max + 2));
    let limit = u64::try_from(size_max + 1).unwrap_or(u64::MAX);
    input.take(limit).read_to_end(&mut bytes)?;
    if bytes.len() > size_max {
        return Err(CommandError::user(format!("the input is longer than {size_max} bytes"))
            .with_hint("check that you have passed the right file"));
    }
    Ok(bytes)
}

fn read_text(input: &mut impl Read, size_max: usize) -> Result<Zeroizing<String>, CommandError> {
    let bytes = read_all(input, size_max)?;
    let text = decode(&bytes)
        .map_err(|error| CommandError::user(format!("the input is not valid text: {error}")))?;
    let text = Zeroizing::new(text.into_owned());
    let ended = text.strip_suffix('\n').unwrap_or(&text);
    let ended = ended.strip_suffix('\r').unwrap_or(ended);
    // Remove invisible characters that were copied together with a single line.
    let meant = if ended.contains('\n') { ended } else { trim_invisible(ended) };
    require_non_empty(Zeroizing::new(meant.to_owned()))
}

/// Reads key presses up to the end of the line, and applies backspace and Ctrl-U.
///
/// Ctrl-C arrives as a key instead of a signal, so that the terminal is restored before the process
/// exits.
fn read_keys(input: &mut impl Read) -> Result<Zeroizing<String>, CommandError> {
    // The buffer is never reallocated, so no copy of the secret is left behind in memory.
    let mut typed = Zeroizing::new(Vec::with_capacity(TYPED_LENGTH_MAX));
    let mut key = [0];
    while input.read(&mut key)? > 0 {
        match key[0] {
            b'\r' | b'\n' | CTRL_D => break,
            CTRL_C => return Err(CommandError::interrupted()),
            CTRL_U => typed.clear(),
            BACKSPACE | DELETE => {
                // Remove all bytes of the last character.
                while typed.pop().is_some_and(|byte| byte & 0xc0 == 0x80) {}
            }
            byte if typed.len() < TYPED_LENGTH_MAX => typed.push(byte),
            _ => return Err(CommandError::user("the input is too long")),
        }
    }
    let text = std::str::from_utf8(&typed)
        .map_err(|_| CommandError::user("the input is not valid UTF-8"))?;
    Ok(Zeroizing::new(text.to_owned()))
}

fn read(input: &mut impl BufRead) -> Result<Zeroizing<String>, CommandError> {
    let mut line = Zeroizing::new(String::new());
    input.read_line(&mut line)?;
    require_non_empty(Zeroizing::new(trim_invisible(&line).to_owned()))
}

fn require_non_empty(secret: Zeroizing<String>) -> Result<Zeroizing<String>, CommandError> {
    if secret.is_empty() {
        return Err(CommandError::user("nothing was entered")
            .with_hint("type the value at the prompt, or pass it on standard input"));
    }
    Ok(secret)
}

/// A guard that changes the mode of the terminal on standard input, and restores the mode when it
/// is dropped.
#[derive(Debug)]
pub struct TerminalModeGuard {
    before: Termios,
}

impl TerminalModeGuard {
    /// Switches to raw mode, which passes every key through unchanged, for a session on another
    /// machine.
    pub fn raw() -> io::Result<Self> {
        Self::change(Termios::make_raw)
    }

    /// Turns off echo, line buffering and signal keys, for reading passwords.
    pub fn without_echo() -> io::Result<Self> {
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

/// Returns whether both standard input and standard output are terminals.
pub fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

/// Runs `argv` on `node` through its agent, attached to this process's standard streams, and
/// returns its exit status.
///
/// If `interactive` is `false`, the request asks for 0 rows, which gives the command pipes instead
/// of a terminal.
pub async fn run_attached_on_member(
    client: &ApiClient,
    node: &str,
    argv: Vec<String>,
    interactive: bool,
) -> Result<ExitStatus, CommandError> {
    let (rows, columns) = if interactive { size() } else { (0, 0) };
    let term = if interactive { std::env::var("TERM").unwrap_or_default() } else { String::new() };
    let request = TerminalRequest { rows, columns, term, argv };
    let stream = client.upgrade(&OpenTerminal::new(node, request)).await?;

    let raw = if interactive { Some(TerminalModeGuard::raw()?) } else { None };
    let result = tokio::select! {
        result = relay_session(
            node,
            stream,
            tokio::io::stdin(),
            tokio::io::stdout(),
            tokio::io::stderr(),
            window_size_changes(interactive),
        ) => result,
        signal = termination_signal() => Err(signal),
    };
    drop(raw);
    result.map(ExitStatus::of_program)
}

/// Returns the size of the terminal as `(rows, columns)`, or 24 by 80 if the size is unknown.
pub fn size() -> (u16, u16) {
    match rustix::termios::tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_row > 0 && size.ws_col > 0 => (size.ws_row, size.ws_col),
        _ => (24, 80),
    }
}

/// Yields the size of this terminal whenever it changes, if the session is `interactive`.
fn window_size_changes(interactive: bool) -> impl Stream<Item = WindowSize> {
    let changes = if interactive { signal(SignalKind::window_change()).ok() } else { None };
    stream::unfold(changes, |mut changes| async move {
        changes.as_mut()?.recv().await?;
        let (rows, columns) = size();
        Some((WindowSize { rows, columns }, changes))
    })
}

/// Waits for `SIGTERM`, `SIGHUP` or `SIGINT`, and returns the error to exit with. Catching these
/// signals lets the caller restore the terminal first.
pub async fn termination_signal() -> CommandError {
    let kinds = [SignalKind::terminate(), SignalKind::hangup(), SignalKind::interrupt()];
    let [Ok(mut terminate), Ok(mut hang_up), Ok(mut interrupt)] = kinds.map(signal) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = hang_up.recv() => {}
        _ = interrupt.recv() => {}
    }
    CommandError::interrupted()
}

/// The exit status of `ssh` when `ssh` itself fails. A remote command can exit with the same
/// status.
const SSH_FAILED: i32 = 255;

/// The timeout for the extra SSH connection that only checks the host key.
const HOST_KEY_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of running the user's `ssh` client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SshResult {
    /// The remote shell or command exited with this status, or the user stopped `ssh`.
    Ended(ExitStatus),
    /// The login failed, so nothing ran on the machine.
    Refused,
}

/// A temporary file that `ssh` empties after it has logged in. It distinguishes a failed login from
/// a failed command.
struct LoginMarker(SecretFile);

impl LoginMarker {
    fn new() -> io::Result<Self> {
        SecretFile::new("not yet").map(Self)
    }

    /// Returns the options that make `ssh` empty the file. `ssh` runs `LocalCommand` after the
    /// login and before the remote command (see `ssh_config(5)`).
    fn options(&self) -> [String; 4] {
        let file = self.0.path().display().to_string();
        let command = format!("LocalCommand=cp /dev/null {}", quote(&file));
        ["-o", "PermitLocalCommand=yes", "-o", &command].map(str::to_owned)
    }

    fn is_logged_in(&self) -> bool {
        // If in doubt, assume that the login worked, so that the command never runs a second time.
        self.0.path().metadata().map_or(true, |file| file.len() == 0)
    }
}

/// Runs the `ssh` command line `words`, with `options` inserted before its arguments, and forwards
/// signals to it.
pub async fn run_ssh(words: &[String], options: &[String]) -> io::Result<SshResult> {
    let (program, rest) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mark = LoginMarker::new()?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    let mut child = Command::new(program).args(mark.options()).args(options).args(rest).spawn()?;
    let process = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    let forward_signal = |signal| {
        if let Some(process) = process {
            // This fails if the process has just exited.
            let _ = rustix::process::kill_process(process, signal);
        }
    };

    let mut is_ended_by_user = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            _ = terminate.recv() => forward_signal(Signal::TERM),
            _ = hang_up.recv() => forward_signal(Signal::HUP),
            // The terminal sends Ctrl-C to `ssh` as well.
            _ = interrupt.recv() => {}
        }
        is_ended_by_user = true;
    };

    if status.code() == Some(SSH_FAILED) && !is_ended_by_user && !mark.is_logged_in() {
        return Ok(SshResult::Refused);
    }
    let ended = status.code().map(ExitStatus::of_program);
    Ok(SshResult::Ended(ended.unwrap_or(ExitStatus::INTERRUPTED)))
}

/// Returns whether `ssh` rejects the machine's host key. Takes the same arguments as [`run_ssh`],
/// but runs nothing on the machine.
pub async fn is_host_key_refused(words: &[String], options: &[String]) -> bool {
    let Some((program, rest)) = words.split_first() else { return false };
    let asked = Command::new(program)
        .args(["-N", "-o", "BatchMode=yes", "-o", "LogLevel=ERROR"])
        .args(options)
        .args(rest)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    match timeout(HOST_KEY_TIMEOUT, asked).await {
        Ok(Ok(output)) => {
            String::from_utf8_lossy(&output.stderr).contains("Host key verification failed")
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use raptor_client::error::ExitStatus;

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
    fn secret_value_is_kept_byte_for_byte_unless_it_is_one_line() {
        let read = |mut input: &[u8]| read_value(&mut input, 12).map(|value| value.to_vec());
        let lines = [&b"a\nb\n"[..], b"a\r\nb\r\n", b"a\n\n", b"\na", b"\xef\xbb\xbfa\nb\n"];
        let binary = [&b"\xc3\x28\n"[..], b"a\0b\0", b"\0\n", b"\x01a\n", b"\xff\xfe\x12\x34"];
        for input in lines.into_iter().chain(binary) {
            assert_eq!(read(input).unwrap(), input);
        }

        for (input, expected) in [
            (&b"a"[..], "a"),
            (b" a\t\n", " a\t"),
            (b"\xef\xbb\xbfa\r\n", "a"),
            (b"\xff\xfea\0\r\0\n\0", "a"),
            ("\u{2764}\u{fe0f}\n".as_bytes(), "\u{2764}\u{fe0f}"),
        ] {
            assert_eq!(read(input).unwrap(), expected.as_bytes());
        }
        for input in [&b""[..], b"\n", b"1234567890123"] {
            assert!(read(input).is_err(), "{input:?}");
        }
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
        assert!(read_keys(&mut "\r".as_bytes()).and_then(require_non_empty).is_err());
        assert!(read_keys(&mut vec![b'x'; TYPED_LENGTH_MAX + 1].as_slice()).is_err());
    }

    #[tokio::test]
    async fn ssh_status_255_means_login_refused_only_before_the_login() {
        let directory = tempfile::tempdir().unwrap();
        let status = |code| SshResult::Ended(ExitStatus::of_program(code));
        for (number, (script, expected)) in [
            ("exit 255", SshResult::Refused),
            ("exit 7", status(7)),
            // This imitates what `ssh` does after the login.
            ("sh -c \"${4#LocalCommand=}\"; exit 255", status(255)),
            ("sh -c \"${4#LocalCommand=}\"; [ \"$5 $6\" = 'option host' ]", status(0)),
            ("kill -INT $$", SshResult::Ended(ExitStatus::INTERRUPTED)),
        ]
        .into_iter()
        .enumerate()
        {
            let file = directory.path().join(number.to_string());
            raptor_sys::testing::write_script(&file, &format!("#!/bin/sh\n{script}\n"));
            let words = [file.display().to_string(), "host".to_owned()];
            let login = run_ssh(&words, &["option".to_owned()]).await.unwrap();
            assert_eq!(login, expected, "{script}");
        }
    }
}
