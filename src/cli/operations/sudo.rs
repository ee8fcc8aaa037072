//! Asks for sudo passwords, and offers a login access to the agent without one (decision 56).

use std::io::IsTerminal as _;
use std::sync::atomic::{AtomicBool, Ordering};

use raptor_api::error::chain;
use raptor_machines::executor::MachineOutcome;
use raptor_machines::ssh::shell::quote;
use raptor_machines::ssh::{
    Command, Host, InstallPaths, Script, SudoAuth, SudoPassword, SudoQuestion,
};
use raptor_model::MachineAccess;
use rustix::process::{Signal, getpid, kill_process};

use crate::cli::connect::endpoint;
use crate::cli::error::{CliError, ExitStatus};
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::cluster_snapshot;
use crate::cli::operations::confirm::agrees;
use crate::cli::output::{print_message, printable, progress};
use crate::cli::terminal;

static WAS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Whether the operator has pressed Ctrl-C at a prompt. The login may fail before the signal is handled.
pub fn was_interrupted() -> bool {
    WAS_INTERRUPTED.load(Ordering::Relaxed)
}

/// Reads the one password of `--ask-sudo-pass`.
pub fn ask_for_all() -> Result<SudoAuth, CliError> {
    let password = SudoPassword::new(terminal::ask("sudo password: ")?).map_err(CliError::usage)?;
    Ok(SudoAuth::with_password(password))
}

/// Returns a [`SudoAuth`] that prompts for the password when a host needs one, if there is a terminal.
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
            // The hidden input delivers Ctrl-C as a key, but the command waits for the signal.
            if error.exit_status() == ExitStatus::INTERRUPTED {
                WAS_INTERRUPTED.store(true, Ordering::Relaxed);
                let _ = kill_process(getpid(), Signal::INT);
            }
            None
        }
    }
}

/// Offers agent access for each added full member whose login needs a sudo password.
///
/// # Errors
/// Fails only if the operator interrupts it. The machines have joined, so other failures are warnings.
pub(super) async fn offer_agent_access(
    globals: &GlobalOptions,
    outcomes: &[MachineOutcome],
) -> Result<(), CliError> {
    for outcome in outcomes {
        if !outcome.is_adopted || outcome.failure.is_some() || outcome.role.is_worker() {
            continue;
        }
        match offer_to(globals, outcome).await {
            Ok(()) => {}
            Err(error) if error.exit_status() == ExitStatus::INTERRUPTED => return Err(error),
            Err(error) => print_message(&format!(
                "warning: {}: later commands may need the sudo password: {}",
                outcome.machine,
                error.on_one_line()
            )),
        }
    }
    Ok(())
}

async fn offer_to(globals: &GlobalOptions, outcome: &MachineOutcome) -> Result<(), CliError> {
    let Some(MachineAccess::Ssh { destination, host_keys, .. }) = &outcome.access else {
        return Ok(());
    };
    let Some(endpoint) = cluster_snapshot::endpoint(outcome) else { return Ok(()) };
    if destination.is_root() || !globals.sudo.has_password(&destination.to_string()) {
        return Ok(());
    }

    let recorded = outcome.request_id.map(|id| (id, host_keys.as_slice()));
    let (host, _) = endpoint::open_machine(globals, &endpoint, recorded)
        .await
        .map_err(|cause| CliError::remote(cause.why))?;
    if has_agent_access(host.as_ref()).await {
        return Ok(());
    }

    let paths = InstallPaths::default();
    print_message(&format!(
        "{destination} needs its sudo password for each raptor command. A rule in {} can give that login lasting \
         access to the agent instead. Such access equals root on every member",
        paths.agent_access_rules()
    ));
    if !globals.yes && !std::io::stdin().is_terminal() {
        print_message("to add the rule, run this command again on a terminal, or with --yes");
        return Ok(());
    }
    if agrees(globals, &format!("give {destination} lasting access")).await? {
        grant_agent_access(host.as_ref(), &paths).await?;
        print_message(&format!(
            "{destination} has lasting access now; delete that file to revoke it"
        ));
    }
    Ok(())
}

async fn has_agent_access(host: &dyn Host) -> bool {
    let binary = InstallPaths::default().program();
    let output = host.run(Command::new(["sudo", "-k", "-n", &binary, "--version"])).await;
    output.is_ok_and(|output| output.status == 0)
}

async fn grant_agent_access(host: &dyn Host, paths: &InstallPaths) -> Result<(), CliError> {
    let text = format!(
        "rules={} marker={} binary={} connect={}\n{}",
        paths.agent_access_rules(),
        paths.agent_access_marker(),
        paths.program(),
        quote(&paths.agent_command("connect", true).argv.join(" ")),
        include_str!("sudo/agent_access.sh")
    );
    let output =
        host.script(Script { sudo: true, ..Script::new("adding the sudo rule", text) }).await;
    let output = output.map_err(|error| CliError::remote(chain(&error)))?;

    if output.status != 0 {
        return Err(CliError::remote(output.stderr_summary()));
    }
    if !has_agent_access(host).await {
        return Err(CliError::remote(format!("sudo ignores {}", paths.agent_access_rules())));
    }
    Ok(())
}
