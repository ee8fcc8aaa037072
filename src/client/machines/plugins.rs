//! Lists the installed driver plug-ins.

use std::path::PathBuf;

use futures_util::future::join_all;
use raptor_machines::compute::plugin::process::{self, FoundPlugin};
use raptor_machines::compute::plugin::{PluginDriver, PluginSettings};
use raptor_machines::config::Home;
use serde::Serialize;

use crate::error::format_distinct_causes;
use crate::session::Session;

const DESCRIBE_TIMEOUT_MS: u64 = 10_000;

/// An installed plug-in, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub struct PluginStatus {
    /// The name of the plug-in, from its file name.
    pub name: String,
    /// The version that the plug-in reports. Empty if the plug-in does not work.
    pub version: String,
    /// The path of the plug-in's executable.
    pub path: PathBuf,
    /// The SHA-256 hash of the executable. `None` if the file cannot be read.
    pub sha256: Option<String>,
    /// The description that the plug-in reports. Empty if the plug-in does not work.
    pub description: String,
    /// The reason why the plug-in does not work. `None` if it works.
    pub problem: Option<String>,
}

/// Runs each installed plug-in to get its description.
pub async fn installed_plugins(session: &Session) -> Vec<PluginStatus> {
    let directories =
        process::plugin_directories(None, &Home::new(&session.home).drivers_directory());
    join_all(process::find_all(&directories).into_iter().map(describe_plugin)).await
}

async fn describe_plugin(found: FoundPlugin) -> PluginStatus {
    let settings = PluginSettings { timeout_ms: DESCRIBE_TIMEOUT_MS, ..PluginSettings::default() };
    let plugin = PluginDriver::from_executable(&found.name, settings, &found.path);
    let (version, description, problem) = match plugin.describe().await {
        Ok(about) => (about.version.clone(), about.description.clone(), None),
        Err(error) => (String::new(), String::new(), Some(format_distinct_causes(&error))),
    };
    let sha256 = process::digest(&found.path).ok();
    PluginStatus { name: found.name, version, path: found.path, sha256, description, problem }
}
