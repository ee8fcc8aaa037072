//! Runs the tasks of this member. The [`manager`] carries out the scheduler's orders, with one [`runner`] for each task.
//!
//! No loop here awaits Docker, the gateway or a hook. Each of these is called from a future that has an owner
//! and ends with it. The tasks themselves outlive the agent.

pub(crate) mod boot_marker;
pub(crate) mod data_directories;
pub(crate) mod data_guard;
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
pub(crate) mod nested_mounts;
mod one_off;
pub(crate) mod project_folder;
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

pub(crate) fn docker_settings(host: &dyn Host, home: &Home, me: NodeId) -> DockerRuntimeSettings {
    DockerRuntimeSettings {
        program: host.docker_binary().to_owned(),
        node: me,
        home: home.root().to_owned(),
        network_lock: home.gateway_folder().join("docker-networks.lock"),
    }
}
