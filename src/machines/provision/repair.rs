//! Brings back the agent of a member when no other member is reachable.
//!
//! Provisioning needs a running cluster. This restores only what the agent needs to start: its
//! binary and its service. The member's key and data stay as they are.

use std::fs::File;

use anyhow::{Context as _, Result, bail};
use raptor_model::RELEASE_VERSION;
use raptor_sys::files::{OWN_BINARY, sha256};

use crate::binary::{normalise_architecture, own_architecture};
use crate::provision::ProvisionCause;
use crate::provision::install::{LINK_COMMAND_SCRIPT, activate_release_script, release_name};
use crate::provision::probe::{self, HostFacts};
use crate::provision::script::{self, ScriptBuilder};
use crate::provision::service::service;
use crate::ssh::shell::quote;
use crate::ssh::{CommandOutput, FileContent, Host, InstallPaths, Script, Upload};

/// The result of [`repair_agent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepairOutcome {
    /// The service was started. The agent may not respond yet.
    Started,
    /// The host has no state of an agent, so nothing was changed.
    NotInstalled,
}

/// Installs the agent's service again and starts it. The binary is replaced only if it does not
/// run.
///
/// # Errors
/// Fails if the host is unreachable, if a step fails there, or if it needs a binary for another
/// architecture.
pub async fn repair_agent(host: &dyn Host, sudo: bool) -> Result<RepairOutcome> {
    let layout = InstallPaths::default();
    let output = run(host, sudo, probe::probe_script(&layout)).await?;
    let facts = probe::parse(&output.stdout)?;
    if !facts.has_agent_directory {
        return Ok(RepairOutcome::NotInstalled);
    }

    let mut builder = ScriptBuilder::new(&layout);
    // A shell runs an empty file successfully, so the exit status alone proves nothing.
    let check = format!(
        "version=$({} version </dev/null) && [ -n \"$version\" ]",
        quote(&layout.active_binary())
    );
    if run(host, sudo, check).await?.status == 0 {
        builder.add(LINK_COMMAND_SCRIPT);
    } else {
        let release = upload_binary(host, sudo, &facts, &layout).await?;
        builder.add(&activate_release_script(&release));
    }

    let service = service(facts.init, &layout);
    builder.add("title 'starting the agent'");
    // The provisioning that follows checks whether the host has cron.
    for file in service.files.iter().filter(|file| !file.path.contains("/cron.d/")) {
        builder.add_write_file(&file.path, file.mode, &file.text);
    }
    builder.add(&service.start);

    let output = run(host, sudo, builder.finish()).await?;
    let report = script::parse(&output.stdout);
    if report.busy {
        return Err(ProvisionCause::Busy.into());
    }
    if !report.ended {
        bail!("the repair failed: {} {}", report.last_lines.join("; "), output.stderr_summary());
    }
    Ok(RepairOutcome::Started)
}

async fn run(host: &dyn Host, sudo: bool, text: String) -> Result<CommandOutput> {
    let mut script = Script::new("repairing the agent", text);
    script.sudo = sudo;
    Ok(host.script(script).await?)
}

/// Uploads the running binary, and returns the name of its release.
async fn upload_binary(
    host: &dyn Host,
    sudo: bool,
    facts: &HostFacts,
    layout: &InstallPaths,
) -> Result<String> {
    let needed = normalise_architecture(&facts.architecture);
    if own_architecture().as_deref() != Some(needed) {
        bail!(
            "its binary is damaged; copy raptor for Linux on {} to {} there, and try again",
            needed.escape_default(),
            layout.active_binary()
        );
    }

    let digest = File::open(OWN_BINARY).and_then(sha256).context("read raptor's own binary")?;
    let release = release_name(RELEASE_VERSION, &digest);
    let upload = Upload {
        source: FileContent::File(OWN_BINARY.into()),
        destination: layout.release_binary(&release),
        mode: 0o755,
        sha256: Some(digest),
        sudo,
        observer: None,
        permission: None,
    };
    host.upload(upload).await?;
    Ok(release)
}
