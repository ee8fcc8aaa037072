//! Creates a cloud server in the first location that accepts it, and removes what a failed attempt
//! has created.

use raptor_model::{Machine, MachineSpec, RequestId, SshKey};
use raptor_sys::retry::retry_until;
use tokio::time::Instant;
use zeroize::Zeroizing;

use crate::compute::cloud::api::{CreateRequest, Order, Server, ServerState};
use crate::compute::cloud::error::{CloudCause, Refusal};
use crate::compute::cloud::tags::{self, IdentityTags, TagFilter};
use crate::compute::cloud::{CloudDriver, OpenOrder, machine_of, user_data};
use crate::compute::{ComputeCause, FIND_EXISTING_STEP, FailedStep};

/// The maximum number of times that an order is sent, if no server appears and the provider rejects
/// duplicates.
const ORDER_ATTEMPTS_MAX: u32 = 3;

impl CloudDriver {
    /// Creates the machine for `spec`, or finds the one that exists for its request, and waits until
    /// it is running.
    pub(super) async fn create_machine(&self, spec: &MachineSpec) -> Result<Machine, FailedStep> {
        let _one_at_a_time = self.lock_of(spec.request_id).lock().await;
        let found = match self.servers_of_request(spec.request_id).await {
            Ok(found) => self.without_destroyed(found).await,
            Err(cause) => Err(cause),
        };
        let found = found.map_err(|cause| FailedStep::new(FIND_EXISTING_STEP, cause.into()))?;

        // A machine that existed before belongs to another call and may be in use, so it stays.
        if let Some(existing) = found.first() {
            let finished = self.finish(spec, &existing.id).await;
            return finished.map_err(|cause| FailedStep::new("create it", cause));
        }

        let mut ordered = None;
        let cause = match self.create_in_any_location(spec, &mut ordered).await {
            Ok(machine) => return Ok(machine),
            Err(cause) => cause,
        };
        let step = if ordered.is_some() { "create it" } else { "request it" };
        Err(FailedStep::new(step, self.abandon(spec, ordered.as_deref(), cause).await))
    }

    /// Asks one location after another to create a machine. After a failure, `ordered` has the id of
    /// a server that may still exist.
    async fn create_in_any_location(
        &self,
        spec: &MachineSpec,
        ordered: &mut Option<String>,
    ) -> Result<Machine, ComputeCause> {
        let request = create_request(spec, self.provider.has_stock_image())?;
        let orders = self.provider.prepare(&request).await?;
        let mut refusals = Vec::new();
        for order in &orders {
            let location = order.location.clone();
            let created = match self.place_order(&request, order).await {
                Ok(id) => self.finish(spec, ordered.insert(id)).await,
                Err(cause) => Err(cause.into()),
            };
            let cause = match created {
                Ok(machine) => {
                    if !refusals.is_empty() {
                        let reasons = CloudCause::Refused(refusals);
                        tracing::warn!("created {} in {location} instead of {reasons}", spec.name);
                    }
                    return Ok(machine);
                }
                Err(ComputeCause::Cloud(cause)) if orders.len() > 1 => cause,
                Err(cause) => return Err(cause),
            };

            match ordered {
                // A location without capacity may accept an order, and then drop the server.
                Some(id) if matches!(cause, CloudCause::Dropped) => {
                    self.delete_until_certain(&spec.name, spec.request_id, id).await?;
                    self.requested().remove(&spec.request_id);
                    *ordered = None;
                }
                None if cause.may_depend_on_location() => {}
                _ => return Err(cause.into()),
            }
            refusals.push(Refusal { location, cause });
        }
        Err(CloudCause::Refused(refusals).into())
    }

    /// Sends `order`, and returns the id of the new server. If the outcome is unknown, this looks for
    /// the server, and only repeats the order if that cannot create a second one.
    async fn place_order(
        &self,
        request: &CreateRequest<'_>,
        order: &Order,
    ) -> Result<String, CloudCause> {
        let request_id = request.spec.request_id;
        let unconfirmed = |cause: &CloudCause| CloudCause::Unconfirmed {
            server: request.name.clone(),
            why: cause.to_string(),
        };
        // The first failure after which the server may exist. No later refusal disproves that.
        let mut doubt = None;
        let mut attempts = 0;
        let refusal = loop {
            // Record the order before sending it, because this future may be dropped at any point.
            self.record_order(request);
            let cause = match self.provider.create(request_id, order).await {
                Ok(id) => return Ok(id),
                Err(cause) => cause,
            };
            if cause.may_have_succeeded() {
                doubt.get_or_insert_with(|| unconfirmed(&cause));
            } else if !matches!(cause, CloudCause::NameTaken { .. }) {
                break cause;
            }

            tracing::debug!(%request_id, %cause, "checking whether it was created");
            self.record_order(request);
            match self.ordered_server(request_id).await {
                Ok(Some(id)) => return Ok(id),
                Ok(None) => {}
                Err(cause) => return Err(doubt.unwrap_or_else(|| unconfirmed(&cause))),
            }
            attempts += 1;
            if attempts == ORDER_ATTEMPTS_MAX || !self.provider.rejects_duplicates() {
                break cause;
            }
        };

        if doubt.is_none() {
            self.requested().remove(&request_id);
        }
        Err(doubt.unwrap_or(refusal))
    }

    fn record_order(&self, request: &CreateRequest<'_>) {
        let order = OpenOrder { server: request.name.clone(), sent_at: Instant::now() };
        self.requested().insert(request.spec.request_id, order);
    }

    /// Returns the id of the server that a recent order has created, if it appears in time.
    async fn ordered_server(&self, request_id: RequestId) -> Result<Option<String>, CloudCause> {
        let found = self.servers_of_request(request_id).await?;
        Ok(found.into_iter().find(|server| !self.is_destroyed(server)).map(|server| server.id))
    }

    /// Waits until the server `id` is running, and returns the one machine that stays for `spec`.
    async fn finish(&self, spec: &MachineSpec, id: &str) -> Result<Machine, ComputeCause> {
        self.wait_until_running(spec, id).await?;
        let server = self.remove_duplicates(spec).await?;
        self.requested().remove(&spec.request_id);
        Ok(machine_of(&server))
    }

    /// Waits until the server `id` is running and has an address.
    async fn wait_until_running(&self, spec: &MachineSpec, id: &str) -> Result<(), ComputeCause> {
        let start = Instant::now();
        let mut was_seen = false;
        loop {
            match self.provider.server(id).await {
                // A rate limit or an outage of the API is no reason to give up a good server.
                Err(cause) if cause.is_temporary() && start.elapsed() < self.policy.ready => {}
                Err(cause) => return Err(cause.into()),
                Ok(Some(server)) if server.tags.cluster != spec.cluster => {
                    return Err(ComputeCause::NameTaken { holder: format!("server {id}") });
                }
                Ok(Some(server)) => match server.state {
                    ServerState::Running if !server.addresses.is_empty() => return Ok(()),
                    ServerState::Gone => {
                        return Err(CloudCause::Dropped.into());
                    }
                    _ => was_seen = true,
                },
                // Directly after the creation, "not found" means "not yet".
                Ok(None) if !was_seen && start.elapsed() < self.policy.settle => {}
                Ok(None) => {
                    return Err(CloudCause::Dropped.into());
                }
            }
            if start.elapsed() >= self.policy.ready {
                let what = format!("starting server {id}");
                return Err(ComputeCause::timed_out(what, self.policy.ready));
            }
            tokio::time::sleep(self.policy.poll).await;
        }
    }

    /// Destroys all but the oldest server of the request in `spec`, and returns the oldest once it is running.
    async fn remove_duplicates(&self, spec: &MachineSpec) -> Result<Server, ComputeCause> {
        let list = || async {
            let found = self.tagged(TagFilter::Request(spec.request_id)).await?;
            self.without_destroyed(found).await
        };
        let appears = || async {
            match list().await {
                Ok(found) if found.is_empty() => None,
                listed => Some(listed),
            }
        };
        let Some(listed) = retry_until(self.policy.settle, self.policy.poll, appears).await else {
            return Err(CloudCause::Lost { what: "does not appear in the provider's list" }.into());
        };

        let mut found = listed?;
        found.retain(|server| server.tags.cluster == spec.cluster);
        let mut found = found.into_iter();
        let Some(oldest) = found.next() else {
            return Err(ComputeCause::NameTaken {
                holder: format!("machine request {}", spec.request_id),
            });
        };
        for surplus in found {
            tracing::warn!(request_id = %spec.request_id, id = surplus.id, "destroying a duplicate machine");
            self.delete_until_certain(&spec.name, spec.request_id, &surplus.id).await?;
        }
        if oldest.state == ServerState::Running && !oldest.addresses.is_empty() {
            return Ok(oldest);
        }
        // The oldest server is not the one that has become ready, so wait for it too.
        self.wait_until_running(spec, &oldest.id).await?;
        let server = self.provider.server(&oldest.id).await?;
        server.ok_or_else(|| CloudCause::Dropped.into())
    }

    /// Removes what the creation of `spec` has made before its `failure`, including the server `id`.
    /// Returns `failure`, extended by whatever could not be removed.
    async fn abandon(
        &self,
        spec: &MachineSpec,
        id: Option<&str>,
        failure: ComputeCause,
    ) -> ComputeCause {
        match self.undo(spec, id).await {
            Ok(()) => failure,
            Err(removal) => {
                CloudCause::Abandoned { failure: Box::new(failure), removal: Box::new(removal) }
                    .into()
            }
        }
    }

    async fn undo(&self, spec: &MachineSpec, id: Option<&str>) -> Result<(), CloudCause> {
        if let Some(id) = id {
            // Even if the lookup fails, the id comes from the response to our own request.
            if let Ok(Some(server)) = self.provider.server(id).await
                && (server.tags.request_id != spec.request_id
                    || server.tags.cluster != spec.cluster)
            {
                self.requested().remove(&spec.request_id);
                return Ok(());
            }
            self.delete_until_certain(&spec.name, spec.request_id, id).await?;
            self.requested().remove(&spec.request_id);
        }

        // A server that may still appear would need what was prepared for it.
        if self.requested().contains_key(&spec.request_id) {
            return Ok(());
        }
        self.provider.clean_up(spec.request_id).await
    }
}

/// Builds the request to the provider for `spec`, including a newly generated SSH host key.
fn create_request(
    spec: &MachineSpec,
    is_stock_image: bool,
) -> Result<CreateRequest<'_>, ComputeCause> {
    let mut seed = Zeroizing::new([0; 32]);
    getrandom::fill(seed.as_mut_slice()).map_err(|_| ComputeCause::Request {
        what: "the machine's host key",
        why: "cannot be created: the system provides no random numbers",
    })?;
    let key = SshKey::from_seed(&seed);
    let tags = IdentityTags {
        request_id: spec.request_id,
        cluster: spec.cluster,
        name: spec.name.clone(),
        host_key: Some(key.public),
    };
    let name = tags::server_name(&spec.name, spec.request_id);
    Ok(CreateRequest {
        spec,
        name,
        tags,
        user_data: user_data::cloud_config(spec, &key, is_stock_image)?,
    })
}
