//! The machine's description for the next start of its agent: server type, labels and login. It has its own
//! file, because the machine's file belongs to the running agent.

use raptor_api::error::chain;
use raptor_sys::files::{read_bounded, write_atomic};

use crate::config::Home;
use crate::initialise::{HomeError, save_machine_file, unless_missing};
use crate::machine_file::{MachineDescription, MachineFile};

const SIZE_MAX: u64 = 1024 * 1024;

/// Stores the new description if it differs from the current one.
pub(super) fn keep(
    home: &Home,
    is: &MachineDescription,
    wanted: &MachineDescription,
) -> Result<(), HomeError> {
    // The cluster decides the name.
    let wanted = MachineDescription { name: is.name.clone(), ..wanted.clone() };
    if wanted == *is {
        return forget(home);
    }
    let path = home.next_description_file();
    let failed = |error: serde_json::Error| HomeError::Malformed {
        path: path.display().to_string(),
        why: error.to_string(),
    };
    let text = serde_json::to_vec_pretty(&wanted).map_err(failed)?;
    Ok(write_atomic(&path, &text)?)
}

/// Deletes the file, if it exists.
pub(super) fn forget(home: &Home) -> Result<(), HomeError> {
    let path = home.next_description_file();
    unless_missing(std::fs::remove_file(&path), &path)
}

/// Applies the stored description when the agent starts. An error is only logged, because a full disk must
/// not stop the agent.
pub fn take_up(home: &Home, file: &mut MachineFile) {
    let path = home.next_description_file();
    if !path.exists() {
        return;
    }
    let read = read_bounded(&path, SIZE_MAX).map_err(|error| chain(&error));
    let next = read.and_then(|text| {
        serde_json::from_slice::<MachineDescription>(&text).map_err(|error| error.to_string())
    });
    let taken = next.and_then(|next| {
        file.description = MachineDescription { name: file.description.name.clone(), ..next };
        save_machine_file(home, file).and_then(|()| forget(home)).map_err(|error| chain(&error))
    });
    if let Err(why) = taken {
        tracing::warn!(path = %path.display(), why, "the machine's new description could not be saved");
    }
}
