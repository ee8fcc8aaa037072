//! Tells a person what other machines may do on their own computer.

use raptor_model::Member;

use crate::cli::configuration;
use crate::cli::global_options::GlobalOptions;

/// The compute types whose machines are inside this computer.
const ON_THIS_COMPUTER: [&str; 3] = ["local", "docker", "vagrant"];

pub fn is_remote(compute_type: &str) -> bool {
    !ON_THIS_COMPUTER.contains(&compute_type)
}

/// For a command that adds a remote full member to `members`. It says nothing if there is one already.
pub fn announce(globals: &GlobalOptions, members: &[Member]) {
    let has_remote = members.iter().any(|it| is_remote(&it.compute_type) && !it.role.is_worker());
    if !has_remote && members.iter().any(|member| member.compute_type == "local") {
        warn(globals);
    }
}

pub fn warn(globals: &GlobalOptions) {
    let Ok(loaded) = configuration::loaded(globals, None) else { return };
    let accept = loaded.config.accept;
    if accept.commands || accept.hooks || accept.tasks {
        globals.note_for_people(&format!(
            "full members on other machines can run programs on this computer and read your files; \
             `--role worker` adds a machine that cannot, and `accept` in {} refuses it here",
            globals.mutable_config().display()
        ));
    }
}
