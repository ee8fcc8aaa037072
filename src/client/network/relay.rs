//! Carries the packets of the mesh inside an SSH connection.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use raptor_api::request::OpenRelay;
use raptor_model::Name;

use crate::connect::agent;
use crate::connect::endpoint::{Endpoint, SshEndpoint};
use crate::error::CommandError;
use crate::session::Session;

/// Pause before the first new attempt; it doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(1);

const PAUSE_MAX: Duration = Duration::from_secs(60);

/// After a link has lasted this long, the pause starts at the minimum again.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Links the member at `ssh` to another member, and connects again whenever the connection breaks.
///
/// # Errors
///
/// Fails only if the first attempt fails.
pub async fn keep_linked(session: &Session, ssh: SshEndpoint) -> Result<Infallible, CommandError> {
    let mut pause = PAUSE_MIN;
    let mut was_linked = false;
    loop {
        let started = Instant::now();
        let mut is_linked = false;
        let outcome = link(session, &ssh, |near, far| {
            is_linked = true;
            session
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
        session.note(&format!("{}: {why}; trying again in {seconds} s", ssh.destination));
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

async fn link(
    session: &Session,
    ssh: &SshEndpoint,
    linked: impl FnOnce(&Name, &Name),
) -> Result<(), CommandError> {
    let endpoint = Endpoint::Ssh(ssh.clone());
    let far = agent::reach(session, &endpoint, None).await.map_err(|unreached| {
        let error = CommandError::remote(format!("{endpoint}: {unreached}"));
        unreached.hint.into_iter().fold(error, CommandError::with_hint)
    })?;
    let far_status = &far.status;
    let itself = BTreeSet::from([far_status.node]);
    let near = agent::open_excluding(session, &far_status.cluster, &itself).await;
    let near = near.filter(|near| near.status.cluster_id == far_status.cluster_id);
    let near = near.ok_or_else(|| {
        let error = format!("no other member of the cluster {} answers", far_status.cluster);
        CommandError::user(error).with_hint("`raptor join` adds this machine to a cluster")
    })?;
    let (mut one, mut other) = tokio::try_join!(
        async { near.client.upgrade(&OpenRelay { node: far_status.node }).await },
        async { far.client.upgrade(&OpenRelay { node: near.status.node }).await }
    )?;
    linked(&near.status.name, &far_status.name);
    tokio::io::copy_bidirectional(&mut one, &mut other).await?;
    Ok(())
}
