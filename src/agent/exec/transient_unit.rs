//! Starts programs of users outside the agent's sandbox. If systemd sandboxes the agent, it runs them in
//! their own units, without these limits.

use std::path::Path;
use std::process::Stdio;

use data_encoding::HEXLOWER;
use raptor_sys::clock;
use raptor_sys::systemd::SystemdRun;
use rustix::process::Signal;
use tokio::process::Command;
use tokio::runtime::Handle;

/// The agent's unit sets this variable to [`SYSTEMD`]: see `provision::service`.
const RUN_THROUGH: &str = "RAPTOR_RUN_THROUGH";

/// This variable says that systemd could only set up a part of the sandbox.
pub const CONFINED: &str = "RAPTOR_CONFINED";

/// The value of [`RUN_THROUGH`] if systemd runs users' programs.
const SYSTEMD: &str = "systemd";

/// The input and output of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnitStdio<'a> {
    Pipes,
    /// A terminal, with the caller's `TERM`.
    Terminal(&'a str),
}

/// Wraps the program in a shell that turns a signal into an exit status, because systemd-run does not report
/// it. The shell's own message is dropped.
const COUNTING: &str = r#"{ (exec 2>&3 3>&-; exec "$@"); exit $?; } 3>&2 2>/dev/null"#;

/// How a program is started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TransientUnit {
    /// The command that starts the program and ends with it.
    pub(crate) argv: Vec<String>,
    /// Name of its unit; `None` if it is a child of the agent.
    pub(crate) unit: Option<String>,
}

/// True if systemd runs this agent. It restarts the agent after a crash and sandboxes it.
pub(crate) fn is_systemd_unit() -> bool {
    std::env::var_os(RUN_THROUGH).is_some_and(|through| through == SYSTEMD)
}

/// How to start `argv` here.
pub(crate) fn program(argv: &[String], channel: UnitStdio<'_>) -> std::io::Result<TransientUnit> {
    if !is_systemd_unit() {
        return Ok(TransientUnit { argv: argv.to_vec(), unit: None });
    }
    if argv.first().is_some_and(|program| !is_installed(program)) {
        return Err(std::io::ErrorKind::NotFound.into());
    }
    let number = clock::random::<8>().map_err(std::io::Error::other)?;
    let unit = format!("raptor-run-{}.service", HEXLOWER.encode(&number));
    Ok(TransientUnit { argv: through_systemd(argv, channel, &unit), unit: Some(unit) })
}

/// Whether a program is in one of the usual folders. Only a plain name can be checked here: a path may be
/// visible only outside the sandbox.
pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    program.contains('/')
        || std::env::split_paths(&path).any(|folder| folder.join(Path::new(program)).is_file())
}

fn through_systemd(argv: &[String], channel: UnitStdio<'_>, unit: &str) -> Vec<String> {
    let run = SystemdRun::new(unit)
        .option("--wait")
        // By default systemd would write the command line to the journal.
        .option("--description=a program run by raptor")
        // Sets the variables of a login, such as HOME.
        .property("User=root")
        // Background processes of the program keep running.
        .property("KillMode=process");
    let mut words = match channel {
        UnitStdio::Pipes => run.option("--pipe").argv(),
        UnitStdio::Terminal(term) => {
            run.option("--pty").option(&format!("--setenv=TERM={term}")).argv()
        }
    };
    if channel == UnitStdio::Pipes {
        words.extend(["/bin/sh", "-c", COUNTING, "sh"].map(|word| word.replace('$', "$$")));
    }
    if let Some((program, arguments)) = argv.split_first() {
        words.push(program.clone());
        // systemd replaces `$NAME` by its own variables; `$$` stands for `$`.
        words.extend(arguments.iter().map(|argument| argument.replace('$', "$$")));
    }
    words
}

/// Sends a signal to all processes of a unit, without waiting.
pub(crate) fn signal(unit: &str, signal: Signal) {
    // Without a runtime the agent is stopping, and nobody can wait for the result.
    let Ok(runtime) = Handle::try_current() else { return };
    let mut command = Command::new("systemctl");
    command
        .args(["kill", "--quiet", &format!("--signal={}", signal.as_raw()), "--", unit])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    runtime.spawn(async move {
        // The unit may have ended already.
        let _ = command.status().await;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_in_its_own_unit_keeps_its_arguments_out_of_the_journal() {
        let argv = ["sh", "-c", "echo $HOME $$"].map(str::to_owned);
        let words = through_systemd(&argv, UnitStdio::Pipes, "u.service");
        let sent = ["sh", "sh", "-c", "echo $$HOME $$$$"].map(str::to_owned);
        assert!(words.ends_with(&sent), "{words:?}");
        assert!(words.contains(&"--pipe".to_owned()));
        assert!(words.iter().any(|word| word.starts_with("--description=")));
        let words = through_systemd(&argv, UnitStdio::Terminal("xterm"), "u.service");
        assert!(
            words.contains(&"--setenv=TERM=xterm".to_owned())
                && !words.contains(&"--pipe".to_owned())
        );
    }

    #[test]
    fn program_names_are_looked_up_and_absolute_paths_are_not() {
        assert!(is_installed("sh") && is_installed("/tmp/only/it/sees/this"));
        assert!(!is_installed("no-such-program-anywhere"));
    }

    #[test]
    fn unconfined_agent_starts_programs_without_systemd() {
        let argv = ["no-such-program-anywhere".to_owned()];
        let outside = program(&argv, UnitStdio::Pipes).unwrap();
        assert_eq!(outside, TransientUnit { argv: argv.to_vec(), unit: None });
    }
}
