//! Converts the error output of `ssh`, of a login shell or of `sudo` into an [`SshCause`]. This
//! module does no I/O.
//!
//! The recognised messages are those of OpenSSH 7 to 10 (`ssh.c`, `sshconnect.c`, `sshconnect2.c`).
//! Unknown messages are shown unchanged.

use std::path::PathBuf;
use std::time::Duration;

use raptor_model::SshDestination;
use raptor_model::display::printable_prefix;

use crate::ssh::error::SshCause;
use crate::ssh::shell::Elevation;

const DETAIL_LENGTH_MAX: usize = 600;

const GREETING_LENGTH_MAX: usize = 100;

const LINES_MAX: usize = 3;

const LINE_LENGTH_MAX: usize = 200;

/// The parts of the connection attempt that matter for the meaning of a message.
#[derive(Debug, Clone)]
pub(crate) struct SshAttempt {
    /// The jump hosts, in the order in which they are passed.
    pub jumps: Vec<String>,
    /// The value of ssh's `ConnectTimeout` option.
    pub connect_timeout: Duration,
}

/// Determines the cause from the error output of an `ssh` that exited before it was connected.
pub(crate) fn classify(stderr: &str, attempt: &SshAttempt) -> SshCause {
    // With a jump host, ssh only sees a pipe. The messages of the inner ssh, which come first, say
    // which host failed.
    if let Some(last) = attempt.jumps.last() {
        if stderr.contains("open failed: administratively prohibited") {
            return SshCause::ForwardingForbidden { jump: last.clone() };
        }

        let inner = text_about_jumps(stderr);
        if inner.is_empty() && stderr.contains("timed out") {
            return SshCause::JumpHostTimeout {
                jump: last.clone(),
                after: attempt.connect_timeout,
            };
        }
        if !inner.is_empty() && !stderr.contains("open failed:") && mentions_proxy_pipe(stderr) {
            let jump =
                attempt.jumps.iter().find(|jump| mentions_host(jump, &inner)).unwrap_or(last);
            let cause = classify_direct(&inner, attempt.connect_timeout);
            return SshCause::JumpHost { jump: jump.clone(), cause: Box::new(cause) };
        }
    }
    classify_direct(stderr, attempt.connect_timeout)
}

/// Returns whether the error output of `ssh` suggests that it connected through a proxy command, as
/// it does for a jump host.
pub(crate) fn mentions_proxy_pipe(stderr: &str) -> bool {
    ["by UNKNOWN", "to UNKNOWN", "exchange_identification:"]
        .iter()
        .any(|part| stderr.contains(part))
}

/// Returns the error output without the outer `ssh`'s complaints about its closed pipe. What
/// remains comes from the connections to jump hosts.
fn text_about_jumps(stderr: &str) -> String {
    let mut lines: Vec<&str> =
        meaningful_lines(stderr).filter(|line| !line.contains(" UNKNOWN port")).collect();
    let is_about_pipe = |line: &&str| {
        line.contains("exchange_identification:") || line.contains("during banner exchange")
    };
    if let Some(last) = lines.iter().rposition(is_about_pipe) {
        lines.remove(last);
    }
    lines.join("\n")
}

/// Returns whether `text` mentions the host name of `jump`. The user name and the port are ignored.
fn mentions_host(jump: &str, text: &str) -> bool {
    let host = jump.parse().map_or_else(|_| jump.to_owned(), |jump: SshDestination| jump.host);
    text.split([' ', ':', '@', '\n']).any(|word| word == host)
}

fn meaningful_lines(stderr: &str) -> impl Iterator<Item = &str> {
    let lines = stderr.lines().map(str::trim);
    let is_noise =
        |line: &str| line.starts_with("Warning: Permanently added") || line.starts_with("debug");
    lines.filter(move |line| !line.is_empty() && !is_noise(line))
}

/// Determines the cause of a failed connection without considering jump hosts.
fn classify_direct(stderr: &str, connect_timeout: Duration) -> SshCause {
    let greeting = between(stderr, "banner line 0: ", "\n").map(str::trim);
    let text = meaningful_lines(stderr).collect::<Vec<_>>().join("\n");
    let has = |part: &str| text.contains(part);
    let detail = || summarise_stderr(&text);

    if let Some(cause) = classify_key_error(&text) {
        return cause;
    }
    if let Some(host) = between(&text, "Could not resolve hostname ", ":") {
        return SshCause::UnknownHost { host: host.to_owned() };
    }
    if has("Name or service not known") {
        return SshCause::UnknownHost { host: "(according to the jump host)".to_owned() };
    }

    if has("timed out") && (has("during banner exchange") || has("Connection to ")) {
        return SshCause::LoginTimeout { after: connect_timeout };
    }
    if has("timed out") {
        return SshCause::ConnectTimeout { after: connect_timeout };
    }
    if has("Connection refused") {
        return SshCause::Refused { detail: detail() };
    }
    if has("No route to host") || has("Network is unreachable") || has("Host is down") {
        return SshCause::Unreachable { detail: detail() };
    }

    if has("Bad configuration option")
        || has("Bad owner or permissions")
        || has("Can't open user config file")
        || has("command-line line 0")
        || has("terminating,")
    {
        return SshCause::Client { detail: detail() };
    }

    let is_closed = has("Connection closed by") || has("Connection reset by");
    if has("exchange_identification:") || is_closed {
        // These are the messages with which the various versions of sshd drop a connection.
        let is_from_sshd =
            |message: &&str| ["Not allowed at this time", "Exceeded MaxStartups"].contains(message);
        return match greeting.filter(|message| !is_from_sshd(message)) {
            Some(message) => {
                SshCause::NotSsh { message: message.chars().take(GREETING_LENGTH_MAX).collect() }
            }
            None if has("invalid characters") => SshCause::NotSsh { message: String::new() },
            None => SshCause::DroppedBeforeLogin { detail: detail() },
        };
    }
    if has("Broken pipe") {
        return SshCause::Disconnected { detail: detail() };
    }
    SshCause::Other { detail: detail() }
}

/// Returns the cause if `text` reports a problem with the host key or with the user's key.
fn classify_key_error(text: &str) -> Option<SshCause> {
    if text.contains("REMOTE HOST IDENTIFICATION HAS CHANGED") {
        return Some(changed_key(text));
    }
    if text.contains("Host key verification failed") || text.contains("host key is known for") {
        return Some(SshCause::HostKeyUnknown);
    }
    if text.contains("Too many authentication failures") {
        return Some(SshCause::TooManyKeys);
    }
    // "Permissions 0644 for '/home/me/key' are too open."
    let file = || between(text, " for '", "' are too open").map(PathBuf::from);
    if text.contains("UNPROTECTED PRIVATE KEY FILE")
        && let Some(file) = file()
    {
        return Some(SshCause::KeyUnprotected { file });
    }
    let methods = between(text, "Permission denied (", ")")?;
    Some(SshCause::LoginRefused { methods: methods.to_owned() })
}

fn changed_key(stderr: &str) -> SshCause {
    // "Offending ED25519 key in /home/me/.ssh/known_hosts:3"
    let offending = between(stderr, "Offending ", "\n").unwrap_or_default();
    let (key_type, place) = offending.split_once(" key in ").unwrap_or((offending, ""));
    let (file, line) = place.trim().rsplit_once(':').unwrap_or((place.trim(), "0"));
    SshCause::HostKeyChanged {
        file: PathBuf::from(file),
        line: line.parse().unwrap_or_default(),
        key_type: key_type.to_owned(),
    }
}

/// Returns the part of `text` between the first `start` and the next `end`, or up to the end of
/// `text`.
fn between<'text>(text: &'text str, start: &str, end: &str) -> Option<&'text str> {
    let (_, rest) = text.split_once(start)?;
    Some(rest.split_once(end).map_or(rest, |(inner, _)| inner))
}

/// Returns the error output of `ssh` as one shortened line, without debug messages.
pub(crate) fn summarise_stderr(stderr: &str) -> String {
    let text = meaningful_lines(stderr).collect::<Vec<_>>().join("; ");
    let text = text.strip_prefix("ssh: ").unwrap_or(&text);
    match text.char_indices().nth(DETAIL_LENGTH_MAX) {
        _ if text.is_empty() => "ssh gave no reason".to_owned(),
        Some((end, _)) => format!("{} ...", &text[..end]),
        None => text.to_owned(),
    }
}

/// The result of a session whose command never started.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedLogin<'a> {
    pub(crate) stdout: &'a str,
    pub(crate) stderr: &'a str,
    pub(crate) status: i32,
    pub(crate) elevation: Elevation,
}

/// Determines from a session's output why its command never started.
pub(crate) fn classify_failed_login(login: &FailedLogin<'_>) -> SshCause {
    let has = |text: &str| login.stderr.contains(text) || login.stdout.contains(text);
    if has("password has expired") || has("change your password") || has("Password change required")
    {
        return SshCause::PasswordExpired;
    }
    if login.elevation != Elevation::None
        && let Some(cause) = classify_sudo_error(login.stderr, login.elevation)
    {
        return cause;
    }
    let errors = last_lines(login.stderr);
    let message = if errors.is_empty() { first_line(login.stdout) } else { errors };
    SshCause::NoShell { status: login.status, message }
}

/// Returns the cause if the error output comes from sudo, or `None` otherwise.
fn classify_sudo_error(stderr: &str, elevation: Elevation) -> Option<SshCause> {
    let has = |text: &str| stderr.contains(text);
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
    // The second message is that of sudo-rs.
    if has("a password is required")
        || has("interactive authentication is required")
        || has("a terminal is required")
        || has("no tty present")
    {
        return Some(SshCause::SudoNeedsPassword { detail: last_lines(stderr) });
    }
    // If a terminal was provided, sudo's later messages say what else is wrong.
    if has("have a tty") {
        return Some(SshCause::SudoNeedsTerminal);
    }
    let is_from_sudo =
        stderr.lines().any(|line| line.starts_with("sudo:") || line.starts_with("Sorry,"));
    if !is_from_sudo {
        return None;
    }
    Some(SshCause::SudoFailed { detail: last_lines(stderr) })
}

/// Returns the last non-empty lines of `text`, joined into one line and without control characters.
pub(crate) fn last_lines(text: &str) -> String {
    let lines: Vec<String> = printable_lines(text).collect();
    lines[lines.len().saturating_sub(LINES_MAX)..].join("; ")
}

pub(crate) fn first_line(text: &str) -> String {
    printable_lines(text).next().unwrap_or_default()
}

fn printable_lines(text: &str) -> impl Iterator<Item = String> {
    let lines = text
        .split(['\n', '\r'])
        .map(|line| printable_prefix(&without_colours(line), LINE_LENGTH_MAX).trim().to_owned());
    lines.filter(|line| !line.is_empty())
}

/// Removes terminal escape sequences, each of which runs from ESC to the next letter.
fn without_colours(line: &str) -> String {
    let mut parts = line.split('\u{1b}');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let sequence = part.trim_start_matches(|character: char| !character.is_ascii_alphabetic());
        plain.push_str(sequence.get(1..).unwrap_or_default());
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(jump: Option<&str>) -> SshAttempt {
        let jumps = jump.iter().flat_map(|jumps| jumps.split(',')).map(str::to_owned).collect();
        SshAttempt { jumps, connect_timeout: Duration::from_secs(10) }
    }

    fn shown(stderr: &str, jump: Option<&str>) -> String {
        classify(stderr, &attempt(jump)).to_string()
    }

    #[test]
    fn ssh_error_messages_are_mapped_to_causes() {
        for (stderr, expected) in [
            (
                "ssh: connect to host db1 port 22: Connection refused\r\n",
                "the connection was refused (connect to host db1 port 22: Connection refused)",
            ),
            (
                "ssh: Could not resolve hostname nope: Name or service not known\r\n",
                "cannot resolve the host name nope",
            ),
            (
                "ssh: connect to host db1 port 22: Connection timed out\r\n",
                "no response within 10 s",
            ),
            (
                "root@db1: Permission denied (publickey,password).\r\n",
                "the login was refused; the host accepts: publickey,password",
            ),
            (
                "ssh: connect to host db1 port 22: No route to host\r\n",
                "cannot reach the host (connect to host db1 port 22: No route to host)",
            ),
            (
                "command-line: line 0: Bad configuration option: nonsense\r\n",
                "cannot start ssh: command-line: line 0: Bad configuration option: nonsense",
            ),
            ("Host key verification failed.\r\n", "the host key is not known yet"),
            (
                "Connection closed by 10.0.0.1 port 22\r\n",
                "the host's sshd temporarily refuses connections (Connection closed by 10.0.0.1 port 22)",
            ),
            ("", "ssh gave no reason"),
        ] {
            assert_eq!(shown(stderr, None), expected);
        }
    }

    #[test]
    fn changed_host_key_error_names_the_known_hosts_line() {
        let stderr = "@@@@@\r\n@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\r\n\
            Offending ED25519 key in /home/me/.ssh/known_hosts:3\r\n\
            Host key for db1 has changed.\r\nHost key verification failed.\r\n";
        let cause = classify(stderr, &attempt(None));
        assert_eq!(
            cause.to_string(),
            "the host key has changed: /home/me/.ssh/known_hosts line 3 has another ED25519 key"
        );
        assert!(cause.hint("db1").contains("remove line 3 of /home/me/.ssh/known_hosts"));
    }

    #[test]
    fn failure_of_the_jump_host_is_distinguished_from_the_target() {
        let jump_down = "ssh: connect to host hop port 22: Connection refused\r\n\
            kex_exchange_identification: Connection closed by remote host\r\n\
            Connection closed by UNKNOWN port 65535\r\n";
        let cause = classify(jump_down, &attempt(Some("hop")));
        assert_eq!(cause.to_string(), "the jump host hop failed");
        assert!(matches!(cause, SshCause::JumpHost { cause, .. }
            if matches!(*cause, SshCause::Refused { .. })));

        let target_down = "channel 0: open failed: connect failed: Connection refused\r\n\
            stdio forwarding failed\r\nConnection closed by UNKNOWN port 65535\r\n";
        assert!(matches!(classify(target_down, &attempt(Some("hop"))), SshCause::Refused { .. }));
    }

    #[test]
    fn unknown_key_of_a_jump_host_is_distinguished_from_a_changed_one() {
        let end = "Host key verification failed.\r\nkex_exchange_identification: Connection closed by \
            remote host\r\nConnection closed by UNKNOWN port 65535\r\n";
        let unknown = classify(end, &attempt(Some("root@jump")));
        assert!(unknown.is_jump_host_key_unknown(), "{unknown:?}");
        assert!(!unknown.hint("box").contains("pretending"), "{}", unknown.hint("box"));
        let changed = format!(
            "@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\r\n\
             Offending ED25519 key in /k:3\r\n{end}"
        );
        let changed = classify(&changed, &attempt(Some("root@jump")));
        assert!(!changed.is_jump_host_key_unknown() && changed.hint("box").contains("pretending"));
    }

    #[test]
    fn ssh_error_names_the_jump_host_that_failed() {
        let end = "kex_exchange_identification: Connection closed by remote host\r\n\
            Connection closed by UNKNOWN port 65535\r\n";
        let down = format!("ssh: connect to host hop1 port 22: Connection timed out\r\n{end}{end}");
        assert_eq!(shown(&down, Some("me@hop1:22,hop2")), "the jump host me@hop1:22 failed");
        let full = "kex_exchange_identification: read: Connection reset by peer\r\n\
            Connection reset by 10.0.0.9 port 22\r\n";
        let cause = classify(&format!("{full}{end}"), &attempt(Some("hop")));
        assert!(matches!(&cause, SshCause::JumpHost { .. }) && cause.is_temporary(), "{cause:?}");
        assert!(matches!(
            classify(end, &attempt(Some("hop"))),
            SshCause::DroppedBeforeLogin { .. }
        ));
        let silent = "Connection timed out during banner exchange\r\n\
            Connection to UNKNOWN port 65535 timed out\r\n";
        assert_eq!(shown(silent, Some("hop")), "no response within 10 s through the jump host hop");
        let closed = format!(
            "channel 0: open failed: administratively prohibited: open failed\r\n\
             stdio forwarding failed\r\n{end}"
        );
        let cause = classify(&closed, &attempt(Some("hop")));
        assert!(matches!(cause, SshCause::ForwardingForbidden { jump } if jump == "hop"));
    }

    #[test]
    fn busy_sshd_is_distinguished_from_a_server_that_is_not_ssh() {
        let banner = |line: &str| {
            format!(
                "debug1: Connecting to db1 port 80.\r\ndebug1: kex_exchange_identification: banner \
                 line 0: {line}\r\nkex_exchange_identification: Connection closed by remote host\r\n\
                 Connection closed by 10.0.0.1 port 80\r\n"
            )
        };
        let turned_away = classify(&banner("Not allowed at this time"), &attempt(None));
        assert!(turned_away.is_temporary() && !turned_away.to_string().contains("debug"));
        assert_eq!(
            shown(&banner("HTTP/1.1 400 Bad Request"), None),
            "the server on this port is not an SSH server: it sent \"HTTP/1.1 400 Bad Request\""
        );
    }

    #[test]
    fn unprotected_key_file_and_too_many_keys_have_separate_causes() {
        let open = "@  WARNING: UNPROTECTED PRIVATE KEY FILE!  @\r\nPermissions 0644 for '/k/id' are \
            too open.\r\nLoad key \"/k/id\": bad permissions\r\nroot@b: Permission denied (publickey).";
        assert!(matches!(classify(open, &attempt(None)), SshCause::KeyUnprotected { file }
            if file.as_os_str() == "/k/id"));
        let many = "Received disconnect from 10.0.0.1 port 22:2: Too many authentication failures\r\n\
            Disconnected from 10.0.0.1 port 22\r\n";
        assert!(matches!(classify(many, &attempt(None)), SshCause::TooManyKeys));
    }

    #[test]
    fn arbitrary_ssh_errors_are_classified_without_panic() {
        bolero::check!().with_iterations(2000).with_type::<Vec<u8>>().for_each(|bytes| {
            let text = String::from_utf8_lossy(bytes);
            let _cause = classify(&text, &attempt(Some("hop"))).to_string();
            let _cause = changed_key(&text).to_string();
        });
    }

    fn message(stdout: &str, stderr: &str, elevation: Elevation) -> String {
        classify_failed_login(&FailedLogin { stdout, stderr, status: 1, elevation }).to_string()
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
        let of = |text: &str, elevation| {
            classify_sudo_error(&format!("{slow}{text}\n"), elevation).unwrap()
        };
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
        assert!(classify_sudo_error("bash: hello: not found", with).is_none());
    }
}
