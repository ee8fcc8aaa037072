//! The shell text that runs commands safely on the other side. Pure.
//!
//! ssh passes one string to the host's login shell, whatever shell that is. So that string is always
//! [`WAITING`], which sh, bash, fish and csh understand alike; the real command line follows as the first
//! line of standard input. This also works if a shell file reads a line, or starts another shell: the former
//! gets an empty line, the latter runs the command line.
//!
//! Every program first writes a mark to both outputs. The text before it comes from the login, such as a
//! greeting or a warning of sudo.
//!
//! All data in shell text must be quoted with [`quote`] (POSIX.1-2024, XCU 2.2).

pub use raptor_model::shell::quote;

use crate::ssh::InstallPaths;
use crate::ssh::error::SshCause;

/// The end of every program: an incomplete one is not started.
const END: &str = "#raptor-end";

/// Lines for shell files that read input before the command line arrives.
const EMPTY_LINES: &str = "\n\n\n";

/// Waits for its command line.
const WAITING: &str =
    "exec sh -c 'while IFS= read -r t; do test -z \"$t\" || break; done; eval \"$t\"'";

/// The start of every text: `$0` is the mark. The login's umask must not apply to files that everybody should
/// read.
macro_rules! begun {
    ($text:expr) => {
        concat!("umask 022; echo \"$0\"; echo \"$0\" >&2; ", $text)
    };
}

/// Runs the program of `$1` bytes on standard input in a session (process group) of its own. If standard
/// input closes before the program is done, it ends the group: that means that the caller dropped the call,
/// was killed, or lost the connection. `head -c` must be the only reader before the watching `read`:
/// busybox's reads ahead.
const GUARD: &str = begun!(concat!(
    "p=$(head -c \"$1\"); case $p in *\"#raptor-end\") ;; *) exit 255;; esac; exec 3<&0; ",
    "if command -v setsid >/dev/null 2>&1; then s=setsid; g=-; else s=; g=; fi; ",
    "printf %s \"$p\" | $s sh -s 3<&- & c=$!; ",
    "( while read -r x; do :; done; trap \"\" TERM; kill -s TERM -- $g$c; sleep 2; ",
    "kill -s KILL -- $g$c ) <&3 >/dev/null 2>&1 & w=$!; ",
    "exec 3<&-; wait $c; r=$?; kill $w 2>/dev/null; exit $r",
));

/// Receives a file: `$1` path, `$2` mode, `$3` length, `$4` SHA-256. Prints `same`; or `send`, and after it
/// has received a line `go` and the bytes, `done`. It changes nothing before that line. With a status other
/// than 0 it leaves nothing behind.
const RECEIVE: &str = begun!(concat!(
    "d=$1; t=; ",
    "sum() { if command -v sha256sum >/dev/null 2>&1; then sha256sum <\"$1\"; ",
    "else shasum -a 256 <\"$1\"; fi | cut -c 1-64; }; ",
    "clean() { test -z \"$t\" || rm -f \"$t\"; }; trap clean EXIT; ",
    "trap \"exit 143\" HUP INT TERM PIPE; ",
    "if test -f \"$d\" && test \"$(sum \"$d\")\" = \"$4\"; then ",
    "chmod \"$2\" \"$d\" && echo same; exit; fi; ",
    "echo send; IFS= read -r g && test \"$g\" = go || exit 75; ",
    "mkdir -p \"$(dirname \"$d\")\" && t=$(mktemp \"$d.XXXXXX\") || exit 73; ",
    "head -c \"$3\" >\"$t\" || exit 74; ",
    "test \"$(($(wc -c <\"$t\")))\" = \"$3\" || exit 75; ",
    "test \"$(sum \"$t\")\" = \"$4\" || exit 75; ",
    "chmod \"$2\" \"$t\" && mv -f \"$t\" \"$d\" || exit 73; t=; echo done",
));

/// Runs its arguments on the session's own streams.
const BRIDGE: &str = begun!("exec \"$@\"");

/// Used when sudo requires a terminal (`requiretty`): `script` provides one to `$2`, and the session's
/// streams stay as they are.
macro_rules! lend_terminal {
    () => {
        concat!(
            "command -v script >/dev/null 2>&1 || exit 1; ",
            "RAPTOR_LINE=$1; SHELL=/bin/sh; export RAPTOR_LINE SHELL; exec 3<&0 4>&1 5>&2; ",
            "exec script -qec \"$2\" /dev/null </dev/null >/dev/null 2>&1",
        )
    };
}

/// Puts `SSH_CONNECTION` before the text in `$1`, because sudo drops it. The operator's address is never
/// banned.
macro_rules! keep_connection {
    () => {
        concat!(
            "RAPTOR_KEPT=\"export SSH_CONNECTION=\\\"${SSH_CONNECTION-}\\\"; \"; export RAPTOR_KEPT; ",
            "set -- \"\\\"\\$RAPTOR_KEPT\\\"$1\" \"$2\"; ",
        )
    };
}

/// Runs `sh -c $1` as root: directly if the login is root, otherwise through `sudo -n`. It calls sudo only
/// once, since each call may take long.
const ELEVATE: &str = concat!(
    "if test \"$(id -u)\" = 0; then eval \"exec sh -c $1\"; fi; ",
    "command -v sudo >/dev/null 2>&1 || { echo raptor:no-sudo >&2; exit 251; }; ",
    keep_connection!(),
    "LC_ALL=C; export LC_ALL; eval \"sudo -n sh -c $1\"; r=$?; test $r = 1 || exit $r; ",
    "case $(sudo -n true 2>&1 </dev/null) in *\"have a tty\"*) ;; *) exit 1;; esac; ",
    lend_terminal!(),
);

/// The command that [`ELEVATE`] runs in a terminal.
const IN_TERMINAL: &str = "eval \"exec sudo -n sh -c $RAPTOR_LINE\" <&3 >&4 2>&5 3<&- 4>&- 5>&-";

/// Like [`ELEVATE`], with the password as the first two lines of standard input. The first line is tested
/// with `true`: sudo would treat the next lines as further tries after a wrong password. The second line is
/// for the real sudo, which reads byte by byte and leaves the rest to the program. `-k` makes sure that sudo
/// reads it; if it needs no password, the program skips the line.
const ELEVATE_WITH_PASSWORD: &str = concat!(
    "IFS= read -r q; if test \"$(id -u)\" = 0; then eval \"exec sh -c $1\"; fi; ",
    "command -v sudo >/dev/null 2>&1 || { echo raptor:no-sudo >&2; exit 251; }; ",
    keep_connection!(),
    "LC_ALL=C; export LC_ALL; ",
    "e=$({ printf %s \"$q\"; echo; } | sudo -k -S -p \"\" true 2>&1) && ",
    "eval \"exec sudo -k -S -p \\\"\\\" sh -c $1\"; ",
    "echo \"$e\" >&2; case $e in *\"have a tty\"*) ;; *) exit 1;; esac; ",
    lend_terminal!(),
);

/// The command that [`ELEVATE_WITH_PASSWORD`] runs in a terminal.
const IN_TERMINAL_WITH_PASSWORD: &str = concat!(
    "eval \"exec sudo -k -S -p \\\"\\\" sh -c $RAPTOR_LINE\" ",
    "<&3 >&4 2>&5 3<&- 4>&- 5>&-",
);

/// Skips the remaining password lines, up to the mark.
const PASS_OVER: &str = "while IFS= read -r q; do test \"$q\" = \"$0\" && break; done; ";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Elevation {
    None,
    /// As root, or through sudo without a password.
    Sudo,
    /// As root, or through sudo with the password in the first two lines of standard input.
    SudoWithPassword,
}

/// The program that runs `argv` with `stdin` as its input.
pub(crate) fn program_of_command(argv: &[String], stdin: &[u8]) -> Result<String, SshCause> {
    let invalid = |detail: &str| SshCause::Invalid { detail: detail.to_owned() };
    if argv.is_empty() {
        return Err(invalid("there is no program to run"));
    }
    if argv.iter().any(|word| word.contains('\0')) {
        return Err(invalid("an argument contains a NUL byte"));
    }
    if stdin.is_empty() {
        return program_of_script(&quote_all(argv));
    }
    let text = std::str::from_utf8(stdin).map_err(|_| invalid("the input is not UTF-8"))?;
    program_of_script(&format!("printf %s {} | {}", quote(text), quote_all(argv)))
}

/// The program that runs `text`; the braces make the shell read all of it before it starts.
pub(crate) fn program_of_script(text: &str) -> Result<String, SshCause> {
    if text.contains('\0') {
        return Err(SshCause::Invalid { detail: "the script contains a NUL byte".to_owned() });
    }
    Ok(format!("{{\n{text}\n}} </dev/null\n{END}"))
}

/// A unique word that marks the start of a program's own output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OutputMark(String);

impl OutputMark {
    pub(crate) fn new(random: [u8; 8]) -> Self {
        Self(format!("raptor-{}", data_encoding::HEXLOWER.encode(&random)))
    }

    /// The line that the program writes, and that ends the password lines.
    pub(crate) fn line(&self) -> String {
        format!("{}\n", self.0)
    }
}

/// A program for sessions with a [`OutputMark`]: a text for `sh -c`, and its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MarkedProgram {
    text: &'static str,
    arguments: Vec<String>,
    /// Whether a login with agent access may run these arguments through sudo without a password.
    uses_agent_access: bool,
}

/// Runs a program of `length` bytes.
pub(crate) fn guarded(length: usize) -> MarkedProgram {
    MarkedProgram { text: GUARD, arguments: vec![length.to_string()], uses_agent_access: false }
}

pub(crate) fn receiving(destination: &str, mode: u32, length: u64, sha256: &str) -> MarkedProgram {
    let mode = format!("{:o}", mode & 0o7777);
    let arguments = [destination, &mode, &length.to_string(), sha256].map(str::to_owned).to_vec();
    MarkedProgram { text: RECEIVE, arguments, uses_agent_access: false }
}

/// Runs `argv` on the session's own streams.
pub(crate) fn bridged(argv: &[String]) -> Result<MarkedProgram, SshCause> {
    program_of_command(argv, b"")?;
    Ok(MarkedProgram { text: BRIDGE, arguments: argv.to_vec(), uses_agent_access: false })
}

/// Connects the session's streams to the socket of the host's agent.
pub(crate) fn agent_bridge() -> MarkedProgram {
    let arguments = InstallPaths::default().agent_command("connect", true).argv;
    MarkedProgram { text: BRIDGE, arguments, uses_agent_access: true }
}

impl MarkedProgram {
    /// The sudoers rule names the exact command, so that command must not be wrapped in a shell. The marker
    /// file spares other logins a call of sudo, and `--version` notices a rule that the owner has deleted.
    fn agent_access_shortcut(&self, mark: &OutputMark) -> String {
        if !self.uses_agent_access {
            return String::new();
        }

        let paths = InstallPaths::default();
        format!(
            "if test -e {marker} && sudo -n {binary} --version >/dev/null 2>&1 </dev/null; then \
             exec sh -c {bridge} sudo -n {arguments}; fi; ",
            marker = paths.agent_access_marker(),
            binary = paths.program(),
            bridge = quote_all(&[self.text, &mark.0]),
            arguments = quote_all(&self.arguments),
        )
    }

    pub(crate) fn command_line(&self, mark: &OutputMark, elevation: Elevation) -> String {
        let text = match elevation {
            Elevation::SudoWithPassword => format!("{PASS_OVER}{}", self.text),
            _ => self.text.to_owned(),
        };
        let mut words = vec![text, mark.0.clone()];
        words.extend(self.arguments.iter().cloned());
        let words = quote_all(&words);
        match elevation {
            Elevation::None => format!("exec sh -c {words}"),
            Elevation::Sudo => {
                let elevate = self.agent_access_shortcut(mark) + ELEVATE;
                let words = [elevate.as_str(), "raptor", &words, IN_TERMINAL];
                format!("exec sh -c {}", quote_all(&words))
            }
            Elevation::SudoWithPassword => {
                let words = [ELEVATE_WITH_PASSWORD, "raptor", &words, IN_TERMINAL_WITH_PASSWORD];
                format!("exec sh -c {}", quote_all(&words))
            }
        }
    }
}

/// The command line of a session that gets its real command later.
pub(crate) fn waiting() -> String {
    WAITING.to_owned()
}

/// The input that makes a [`waiting`] session run `command_line`. None if it is more than one line, or not
/// ASCII, which shells read differently.
pub(crate) fn line_for_waiting(command_line: &str) -> Option<String> {
    let is_plain = command_line.is_ascii() && !command_line.contains(['\n', '\0']);
    is_plain.then(|| format!("{EMPTY_LINES}{command_line}\n"))
}

pub fn quote_all<Word: AsRef<str>>(argv: &[Word]) -> String {
    argv.iter().map(|word| quote(word.as_ref())).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::{ProptestConfig, any, prop_assert_eq, proptest};

    use super::*;

    #[test]
    fn remote_scripts_have_no_characters_that_login_shells_read_differently() {
        // fish removes a backslash before a backslash or a quote.
        let elevating =
            [ELEVATE, ELEVATE_WITH_PASSWORD, IN_TERMINAL, IN_TERMINAL_WITH_PASSWORD, PASS_OVER];
        for text in [GUARD, RECEIVE, BRIDGE].into_iter().chain(elevating) {
            for part in ["'", "\\\\", "\n"] {
                assert!(!text.contains(part), "{part:?} in {text}");
            }
        }
    }

    #[test]
    fn commands_that_cannot_be_run_over_ssh_are_rejected() {
        let word = |text: &str| vec![text.to_owned()];
        assert!(program_of_command(&[], b"").is_err());
        assert!(program_of_command(&word("a\0b"), b"").is_err());
        assert!(program_of_command(&word("cat"), &[0xff]).is_err());
        assert!(program_of_command(&word("cat"), b"a\0b").is_err());
        assert!(bridged(&[]).is_err());
    }

    fn echoed(words: &[String]) -> Vec<u8> {
        let text = format!("for word in {}; do printf '%s\\0' \"$word\"; done", quote_all(words));
        Command::new("sh").arg("-c").arg(text).output().unwrap().stdout
    }

    #[test]
    fn only_words_that_need_it_are_quoted_for_the_shell() {
        assert_eq!(quote("/usr/bin/env-2.0"), "/usr/bin/env-2.0");
        assert_eq!(quote("it's"), r"'it'\''s'");
        assert_eq!(quote(""), "''");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]
        #[test]
        fn quoted_words_pass_through_a_real_shell_unchanged(
            words in proptest::collection::vec(any::<String>(), 1..6)
        ) {
            let words: Vec<String> = words.iter().map(|word| word.replace('\0', "")).collect();
            let expected: Vec<u8> =
                words.iter().flat_map(|word| [word.as_bytes(), b"\0"].concat()).collect();
            prop_assert_eq!(echoed(&words), expected);
        }
    }
}
