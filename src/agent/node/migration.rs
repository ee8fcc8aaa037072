//! Converts the document of a member that an earlier version of raptor has set up.
//!
//! An old agent would see no owners of volumes in a converted document, and could start an app
//! without its data. The conversion therefore waits until all full members have been upgraded.
//! Until then, apps are read through the conversion, and cannot be changed.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::error::format_error_chain;
use raptor_machines::initialise::update_machine_file;
use raptor_machines::machine_file::MACHINE_FILE_VERSION;
use raptor_model::migration::{CONVERTED_PROTOCOL, OLD_APP_FIELDS, OldFormat};
use raptor_model::sections::{APPS_SECTION, SECRETS_SECTION, VOLUME_HISTORIES_SECTION};
use raptor_model::{FieldChange, FieldPath, Name, Purpose};

use crate::node::Core;

const NOTE: &str = "convert the records of an earlier version";

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

fn concerns_apps(change: &FieldChange) -> bool {
    let section = change.path().keys().first().map(String::as_str);
    matches!(section, Some(APPS_SECTION | VOLUME_HISTORIES_SECTION))
}

impl Core {
    fn old_format(&self) -> Option<OldFormat> {
        OldFormat::of_member_state(self.parts.file.version)
    }

    fn has_old_apps(&self) -> bool {
        self.staged.apps.keys().any(|app| {
            let record = FieldPath::root().join(APPS_SECTION).join(app.as_str());
            OLD_APP_FIELDS
                .iter()
                .any(|field| self.parts.document.json(&record.join(*field)).is_some())
        })
    }

    /// Fails if `changes` concern apps while the document has an earlier format.
    pub(super) fn check_is_converted(&self, changes: &[FieldChange]) -> Result<(), AgentError> {
        if !changes.iter().any(concerns_apps) {
            return Ok(());
        }

        // A member that has joined during the upgrade can tell the format only from the document.
        let lagging = self.member_without(CONVERTED_PROTOCOL);
        let is_old = self.old_format().is_some() || (lagging.is_some() && self.has_old_apps());
        if !is_old {
            return Ok(());
        }
        let name = lagging.map_or("a member", Name::as_str);
        Err(AgentError::Conflict(format!(
            "apps cannot be changed until {name} runs this version of raptor; finish the upgrade, or run `raptor prune` for a member that will not return"
        )))
    }

    /// Writes as much of the conversion as all members can read.
    pub(super) fn convert_document(&mut self) {
        let Some(format) = self.old_format() else { return };
        if !self.own_role().may(Purpose::WriteDocument) {
            return;
        }
        self.refresh_by(self.now() + RETRY_INTERVAL);
        if !self.is_ready() || self.writes.disk_problem().is_some() {
            return;
        }

        if self.member_without(CONVERTED_PROTOCOL).is_some() {
            // Old agents ignore the owners of secrets, and new agents need them to start tasks.
            let sections = BTreeSet::from([SECRETS_SECTION.to_owned()]);
            let changes = format.changes(&self.parts.document.text_of(Some(&sections)).to_value());
            if !changes.is_empty() {
                self.write_correction(NOTE, &changes);
            }
            return;
        }

        let changes = format.changes(&self.parts.document.value());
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
        let saved =
            update_machine_file(&self.parts.home, |file| file.version = MACHINE_FILE_VERSION);
        saved.map(drop).map_err(|error| format_error_chain(&error))
    }
}
