//! Reads and writes the [`DataMarker`] files in a member's home directory, which say what data the
//! member holds. All functions block.

use std::collections::BTreeSet;
use std::fs;

use raptor_model::data_marker::DataMarker;
use raptor_sys::files::{
    FileError, create_directory, list_directory, open_or_create, sync_directory,
};

use crate::config::Home;

/// Returns all data markers that have a file in `home`.
///
/// # Errors
///
/// Fails if their directory exists, but cannot be read.
pub fn list(home: &Home) -> Result<BTreeSet<DataMarker>, FileError> {
    let directory = home.data_markers_directory();
    let files = list_directory(&directory).map_err(FileError::new("read", &directory))?;
    let names = files.iter().filter_map(|file| file.file_name());
    Ok(names.map(|name| DataMarker::from_file_name(&name.to_string_lossy())).collect())
}

/// Creates the file for the data marker `note` in `home`, and syncs its directory so that the file
/// survives a power cut.
///
/// # Errors
///
/// Fails if the file cannot be created.
pub fn add(home: &Home, note: &DataMarker) -> Result<(), FileError> {
    let directory = home.data_markers_directory();
    let file = directory.join(note.to_string());
    create_directory(&directory)?;
    open_or_create(&file).map_err(FileError::new("create", &file))?;
    sync_directory(&directory)
}

/// Changes the data marker files in `home` from the set `old` to the set `new`. Files are removed
/// last, so that a crash can leave extra markers, but never too few.
///
/// # Errors
///
/// Fails at the first file that cannot be created or removed.
pub fn replace(
    home: &Home,
    old: &BTreeSet<DataMarker>,
    new: &BTreeSet<DataMarker>,
) -> Result<(), FileError> {
    for note in new.difference(old) {
        add(home, note)?;
    }
    for note in old.difference(new) {
        let file = home.data_markers_directory().join(note.to_string());
        fs::remove_file(&file).map_err(FileError::new("remove", &file))?;
    }
    Ok(())
}
