//! Adds the names of newly deployed services to the `/etc/hosts` of running containers. Docker
//! rewrites that file at each start, but only with the names that were known when the container was
//! created.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raptor_api::error::format_error_chain;
use raptor_model::TaskId;
use raptor_runtime::TaskRuntime;
use raptor_sys::files::{self, FileError};
use raptor_sys::task::spawn_blocking;
use serde::{Deserialize, Serialize};

use crate::process::file_job::FileJob;

/// The entries of a hosts file: the address of each name.
pub(crate) type Hosts = BTreeMap<String, IpAddr>;

/// The maximum size of a hosts file that is read, in bytes. The limit is needed because the
/// container can write it.
const FILE_SIZE_MAX: u64 = 1024 * 1024;

/// Adds `hosts` to the hosts file of a task's container. Logs a warning if that fails.
pub(super) async fn add_hosts_entries(docker: Arc<dyn TaskRuntime>, task: TaskId, hosts: Hosts) {
    let updating = async {
        let found = docker.hosts_file(&task).await.map_err(|error| format_error_chain(&error))?;
        let Some(path) = found else { return Ok(()) };
        // Usually nothing is missing, and reading needs no process outside the sandbox.
        let file = path.clone();
        let wanted = hosts.clone();
        let is_complete =
            spawn_blocking(move || matches!(updated_content(&file, &wanted), Ok(None)));
        if is_complete.await.unwrap_or(false) {
            return Ok(());
        }
        SetHosts { path, hosts }.run().await.map_err(|error| format_error_chain(&error))
    };
    if let Err(error) = updating.await {
        tracing::warn!(%task, %error, "cannot add the names of newer services to a container");
    }
}

/// Adds `hosts` to the file at `path`. Writes in place, because the file is mounted into the
/// container.
fn write(path: &Path, hosts: &Hosts) -> Result<(), FileError> {
    let Some(text) = updated_content(path, hosts)? else { return Ok(()) };
    let written = OpenOptions::new().write(true).open(path).and_then(|file| {
        file.write_all_at(text.as_bytes(), 0)?;
        file.set_len(text.len() as u64)
    });
    written.map_err(FileError::new("write", path))
}

fn updated_content(path: &Path, hosts: &Hosts) -> Result<Option<String>, FileError> {
    let text = files::read_bounded(path, FILE_SIZE_MAX)?;
    Ok(with_hosts(&String::from_utf8_lossy(&text), hosts))
}

/// Returns the hosts file `text` with `hosts` added or updated, or `None` if nothing changes.
///
/// Only the first line for each name is replaced, because the lines from `--add-host` precede the
/// container's own.
fn with_hosts(text: &str, hosts: &Hosts) -> Option<String> {
    let mut missing = hosts.clone();
    let mut lines: Vec<String> = Vec::new();
    for line in text.lines() {
        let name = line.split_once('\t').map_or("", |(_, name)| name);
        match missing.remove(name) {
            Some(address) => lines.push(format!("{address}\t{name}")),
            None => lines.push(line.to_owned()),
        }
    }
    lines.extend(missing.iter().map(|(name, address)| format!("{address}\t{name}")));

    let updated = lines.join("\n") + "\n";
    if updated == text { None } else { Some(updated) }
}

/// A file job that writes names into a container's hosts file.
#[derive(Serialize, Deserialize)]
pub(crate) struct SetHosts {
    path: PathBuf,
    hosts: Hosts,
}

impl FileJob for SetHosts {
    const NAME: &'static str = "set-hosts";
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(write(&self.path, &self.hosts)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_added_or_moved_and_the_rest_stays() {
        let text = "127.0.0.1\tlocalhost\n172.18.128.2\tdb\n172.18.0.2\tf00d\n";
        let hosts = |list: &[(&str, u8)]| -> Hosts {
            list.iter()
                .map(|(name, last)| ((*name).to_owned(), [172, 18, 128, *last].into()))
                .collect()
        };
        assert_eq!(with_hosts(text, &hosts(&[("db", 2)])), None);
        assert_eq!(
            with_hosts(text, &hosts(&[("db", 4), ("wiki", 3)])).unwrap(),
            "127.0.0.1\tlocalhost\n172.18.128.4\tdb\n172.18.0.2\tf00d\n172.18.128.3\twiki\n"
        );
    }
}
