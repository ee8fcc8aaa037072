//! Turns the revisions of an app into the steps that run it, and decides what happens to its data.
//!
//! Nothing here performs I/O or reads a clock.

pub mod app_files;
pub mod build_platform;
pub mod changes;
pub mod commands;
pub mod deletions;
pub mod deploy;
pub mod desired;
pub mod evacuation;
pub mod exposure;
pub mod failover;
pub mod forks;
pub mod gateway_ownership;
pub mod history_changes;
pub mod host_directories;
pub mod member_report;
pub mod plan;
pub mod replication;
pub mod restore;
pub mod status;
pub mod survey;
pub mod trust;
pub mod volumes;

pub use changes::{ChangeKind, ServiceChange, changes, changes_with_order};
pub use plan::{
    AppView, DrainState, ServicePlan, ServiceTarget, Step, TaskState, TaskView, dry_run, plan,
};
