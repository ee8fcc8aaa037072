//! Creates exactly one machine for a request and destroys machines reliably, even if the provider's answers
//! are late or wrong.

use std::collections::BTreeMap;
use std::sync::MutexGuard;

use raptor_model::{Machine, MachineSpec, RequestId, SshKey};
use raptor_sys::sync::lock;
use tokio::time::Instant;
use zeroize::Zeroizing;

use crate::compute::cloud::api::{CreateRequest, Server, ServerState};
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::tags::{self, TagFilter, Tags};
use crate::compute::cloud::{CloudDriver, DestroyState, LOCKS, machine_of, user_data};
use crate::compute::error::ComputeCause;

/// Most attempts to create a machine when the provider fails and no machine appears.
const ASKS_MAX: u32 = 3;

impl CloudDriver {
    fn unsettled(&self) -> MutexGuard<'_, BTreeMap<RequestId, Instant>> {
        lock(&self.unsettled)
    }

    fn condemned(&self) -> MutexGuard<'_, BTreeMap<String, DestroyState>> {
        lock(&self.condemned)
    }

    /// Asks the provider once to destroy a machine. Returns whether that is certain: an unknown machine may
    /// still appear, and is only gone when it stays unknown.
    async fn delete(&self, id: &str) -> Result<bool, CloudCause> {
        let first =
            *self.condemned().entry(id.to_owned()).or_insert(DestroyState::Asked(Instant::now()));
        let was_known = self.provider.delete(id).await?;
        let stayed_unknown = match first {
            DestroyState::Asked(since) => since.elapsed() >= self.pace.settle,
            DestroyState::Certain => true,
        };
        let is_certain = was_known || stayed_unknown;
        if is_certain {
            self.condemned().insert(id.to_owned(), DestroyState::Certain);
        }
        Ok(is_certain)
    }

    /// Destroys a machine and waits until that is certain.
    async fn end(&self, id: &str) -> Result<(), CloudCause> {
        while !self.delete(id).await? {
            tokio::time::sleep(self.pace.poll).await;
        }
        Ok(())
    }

    /// Machines that are not being destroyed. If the end of one is uncertain, it is destroyed first:
    /// otherwise it could disappear while somebody uses it.
    async fn spared(&self, found: Vec<Server>) -> Result<Vec<Server>, CloudCause> {
        let mut spared = Vec::new();
        for server in found {
            let end = self.condemned().get(&server.id).copied();
            match end {
                None => spared.push(server),
                Some(DestroyState::Certain) => {}
                Some(DestroyState::Asked(_)) => self.end(&server.id).await?,
            }
        }
        Ok(spared)
    }

    pub(super) fn is_condemned(&self, server: &Server) -> bool {
        self.condemned().get(&server.id) == Some(&DestroyState::Certain)
    }

    /// The machines of a request, oldest first. If one was requested a moment ago, waits for it to appear.
    pub(super) async fn of_request(
        &self,
        request_id: RequestId,
    ) -> Result<Vec<Server>, CloudCause> {
        loop {
            let found = self.marked(TagFilter::Request(request_id)).await?;
            let since = self.unsettled().get(&request_id).copied();
            let waits = since.is_some_and(|since| since.elapsed() < self.pace.settle);
            if !found.is_empty() || !waits {
                return Ok(found);
            }
            tokio::time::sleep(self.pace.poll).await;
        }
    }

    /// Machines with a tag that are not destroyed, oldest first.
    pub(super) async fn marked(&self, mark: TagFilter) -> Result<Vec<Server>, CloudCause> {
        let mut found = self.provider.marked(mark).await?;
        // Do not rely on the provider's filter.
        found.retain(|server| server.marks.matches(mark) && server.state != ServerState::Gone);
        found.sort_by(Server::by_age);
        Ok(found)
    }

    pub(super) async fn make(
        &self,
        spec: &MachineSpec,
    ) -> Result<Machine, (&'static str, ComputeCause)> {
        let _one_at_a_time = self.lock_of(spec.request_id).lock().await;
        let looked = self.of_request(spec.request_id).await;
        let found = match looked {
            Ok(found) => self.spared(found).await,
            Err(cause) => Err(cause),
        };
        let found = found.map_err(|cause| ("find it", ComputeCause::from(cause)))?;
        let (id, is_new) = match found.first() {
            Some(server) => (server.id.clone(), false),
            None => (self.ask(spec).await?, true),
        };
        let made = self.until_it_runs(spec, &id).await;
        let settled = match made {
            Ok(()) => self.remove_duplicates(spec).await,
            Err(cause) => Err(cause),
        };
        match settled {
            Ok(server) => {
                self.unsettled().remove(&spec.request_id);
                Ok(machine_of(&server))
            }
            Err(cause) => {
                // An older machine belongs to another call and may be in use.
                if is_new {
                    self.abandon(spec, &id).await;
                }
                Err(("create it", cause))
            }
        }
    }

    /// Requests a machine until there is one, and returns its id.
    async fn ask(&self, spec: &MachineSpec) -> Result<String, (&'static str, ComputeCause)> {
        let step = "request it";
        let order = order(spec).map_err(|cause| (step, cause))?;
        let mut last = None;
        for _ in 0..ASKS_MAX {
            // Before the request, since it may be interrupted at any point.
            self.unsettled().insert(spec.request_id, Instant::now());
            let cause = match self.provider.create(&order).await {
                Ok(id) => return Ok(id),
                Err(cause) => cause,
            };
            if !cause.is_uncertain() && !matches!(cause, CloudCause::Taken { .. }) {
                self.unsettled().remove(&spec.request_id);
                return Err((step, cause.into()));
            }
            tracing::debug!(request_id = %spec.request_id, %cause, "checking whether it was created");
            self.unsettled().insert(spec.request_id, Instant::now());
            let looked = self.of_request(spec.request_id).await;
            let found = looked.map_err(|cause| (step, ComputeCause::from(cause)))?;
            if let Some(server) = found.iter().find(|server| !self.is_condemned(server)) {
                return Ok(server.id.clone());
            }
            last = Some(cause);
        }
        let cause = last.unwrap_or(CloudCause::Lost { what: "does not appear at the provider" });
        Err((step, cause.into()))
    }

    /// Waits until a machine runs and has an address.
    async fn until_it_runs(&self, spec: &MachineSpec, id: &str) -> Result<(), ComputeCause> {
        let start = Instant::now();
        let mut was_seen = false;
        loop {
            match self.provider.server(id).await? {
                Some(server) if server.marks.cluster != spec.cluster => {
                    return Err(ComputeCause::NameTaken { holder: format!("server {id}") });
                }
                Some(server) => match server.state {
                    ServerState::Running if !server.addresses.is_empty() => return Ok(()),
                    ServerState::Gone => {
                        return Err(CloudCause::Lost { what: "disappeared during creation" }.into());
                    }
                    _ => was_seen = true,
                },
                // Directly after the creation, "not found" means "not yet".
                None if !was_seen && start.elapsed() < self.pace.settle => {}
                None => {
                    return Err(CloudCause::Lost { what: "disappeared during creation" }.into());
                }
            }
            if start.elapsed() >= self.pace.ready {
                let what = format!("starting server {id}");
                return Err(ComputeCause::timed_out(what, self.pace.ready));
            }
            tokio::time::sleep(self.pace.poll).await;
        }
    }

    /// Keeps the oldest of several machines for one request, destroys the others, and returns it.
    async fn remove_duplicates(&self, spec: &MachineSpec) -> Result<Server, ComputeCause> {
        let start = Instant::now();
        let mut found = loop {
            let found = self.marked(TagFilter::Request(spec.request_id)).await?;
            let found = self.spared(found).await?;
            if !found.is_empty() {
                break found;
            }
            if start.elapsed() >= self.pace.settle {
                return Err(
                    CloudCause::Lost { what: "does not appear in the provider's list" }.into()
                );
            }
            tokio::time::sleep(self.pace.poll).await;
        };
        found.retain(|server| server.marks.cluster == spec.cluster);
        let mut found = found.into_iter();
        let Some(oldest) = found.next() else {
            return Err(ComputeCause::NameTaken {
                holder: format!("machine request {}", spec.request_id),
            });
        };
        for surplus in found {
            tracing::warn!(request_id = %spec.request_id, id = surplus.id, "destroying a duplicate machine");
            self.end(&surplus.id).await?;
        }
        if oldest.state == ServerState::Running && !oldest.addresses.is_empty() {
            return Ok(oldest);
        }
        // Another machine is older than the one that became ready.
        self.until_it_runs(spec, &oldest.id).await?;
        let server = self.provider.server(&oldest.id).await?;
        server.ok_or_else(|| CloudCause::Lost { what: "disappeared during creation" }.into())
    }

    /// Destroys a machine that could not be finished. If that fails, its tags identify it later.
    async fn abandon(&self, spec: &MachineSpec, id: &str) {
        let is_ours = |server: &Server| {
            server.marks.request_id == spec.request_id && server.marks.cluster == spec.cluster
        };
        match self.provider.server(id).await {
            Ok(Some(server)) if !is_ours(&server) => return,
            // The id comes from the answer to our own request.
            _ => {}
        }
        if let Err(cause) = self.end(id).await {
            tracing::warn!(request_id = %spec.request_id, id, %cause, "could not destroy the machine");
        }
    }

    pub(super) async fn remove(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let _one_at_a_time = self.lock_of(machine.request_id).lock().await;
        let is_ours = |server: &Server| {
            let marks = &server.marks;
            marks.request_id == machine.request_id && marks.cluster == machine.cluster
        };
        let start = Instant::now();
        let mut asked_at: Option<Instant> = None;
        loop {
            let mut left = self.of_request(machine.request_id).await?;
            if !left.iter().any(|server| server.id == machine.id) {
                // A list may be outdated.
                left.extend(self.provider.server(&machine.id).await?);
            }
            left.retain(|server| is_ours(server) && server.state != ServerState::Gone);
            if left.is_empty() {
                self.unsettled().remove(&machine.request_id);
                return Ok(());
            }
            let is_due = asked_at.is_none_or(|asked| asked.elapsed() >= self.pace.settle);
            for server in &left {
                if is_due || !self.is_condemned(server) {
                    asked_at = Some(Instant::now());
                    self.delete(&server.id).await?;
                    self.provider.forget(server).await?;
                }
            }
            if start.elapsed() >= self.pace.ready {
                let what = format!("destroying server {}", machine.id);
                return Err(ComputeCause::timed_out(what, self.pace.ready));
            }
            tokio::time::sleep(self.pace.poll).await;
        }
    }

    fn lock_of(&self, request_id: RequestId) -> &tokio::sync::Mutex<()> {
        let sum: usize = request_id.to_string().bytes().map(usize::from).sum();
        &self.locks[sum % LOCKS]
    }
}

fn order(spec: &MachineSpec) -> Result<CreateRequest<'_>, ComputeCause> {
    let mut seed = Zeroizing::new([0; 32]);
    getrandom::fill(seed.as_mut_slice()).map_err(|_| ComputeCause::Request {
        what: "the machine's host key",
        why: "cannot be created: the system provides no random numbers",
    })?;
    let key = SshKey::from_seed(&seed);
    let marks = Tags {
        request_id: spec.request_id,
        cluster: spec.cluster,
        name: spec.name.clone(),
        host_key: Some(key.public),
    };
    let name = tags::server_name(&spec.name, spec.request_id);
    Ok(CreateRequest { spec, name, marks, user_data: user_data::cloud_config(spec, &key)? })
}
