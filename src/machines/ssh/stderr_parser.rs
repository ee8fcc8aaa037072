//! Converts the error output of `ssh`, of a login shell or of `sudo` into an [`SshCause`]. This
//! module does no I/O.
//!
//! `ssh` exits with 255 whatever has failed, so only its messages name the cause. The recognised
//! messages are those of OpenSSH 7 to 10 (`ssh.c`, `sshconnect.c`, `sshconnect2.c`). Unknown
//! messages are shown unchanged.

use std::path::PathBuf;
use std::time::Duration;

use raptor_model::SshDestination;
use raptor_model::display::printable_prefix;

use crate::ssh::error::SshCause;
use crate::ssh::shell::{
    Elevation, STATUS_SUDO_BROKEN, STATUS_SUDO_DECLINED, STATUS_SUDO_MISSING, SUDO_PROMPT,
};

const DETAIL_LENGTH_MAX: usize = 600;

const GREETING_LENGTH_MAX: usize = 100;

const LINES_MAX: usize = 3;

const LINE_LENGTH_MAX: usize = 200;

/// The beginnings of the lines of `ssh` that never explain a failure.
const NOISE_PREFIXES: [&str; 7] = [
    "Warning: Permanently added",
    // Advice about weak cryptography. The option that turns it off would make ssh before 10.1 fail.
    "** ",
    // These appear when raptor retries with `LogLevel=DEBUG1`.
    "debug",
    "Authenticated to ",
    "Killed by signal ",
    "Transferred: ",
    "Bytes per second: ",
];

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
    let is_noise = |line: &str| NOISE_PREFIXES.iter().any(|prefix| line.starts_with(prefix));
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
        && let Some(cause) = classify_sudo_error(login)
    {
        return cause;
    }
    let errors = last_lines(login.stderr);
    let message = if errors.is_empty() { first_line(login.stdout) } else { errors };
    SshCause::NoShell { status: login.status, message }
}

/// Returns the cause if sudo is the reason why the command never started.
///
/// The exit status and the number of prompts decide whether the user is asked for a password. sudo
/// exits with 1 for every failure, so its wording is needed for the cases that these facts do not
/// tell apart.
fn classify_sudo_error(login: &FailedLogin<'_>) -> Option<SshCause> {
    let prompts = login.stderr.matches(SUDO_PROMPT).count();
    let messages = login.stderr.replace(SUDO_PROMPT, "");
    let detail = last_lines(&messages);
    match login.status {
        STATUS_SUDO_MISSING => return Some(SshCause::SudoMissing),
        STATUS_SUDO_BROKEN => return Some(SshCause::SudoFailed { detail }),
        STATUS_SUDO_DECLINED => {}
        _ => return None,
    }

    // With `passwd_tries=1`, sudo does not ask again after a wrong password.
    if prompts > 1 || (prompts == 1 && messages.contains(" incorrect ")) {
        return Some(SshCause::SudoRefused);
    }
    // If sudo has been tried in a terminal too, the last message is from that attempt.
    if printable_lines(&messages).last().is_some_and(|line| line.contains("have a tty")) {
        return Some(SshCause::SudoNeedsTerminal);
    }
    // Unlike the original sudo, sudo-rs rejects a user without rights before it wants a password.
    if login.elevation == Elevation::SudoWithPassword || messages.contains("I can't do that") {
        return Some(SshCause::SudoForbidden { detail });
    }
    Some(SshCause::SudoNeedsPassword { detail })
}

/// Returns the last non-empty lines of `text`, joined into one line and without control characters.
/// A repeated line counts once.
pub(crate) fn last_lines(text: &str) -> String {
    let mut lines: Vec<String> = printable_lines(text).collect();
    lines.dedup();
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

/// Removes control characters, and escape sequences, each of which runs from ESC to the next letter.
fn without_colours(line: &str) -> String {
    let mut parts = line.split('\u{1b}');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let sequence = part.trim_start_matches(|character: char| !character.is_ascii_alphabetic());
        plain.push_str(sequence.get(1..).unwrap_or_default());
    }
    plain.retain(|character| character == '\t' || !character.is_control());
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
        let verbose = format!(
            "Authenticated to hop ([10.0.0.9]:22) using \"publickey\".\r\n{silent}Killed by signal 1.\r\n"
        );
        assert_eq!(shown(&verbose, Some("hop")), shown(silent, Some("hop")));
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
    fn advice_about_weak_cryptography_is_not_part_of_an_error() {
        let stderr = "** WARNING: connection is not using a post-quantum key exchange algorithm.\r\n\
            ** This session may be vulnerable to \"store now, decrypt later\" attacks.\r\n\
            ** The server may need to be upgraded. See https://openssh.com/pq.html\r\n\
            Connection to db1 closed by remote host.\r\n";
        assert_eq!(summarise_stderr(stderr), "Connection to db1 closed by remote host.");
    }

    fn sudo_cause(stderr: &str, status: i32, elevation: Elevation) -> Option<SshCause> {
        classify_sudo_error(&FailedLogin { stdout: "", stderr, status, elevation })
    }

    #[test]
    fn rejected_sudo_password_is_recognised_in_any_wording() {
        for stderr in [
            // sudo 1.9.17
            "raptor:promptSorry, try again.\nraptor:prompt\nsudo: no password was provided\n",
            // sudo-rs 0.2.15
            "[sudo: raptor:prompt] Password: \nsudo: Authentication failed, try again.\n\
             [sudo: raptor:prompt] Password: \nsudo: Authentication required but not attempted\n",
            "raptor:prompt\nwords of a future sudo\nraptor:prompt\n",
            // Both with `passwd_tries=1`.
            "raptor:promptsudo: 1 incorrect password attempt\n",
            "[sudo: raptor:prompt] Password: \nsudo: maximum 1 incorrect authentication attempts\n",
        ] {
            let cause = sudo_cause(stderr, STATUS_SUDO_DECLINED, Elevation::SudoWithPassword);
            assert!(matches!(cause, Some(SshCause::SudoRefused)), "{stderr}: {cause:?}");
        }
    }

    #[test]
    fn other_sudo_failures_are_mapped_to_causes() {
        let shown = |stderr: &str, elevation| {
            sudo_cause(stderr, STATUS_SUDO_DECLINED, elevation).unwrap().to_string()
        };
        let no_terminal = "sudo: sorry, you must have a tty to run sudo\n";
        assert_eq!(shown(no_terminal, Elevation::Sudo), "sudo requires a terminal (requiretty)");
        let in_terminal = format!("{no_terminal}sudo: a password is required\n");
        assert!(shown(&in_terminal, Elevation::Sudo).starts_with("sudo needs a password"));
        assert_eq!(
            shown("new words\nnew words\n", Elevation::Sudo),
            "sudo needs a password (new words)"
        );

        let forbidden = "sudo does not allow the SSH user to become root: ";
        assert_eq!(
            shown("raptor:promptann is not in the sudoers file.\n", Elevation::SudoWithPassword),
            format!("{forbidden}ann is not in the sudoers file.")
        );
        let sudo_rs = "sudo-rs: I'm sorry ann. I'm afraid I can't do that";
        for elevation in [Elevation::Sudo, Elevation::SudoWithPassword] {
            assert_eq!(shown(sudo_rs, elevation), format!("{forbidden}{sudo_rs}"));
        }

        assert!(sudo_cause("bash: hello: not found", 1, Elevation::Sudo).is_none());
    }
}
