//! Runs the tasks of this member. The [`manager`] carries out the scheduler's orders, with one
//! [`runner`] for each task.
//!
//! No loop in this module awaits Docker, the gateway or a hook. Those calls run in separate
//! futures, which are cancelled when their owner is dropped. The tasks themselves keep running when
//! the agent exits.

pub(crate) mod boot_marker;
pub(crate) mod data_directories;
pub(crate) mod data_guard;
#[cfg(test)]
mod fencing_tests;
mod fetches;
pub(crate) mod foreign_containers;
pub(crate) mod gate;
pub(crate) mod handle;
mod held_tasks;
mod hidden_home;
pub(crate) mod host_directories;
pub(crate) mod known_app;
pub(crate) mod known_task;
pub(crate) mod logs;
pub(crate) mod manager;
mod marker;
mod migration;
pub(crate) mod nested_mounts;
mod noexec;
mod one_off;
pub(crate) mod project_directory;
mod project_merge;
mod restarts;
pub(crate) mod retirement;
pub(crate) mod runner;
mod runtime_watch;
pub(crate) mod takeover;
pub mod task_directories;
pub(crate) mod task_spec;
