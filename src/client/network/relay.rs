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

/// The delay before the first attempt to reconnect. The delay doubles up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);

const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// How long a link must last for the retry delay to return to its minimum.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Links the member at `ssh` to another member, and connects again whenever the connection breaks.
///
/// # Errors
///
/// Fails only if the first attempt fails.
pub async fn keep_linked(session: &Session, ssh: SshEndpoint) -> Result<Infallible, CommandError> {
    let mut delay = MIN_RETRY_DELAY;
    let mut was_linked = false;
    loop {
        let started = Instant::now();
        let mut is_linked = false;
        let outcome = link(session, &ssh, |near, far| {
            is_linked = true;
            session
                .note(&format!("{near} and {far} are linked through SSH until you press Ctrl-C"));
        });
        let reason = match outcome.await {
            Ok(()) => "the connection was closed".to_owned(),
            Err(error) if !was_linked && !is_linked => return Err(error),
            Err(error) => error.render(false).trim_end().to_owned(),
        };

        was_linked |= is_linked;
        if started.elapsed() >= STABLE_AFTER {
            delay = MIN_RETRY_DELAY;
        }
        let seconds = delay.as_secs();
        session.note(&format!("{}: {reason}; trying again in {seconds} s", ssh.destination));
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(MAX_RETRY_DELAY);
    }
}

/// Relays packets between the member at `ssh` and another member until the connection closes. Calls
/// `on_linked` with the names of both members once the relay is open.
async fn link(
    session: &Session,
    ssh: &SshEndpoint,
    on_linked: impl FnOnce(&Name, &Name),
) -> Result<(), CommandError> {
    let endpoint = Endpoint::Ssh(ssh.clone());
    let far =
        agent::open_without_cluster_check(session, &endpoint, None).await.map_err(|cause| {
            let error = CommandError::remote(format!("{endpoint}: {cause}"));
            match cause.hint {
                Some(hint) => error.with_hint(hint),
                None => error,
            }
        })?;

    let far_status = &far.status;
    let itself = BTreeSet::from([far_status.node]);
    let near = agent::open_excluding(session, &far_status.cluster, &itself).await;
    let near = near.filter(|near| near.status.cluster_id == far_status.cluster_id);
    let near = near.ok_or_else(|| {
        let error = format!("no other member of the cluster {} is reachable", far_status.cluster);
        CommandError::user(error).with_hint("run `raptor join` to add this machine to a cluster")
    })?;

    let (mut near_stream, mut far_stream) = tokio::try_join!(
        async { near.client.upgrade(&OpenRelay { node: far_status.node }).await },
        async { far.client.upgrade(&OpenRelay { node: near.status.node }).await }
    )?;
    on_linked(&near.status.name, &far_status.name);
    tokio::io::copy_bidirectional(&mut near_stream, &mut far_stream).await?;
    Ok(())
}
