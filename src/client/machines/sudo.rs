//! Offers to let an SSH login use the agent without a sudo password.

use raptor_api::error::format_error_chain;
use raptor_machines::executor::MachineOutcome;
use raptor_machines::ssh::shell::quote;
use raptor_machines::ssh::{Command, Host, InstallPaths, Script};
use raptor_model::{MachineAccess, Purpose};

use crate::confirm::{Consent, Risk, offer_risk};
use crate::connect::ssh_login;
use crate::error::{CommandError, ExitStatus};
use crate::machines::cluster_snapshot;
use crate::session::Session;

/// For each added full member whose SSH login needs a sudo password, offers to let that login use
/// the agent without the password.
///
/// # Errors
/// Fails only if the operator interrupts it. The machines have joined, so other failures are
/// warnings.
pub(crate) async fn offer_agent_access(
    session: &Session,
    outcomes: &[MachineOutcome],
) -> Result<(), CommandError> {
    for outcome in outcomes {
        if !outcome.is_adopted
            || outcome.failure.is_some()
            || !outcome.role.may(Purpose::ServeOperator)
        {
            continue;
        }
        match offer_to(session, outcome).await {
            Ok(()) => {}
            Err(error) if error.exit_status() == ExitStatus::INTERRUPTED => return Err(error),
            Err(error) => session.alert(&format!(
                "warning: {}: later commands may need the sudo password: {}",
                outcome.machine,
                error.on_one_line()
            )),
        }
    }
    Ok(())
}

async fn offer_to(session: &Session, outcome: &MachineOutcome) -> Result<(), CommandError> {
    let Some(MachineAccess::Ssh { destination, host_keys, .. }) = &outcome.access else {
        return Ok(());
    };
    let Some(endpoint) = cluster_snapshot::joined_machine_endpoint(outcome) else { return Ok(()) };
    if destination.is_root() || !session.sudo.has_password(&destination.to_string()) {
        return Ok(());
    }

    let recorded = outcome.request_id.map(|id| (id, host_keys.as_slice()));
    let (host, _) = ssh_login::open_machine(session, &endpoint, recorded)
        .await
        .map_err(|cause| CommandError::remote(cause.message))?;
    if has_agent_access(host.as_ref()).await {
        return Ok(());
    }

    let paths = InstallPaths::default();
    session.alert(&format!(
        "{destination} needs its sudo password for each raptor command. A rule in {} can give that login \
         permanent access to the agent instead. Such access equals root on every member",
        paths.sudoers_file()
    ));
    let risk = Risk::new(Consent::SudoRule, format!("give {destination} permanent access"));
    let Some(is_wanted) = offer_risk(session, risk).await? else {
        session.alert(&format!(
            "to add the rule, run this command again on a terminal, or with {}",
            Consent::SudoRule.flag()
        ));
        return Ok(());
    };
    if is_wanted {
        grant_agent_access(host.as_ref(), &paths).await?;
        session.alert(&format!(
            "{destination} has permanent access now; delete that file to revoke it"
        ));
    }
    Ok(())
}

async fn has_agent_access(host: &dyn Host) -> bool {
    let binary = InstallPaths::default().active_binary();
    let output = host.run(Command::new(["sudo", "-k", "-n", &binary, "--version"])).await;
    output.is_ok_and(|output| output.status == 0)
}

async fn grant_agent_access(host: &dyn Host, paths: &InstallPaths) -> Result<(), CommandError> {
    let text = format!(
        "rules={} marker={} binary={} connect={}\n{}",
        paths.sudoers_file(),
        paths.sudoers_marker_file(),
        paths.active_binary(),
        quote(&paths.agent_command("connect", true).argv.join(" ")),
        include_str!("sudo/agent_access.sh")
    );
    let output =
        host.script(Script { sudo: true, ..Script::new("adding the sudo rule", text) }).await;
    let output = output.map_err(|error| CommandError::remote(format_error_chain(&error)))?;

    if output.status != 0 {
        return Err(CommandError::remote(output.stderr_summary()));
    }
    if !has_agent_access(host).await {
        return Err(CommandError::remote(format!("sudo ignores {}", paths.sudoers_file())));
    }
    Ok(())
}
