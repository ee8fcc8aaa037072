//! Tells a person what other machines may do on their own computer.

use raptor_model::Member;

use crate::configuration;
use crate::session::Session;

/// The compute types whose machines are inside this computer.
const ON_THIS_COMPUTER: [&str; 3] = ["local", "docker", "vagrant"];

pub(crate) fn is_remote(compute_type: &str) -> bool {
    !ON_THIS_COMPUTER.contains(&compute_type)
}

/// For a command that adds a remote full member to `members`. It says nothing if there is one already.
pub fn announce(session: &Session, members: &[Member]) {
    let has_remote = members.iter().any(|it| is_remote(&it.compute_type) && !it.role.is_worker());
    if !has_remote && members.iter().any(|member| member.compute_type == "local") {
        warn(session);
    }
}

pub fn warn(session: &Session) {
    let Ok(loaded) = configuration::loaded(session, None) else { return };
    let accept = loaded.config.accept;
    if accept.commands || accept.hooks || accept.tasks {
        session.remark(&format!(
            "full members on other machines can run programs on this computer and read your files; \
             `--role worker` adds a machine that cannot, and `accept` in {} refuses it here",
            session.mutable_config().display()
        ));
    }
}
