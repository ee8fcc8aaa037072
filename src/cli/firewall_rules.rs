//! Removes the firewall rules that this machine's agent has installed.

use raptor_agent::bans;
use raptor_agent::daemon::{AgentFailure, boot_firewall};
use raptor_client::error::{CommandError, ErrorKind};
use raptor_client::session::Session;
use raptor_machines::config::Home;

/// Removes this machine's firewall rules: the bans, and the block on the members' addresses. If the
/// block must stay, tells the user why. Does nothing for a home directory without a machine.
///
/// # Errors
///
/// Fails if the firewall cannot be changed.
pub(crate) fn remove_firewall_rules(session: &Session) -> Result<(), CommandError> {
    let home = Home::new(&session.home);
    bans::remove_rules(&home);
    match boot_firewall::release_firewall(&home) {
        Ok(0) | Err(AgentFailure::Home(_)) => Ok(()),
        Ok(open) => {
            session.note(&format!(
                "processes on this machine still have connections to members ({open}). The members' \
                 addresses stay blocked until you reboot, so that nothing reaches them unencrypted"
            ));
            Ok(())
        }
        Err(error) => Err(CommandError::from_error_chain(ErrorKind::User, &error)),
    }
}
