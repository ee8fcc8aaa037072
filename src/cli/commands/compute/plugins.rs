//! The driver plug-ins that `raptor compute ls` lists.

use std::path::PathBuf;

use futures_util::future::join_all;
use raptor_machines::compute::plugin::PluginDriver;
use raptor_machines::compute::plugin::find::{self, FoundPlugin};
use raptor_machines::compute::plugin::settings::PluginSettings;
use raptor_machines::config::Home;
use serde::Serialize;

use crate::cli::error::with_causes;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::Table;

/// Time limit for a plug-in to describe itself.
const DESCRIBE_TIMEOUT_MS: u64 = 10_000;

/// An installed plug-in, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub(super) struct PluginStatus {
    /// `NAME` of `raptor-driver-NAME`.
    name: String,
    /// Its own version; empty if it does not work.
    version: String,
    path: PathBuf,
    /// None if the program cannot be read.
    sha256: Option<String>,
    /// Its own description; empty if it does not work.
    description: String,
    /// Why it does not work.
    problem: Option<String>,
}

/// Asks all installed plug-ins what they are.
pub(super) async fn installed(globals: &GlobalOptions) -> Vec<PluginStatus> {
    let folders = find::folders(None, &Home::new(&globals.home).drivers_folder());
    join_all(find::all(&folders).into_iter().map(describe)).await
}

async fn describe(found: FoundPlugin) -> PluginStatus {
    let settings = PluginSettings { timeout_ms: DESCRIBE_TIMEOUT_MS, ..PluginSettings::default() };
    let plugin = PluginDriver::at(&found.name, settings, &found.path);
    let (version, description, problem) = match plugin.describe().await {
        Ok(it) => (it.version.clone(), it.description.clone(), None),
        Err(error) => (String::new(), String::new(), Some(with_causes(&error))),
    };
    let sha256 = find::digest(&found.path).ok();
    PluginStatus { name: found.name, version, path: found.path, sha256, description, problem }
}

/// The table for people.
pub(super) fn render(plugins: Vec<PluginStatus>) -> String {
    let mut table = Table::new(["PLUG-IN", "VERSION", "PATH", "DESCRIPTION"]);
    for it in plugins {
        let description = match it.problem {
            Some(problem) => format!("does not work: {problem}"),
            None => it.description,
        };
        table.push([it.name, it.version, it.path.display().to_string(), description]);
    }
    table.render()
}
