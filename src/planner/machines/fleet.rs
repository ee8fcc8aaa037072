//! The rules about the fleet, and what each member does to keep them: a pure function of what the member
//! knows. One file for each concern.
//!
//! Every action is recorded first: a request before a machine is created, a mark before one is destroyed. So
//! another member can continue when one dies in between.

pub mod assign;
pub mod change_set;
pub mod executor;
pub mod forecast;
mod instance_health;
mod leases;
pub mod plan;
mod removal;
mod scaling;
pub mod sources;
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
    // A pause shows also without rules, because it holds for those that are added later.
    if view.has_nothing_to_tend() && !view.limits.paused {
        return builder.finish();
    }
    if let Some(why) = &view.not_synced {
        builder.wait(None, BlockReason::NotSynced, why.clone());
        return builder.finish();
    }
    removal::remove_marked(&mut builder);
    if view.limits.paused {
        builder.wait(None, BlockReason::Paused, "the fleet is paused (fleet.paused)".to_owned());
        return builder.finish();
    }
    leases::plan_leases(&mut builder);
    instance_health::check_health(&mut builder);
    removal::expire(&mut builder);
    removal::mark_dead(&mut builder);
    removal::handle_orphans(&mut builder);
    scaling::scale_up(&mut builder);
    scaling::scale_down(&mut builder);
    builder.finish()
}
