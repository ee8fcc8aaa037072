//! Plans what the members do by themselves to satisfy the scaling rules, and to remove the
//! machines that commands have ordered them to remove.
//!
//! [`reconcile`] is a pure function from one member's [`FleetView`] to a [`FleetPlan`]. Every
//! member runs it, and its [`executor`] performs the actions that the plan assigns to that member.
//!
//! Every action is recorded in the document first: a request before a machine is created, and a
//! removal mark before a machine is destroyed. Another member can therefore continue if the acting
//! member dies.

pub mod assign;
pub(super) mod change_set;
mod claims;
pub mod executor;
pub mod forecast;
mod instance_health;
pub mod orders;
pub mod plan;
mod removal;
mod scaling;
pub mod sources;
pub mod succession;
pub mod view;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use crate::machines::fleet::plan::{BlockReason, FleetPlan, PlanBuilder};
use crate::machines::fleet::view::FleetView;

/// Plans what the members do about the fleet as `view` shows it. The same view gives the same plan.
pub fn reconcile(view: &FleetView) -> FleetPlan {
    let mut builder = PlanBuilder::new(view);
    // A pause is reported even without rules, because it also applies to rules that are added
    // later.
    if view.has_nothing_to_manage() && !view.limits.paused {
        return builder.finish();
    }
    // The operator has seen the plan of an order, so it needs no complete view.
    orders::plan_orders(&mut builder);
    if let Some(reason) = &view.not_synced {
        builder.push_blocked(None, BlockReason::NotSynced, reason.clone());
        return builder.finish();
    }

    removal::plan_marked_removals(&mut builder);
    if view.limits.paused {
        builder.push_blocked(
            None,
            BlockReason::Paused,
            "the fleet is paused (fleet.paused)".to_owned(),
        );
        return builder.finish();
    }

    claims::plan_claims(&mut builder);
    instance_health::plan_health_checks(&mut builder);
    removal::plan_expiry(&mut builder);
    removal::mark_dead(&mut builder);
    removal::handle_orphans(&mut builder);
    scaling::scale_up(&mut builder);
    scaling::scale_down(&mut builder);
    builder.finish()
}
