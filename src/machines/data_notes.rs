//! Reads and writes the [`DataNote`]s in a member's home. All functions block.

use std::collections::BTreeSet;
use std::fs;

use raptor_model::data_note::DataNote;
use raptor_sys::files::{FileError, create_folder, list_directory, open_or_create, sync_folder};

use crate::config::Home;

/// Returns all notes in `home`.
///
/// # Errors
///
/// Fails if their directory exists, but cannot be read.
pub fn list(home: &Home) -> Result<BTreeSet<DataNote>, FileError> {
    let directory = home.data_notes_folder();
    let files = list_directory(&directory).map_err(FileError::new("read", &directory))?;
    let names = files.iter().filter_map(|file| file.file_name());
    Ok(names.map(|name| DataNote::from_file_name(&name.to_string_lossy())).collect())
}

/// Writes a note, so that it survives a power cut.
///
/// # Errors
///
/// Fails if the file cannot be created.
pub fn add(home: &Home, note: &DataNote) -> Result<(), FileError> {
    let directory = home.data_notes_folder();
    let file = directory.join(note.to_string());
    create_folder(&directory)?;
    open_or_create(&file).map_err(FileError::new("create", &file))?;
    sync_folder(&directory)
}

/// Replaces the existing notes `old` with `new`. Notes are removed last, so that a crash can leave extra notes,
/// but never too few.
///
/// # Errors
///
/// Fails at the first file that cannot be created or removed.
pub fn replace(
    home: &Home,
    old: &BTreeSet<DataNote>,
    new: &BTreeSet<DataNote>,
) -> Result<(), FileError> {
    for note in new.difference(old) {
        add(home, note)?;
    }
    for note in old.difference(new) {
        let file = home.data_notes_folder().join(note.to_string());
        fs::remove_file(&file).map_err(FileError::new("remove", &file))?;
    }
    Ok(())
}
