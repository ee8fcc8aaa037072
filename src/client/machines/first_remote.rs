//! Warns the user of what the first remote member will be able to do on their own host.

use raptor_model::{Member, Purpose};

use crate::configuration;
use crate::session::Session;

/// The compute types whose machines run on this host.
const ON_THIS_HOST: [&str; 3] = ["local", "docker", "vagrant"];

pub(crate) fn is_remote(compute_type: &str) -> bool {
    !ON_THIS_HOST.contains(&compute_type)
}

/// Shows the warning of [`warn_of_remote_access`] before a remote full member is added, if
/// `members` include a `local` member and no remote full member yet.
pub(crate) fn warn_if_first_remote(session: &Session, members: &[Member]) {
    let has_remote = members
        .iter()
        .any(|member| is_remote(&member.compute_type) && member.role.may(Purpose::CommandMembers));
    if !has_remote && members.iter().any(|member| member.compute_type == "local") {
        warn_of_remote_access(session);
    }
}

/// Warns that remote full members can run commands on this host, unless its `accept` settings
/// forbid that.
pub fn warn_of_remote_access(session: &Session) {
    let Ok(loaded) = configuration::load_trusted(session, None) else { return };
    let accept = loaded.config.accept;
    if accept.commands || accept.hooks || accept.tasks {
        session.remark(&format!(
            "note: full members on other machines can run commands on this computer and read your files; to \
             prevent that, add machines with `--role worker`, or restrict `accept` in {}",
            session.mutable_config_path().display()
        ));
    }
}
