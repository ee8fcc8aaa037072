//! Keeps the parsed document up to date, and publishes the [`crate::cluster::view::ClusterView`].
//!
//! The event loop has two states of the document. The *staged* state includes the writes that wait
//! for the disk, so that a new write can build on them. The *committed* state is on disk, and is
//! the state that the view contains.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use raptor_model::exposure::MemberNetwork;
use raptor_model::gateway::GatewayNetwork;
use raptor_model::{AppName, ServiceName, Status};
use raptor_store::document::Records;
use raptor_sys::os::has_cap_net_admin;

use crate::cluster::document::{DocumentMembers, DocumentView};
use crate::cluster::faults::Subsystem;
use crate::node::Core;

/// The records from which the staged view is derived.
#[derive(Default)]
pub(super) struct ParsedRecords {
    records: Records,
    /// How many records this agent has parsed since it started.
    count: u64,
}

impl ParsedRecords {
    pub(super) fn count(&self) -> u64 {
        self.count
    }
}

impl Core {
    /// Returns the members in the staged document, which includes the writes that wait for the
    /// disk.
    pub(crate) fn document_members(&self) -> &DocumentMembers {
        &self.staged.admissions
    }

    /// Parses what has changed in the document, and makes the result the staged state.
    pub(crate) fn update_staged_document(&mut self) {
        let changes = self.parts.document.take_changes();
        self.parsed.count += self.parsed.records.update(&self.parts.document, &changes);

        let mut next = DocumentView::clone(&self.staged);
        next.update(&self.parts.document, &self.parsed.records, &changes);
        let has_new_members = affects_membership(&self.staged, &next);
        self.staged = Arc::new(next);
        if has_new_members {
            // The refresh may be delayed, but a member can be sent requests as soon as it is listed.
            let members = self.document_members().members.iter();
            self.parts.peer_table.extend(members.map(|(node, admission)| (*node, admission.role)));
            self.publish_workers();
            self.refresh_members_soon();
        }
    }

    /// Publishes a state that has reached the disk. This happens before the writer gets its
    /// response.
    pub(crate) fn commit_view(&mut self, document: Arc<DocumentView>) {
        let previous = std::mem::replace(&mut self.committed, document);
        let has_new_members = affects_membership(&previous, &self.committed);
        if has_new_members {
            self.refresh_members_soon();
        }
        if has_new_members || previous.grants != self.committed.grants {
            self.publish_workers();
        }
        if previous.apps != self.committed.apps
            && !service_names(&previous).eq(service_names(&self.committed))
        {
            self.publish_dns_zone();
        }

        self.parts.features.vault.replace(Arc::clone(&self.committed.secrets));
        self.parts.view.update(|view| {
            view.document = Arc::clone(&self.committed);
            view.has_document |= !self.committed.admissions.members.is_empty();
            view.stamps.push(self.committed.stamp);
            view.own_name = self.own_name();
            if has_new_members && let Some(network) = self.own_network() {
                view.network = network;
            }
        });

        self.set_faults(Subsystem::Unreadable, self.committed.unreadable.clone());
        if previous.config != self.committed.config {
            self.export_settings_soon();
        }
        self.wake_watchers();
    }

    /// Publishes the parts of the view that follow from gossip.
    pub(crate) fn publish_membership(&self) {
        // An announced restart makes no difference: other members reach its tasks only through its
        // agent.
        let mut dead_members = BTreeSet::new();
        for (node, (status, _)) in self.member_statuses() {
            if status == Status::Failed {
                dead_members.insert(node);
            }
        }

        self.parts.view.update(|view| {
            view.membership_version += 1;
            view.dead_members = dead_members;
            if let Some(network) = self.own_network() {
                view.network = network;
            }
        });
    }

    /// Returns whether this member is only one process among others on its host: it is a `local`
    /// member, or its agent listens on a loopback address. Such a member must not change the host's
    /// network.
    pub(crate) fn shares_host(&self) -> bool {
        let address = self.parts.socket.local_address();
        let is_on_loopback = address.is_ok_and(|address| address.ip().to_canonical().is_loopback());
        self.parts.file.description.is_local() || is_on_loopback
    }

    pub(crate) fn publish_gateway_machine(&self) {
        let range = self.document_members().ipv4.range;
        let last = range.network | Ipv4Addr::from_bits(u32::MAX >> range.prefix);
        let machine = GatewayNetwork {
            mesh_addresses: self.parts.interface.addresses(),
            mesh_ranges: vec![range.network.into()..=last.into()],
            may_change_network: !self.shares_host()
                && self.parts.host.has_firewall()
                && has_cap_net_admin(),
        };
        self.parts.view.update(|view| view.machine = machine);
    }

    /// Returns this member's addresses, or `None` if the document does not list this member.
    fn own_network(&self) -> Option<MemberNetwork> {
        let me = self.members_where(|node| node == self.me()).pop()?;
        let mut network = MemberNetwork::of(&me, &self.committed.machines);
        // This member's facts may not be published yet.
        network.is_local = self.parts.file.description.is_local();
        if self.parts.is_external {
            network.mesh.extend(self.endpoints().iter().map(SocketAddr::ip));
        }
        Some(network)
    }
}

/// Returns whether the two states differ in the members, or in the records that describe them.
fn affects_membership(old: &DocumentView, new: &DocumentView) -> bool {
    old.admissions != new.admissions
        || old.tickets != new.tickets
        || old.machines != new.machines
        || old.config != new.config
        || old.upgrade != new.upgrade
}

/// Returns whether the recipients of secrets may have to change, for a reason other than a change
/// of the members.
pub(super) fn affects_secret_readers(old: &DocumentView, new: &DocumentView) -> bool {
    old.secrets != new.secrets
        || old.grants != new.grants
        || old.recovery_keys != new.recovery_keys
        || old.revoked_ssh_keys != new.revoked_ssh_keys
}

/// Returns each app with those of its services that have a DNS name.
fn service_names(document: &DocumentView) -> impl Iterator<Item = (&AppName, Vec<&ServiceName>)> {
    document.apps.iter().map(|(name, app)| (name, app.observed.nodes.keys().collect()))
}
