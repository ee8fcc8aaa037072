//! Rejects server types that do not fit a compute type. Also asks before containers get the
//! privileges to run containers, because those make them root on this host.

use raptor_machines::compute::no_secrets;
use raptor_machines::config::{Config, Modules};
use raptor_machines::executor::MachineExecutor;
use raptor_machines::needs::{check_local_server_type, rights_for};
use raptor_model::MachineCapability;

use crate::configuration::open_driver;
use crate::confirm::{Consent, Risk, confirm_risks};
use crate::error::CommandError;
use crate::session::Session;

const WARNING: &str = "warning: these containers must be privileged to run containers themselves: anyone with root access \
     to them, which includes all members, can become root on this computer";

/// Checks that machines of `compute_type` can run the modules of `server_type`. Unknown names and
/// invalid driver settings pass, because other checks report them.
pub async fn check_types_fit(
    session: &Session,
    config: &Config,
    modules: &Modules,
    compute_type: &str,
    server_type: &str,
) -> Result<(), CommandError> {
    check_local_server_type(config, modules, compute_type, server_type)?;
    if let Ok(driver) = open_driver(session, config, compute_type, no_secrets()) {
        let rights = rights_for(driver.as_ref(), config, modules, server_type).await?;
        if session.dry_run && rights.contains(&MachineCapability::Nesting) {
            session.alert(WARNING);
            session.alert(&privilege_risk().to_string());
        }
    }
    Ok(())
}

/// Asks the user before machines of these types get the privileges to run containers. Returns at
/// once if they need none.
pub(crate) async fn confirm_nesting_privileges(
    session: &Session,
    executor: &MachineExecutor,
    compute_type: &str,
    server_type: &str,
) -> Result<(), CommandError> {
    // Machines that exist already have no driver.
    let Ok(driver) = executor.driver(compute_type) else { return Ok(()) };
    let rights = rights_for(driver.as_ref(), executor.config(), executor.modules(), server_type);
    if !rights.await?.contains(&MachineCapability::Nesting) {
        return Ok(());
    }

    session.alert(WARNING);
    confirm_risks(session, &[privilege_risk()]).await
}

fn privilege_risk() -> Risk {
    Risk::new(Consent::Privileged, "make them privileged")
}
