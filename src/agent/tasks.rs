//! Runs the tasks of this member. The [`manager`] carries out the scheduler's orders, with one [`runner`] for each task.
//!
//! No loop here awaits Docker, the gateway or a hook. Each of these is called from a future that has an owner
//! and ends with it. The tasks themselves outlive the agent.

pub mod boot_marker;
pub mod data_directories;
pub mod data_guard;
pub mod fetches;
pub mod foreign_containers;
pub mod gate;
pub mod handle;
pub mod held_tasks;
pub mod hidden_home;
pub mod hooks;
pub mod known_app;
pub mod known_task;
pub mod logs;
pub mod manager;
pub mod nested_mounts;
pub mod one_off;
pub mod project_folder;
pub mod project_merge;
pub mod restarts;
pub mod retirement;
pub mod runner;
pub mod runtime_watch;
pub mod takeover;
pub mod task_directories;
pub mod task_spec;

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
