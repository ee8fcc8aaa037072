//! The commands that raptor runs on a spare host, and their output.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use raptor_model::data_marker::DataMarker;
use raptor_model::shell::quote;
use raptor_model::{ClusterId, Name, RequestId};

use crate::compute::docker::CLUSTER_LABEL;
use crate::compute::pool::PoolError;
use crate::compute::pool::keyring::COMMENT_PREFIX;
use crate::config::Home;
use crate::executor::destroy::uninstall::{UNINSTALL_TIMEOUT, belongs_to_another_cluster};
use crate::provision::install::uninstall_script;
use crate::ssh::shell::quote_all;
use crate::ssh::{Host, HostError, InstallPaths, OpenSshHost, Script, SshTarget};

/// The timeout for a script on a spare host. Claiming may wait twice for a hanging Docker engine,
/// for 20 s each.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);

/// The record on a spare host that says which machine of which cluster the host currently is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The cluster that uses the host.
    pub cluster: ClusterId,
    /// The machine request for which the host was claimed.
    pub request_id: RequestId,
    /// The name that the host has as a machine of the cluster.
    pub name: Name,
}

impl fmt::Display for Claim {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {} {}", self.cluster, self.request_id, self.name)
    }
}

impl Claim {
    fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        Some(Self {
            cluster: words.next()?.parse().ok()?,
            request_id: words.next()?.parse().ok()?,
            name: words.next()?.parse().ok()?,
        })
    }
}

/// What an inspection has found of raptor on a spare host: a cluster's claim, an installation, or
/// leftover data.
#[derive(Debug, Default)]
pub struct Inspection {
    /// The claim on the host, or `None` if no cluster has claimed it.
    pub claim: Option<Claim>,
    /// The marker files that say which data the member on the host holds, if a cluster has claimed
    /// the host.
    pub notes: Vec<DataMarker>,
    /// Whether raptor is installed although the host has no claim.
    pub is_installed: bool,
    /// The names of the volumes on an unclaimed host, except those that an operator has accepted.
    pub leftover_volumes: Vec<String>,
}

impl Inspection {
    /// Parses the report that `host.sh` prints. Returns `None` if it is incomplete, or has a
    /// malformed claim.
    fn parse(output: &str) -> Option<Self> {
        let mut inspection = Self::default();
        for line in output.lines() {
            match line.split_once(' ').unwrap_or((line, "")) {
                ("@claim", claim) => inspection.claim = Some(Claim::parse(claim)?),
                ("@note", name) => inspection.notes.push(DataMarker::from_file_name(name)),
                ("@installed", _) => inspection.is_installed = true,
                ("@volume", name) => inspection.leftover_volumes.push(name.to_owned()),
                ("@end", _) => return Some(inspection),
                _ => {}
            }
        }
        None
    }
}

/// Returns whether any user account on `host` accepts the key of a pool. This recognises a spare
/// host under any of its addresses.
///
/// # Errors
/// Fails if the login cannot run commands as root.
pub async fn has_pool_key(host: &dyn Host, sudo: bool) -> Result<bool, HostError> {
    let text = format!(
        "for home in $(cut -d: -f6 /etc/passwd) /home/*; do\n\
         keys=$home/.ssh/authorized_keys\n\
         if [ -f \"$keys\" ] && grep -q '^[^#]* {COMMENT_PREFIX}' \"$keys\"; then exit 0; fi\n\
         done\n\
         exit 1"
    );
    let output =
        host.script(Script { sudo, ..Script::new("looking for a pool's key", text) }).await?;
    Ok(output.status == 0)
}

/// An SSH session on a spare host, opened by a member or by the operator who adds the host.
pub struct SpareSession {
    host: OpenSshHost,
    needs_sudo: bool,
}

impl SpareSession {
    /// Logs in to the spare host at `target`.
    ///
    /// # Errors
    /// Fails if the host is unreachable, has another host key, or rejects the login.
    pub async fn open(target: SshTarget) -> Result<Self, PoolError> {
        let needs_sudo = !target.destination.is_root();
        Ok(Self { host: OpenSshHost::connect(target).await?, needs_sudo })
    }

    /// Returns the host keys that this host has accepted for the spare host, each as `TYPE BASE64`.
    pub async fn host_keys(&self) -> Vec<String> {
        self.host.host_keys().await
    }

    /// Adds `key` to the login's `authorized_keys`, and removes the `obsolete` keys.
    ///
    /// # Errors
    /// Fails if the file cannot be replaced. It is then unchanged.
    pub async fn update_authorized_keys(
        &self,
        key: Option<&str>,
        obsolete: &[String],
    ) -> Result<(), PoolError> {
        let text = format!(
            "key={}\nobsolete={}\n{}",
            quote(key.unwrap_or_default()),
            quote(&obsolete.join("\n")),
            include_str!("keys.sh")
        );
        self.run(Script::new("updating authorized_keys", text)).await.map(drop)
    }

    /// Reads which cluster has claimed the spare host, the marker files that describe its data, and
    /// its leftover volumes.
    ///
    /// # Errors
    /// Fails if the login cannot become root.
    pub async fn inspect(&self) -> Result<Inspection, PoolError> {
        self.call("inspecting it", "", SCRIPT_TIMEOUT).await
    }

    /// Records on the host that it may be used although it has `volumes`.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub async fn accept_volumes(&self, volumes: &[String]) -> Result<(), PoolError> {
        let command = format!("accept {}", quote_all(volumes));
        self.call("accepting its volumes", &command, SCRIPT_TIMEOUT).await.map(drop)
    }

    /// Reserves the host for the machine in `claim`, if the host is free. The result contains the
    /// claim that the host has afterwards, which differs from `claim` if the host was already
    /// taken.
    pub(super) async fn claim(&self, claim: &Claim) -> Result<Inspection, PoolError> {
        let command = format!("claim {}", quote(&claim.to_string()));
        self.call("claiming it", &command, SCRIPT_TIMEOUT).await
    }

    /// Uninstalls raptor and removes `claim`, if the host still has that claim. Volumes and
    /// snapshots are kept.
    pub(super) async fn release(&self, claim: &Claim) -> Result<(), PoolError> {
        // The host's owner may have added it to another cluster meanwhile.
        let uninstall =
            if belongs_to_another_cluster(&self.host, claim.cluster, self.needs_sudo).await {
                String::new()
            } else {
                uninstall_script(&InstallPaths::default(), &BTreeSet::new())
            };
        let guests = format!("label={CLUSTER_LABEL}={}", claim.cluster);
        let command = format!("release {}", quote_all(&[claim.to_string(), guests, uninstall]));
        self.call("releasing it", &command, UNINSTALL_TIMEOUT).await.map(drop)
    }

    /// Removes the host's record of which volumes an operator has accepted.
    pub(super) async fn forget_accepted_volumes(&self) -> Result<Inspection, PoolError> {
        self.call("removing it from the pool", "forget", SCRIPT_TIMEOUT).await
    }

    /// Runs a `command` of `host.sh`, and inspects the host afterwards.
    async fn call(
        &self,
        step: &str,
        command: &str,
        timeout: Duration,
    ) -> Result<Inspection, PoolError> {
        let home = Home::new(InstallPaths::default().home());
        let text = format!(
            "home={}\nmachine_file={}\nnotes={}\n{}\n{command}\nreport\n",
            home.root().display(),
            home.machine_file().display(),
            home.data_markers_directory().display(),
            include_str!("host.sh")
        );

        let output =
            self.run(Script { sudo: self.needs_sudo, timeout, ..Script::new(step, text) }).await?;
        Inspection::parse(&output).ok_or_else(|| PoolError::Script {
            step: step.to_owned(),
            detail: "its output cannot be read".to_owned(),
        })
    }

    /// Runs `script` on the host and returns its standard output. Fails if it exits with a status
    /// other than 0.
    async fn run(&self, script: Script) -> Result<String, PoolError> {
        let step = script.name.clone();
        let output = self.host.script(script).await?;
        if output.status != 0 {
            return Err(PoolError::Script { step, detail: output.stderr_summary() });
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
