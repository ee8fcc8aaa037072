//! A command's side of a [`RemovalOrder`](raptor_model::removal_order::RemovalOrder): it records
//! the order, renews it, watches the members carry it out, and withdraws it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::time::Duration;

use anyhow::{Result, anyhow};
use raptor_api::fleet::{ChangeRemovalOrder, GetRemovalProgress, OrderChange};
use raptor_api::request::Request;
use raptor_api::{AGENT_OUTAGE_MAX, ApiClient, ClientError};
use raptor_model::removal_order::{ORDER_LIFETIME, OrderId, OrderedRemoval, RemovalProgress};
use raptor_planner::machines::fleet::orders::RemovalKey;
use raptor_sys::retry::{Backoff, Retryable as _};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::executor::{MachineExecutor, WithHint as _};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(ORDER_LIFETIME.as_secs() / 4);

/// The delays between two requests for the progress of a removal.
const POLL_DELAY: Backoff =
    Backoff { first: Duration::from_millis(1), max: Duration::from_millis(100) };

/// How long the members may take to evict, and to destroy a machine. Clouds need up to ten minutes.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(90);
const DESTRUCTION_TIMEOUT: Duration = Duration::from_secs(660);

/// The error for a removal that the members may still finish, with the reason why it cannot be
/// watched.
#[derive(Debug, thiserror::Error)]
#[error("{0}; the members may still remove it")]
pub(super) struct RemovalUnconfirmed(String);

/// The error for a member that the cluster has not evicted, with the reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct MemberKept(pub(super) String);

/// What the members have left of a machine.
pub(super) enum Remainder {
    Nothing,
    /// The member is evicted, but the machine still exists. `failure` is the error of a member that
    /// has tried to destroy it.
    Machine {
        failure: Option<String>,
    },
}

/// An order that a member has recorded for this command.
#[derive(Clone)]
pub(super) struct PlacedOrder {
    id: OrderId,
    client: ApiClient,
}

impl PlacedOrder {
    /// Records an order. Returns `None` if the member behind `client` cannot carry one out, because
    /// that must not keep the operator from destroying machines.
    pub(super) async fn place(
        client: &ApiClient,
        id: OrderId,
        removals: BTreeMap<usize, OrderedRemoval>,
    ) -> Option<Self> {
        let change = OrderChange::Record(removals);
        if let Err(error) = client.call(&ChangeRemovalOrder { order: id, change }).await {
            tracing::info!(%error, "no member takes the order, so the command removes the machines");
            return None;
        }
        Some(Self { id, client: client.clone() })
    }

    pub(super) async fn keep_renewing(&self) -> Infallible {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            self.change_or_let_expire(OrderChange::Renew).await;
        }
    }

    /// Deletes the order, so that the members which have not been evicted are used again.
    pub(super) async fn withdraw(self) {
        self.change_or_let_expire(OrderChange::Withdraw).await;
    }

    async fn change_or_let_expire(&self, change: OrderChange) {
        if let Err(error) = self.client.call(&ChangeRemovalOrder { order: self.id, change }).await {
            tracing::info!(%error, "cannot change the order to remove machines");
        }
    }

    /// Returns the client of the member that has recorded the order.
    pub(super) fn client(&self) -> &ApiClient {
        &self.client
    }

    /// Lets the members begin the removal at `position`, and waits until they have done what they
    /// can. `on_evicted` is called once when only the machine is left. With `may_be_gone`, the loss
    /// of the connected member leaves the machine to the command, even before the eviction.
    /// Returns `None` if the order has expired while the command was suspended.
    ///
    /// Ctrl-C does not end the wait, because the members would go on, and an evicted member cannot
    /// return.
    ///
    /// # Errors
    ///
    /// Fails with [`MemberKept`] if the eviction is refused, and with [`RemovalUnconfirmed`] if the
    /// connected member is lost.
    pub(super) async fn release_and_watch(
        &self,
        executor: &MachineExecutor,
        position: usize,
        may_be_gone: bool,
        on_evicted: impl FnOnce(),
    ) -> Result<Option<Remainder>> {
        const LEFT_TO_COMMAND: Option<Remainder> = Some(Remainder::Machine { failure: None });

        let release = ChangeRemovalOrder { order: self.id, change: OrderChange::Release(position) };
        match self.call(executor, &release, may_be_gone).await {
            Ok(()) => {}
            Err(error) if error.is_agent_gone() && may_be_gone => return Ok(LEFT_TO_COMMAND),
            Err(error) => return Err(unconfirmed_error(&error)),
        }

        let request = GetRemovalProgress(RemovalKey { order: self.id, position });
        let mut on_evicted = Some(on_evicted);
        let started = Instant::now();
        for delay in POLL_DELAY.delays() {
            let may_be_gone = may_be_gone || on_evicted.is_none();
            let progress = match self.call(executor, &request, may_be_gone).await {
                Ok(progress) => progress,
                Err(error) if error.is_agent_gone() && may_be_gone => return Ok(LEFT_TO_COMMAND),
                Err(error) => return Err(unconfirmed_error(&error)),
            };
            match progress {
                RemovalProgress::Done => return Ok(Some(Remainder::Nothing)),
                RemovalProgress::LeftToCommand { failure } => {
                    return Ok(Some(Remainder::Machine { failure }));
                }
                RemovalProgress::Refused { reason } => return Err(MemberKept(reason).into()),
                RemovalProgress::Expired => return Ok(None),
                RemovalProgress::Evicting if started.elapsed() > EVICTION_TIMEOUT => {
                    return Err(unconfirmed_error(&"the eviction has not finished in time"));
                }
                RemovalProgress::Destroying if started.elapsed() > DESTRUCTION_TIMEOUT => break,
                RemovalProgress::Evicting => {}
                RemovalProgress::Destroying => {
                    if let Some(report) = on_evicted.take() {
                        report();
                    }
                }
            }
            sleep(delay).await;
        }
        let failure = Some("the members have not destroyed it in time".to_owned());
        Ok(Some(Remainder::Machine { failure }))
    }

    /// Sends `request`, and repeats it while the agent may be restarting. It is not repeated after
    /// Ctrl-C, or if the command can do without an agent that is gone (`may_be_gone`).
    async fn call<R: Request<Response: DeserializeOwned>>(
        &self,
        executor: &MachineExecutor,
        request: &R,
        may_be_gone: bool,
    ) -> Result<R::Response, ClientError> {
        let is_repeated = |error: &ClientError| {
            error.is_temporary()
                && !(may_be_gone && error.is_agent_gone())
                && !executor.is_interrupted()
        };
        // The time counts from the first failure, because the command may have been suspended.
        let send = || self.client.call(request);
        match send().await {
            Err(error) if is_repeated(&error) => {
                send.retry(POLL_DELAY.delays_within(AGENT_OUTAGE_MAX)).when(is_repeated).await
            }
            result => result,
        }
    }
}

fn unconfirmed_error(cause: &dyn Display) -> anyhow::Error {
    anyhow!(RemovalUnconfirmed(cause.to_string())).context("watch its removal").with_hint(
        "run `raptor members` in a minute, and run the command again if the machine is still there",
    )
}
