//! Caches which members can act and which compute types each can use. Thousands of machines ask for the same
//! answers in one plan.

use std::collections::BTreeMap;

use raptor_model::NodeId;

use crate::machines::fleet::assign::choose;
use crate::machines::fleet::view::FleetView;

/// The members that can act, by compute type.
pub(super) struct EligibleMembers<'v> {
    view: &'v FleetView,
    actors: Vec<NodeId>,
    drivers: BTreeMap<String, DriverAccess<'v>>,
}

/// The members that can use one compute type, by scope; each list is sorted by id.
#[derive(Default)]
struct DriverAccess<'v> {
    anywhere: Vec<NodeId>,
    by_scope: BTreeMap<&'v str, Vec<NodeId>>,
    /// Members chosen so far: all machines of a scope share one subject.
    chosen: BTreeMap<(String, Option<String>, Option<NodeId>), Option<NodeId>>,
}

impl<'v> EligibleMembers<'v> {
    pub(super) fn new(view: &'v FleetView) -> Self {
        let actors = view.actors(|_, _| true).collect();
        Self { view, actors, drivers: BTreeMap::new() }
    }

    /// The members that can act.
    pub(super) fn actors(&self) -> &[NodeId] {
        &self.actors
    }

    /// The members that can use `compute_type`, in `scope` when it is known.
    pub(super) fn drivers(&mut self, compute_type: &str, scope: Option<&str>) -> &[NodeId] {
        self.of(compute_type).of(scope)
    }

    /// The member that handles `subject`, not `except`; preferably one that is not to be removed.
    pub(super) fn chosen_driver(
        &mut self,
        subject: &str,
        (compute_type, scope): (&str, Option<&str>),
        except: Option<NodeId>,
        stays: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let drivers = self.of(compute_type);
        let able = drivers.of(scope);
        // Excluding a member that is not in the list changes nothing. This keeps the cache small: most
        // excluded members are dead ones.
        let except = except.filter(|node| able.binary_search(node).is_ok());
        let key = (subject.to_owned(), scope.map(str::to_owned), except);
        if let Some(chosen) = drivers.chosen.get(&key) {
            return *chosen;
        }
        let chosen = choose_staying(subject, able, except, stays);
        drivers.chosen.insert(key, chosen);
        chosen
    }

    fn of(&mut self, compute_type: &str) -> &mut DriverAccess<'v> {
        let (view, actors) = (self.view, &self.actors);
        self.drivers.entry(compute_type.to_owned()).or_insert_with(|| {
            let mut drivers = DriverAccess::default();
            for node in actors {
                let Some(scope) = view.members.get(node).and_then(|seen| seen.scope(compute_type))
                else {
                    continue;
                };
                drivers.anywhere.push(*node);
                drivers.by_scope.entry(scope).or_default().push(*node);
            }
            drivers
        })
    }
}

impl DriverAccess<'_> {
    fn of(&self, scope: Option<&str>) -> &[NodeId] {
        match scope {
            None => &self.anywhere,
            Some(scope) => self.by_scope.get(scope).map(Vec::as_slice).unwrap_or_default(),
        }
    }
}

/// The one of `able` that handles `subject`, not `except`; preferably one that is not to be removed.
pub(super) fn choose_staying(
    subject: &str,
    able: &[NodeId],
    except: Option<NodeId>,
    stays: impl Fn(&NodeId) -> bool,
) -> Option<NodeId> {
    let able = || able.iter().copied().filter(|node| Some(*node) != except);
    choose(subject, able().filter(stays)).or_else(|| choose(subject, able()))
}
