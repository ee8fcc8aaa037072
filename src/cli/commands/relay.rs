//! `raptor net relay`

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use raptor_api::request::OpenRelay;
use raptor_model::{JumpHosts, Name, SshDestination};
use serde::Serialize;

use crate::cli::connect::{Endpoint, SshEndpoint, agent};
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text};

/// Pause before the first new attempt; it doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// After a link has lasted this long, the pause starts at the minimum again.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Connect a member through SSH if UDP is blocked there
///
/// raptor carries the packets of the mesh inside an SSH connection, to any port where sshd listens. The
/// other end is the member on this machine, or any other member that this machine can reach. raptor
/// connects again when the connection breaks, and runs until Ctrl-C.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net relay root@web.example.org:443
  raptor net relay --via jump.example.org admin@10.0.0.7")]
pub struct RelayArguments {
    /// Member to connect to: [USER@]HOST[:PORT]
    pub host: SshDestination,

    /// Private SSH key to use
    #[arg(short, long, value_name = "KEY")]
    pub identity_file: Option<PathBuf>,

    /// Jump host, or several: HOST,HOST
    #[arg(long, value_name = "HOST")]
    pub via: Option<JumpHosts>,
}

#[derive(Debug, Serialize)]
struct RelayPlan {
    relay: String,
}

impl Report for RelayPlan {
    fn text(&self, text: &mut Text) {
        text.line(format!("link this machine to {} through SSH", self.relay));
    }
}

#[allow(clippy::unnecessary_wraps)] // All commands have this signature.
pub fn run(globals: &GlobalOptions, arguments: RelayArguments) -> CommandResult<'_> {
    let RelayArguments { host, identity_file, via } = arguments;
    let plan = RelayPlan { relay: host.to_string() };
    Ok(Outcome::change(
        plan,
        keep_linked(globals, SshEndpoint { destination: host, via, identity_file }),
    ))
}

/// Fails only if the first attempt fails.
async fn keep_linked(globals: &GlobalOptions, ssh: SshEndpoint) -> CommandResult<'_> {
    let mut pause = PAUSE_MIN;
    let mut was_linked = false;
    loop {
        let started = Instant::now();
        let mut is_linked = false;
        let outcome = link(globals, &ssh, |near, far| {
            is_linked = true;
            globals
                .note(&format!("{near} and {far} are linked through SSH until you press Ctrl-C"));
        });
        let why = match outcome.await {
            Ok(()) => "the connection ended".to_owned(),
            Err(error) if !was_linked && !is_linked => return Err(error),
            Err(error) => error.render(false).trim_end().to_owned(),
        };
        was_linked |= is_linked;
        if started.elapsed() >= STABLE_AFTER {
            pause = PAUSE_MIN;
        }
        let seconds = pause.as_secs();
        globals.note(&format!("{}: {why}; trying again in {seconds} s", ssh.destination));
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

async fn link(
    globals: &GlobalOptions,
    ssh: &SshEndpoint,
    linked: impl FnOnce(&Name, &Name),
) -> Result<(), CliError> {
    let endpoint = Endpoint::Ssh(ssh.clone());
    let far = agent::reach(globals, &endpoint, None).await.map_err(|unreached| {
        let error = CliError::remote(format!("{endpoint}: {unreached}"));
        unreached.hint.into_iter().fold(error, CliError::with_hint)
    })?;
    let far_status = &far.status;
    let itself = BTreeSet::from([far_status.node]);
    let near = agent::open_excluding(globals, &far_status.cluster, &itself).await;
    let near = near.filter(|near| near.status.cluster_id == far_status.cluster_id);
    let near = near.ok_or_else(|| {
        let error = format!("no other member of the cluster {} answers", far_status.cluster);
        CliError::user(error).with_hint("`raptor join` adds this machine to a cluster")
    })?;
    let (mut one, mut other) = tokio::try_join!(
        async { near.client.upgrade(&OpenRelay { node: far_status.node }).await },
        async { far.client.upgrade(&OpenRelay { node: near.status.node }).await }
    )?;
    linked(&near.status.name, &far_status.name);
    tokio::io::copy_bidirectional(&mut one, &mut other).await?;
    Ok(())
}
