//! Generates the shell code that runs commands safely on a host. This module does no I/O.
//!
//! ssh passes one string to the host's login shell, whichever shell that is. So that string is
//! normally the constant `RUN_LINE_FROM_STDIN`, which sh, bash, fish and csh all understand. The
//! real command line follows on standard input. This works even if a shell startup file reads a
//! line, because it gets an empty one. It also works if such a file starts another shell, because
//! that shell then runs the command line.
//!
//! Every program first writes a mark to both outputs. The text before the mark comes from the
//! login, such as a greeting or a warning of sudo.
//!
//! All data in shell code must be quoted with [`quote`] (POSIX.1-2024, XCU 2.2).

pub use raptor_model::shell::quote;

use crate::ssh::InstallPaths;
use crate::ssh::error::SshCause;

/// The last line of every script. [`GUARD`] does not start a script without it, because that script
/// is incomplete.
const END_MARKER: &str = "#raptor-end";

/// The lines that precede a command line, to satisfy shell startup files that read from standard
/// input.
const EMPTY_LINES: &str = "\n\n\n";

/// A command that reads the first non-empty line of standard input, and runs it.
const RUN_LINE_FROM_STDIN: &str =
    "exec sh -c 'while IFS= read -r t; do test -z \"$t\" || break; done; eval \"$t\"'";

/// Shell code that precedes every program. It prints the [`OutputMark`], which is in `$0`, to
/// standard output and standard error. It also resets the umask, because the login's umask must not
/// apply to files that everyone should be able to read.
const PRINT_MARK: &str = "umask 022; echo \"$0\"; echo \"$0\" >&2; ";

/// Shell code that reads a script of `$1` bytes from standard input, and runs it in its own process
/// group.
///
/// If standard input closes before the script has finished, the group is killed: the caller has
/// then dropped the call, was killed, or lost the connection. `head -c` must be the only reader
/// before the watching `read`, because busybox's `head` reads ahead.
const GUARD: &str = concat!(
    "p=$(head -c \"$1\"); case $p in *\"#raptor-end\") ;; *) exit 255;; esac; exec 3<&0; ",
    "if command -v setsid >/dev/null 2>&1; then s=setsid; g=-; else s=; g=; fi; ",
    "printf %s \"$p\" | $s sh -s 3<&- & c=$!; ",
    "( while read -r x; do :; done; trap \"\" TERM; kill -s TERM -- $g$c; sleep 2; ",
    "kill -s KILL -- $g$c ) <&3 >/dev/null 2>&1 & w=$!; ",
    "exec 3<&-; wait $c; r=$?; kill $w 2>/dev/null; exit $r",
);

/// Shell code that receives a file. `$1` is its path, `$2` its mode, `$3` its length and `$4` its
/// SHA-256.
///
/// If the host already has the file, the code sets its mode and prints `same`. Otherwise it prints
/// `send`, waits for the line `go`, reads the bytes and prints `done`. It writes nothing before
/// `go`, and leaves no file behind if it fails.
const RECEIVE: &str = concat!(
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
);

/// Shell code that runs its arguments as a command on the session's own streams.
const BRIDGE: &str = "exec \"$@\"";

/// The exit status of [`ELEVATE`] and [`ELEVATE_WITH_PASSWORD`] if the host has no sudo.
pub(crate) const STATUS_SUDO_MISSING: i32 = 251;

/// Their exit status if sudo fails even at a task that needs no rights.
pub(crate) const STATUS_SUDO_BROKEN: i32 = 252;

/// Their exit status if sudo works, but has declined to run a shell.
pub(crate) const STATUS_SUDO_DECLINED: i32 = 253;

/// The prompt that [`ELEVATE_WITH_PASSWORD`] gives to sudo. Every sudo words its errors differently,
/// but all of them print the prompt once for each password that they want.
pub(crate) const SUDO_PROMPT: &str = "raptor:prompt";

/// Expands to shell code that follows a failure of the command `$sudo` without a terminal.
///
/// sudo may require a terminal (`requiretty`), so the code tests it under `script`, which provides
/// one. If that succeeds, the code runs `$2` in the same way, with the session's streams. Otherwise
/// it uses `sudo -k`, which needs no rights, to find out whether sudo works at all.
macro_rules! retry_in_terminal {
    ($sudo:literal) => {
        concat!(
            "RAPTOR_LINE=$1; SHELL=/bin/sh; export RAPTOR_LINE SHELL; exec 3<&0 4>&1 5>&2; ",
            "command -v script >/dev/null 2>&1 && { printf %s \"${q-}\"; echo; } | ",
            "script -qec \"",
            $sudo,
            " sh -c : <&6 2>&5\" /dev/null 6<&0 </dev/null >/dev/null 2>&1 && ",
            "exec script -qec \"$2\" /dev/null </dev/null >/dev/null 2>&1; ",
            "sudo -k </dev/null >/dev/null 2>&1 || exit 252; exit 253",
        )
    };
}

/// Expands to shell code that exports `SSH_CONNECTION` again at the start of the code in `$1`,
/// because sudo drops that variable. Modules need it, so that they never ban the operator's
/// address.
macro_rules! keep_ssh_connection {
    () => {
        concat!(
            "RAPTOR_KEPT=\"export SSH_CONNECTION=\\\"${SSH_CONNECTION-}\\\"; \"; export RAPTOR_KEPT; ",
            "set -- \"\\\"\\$RAPTOR_KEPT\\\"$1\" \"$2\"; ",
        )
    };
}

/// Shell code that runs `sh -c $1` as root: directly if the login user is root, or else through
/// `sudo -n`. If all goes well, it calls sudo only once, because each call may be slow.
const ELEVATE: &str = concat!(
    "if test \"$(id -u)\" = 0; then eval \"exec sh -c $1\"; fi; ",
    "command -v sudo >/dev/null 2>&1 || exit 251; ",
    keep_ssh_connection!(),
    "LC_ALL=C; export LC_ALL; eval \"sudo -n sh -c $1\"; r=$?; test $r = 1 || exit $r; ",
    // The status 1 comes either from sudo or from the command.
    "sudo -n sh -c : </dev/null >/dev/null 2>&1 && exit 1; ",
    retry_in_terminal!("sudo -n"),
);

/// The command that [`ELEVATE`] runs in a terminal.
const IN_TERMINAL: &str = "eval \"exec sudo -n sh -c $RAPTOR_LINE\" <&3 >&4 2>&5 3<&- 4>&- 5>&-";

/// Shell code like [`ELEVATE`] that expects the sudo password on each of the first two lines of
/// standard input.
///
/// The first line is tested on its own, because after a wrong password sudo would treat the
/// following input as further attempts. The second line is for the real sudo. `-k` makes sure that
/// sudo reads the line. If sudo needs no password, [`SKIP_PASSWORD_LINES`] skips the line.
const ELEVATE_WITH_PASSWORD: &str = concat!(
    "IFS= read -r q; if test \"$(id -u)\" = 0; then eval \"exec sh -c $1\"; fi; ",
    "command -v sudo >/dev/null 2>&1 || exit 251; ",
    keep_ssh_connection!(),
    "LC_ALL=C; export LC_ALL; ",
    "e=$({ printf %s \"$q\"; echo; } | sudo -k -S -p raptor:prompt sh -c : 2>&1) && ",
    "eval \"exec sudo -k -S -p \\\"\\\" sh -c $1\"; ",
    // If sudo has asked, a terminal would not help, and would cost another failed attempt.
    "echo \"$e\" >&2; case $e in *raptor:prompt*) exit 253;; esac; ",
    retry_in_terminal!("sudo -k -S -p raptor:prompt"),
);

/// The command that [`ELEVATE_WITH_PASSWORD`] runs in a terminal.
const IN_TERMINAL_WITH_PASSWORD: &str = concat!(
    "eval \"exec sudo -k -S -p \\\"\\\" sh -c $RAPTOR_LINE\" ",
    "<&3 >&4 2>&5 3<&- 4>&- 5>&-",
);

/// Shell code that discards unread password lines from standard input, up to the line with the
/// [`OutputMark`].
const SKIP_PASSWORD_LINES: &str = "while IFS= read -r q; do test \"$q\" = \"$0\" && break; done; ";

/// Whether and how a command is run as root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Elevation {
    /// The command runs as the login user.
    None,
    /// The command runs as root, through sudo without a password if necessary.
    Sudo,
    /// The command runs as root, through sudo if necessary. The password is on the first two lines
    /// of standard input.
    SudoWithPassword,
}

/// Returns the script that runs `argv` with `stdin` as its input. Fails for an empty `argv`, for
/// NUL bytes, and for input that is not UTF-8.
pub(crate) fn program_of_command(argv: &[String], stdin: &[u8]) -> Result<String, SshCause> {
    let invalid = |detail: &str| SshCause::Invalid { detail: detail.to_owned() };
    if argv.is_empty() {
        return Err(invalid("there is no command to run"));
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

/// Wraps `text` for [`GUARD`]. The braces make the shell read the whole script before it runs any
/// of it.
pub(crate) fn program_of_script(text: &str) -> Result<String, SshCause> {
    if text.contains('\0') {
        return Err(SshCause::Invalid { detail: "the script contains a NUL byte".to_owned() });
    }
    Ok(format!("{{\n{text}\n}} </dev/null\n{END_MARKER}"))
}

/// A random word that marks the start of a command's own output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OutputMark(String);

impl OutputMark {
    pub(crate) fn new(random: [u8; 8]) -> Self {
        Self(format!("raptor-{}", data_encoding::HEXLOWER.encode(&random)))
    }

    /// Returns the mark as a line. The command prints this line first, and it also terminates the
    /// password lines.
    pub(crate) fn line(&self) -> String {
        format!("{}\n", self.0)
    }
}

/// Shell code for `sh -c` and its arguments. Its command line prints an [`OutputMark`] first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RemoteShellCommand {
    text: &'static str,
    arguments: Vec<String>,
    /// Whether the command is covered by the sudoers rule that lets login users reach the agent
    /// without a password.
    uses_agent_access: bool,
}

/// Returns the program that reads a script of `length` bytes from standard input and runs it.
pub(crate) fn guarded_program(length: usize) -> RemoteShellCommand {
    RemoteShellCommand {
        text: GUARD,
        arguments: vec![length.to_string()],
        uses_agent_access: false,
    }
}

/// Returns the program that receives an upload of `length` bytes and stores it at `destination`.
pub(crate) fn receive_program(
    destination: &str,
    mode: u32,
    length: u64,
    sha256: &str,
) -> RemoteShellCommand {
    let mode = format!("{:o}", mode & 0o7777);
    let arguments = [destination, &mode, &length.to_string(), sha256].map(str::to_owned).to_vec();
    RemoteShellCommand { text: RECEIVE, arguments, uses_agent_access: false }
}

/// Returns the program that runs `argv` on the session's own streams. Fails if `argv` is empty or
/// contains a NUL byte.
pub(crate) fn bridge_program(argv: &[String]) -> Result<RemoteShellCommand, SshCause> {
    program_of_command(argv, b"")?;
    Ok(RemoteShellCommand { text: BRIDGE, arguments: argv.to_vec(), uses_agent_access: false })
}

/// Returns the program that connects the session's streams to the socket of the host's agent.
pub(crate) fn agent_bridge() -> RemoteShellCommand {
    let arguments = InstallPaths::default().agent_command("connect", true).argv;
    RemoteShellCommand { text: BRIDGE, arguments, uses_agent_access: true }
}

impl RemoteShellCommand {
    /// Returns shell code that runs the command through the sudoers rule that lets login users
    /// reach the agent without a password, if the host has that rule. Returns an empty string for a
    /// command that the rule does not cover.
    ///
    /// The rule names the exact command, so the command must not be wrapped in a shell. The code
    /// first tests for a marker file, so that hosts without the rule need no call of sudo. It then
    /// runs `--version` through sudo, which detects a rule that the host's owner has deleted.
    fn agent_access_shortcut(&self, mark: &OutputMark) -> String {
        if !self.uses_agent_access {
            return String::new();
        }

        let paths = InstallPaths::default();
        format!(
            "if test -e {marker} && sudo -n {binary} --version >/dev/null 2>&1 </dev/null; then \
             exec sh -c {bridge} sudo -n {arguments}; fi; ",
            marker = paths.sudoers_marker_file(),
            binary = paths.active_binary(),
            bridge = quote_all(&[&format!("{PRINT_MARK}{}", self.text), &mark.0]),
            arguments = quote_all(&self.arguments),
        )
    }

    /// Returns the complete command line for the login shell, which runs the program with
    /// `elevation`.
    pub(crate) fn command_line(&self, mark: &OutputMark, elevation: Elevation) -> String {
        let text = match elevation {
            Elevation::SudoWithPassword => {
                format!("{PRINT_MARK}{SKIP_PASSWORD_LINES}{}", self.text)
            }
            _ => format!("{PRINT_MARK}{}", self.text),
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

/// Returns the command for a session that receives its real command line later, on standard input.
pub(crate) fn spare_session_command() -> String {
    RUN_LINE_FROM_STDIN.to_owned()
}

/// Returns the input that makes a [`spare_session_command`] session run `command_line`. Returns
/// `None` if the command has several lines or is not ASCII, because shells read such input
/// differently.
pub(crate) fn spare_session_input(command_line: &str) -> Option<String> {
    let is_plain = command_line.is_ascii() && !command_line.contains(['\n', '\0']);
    if !is_plain {
        return None;
    }
    Some(format!("{EMPTY_LINES}{command_line}\n"))
}

/// Quotes each word for a POSIX shell where necessary, and joins the words with spaces.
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
        let elevating = [
            ELEVATE,
            ELEVATE_WITH_PASSWORD,
            IN_TERMINAL,
            IN_TERMINAL_WITH_PASSWORD,
            SKIP_PASSWORD_LINES,
        ];
        for text in [PRINT_MARK, GUARD, RECEIVE, BRIDGE].into_iter().chain(elevating) {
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
        assert!(bridge_program(&[]).is_err());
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
