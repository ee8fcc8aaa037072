//! The work of commands that has many steps, or that several of them share. It returns values; commands
//! decide what to do with them.

pub mod addition;
pub mod apps;
pub mod cluster_snapshot;
pub mod compute_types;
pub mod confirm;
pub mod copy_archive;
pub mod cordon;
mod disk_checks;
pub mod doctor;
pub mod evacuation;
pub mod eviction;
pub mod expiry;
pub mod first_remote;
mod initial_settings;
pub mod join;
pub mod journal;
pub mod keep;
pub mod login;
pub mod machine_shell;
pub mod machines;
pub mod needs;
pub mod notes;
pub mod pending_edits;
pub mod pool;
pub mod port_check;
pub mod probe;
pub mod protection;
pub mod removal;
pub mod replacements;
pub mod secrets;
pub mod status;
pub mod sudo;
pub mod survivors;
pub mod theft;
pub mod throwaway;
pub mod upgrade_target;
pub mod volumes;

use crate::cli::error::{CliError, ErrorKind};

const DESTROY_CONCURRENT: usize = 32;

/// Refuses an unknown name before anything is started.
fn check_known<'k>(
    noun: &str,
    name: &str,
    known: impl IntoIterator<Item = &'k String>,
) -> Result<(), CliError> {
    let known: Vec<&str> = known.into_iter().map(String::as_str).collect();
    if known.contains(&name) {
        return Ok(());
    }
    let hint = format!("choose one of {}", known.join(", "));
    Err(CliError::unknown(noun, name, known, &hint))
}

fn user(error: &dyn std::error::Error) -> CliError {
    CliError::caused(ErrorKind::User, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_compute_type_is_refused_with_suggestions() {
        let known = ["docker".to_owned(), "local".to_owned()];
        assert!(check_known("compute type", "local", &known).is_ok());
        let message = |name| check_known("compute type", name, &known).unwrap_err().render(false);
        assert!(message("dcker").contains("did you mean \"docker\"?"), "{}", message("dcker"));
        assert!(message("cloud").contains("choose one of docker, local"), "{}", message("cloud"));
    }
}
