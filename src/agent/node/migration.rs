//! Converts the document of a member that an earlier version of raptor has set up.
//!
//! An old agent would see no owners of volumes in a converted document, and could start an app
//! without its data. The conversion therefore waits until all full members have been upgraded.
//! Until then, apps are read through the conversion, and cannot be changed.

use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::error::format_error_chain;
use raptor_machines::initialise::{load_key_and_machine_file, save_machine_file};
use raptor_machines::machine_file::MACHINE_FILE_VERSION;
use raptor_model::migration::{CONVERTED_PROTOCOL, OldFormat};
use raptor_model::{FieldChange, Name};
use raptor_store::document::{APPS_SECTION, SECRETS_SECTION, VOLUME_HISTORIES_SECTION};

use crate::node::Core;

const NOTE: &str = "convert the records of an earlier version";

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

fn is_in(change: &FieldChange, sections: &[&str]) -> bool {
    change.path().keys().first().is_some_and(|section| sections.contains(&section.as_str()))
}

impl Core {
    fn old_format(&self) -> Option<OldFormat> {
        OldFormat::of_member_state(self.parts.file.version)
    }

    /// Fails if `changes` concern apps while the document has an earlier format.
    pub(super) fn check_is_converted(&self, changes: &[FieldChange]) -> Result<(), AgentError> {
        let is_held = |change| is_in(change, &[APPS_SECTION, VOLUME_HISTORIES_SECTION]);
        if self.old_format().is_none() || !changes.iter().any(is_held) {
            return Ok(());
        }
        let name = self.member_without(CONVERTED_PROTOCOL).map_or("a member", Name::as_str);
        Err(AgentError::Conflict(format!(
            "apps cannot be changed until {name} runs this version of raptor; finish the upgrade, or run `raptor prune` for a member that will not return"
        )))
    }

    /// Writes as much of the conversion as all members can read.
    pub(super) fn convert_document(&mut self) {
        let Some(format) = self.old_format() else { return };
        if self.is_worker(self.me()) {
            return;
        }
        self.refresh_by(self.now() + RETRY_INTERVAL);
        if !self.is_ready() || self.disk_problem.is_some() {
            return;
        }

        let mut changes = format.changes(&self.parts.document.value());
        if self.member_without(CONVERTED_PROTOCOL).is_some() {
            // Old agents ignore the owners of secrets, and new agents need them to start tasks.
            changes.retain(|change| is_in(change, &[SECRETS_SECTION]));
            if !changes.is_empty() {
                self.write_correction(NOTE, &changes);
            }
            return;
        }

        let old_version = std::mem::replace(&mut self.parts.file.version, MACHINE_FILE_VERSION);
        let done = move |core: &mut Self, written: Result<(), AgentError>| {
            let saved = written.map_err(|error| error.to_string());
            if let Err(error) = saved.and_then(|()| core.save_format_version()) {
                tracing::warn!(error, "the document could not be converted");
                core.parts.file.version = old_version;
            }
        };
        self.write_document(NOTE, &changes, Box::new(done));
    }

    fn save_format_version(&self) -> Result<(), String> {
        let home = &self.parts.home;
        let saved = load_key_and_machine_file(home).and_then(|(_, mut file)| {
            file.version = MACHINE_FILE_VERSION;
            save_machine_file(home, &file)
        });
        saved.map_err(|error| format_error_chain(&error))
    }
}
