//! A command's side of a [`RemovalOrder`](raptor_model::removal_order::RemovalOrder): it records
//! the order, renews it, watches the members carry it out, and withdraws it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::ApiClient;
use raptor_api::fleet::{ChangeRemovalOrder, GetRemovalProgress, OrderChange};
use raptor_model::removal_order::{ORDER_LIFETIME, OrderId, OrderedRemoval, RemovalProgress};
use raptor_planner::machines::fleet::orders::RemovalKey;
use raptor_sys::retry::Backoff;
use tokio::time::{Instant, sleep};

use crate::executor::batch::job::INTERRUPTED;
use crate::executor::{Interrupted, MachineExecutor, WithHint as _};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(ORDER_LIFETIME.as_secs() / 4);

/// The delays between two requests for the progress of a removal.
const POLL_DELAY: Backoff =
    Backoff { first: Duration::from_millis(1), max: Duration::from_millis(100) };

/// How long the members may take to evict, and to destroy a machine. Clouds need up to ten minutes.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(90);
const DESTRUCTION_TIMEOUT: Duration = Duration::from_secs(660);

/// The error for a member that the cluster has not evicted, with the reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct MemberKept(pub(super) String);

/// What the members have left of a machine after its member was evicted.
pub(super) enum Remainder {
    Nothing,
    /// The machine still exists. `failure` is the error of a member that has tried to destroy it.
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

    /// Lets the members begin the removal at `position`, and waits until they have done what they
    /// can. `on_evicted` is called once when only the machine is left. With `may_be_gone`, the loss
    /// of the connected member leaves the machine to the command, even before the eviction.
    ///
    /// # Errors
    ///
    /// Fails with [`MemberKept`] if the eviction is refused, and with [`Interrupted`] on Ctrl-C.
    pub(super) async fn release_and_watch(
        &self,
        executor: &MachineExecutor,
        position: usize,
        may_be_gone: bool,
        on_evicted: impl FnOnce(),
    ) -> Result<Remainder> {
        const HINT: &str = "run the command again, so that another member finishes the removal; \
                            that member may need its sudo password";
        let failed = |error: anyhow::Error, step| error.context(step).with_hint(HINT);

        let release = ChangeRemovalOrder { order: self.id, change: OrderChange::Release(position) };
        match self.client.call(&release).await {
            Ok(()) => {}
            Err(error) if error.is_agent_gone() && may_be_gone => {
                return Ok(Remainder::Machine { failure: None });
            }
            Err(error) => return Err(failed(error.into(), "evict it")),
        }

        let request = GetRemovalProgress(RemovalKey { order: self.id, position });
        let mut on_evicted = Some(on_evicted);
        let started = Instant::now();
        for delay in POLL_DELAY.delays() {
            let step = if on_evicted.is_some() { "evict it" } else { "destroy it" };
            let progress = match self.client.call(&request).await {
                Ok(progress) => progress,
                Err(error) if error.is_agent_gone() && (may_be_gone || on_evicted.is_none()) => {
                    RemovalProgress::LeftToCommand { failure: None }
                }
                Err(error) => return Err(failed(error.into(), step)),
            };
            match progress {
                RemovalProgress::Done => return Ok(Remainder::Nothing),
                RemovalProgress::LeftToCommand { failure } => {
                    return Ok(Remainder::Machine { failure });
                }
                RemovalProgress::Refused { reason } => return Err(MemberKept(reason).into()),
                RemovalProgress::Expired => {
                    let error =
                        anyhow!("the command was paused for so long that its order expired");
                    return Err(error.context(step).with_hint("run the command again"));
                }
                RemovalProgress::Evicting if started.elapsed() > EVICTION_TIMEOUT => {
                    return Err(failed(anyhow!("the connected member makes no progress"), step));
                }
                RemovalProgress::Destroying if started.elapsed() > DESTRUCTION_TIMEOUT => break,
                RemovalProgress::Evicting => {}
                RemovalProgress::Destroying => {
                    if let Some(report) = on_evicted.take() {
                        report();
                    }
                }
            }
            if executor.is_interrupted() {
                return Err(Interrupted).context(INTERRUPTED);
            }
            sleep(delay).await;
        }
        Ok(Remainder::Machine { failure: Some("the members make no progress".to_owned()) })
    }
}
