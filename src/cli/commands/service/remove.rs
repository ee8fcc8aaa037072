//! `raptor service rm`

use std::time::Instant;

use raptor_api::request::{ListVolumes, RemoveVolume};
use raptor_api::{DocumentChange, VolumeReport, VolumeRequest, WriteRequest};
use serde_json::json;

use crate::cli::commands::secret::usage::only_of_app;
use crate::cli::commands::service::{CHANGE_TIMEOUT, INTERVAL, Service};
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::operations::apps::app_path;
use crate::cli::operations::confirm::confirm;
use crate::cli::operations::volumes::{describe, own_volumes};
use crate::cli::output::print_json;

impl Service<'_> {
    /// Removes an app, and its volumes if the user wants it.
    pub(super) async fn remove(
        &self,
        name: &str,
        with_volumes: bool,
    ) -> Result<ExitStatus, CliError> {
        let app = self.app(name)?.app.clone();
        let client = &self.connection.client;
        let document = client.document().await?;
        let volumes = own_volumes(&document, &app, &client.call(&ListVolumes).await?);
        let names: Vec<&String> = volumes.iter().map(|volume| &volume.name).collect();
        let key = if with_volumes { "deleted_volumes" } else { "volumes" };
        let has_data = !volumes.is_empty();
        let secrets = only_of_app(&document, &app).into_iter().map(|path| path.to_string());
        let paths = std::iter::once(app_path(&app, &[])).chain(secrets);
        let changes = paths.map(|path| DocumentChange::Unset { path }).collect();
        let request = WriteRequest { note: format!("remove app {app}"), changes };
        if self.globals.dry_run {
            let verb = if with_volumes { "delete" } else { "keep" };
            let data = has_data.then(|| format!("{verb} its data: {}\n", describe(&volumes)));
            let text = format!("{}\n{}", request.note, data.unwrap_or_default());
            let value = json!({"note": request.note, "changes": request.changes, (key): names});
            self.globals.print_plan(&text, &value)?;
            return Ok(ExitStatus::DONE);
        }
        if with_volumes && has_data {
            let question = format!("remove {app} and delete its data: {}", describe(&volumes));
            confirm(self.globals, &question).await?;
        }
        client.write(&request).await?;
        let started = Instant::now();
        while client.apps().await?.iter().any(|known| known.app == app) {
            self.check_interrupt()?;
            if started.elapsed() > CHANGE_TIMEOUT {
                return Err(CliError::user(format!("the tasks of {app} do not end"))
                    .with_hint(format!("`raptor service tasks {app}` lists them")));
            }
            tokio::time::sleep(INTERVAL).await;
        }
        if with_volumes {
            for VolumeReport { name, driver, node, .. } in volumes.clone() {
                client.call(&RemoveVolume(VolumeRequest { name, driver, node })).await?;
            }
        }
        if self.globals.format.is_json() {
            print_json(&json!({"removed": app, (key): names}))?;
        } else if with_volumes || !has_data {
            self.globals.note(&format!("{app} is removed"));
        } else {
            let stays = describe(&volumes);
            self.globals.note(&format!("{app} is removed; its volumes stay: {stays}"));
        }
        Ok(ExitStatus::DONE)
    }
}
