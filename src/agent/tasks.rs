//! Runs the tasks of this member. The [`manager`] carries out the scheduler's orders, with one
//! [`runner`] for each task.
//!
//! No loop in this module awaits Docker, the gateway or a hook. Those calls run in separate
//! futures, which are cancelled when their owner is dropped. The tasks themselves keep running when
//! the agent exits.

pub(crate) mod boot_marker;
pub(crate) mod data_directories;
pub(crate) mod data_guard;
pub mod fencing;
mod fetches;
pub(crate) mod foreign_containers;
pub(crate) mod gate;
pub(crate) mod handle;
mod held_tasks;
mod hidden_home;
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

use raptor_machines::config::Home;
use raptor_model::NodeId;
use raptor_runtime::DockerRuntimeSettings;

use crate::host::Host;

/// Returns the settings with which the member `me` opens the Docker runtime.
pub(crate) fn docker_settings(host: &dyn Host, home: &Home, me: NodeId) -> DockerRuntimeSettings {
    DockerRuntimeSettings {
        cli_binary: host.docker_binary().to_owned(),
        node: me,
        home: home.root().to_owned(),
        network_lock: home.gateway_directory().join("docker-networks.lock"),
    }
}
