//! Turns the output of a login that does not start raptor's command into a [`SshCause`]. Pure.
//!
//! The messages are those of OpenSSH's sshd, of `passwd` and PAM, and of sudo 1.8 and 1.9; unknown ones are
//! shown unchanged.

use crate::ssh::error::SshCause;
use crate::ssh::shell::Elevation;

/// Most lines of the host's message in an error.
const LINES_MAX: usize = 3;

/// Longest of these lines.
const LINE_LENGTH_MAX: usize = 200;

/// The result of a session whose command never started.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedLogin<'a> {
    /// Its standard output.
    pub(crate) stdout: &'a str,
    /// Its standard error.
    pub(crate) stderr: &'a str,
    /// The session's exit status.
    pub(crate) status: i32,
    /// How the command should become root.
    pub(crate) elevation: Elevation,
}

/// Why the command did not start.
pub(crate) fn refusal(login: &FailedLogin<'_>) -> SshCause {
    let has = |words: &str| login.stderr.contains(words) || login.stdout.contains(words);
    if has("password has expired") || has("change your password") || has("Password change required")
    {
        return SshCause::PasswordExpired;
    }
    if login.elevation != Elevation::None
        && let Some(cause) = sudo_refusal(login.stderr, login.elevation)
    {
        return cause;
    }
    let errors = last_lines(login.stderr);
    let said = if errors.is_empty() { first_line(login.stdout) } else { errors };
    SshCause::NoShell { status: login.status, said }
}

/// The meaning of sudo's message; none if it is not sudo's.
pub(crate) fn sudo_refusal(stderr: &str, elevation: Elevation) -> Option<SshCause> {
    let has = |words: &str| stderr.contains(words);
    if has("raptor:no-sudo") {
        return Some(SshCause::SudoMissing);
    }
    if has("not in the sudoers file") || has("is not allowed to") || has("may not run sudo") {
        return Some(SshCause::SudoForbidden { detail: last_lines(stderr) });
    }
    if elevation == Elevation::SudoWithPassword
        && (has("incorrect password") || has("Sorry, try again") || has("no password was provided"))
    {
        return Some(SshCause::SudoRefused);
    }
    if has("a password is required") || has("a terminal is required") || has("no tty present") {
        return Some(SshCause::SudoNeedsPassword { detail: last_lines(stderr) });
    }
    // If a terminal was provided, sudo's later messages say what else is wrong.
    if has("have a tty") {
        return Some(SshCause::SudoNeedsTerminal);
    }
    let is_sudos =
        stderr.lines().any(|line| line.starts_with("sudo:") || line.starts_with("Sorry,"));
    is_sudos.then(|| SshCause::SudoFailed { detail: last_lines(stderr) })
}

/// The last lines with content, on one line, without control characters.
pub(crate) fn last_lines(text: &str) -> String {
    let lines: Vec<String> = meaningful_lines(text).collect();
    lines[lines.len().saturating_sub(LINES_MAX)..].join("; ")
}

/// The first line with content.
pub(crate) fn first_line(text: &str) -> String {
    meaningful_lines(text).next().unwrap_or_default()
}

fn meaningful_lines(text: &str) -> impl Iterator<Item = String> {
    let lines = text.split(['\n', '\r']).map(|line| {
        let line = without_colours(line);
        let plain = line.chars().filter(|letter| !letter.is_control()).take(LINE_LENGTH_MAX);
        plain.collect::<String>().trim().to_owned()
    });
    lines.filter(|line| !line.is_empty())
}

/// Removes a terminal's control sequences: from ESC to the next letter.
fn without_colours(line: &str) -> String {
    let mut parts = line.split('\u{1b}');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let order = part.trim_start_matches(|letter: char| !letter.is_ascii_alphabetic());
        plain.push_str(order.get(1..).unwrap_or_default());
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(stdout: &str, stderr: &str, elevation: Elevation) -> String {
        refusal(&FailedLogin { stdout, stderr, status: 1, elevation }).to_string()
    }

    #[test]
    fn refused_login_reports_the_cause_and_the_output_of_the_host() {
        let expired = "You are required to change your password immediately (administrator \
            enforced).\r\nWARNING: Your password has expired.\r\nPassword change required but no \
            TTY available.\r\n";
        assert!(message("", expired, Elevation::Sudo).contains("password on the host has expired"));
        let nologin = "This account is currently not available.\n";
        assert!(message(nologin, "", Elevation::None).ends_with(nologin.trim()));
        assert!(
            message("", "a\n\u{1b}[1;31mb\u{1b}[0m\u{7}\nc\n\nd\n", Elevation::None)
                .ends_with("b; c; d")
        );
        assert!(message("", "", Elevation::None).contains("status 1"));
    }

    #[test]
    fn sudo_error_messages_are_mapped_to_causes() {
        let slow = "sudo: unable to resolve host pi: Name or service not known\n";
        let of =
            |words: &str, elevation| sudo_refusal(&format!("{slow}{words}\n"), elevation).unwrap();
        let with = Elevation::SudoWithPassword;
        assert!(matches!(
            of("sudo: sorry, you must have a tty to run sudo", with),
            SshCause::SudoNeedsTerminal
        ));
        let lent = "sudo: sorry, you must have a tty to run sudo\nsudo: a password is required";
        assert!(matches!(of(lent, Elevation::Sudo), SshCause::SudoNeedsPassword { .. }));
        assert!(matches!(
            of("ann is not in the sudoers file.", with),
            SshCause::SudoForbidden { .. }
        ));
        let other = "Sorry, user ann is not allowed to execute '/usr/bin/true' as root on q.";
        assert!(matches!(of(other, with), SshCause::SudoForbidden { .. }));
        let wrong = "Sorry, try again.\n\nsudo: no password was provided\nsudo: 1 incorrect password attempt";
        assert!(matches!(of(wrong, with), SshCause::SudoRefused));
        let asks = "sudo: a password is required";
        assert!(matches!(of(asks, Elevation::Sudo), SshCause::SudoNeedsPassword { .. }));
        assert!(matches!(of("sudo: the clock is odd", with), SshCause::SudoFailed { .. }));
        assert!(sudo_refusal("bash: hello: not found", with).is_none());
    }
}
