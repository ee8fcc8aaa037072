//! Builds the writes to the document that record the fleet's actions.

use raptor_model::removal_order::{OrderId, OrderedRemoval};
use raptor_model::sections::REMOVAL_ORDERS_SECTION;
use raptor_model::{
    CreationClaim, Labels, Lifecycle, MachineRecord, Name, NodeId, PlanAction, RemovalMark,
    RequestId, Role, Timestamp,
};
use serde_json::{Value, json};

use crate::machines::fleet::orders::{ORDERED_REASON, RemovalKey};
use crate::machines::fleet::plan::{FleetAction, MachineRequest};
use crate::machines::fleet::view::FleetView;

const MACHINES: &str = "machines";
const RETIRED: &str = "retired";

/// A group of edits that is written to the document atomically.
#[derive(Debug, Clone, PartialEq)]
pub struct ChangeSet {
    /// The reason for the change, which the document's history shows.
    pub note: String,
    /// The edits, in the order in which they are applied.
    pub edits: Vec<DocumentEdit>,
}

/// A change to one value of the document.
#[derive(Debug, Clone, PartialEq)]
pub struct DocumentEdit {
    /// The keys that lead from the document's root to the value.
    pub path: Vec<String>,
    /// The new value. `None` deletes the value.
    pub value: Option<Value>,
}

impl DocumentEdit {
    fn machine(request_id: RequestId, keys: &[&str], value: Option<Value>) -> Self {
        let path = [MACHINES.to_owned(), request_id.to_string()];
        let path = path.into_iter().chain(keys.iter().map(|key| (*key).to_owned()));
        Self { path: path.collect(), value }
    }

    /// Returns the edit that stores a [`RemovalMark`] under `key` in a machine's record.
    fn removal_mark(
        request_id: RequestId,
        key: &str,
        reason: &str,
        failed: bool,
        now: Timestamp,
    ) -> Self {
        let mark = RemovalMark { reason: reason.to_owned(), at: now, failed, order: None };
        Self::machine(request_id, &[key], Some(json!(mark)))
    }

    /// Returns the edit that adds the record of a requested machine, including its creator's claim.
    pub(super) fn request(request: &MachineRequest, now: Timestamp) -> Self {
        let record = MachineRecord {
            name: request.name.clone(),
            compute_type: request.compute_type.clone(),
            server_type: request.server_type.clone(),
            labels: request.labels.clone(),
            role: request.role,
            created_at: now,
            machine: None,
            access: None,
            node: None,
            lifecycle: Lifecycle {
                rule: Some(request.rule.clone()),
                stand_in: request.stand_in,
                replaces: request.replaces,
                needs_engine: request.needs_engine,
                claim: Some(CreationClaim { claimant: request.claimant, at: now, attempt: 0 }),
                driver_scope: Some(request.scope.clone()),
                expires_at: request.expires_at,
                ..Lifecycle::default()
            },
            rest: serde_json::Map::new(),
        };
        Self::machine(request.request_id, &[], Some(json!(record)))
    }
}

impl ChangeSet {
    pub(super) fn new(note: &str) -> Self {
        Self { note: note.to_owned(), edits: Vec::new() }
    }

    fn single(note: String, edit: DocumentEdit) -> Self {
        Self { note, edits: vec![edit] }
    }

    pub(super) fn push(&mut self, edit: DocumentEdit) {
        self.edits.push(edit);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.edits.is_empty()
    }

    /// Returns the changes that perform `action`. Returns `None` if the action is not a plain
    /// write, or if the record that it needs is gone.
    pub(super) fn for_action(action: &FleetAction, reason: &str, view: &FleetView) -> Option<Self> {
        let now = view.now;
        Some(match action {
            FleetAction::RenewLease { request_id, name } => {
                let claim = view.machines.get(request_id)?.lifecycle.claim.as_ref()?;
                write_claim(
                    *request_id,
                    &CreationClaim { at: now, ..claim.clone() },
                    format!("still creating {name}"),
                )
            }
            FleetAction::AcquireLease { request_id, name, attempt } => {
                let claim = CreationClaim { claimant: view.me, at: now, attempt: *attempt };
                write_claim(*request_id, &claim, format!("take over the creation of {name}"))
            }
            FleetAction::ReleaseLease { request_id, name } => Self::release(*request_id, name),
            FleetAction::RecordPowerState { request_id, name, stopped } => {
                let value = if *stopped { Some(json!(now)) } else { None };
                let what = if *stopped { "is stopped" } else { "is running" };
                let edit = DocumentEdit::machine(*request_id, &["stopped_at"], value);
                Self::single(format!("{name} {what}"), edit)
            }
            FleetAction::AnnounceExpiry { request_id, name, expires_at } => {
                let edit = DocumentEdit::machine(*request_id, &["warned_at"], Some(json!(now)));
                Self::single(format!("{name} expires at {expires_at}"), edit)
            }
            FleetAction::MarkForRemoval { request_id, name, failed } => {
                Self::mark_for_removal(*request_id, name, reason, *failed, now)
            }
            FleetAction::CancelRemoval { request_id, name } => {
                let edit = DocumentEdit::machine(*request_id, &["removal"], None);
                Self::single(format!("cancel the removal of {name}"), edit)
            }
            FleetAction::Machine(PlanAction::Forget { request_id, .. }) => Self::write_tombstone(
                *request_id,
                view.machines.get(request_id)?,
                reason,
                false,
                now,
            ),
            FleetAction::RecordEviction { removal_key, .. } => record_ordered_eviction(
                removal_key.order,
                view.ordered_removal(*removal_key)?,
                view,
            ),
            FleetAction::DeleteOrder { order } => {
                let path = vec![REMOVAL_ORDERS_SECTION.to_owned(), order.to_string()];
                let note = "an order to remove machines has expired".to_owned();
                Self::single(note, DocumentEdit { path, value: None })
            }
            FleetAction::Adopt { request_id, name, compute_type } => {
                adopt(*request_id, name, compute_type, view)?
            }
            _ => return None,
        })
    }

    /// Returns the change that releases the claim on a machine that has been created.
    pub(super) fn release(request_id: RequestId, name: &Name) -> Self {
        let edit = DocumentEdit::machine(request_id, &["claim"], None);
        Self::single(format!("machine {name} is created"), edit)
    }

    /// Returns the change which records that a machine responded to a direct probe.
    pub(super) fn probe_response(request_id: RequestId, name: &Name, now: Timestamp) -> Self {
        let edit = DocumentEdit::machine(request_id, &["answered_at"], Some(json!(now)));
        Self::single(format!("{name} responds to a direct check"), edit)
    }

    /// Returns the change that marks a machine for removal. `failed` says that its creation has
    /// failed.
    pub fn mark_for_removal(
        request_id: RequestId,
        name: &Name,
        reason: &str,
        failed: bool,
        now: Timestamp,
    ) -> Self {
        let edit = DocumentEdit::removal_mark(request_id, "removal", reason, failed, now);
        Self::single(format!("remove {name}: {reason}"), edit)
    }

    /// Returns the change which records that a machine's member was evicted so that the machine can
    /// be removed.
    pub(super) fn record_eviction(
        request_id: RequestId,
        name: &Name,
        reason: &str,
        failed: bool,
        now: Timestamp,
    ) -> Self {
        let edit = DocumentEdit::removal_mark(request_id, "evicted_for", reason, failed, now);
        Self::single(format!("{name} was evicted: {reason}"), edit)
    }

    /// Returns the change that tells a command why `member` has failed to carry out a removal.
    pub(super) fn report_failure(key: RemovalKey, member: NodeId, error: &str) -> Self {
        let path = [
            REMOVAL_ORDERS_SECTION,
            &key.order.to_string(),
            "removals",
            &key.position.to_string(),
            "failures",
            &member.to_string(),
        ];
        let edit = DocumentEdit { path: path.map(str::to_owned).into(), value: Some(json!(error)) };
        Self::single("a machine could not be removed".to_owned(), edit)
    }

    /// Returns the change that replaces the record of a destroyed machine with a tombstone.
    pub(super) fn write_tombstone(
        request_id: RequestId,
        record: &MachineRecord,
        reason: &str,
        failed: bool,
        now: Timestamp,
    ) -> Self {
        let tombstone = json!(record.tombstone(now, reason, failed));
        let path = vec![RETIRED.to_owned(), request_id.to_string()];
        Self {
            note: format!("machine {} is destroyed: {reason}", record.name),
            edits: vec![
                DocumentEdit { path, value: Some(tombstone) },
                DocumentEdit::machine(request_id, &[], None),
            ],
        }
    }
}

/// Returns the change that follows the eviction for an order. It cannot be withdrawn.
fn record_ordered_eviction(
    order: OrderId,
    removal: &OrderedRemoval,
    view: &FleetView,
) -> ChangeSet {
    let mut changes = ChangeSet::new(&format!("{} was evicted: {ORDERED_REASON}", removal.name));
    for request_id in &removal.forget {
        changes.push(DocumentEdit::machine(*request_id, &[], None));
    }
    if let Some(request_id) = removal.destroy.filter(|id| view.machines.contains_key(id)) {
        let reason = ORDERED_REASON.to_owned();
        let mark = json!(RemovalMark { reason, at: view.now, failed: false, order: Some(order) });
        for key in ["removal", "evicted_for"] {
            changes.push(DocumentEdit::machine(request_id, &[key], Some(mark.clone())));
        }
    }
    changes
}

fn write_claim(request_id: RequestId, claim: &CreationClaim, note: String) -> ChangeSet {
    ChangeSet::single(note, DocumentEdit::machine(request_id, &["claim"], Some(json!(claim))))
}

/// Returns the change that adds a record for an orphan: a machine that a driver lists and the
/// document lacks. This member claims the machine, so that it can provision the machine and let it
/// join.
fn adopt(
    request_id: RequestId,
    name: &Name,
    compute_type: &str,
    view: &FleetView,
) -> Option<ChangeSet> {
    let scope = view.members.get(&view.me)?.scope(compute_type)?.to_owned();
    let record = MachineRecord {
        name: name.clone(),
        compute_type: compute_type.to_owned(),
        server_type: view.default_server_type.clone(),
        labels: Labels::new(),
        // The original request is lost, and it may have been for a worker.
        role: if view.has_workers() { Role::Worker } else { Role::Full },
        created_at: view.now,
        machine: None,
        access: None,
        node: None,
        lifecycle: Lifecycle {
            claim: Some(CreationClaim { claimant: view.me, at: view.now, attempt: 0 }),
            driver_scope: Some(scope),
            ..Lifecycle::default()
        },
        rest: serde_json::Map::new(),
    };
    let edit = DocumentEdit::machine(request_id, &[], Some(json!(record)));
    Some(ChangeSet::single(format!("adopt {name}"), edit))
}
