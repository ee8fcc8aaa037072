//! Handles the commands that the API, the controllers and other members send to the event loop.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_api::{
    AgentError, AgentStatus, DocumentLogLine, IssuedTicket, LinkStatus, SshInfo, TICKET_USES_MAX,
    TicketRequest, TicketRow, WriteRequest, find_member,
};
use raptor_machines::join::Ticket;
use raptor_machines::program::PARTIAL_SANDBOX_VARIABLE;
use raptor_model::sections::CONFIG_SECTION;
use raptor_model::{
    FieldChange, FieldPath, MachineAccess, Member, Moment, Name, NodeId, PROTOCOL, Problem,
    Purpose, RELEASE_VERSION, SchedulingStamp, SecretKey, Status, TicketRecord, Timestamp,
};
use raptor_planner::problems::members::MemberCondition;
use raptor_planner::services::deploy::check_replica_limits;
use raptor_planner::{fields, member_overview};
use raptor_store::document::store::{find_entry, read_history};
use raptor_store::document::{HistoryEntry, SyncError};
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::process::process_id;
use raptor_sys::task::{spawn, spawn_blocking};
use serde_json::json;
use tokio::sync::oneshot;

use crate::cluster::document::DocumentMembers;
use crate::cluster::facts::Fact;
use crate::cluster::handle::{Command, ReplySender};
use crate::cluster::not_synced_error;
use crate::node::endpoints::BOOTSTRAP_PEERS_MAX;
use crate::node::{Core, StopReason};

const TICKET_TTL_MS_MAX: u64 = 7 * 24 * 3600 * 1000;

/// How long an expired ticket stays in the document.
const TICKET_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// How long a machine may see no other member before that is reported.
const ALONE_AFTER: Duration = Duration::from_secs(30);

/// The text that `raptor status` shows if the machine cannot create namespaces.
const PARTIAL_SANDBOX_MESSAGE: &str =
    "partly: systemd cannot create namespaces here (a container without nesting)";

impl Core {
    pub fn handle_command(&mut self, command: Command) {
        match command {
            // An evicted machine cannot pass changes on, so the caller must use another member.
            Command::Status(reply) if self.is_evicted() => {
                send_reply(reply, Err(AgentError::stopping()));
            }
            Command::Write(_, reply) if self.is_evicted() => {
                send_reply(reply, Err(AgentError::stopping()));
            }
            Command::Status(reply) => send_reply(reply, Ok(self.status())),
            Command::Members(reply) => send_reply(reply, self.synced_members()),
            Command::Admit(request, reply) => {
                self.admit(&request, Vec::new(), BOOTSTRAP_PEERS_MAX, reply);
            }
            Command::AddBootstrapPeers(bootstrap, reply) => {
                self.add_bootstrap_peers(&bootstrap, reply);
            }
            Command::Evict(name, reply) => self.evict(&name, reply),
            Command::DeliverEviction(proof, reply) => {
                send_reply(reply, Ok(self.receive_eviction_proof(&proof)));
            }
            Command::Rejoin(reply) => {
                self.rejoin();
                send_reply(reply, Ok(()));
            }
            Command::Document(reply) => send_reply(reply, Ok(self.parts.document.value())),
            Command::Write(request, reply) => self.handle_write(&request, reply),
            Command::WriteIfCurrent { request, expected, reply } => {
                self.write_if_current(request, expected, reply);
            }
            Command::Flush(reply) => {
                self.when_stored(Box::new(|_, result| send_reply(reply, result)));
            }
            Command::Fleet(reply) => send_reply(reply, Ok(self.fleet_observation())),
            Command::Journal(reply) => send_reply(reply, Ok(self.journal_view())),
            Command::StagedApps(reply) => send_reply(reply, Ok(Arc::clone(&self.staged.apps))),
            Command::BanView(reply) => send_reply(reply, self.ban_view()),
            Command::SetFact(fact, reply) => {
                match fact {
                    Fact::DriverScopes { scopes, is_complete } => {
                        self.set_driver_scopes(scopes, is_complete);
                    }
                    Fact::LacksConsent { compute_type, lacks } => {
                        self.set_lacks_consent(compute_type, lacks);
                    }
                    Fact::SpareHost { name, state } => self.set_spare_state(name, state),
                    Fact::HasEngine => self.set_has_engine(),
                    Fact::Faults(subsystem, faults) => self.set_faults(subsystem, faults),
                    Fact::ModuleReports(reports) => self.set_module_reports(reports),
                    Fact::Upgrade(progress) => self.set_upgrade_progress(progress),
                }
                send_reply(reply, Ok(()));
            }
            Command::DocumentText(sections, reply) => {
                let done = move |core: &mut Self, outcome: Result<(), AgentError>| {
                    send_reply(
                        reply,
                        outcome.map(|()| core.parts.document.text_of(sections.as_ref())),
                    );
                };
                self.when_stored(Box::new(done));
            }
            Command::Log { limit, only_config, reply } => self.log(limit, only_config, reply),
            Command::DocumentEntry(id, reply) => self.with_history(move |directory| {
                let missing = || format!("the history of this member has no change {id:?}");
                let entry = find_entry(directory, &id);
                send_reply(reply, entry.ok_or_else(|| AgentError::NotFound(missing())));
            }),
            Command::Authorship(reply) => send_reply(reply, Ok(self.authorship())),
            Command::Tickets(reply) => send_reply(reply, Ok(self.tickets())),
            Command::CreateTicket(request, reply) => self.create_ticket(&request, reply),
            Command::RevokeTicket(id, reply) => self.revoke_ticket(&id, reply),
            Command::SshInfo(name, reply) => send_reply(reply, self.ssh_info(&name)),
            Command::FindMember(name, reply) => send_reply(reply, self.find_member(&name)),
            Command::Mesh(reply) => send_reply(reply, Ok(self.mesh_view())),
            Command::Graph(reply) => send_reply(reply, Ok(self.mesh_graph())),
            Command::Metrics(reply) => send_reply(reply, Ok(self.metrics())),
            Command::Echo(request, reply) => self.ping_member(&request, reply),
            Command::Upgrade(reply) => send_reply(reply, Ok(self.upgrade_observation())),
            Command::Restart(reply) => {
                send_reply(reply, Ok(()));
                self.leave(StopReason::Restart, false);
            }
            Command::Stop { leave, reply } => {
                send_reply(reply, Ok(()));
                self.leave(StopReason::Asked, leave);
            }
            from_peer => self.handle_peer_command(from_peer),
        }
        self.drain_outputs();
    }

    fn handle_peer_command(&mut self, command: Command) {
        let now = self.now();
        let invalid =
            |error: &dyn std::error::Error| AgentError::Invalid(format_error_chain(error));
        match command {
            Command::Exchange { source, request, reply } => {
                self.add_new_members();
                let outcome = self.parts.gossip.handle_exchange_request(now, source, &request);
                send_reply(reply, outcome.map_err(|error| invalid(&error)));
            }
            Command::ExchangeResponse { source, response: bytes, reply } => {
                self.add_new_members();
                let outcome = self.parts.gossip.handle_exchange_response(now, source, &bytes);
                send_reply(reply, outcome.map_err(|error| invalid(&error)));
            }
            Command::Push { source, batches, reply } => {
                self.handle_pushed_updates(source, batches, reply);
            }
            Command::Apply { source, batches, reply } => self.apply_updates(source, batches, reply),
            compare => self.handle_compare(compare),
        }
    }

    /// Handles the commands that make up a document sync with another member.
    fn handle_compare(&mut self, command: Command) {
        let document = &self.parts.document;
        let clock = self.document_clock();
        let invalid = |error: SyncError| AgentError::Invalid(format_error_chain(&error));
        match command {
            Command::Offer(reply) => send_reply(reply, Ok(document.build_sync_offer(clock))),
            Command::Summarise { offer, reply } => {
                let salt = clock::random_bytes().map(u64::from_le_bytes);
                let salt = salt.map_err(|error| AgentError::Unavailable(error.to_string()));
                send_reply(
                    reply,
                    salt.and_then(|salt| {
                        document.build_sync_summary(&offer, clock, salt).map_err(invalid)
                    }),
                );
            }
            Command::Compare { summary, reply } => {
                send_reply(reply, document.build_sync_request(&summary).map_err(invalid));
            }
            Command::HandlePeerRequest { request, reply } => {
                send_reply(reply, document.respond_to_sync(&request).map_err(invalid));
            }
            Command::FindWantedUpdates { wanted, reply } => {
                send_reply(reply, document.requested_batches(&wanted).map_err(invalid));
            }
            _ => {}
        }
    }

    fn status(&self) -> AgentStatus {
        let genesis = &self.parts.genesis;
        let links = self
            .parts
            .mesh
            .report()
            .links
            .into_iter()
            .map(|link| LinkStatus {
                name: self
                    .document_members()
                    .members
                    .get(&link.peer)
                    .map(|member| member.name.clone()),
                node: link.peer,
                endpoint: link.endpoint,
                rtt_ms: link.rtt_ms,
            })
            .collect();
        let (modules, module_problems) = self.module_status();
        let mut status = AgentStatus {
            node: self.me(),
            name: self.own_name(),
            role: self.own_role(),
            cluster: genesis.name.clone(),
            cluster_id: genesis.cluster_id(),
            genesis: genesis.clone(),
            build: RELEASE_VERSION.to_owned(),
            protocol: PROTOCOL,
            pid: process_id(),
            started_at: self.started_at,
            is_after_crash: self.is_after_crash,
            endpoints: self.endpoints(),
            document_updates: u64::try_from(self.parts.document.len()).unwrap_or(u64::MAX),
            interface: self.parts.interface.summary(),
            interface_error: self.parts.interface.creation_error(),
            names: self.parts.names.report().summary,
            confinement: std::env::var_os(PARTIAL_SANDBOX_VARIABLE)
                .map_or_default(|_| PARTIAL_SANDBOX_MESSAGE.to_owned()),
            members: self.member_count(),
            links,
            recovery_keys: self.staged.recovery_keys.iter().cloned().collect(),
            is_journal_incomplete: self.parts.features.journal.is_incomplete(),
            modules,
            problems: Vec::new(),
            warnings: Vec::new(),
            details: Vec::new(),
        };
        status.set_problems([self.known_problems(), module_problems].concat());
        status
    }

    /// Returns a problem if no other member is reachable once the agent has run for
    /// [`ALONE_AFTER`]. The cause may be an eviction, because members that only make outgoing
    /// connections no longer contact an evicted machine.
    pub(crate) fn isolation_problem(&self) -> Option<Problem> {
        let others = self.document_members().members.len().saturating_sub(1);
        let is_early = self.now() < Moment::at(ALONE_AFTER);
        if others == 0 || is_early || !self.other_alive_members().is_empty() {
            return None;
        }
        // Members that have left explain the isolation, and each of them is reported separately.
        if self.members().iter().filter(|member| member.status == Status::Left).count() == others {
            return None;
        }

        let mut places = self.parts.saved_endpoints.iter().filter(|(node, _)| **node != self.me());
        let example = places.find_map(|(_, endpoints)| endpoints.first().copied());
        Some(MemberCondition::Isolated { example }.on(&self.own_name()))
    }

    fn synced_members(&self) -> Result<Vec<Member>, AgentError> {
        if self.is_ready() { Ok(self.members()) } else { Err(not_synced_error()) }
    }

    pub(crate) fn find_member(&self, name: &str) -> Result<Member, AgentError> {
        find_member(&self.synced_members()?, name).cloned()
    }

    fn rejoin(&mut self) {
        let now = self.now();
        self.parts.mesh.dial_missing(now);
        let members: Vec<_> = self.document_members().members.keys().copied().collect();
        let me = self.me();
        for node in members.into_iter().filter(|node| *node != me) {
            self.exchange_with(node);
            self.sync_with(node);
        }
    }

    fn handle_write(&mut self, request: &WriteRequest, reply: ReplySender<()>) {
        // `FieldPath::join` does not check the limits of a path, and the agent's own requests are
        // never parsed.
        for path in request.changes.iter().map(FieldChange::path) {
            if let Err(error) = FieldPath::from_keys(path.keys()) {
                return send_reply(reply, Err(AgentError::Invalid(format!("{path}: {error}"))));
            }
        }

        if let Err(error) = request.changes.iter().try_for_each(check_replica_limits) {
            return send_reply(reply, Err(AgentError::Invalid(error.to_string())));
        }

        let done = move |_: &mut Self, outcome| send_reply(reply, outcome);
        self.write_document(&request.note, &request.changes, Box::new(done));
    }

    fn log(&self, limit: usize, only_config: bool, reply: ReplySender<Vec<DocumentLogLine>>) {
        let DocumentMembers { members, evicted, .. } = self.document_members();
        let names: BTreeMap<NodeId, Name> = members
            .iter()
            .chain(evicted)
            .map(|(node, admission)| (*node, admission.name.clone()))
            .collect();
        self.with_history(move |directory| {
            let line = |entry: HistoryEntry| DocumentLogLine {
                id: entry.id,
                time: entry.time,
                name: names.get(&entry.author).cloned(),
                author: entry.author,
                note: entry.note,
                paths: entry.changes.into_iter().map(|change| change.path).collect(),
            };
            let is_wanted = |entry: &HistoryEntry| {
                let mut paths = entry.changes.iter().map(|change| &change.path);
                !only_config || paths.any(|path| path.split('.').next() == Some(CONFIG_SECTION))
            };
            send_reply(
                reply,
                Ok(read_history(directory, limit, is_wanted).into_iter().map(line).collect()),
            );
        });
    }

    fn write_if_current(
        &mut self,
        request: WriteRequest,
        expected: SchedulingStamp,
        reply: ReplySender<Option<SchedulingStamp>>,
    ) {
        if self.staged.stamp != expected {
            return send_reply(reply, Ok(None));
        }

        let (stored, is_stored) = oneshot::channel();
        self.handle_command(Command::Write(request, stored));
        let stamp = self.staged.stamp;
        spawn(async move {
            if let Ok(result) = is_stored.await {
                send_reply(reply, result.map(|()| Some(stamp)));
            }
        });
    }

    /// Calls `read` with the history's directory on the blocking pool, once the history contains
    /// every acknowledged write. The event loop does not wait for that.
    fn with_history(&self, read: impl FnOnce(&Path) + Send + 'static) {
        let directory = self.parts.home.document_directory();
        let recorded = self.parts.storage.history_flushed();
        spawn(async move {
            // If the storage thread has crashed, the files will not get any more complete.
            let _ = recorded.await;
            let _ = spawn_blocking(move || read(&directory)).await;
        });
    }

    fn tickets(&self) -> Vec<TicketRow> {
        let now = wall_clock();

        let mut rows = Vec::new();
        for (id, ticket) in BTreeMap::clone(&self.staged.tickets) {
            if member_overview::ticket_rejection_reason(&ticket, now).is_some() {
                continue;
            }
            rows.push(TicketRow {
                id,
                created_by: ticket.created_by,
                created_at: ticket.created_at,
                expires_at: ticket.expires_at,
                uses_left: ticket.uses_left,
                role: ticket.role,
                rest: ticket.rest,
            });
        }
        rows
    }

    fn create_ticket(&mut self, request: &TicketRequest, reply: ReplySender<IssuedTicket>) {
        if !(1..=TICKET_TTL_MS_MAX).contains(&request.ttl_ms) {
            let reason = "a ticket can be valid for at most 7 days".to_owned();
            return send_reply(reply, Err(AgentError::Invalid(reason)));
        }
        if !(1..=TICKET_USES_MAX).contains(&request.uses) {
            let reason = format!("a ticket can be valid for 1 to {TICKET_USES_MAX} machines");
            return send_reply(reply, Err(AgentError::Invalid(reason)));
        }

        let mut refused = None;
        let key = SecretKey::generate(|seed| match clock::random_bytes() {
            Ok(random) => *seed = random,
            // Without randomness no ticket can be created.
            Err(error) => {
                refused = Some(error.to_string());
                *seed = *self.parts.key.to_seed();
            }
        });
        if let Some(reason) = refused {
            return send_reply(reply, Err(AgentError::Unavailable(reason)));
        }

        let now = wall_clock();
        let ticket = Ticket {
            genesis: self.parts.genesis.clone(),
            issuer: self.me(),
            endpoints: self.endpoints(),
            expires_at: now.after(Duration::from_millis(request.ttl_ms)),
            key,
        };
        let id = ticket.id().short();
        let record = json!({
            "key": ticket.id(),
            "created_by": self.me(),
            "created_at": now,
            "expires_at": ticket.expires_at,
            "uses_left": request.uses,
            "role": request.role,
        });
        let issued = IssuedTicket {
            id: id.clone(),
            ticket: ticket.to_text(&self.parts.key),
            expires_at: ticket.expires_at,
        };

        let path = fields::ticket(&id).path().clone();
        let done = move |_: &mut Self, outcome: Result<(), AgentError>| {
            send_reply(reply, outcome.map(|()| issued));
        };
        let mut changes = self.expired_ticket_removals(now);
        changes.push(FieldChange::Set { path, value: record });
        self.write_document(&format!("create ticket {id}"), &changes, Box::new(done));
    }

    /// Returns the changes that remove the tickets that expired more than [`TICKET_RETENTION`] ago.
    fn expired_ticket_removals(&self, now: Timestamp) -> Vec<FieldChange> {
        let is_over = |ticket: &TicketRecord| ticket.expires_at.after(TICKET_RETENTION) < now;
        let over = self.staged.tickets.iter().filter(|(_, ticket)| is_over(ticket));
        over.map(|(id, _)| fields::ticket(id).unset()).collect()
    }

    fn revoke_ticket(&mut self, id: &str, reply: ReplySender<()>) {
        let now = wall_clock();
        let fault = match self.staged.tickets.get(id) {
            None => Some(format!("there is no ticket {id:?}")),
            Some(ticket) => member_overview::ticket_rejection_reason(ticket, now),
        };
        if let Some(reason) = fault {
            return send_reply(reply, Err(AgentError::NotFound(reason)));
        }
        let change = fields::ticket(id).revoked_at().set(&now);
        let done = move |_: &mut Self, outcome| send_reply(reply, outcome);
        self.write_document(&format!("revoke ticket {id}"), &[change], Box::new(done));
    }

    fn ssh_info(&self, name: &str) -> Result<SshInfo, AgentError> {
        let member = self.find_member(name)?;
        let facts = self.parts.gossip.facts(member.id);
        // A machine whose host keys were known in advance was created by a driver.
        let mut request_id = None;
        let mut host_keys = None;
        for (id, record) in self.staged.machines.iter() {
            if let Some(MachineAccess::Ssh { host_keys: keys, .. }) = &record.access
                && record.node == Some(member.id)
                && !keys.is_empty()
            {
                request_id = Some(*id);
                host_keys = Some(keys.clone());
                break;
            }
        }

        // A worker could announce another machine's address, and so have the user's command run
        // there.
        let hosts = if !member.role.may(Purpose::DescribeHost) && host_keys.is_none() {
            Vec::new()
        } else {
            member.endpoints.iter().map(std::net::SocketAddr::ip).collect()
        };
        Ok(SshInfo {
            request_id,
            host_keys: host_keys.unwrap_or_default(),
            node: member.id,
            name: member.name,
            port: facts.and_then(|facts| facts.ssh_port),
            user: facts
                .and_then(|facts| facts.ssh_user.clone())
                .filter(|user| is_valid_login(user)),
            hosts,
            labels: member.labels,
        })
    }
}

/// Returns whether `name` is a plain user name that is safe to pass to `ssh` as an argument.
fn is_valid_login(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=32).contains(&name.len()) && !name.starts_with('-') && name.bytes().all(is_allowed)
}

/// Sends the reply to a command, unless the caller has stopped waiting.
fn send_reply<T>(reply: ReplySender<T>, outcome: Result<T, AgentError>) {
    let _ = reply.send(outcome);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_name_cannot_be_an_option_or_contain_special_characters() {
        assert!(is_valid_login("root") && is_valid_login("ec2-user") && is_valid_login("a.b_c"));
        for name in ["", "-oProxyCommand=x", "a b", "a@b", "a\nb", &"x".repeat(33)] {
            assert!(!is_valid_login(name), "{name:?}");
        }
    }
}
