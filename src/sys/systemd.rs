//! Starts commands as transient systemd units, outside the sandbox and the cgroup of this process.

use tokio::process::Command;

const PROGRAM: &str = "systemd-run";

/// The units that stop the containers at a shutdown. systemd ignores those that do not exist.
pub const ENGINE_UNITS: &str = "docker.service snap.docker.dockerd.service";

/// The systemd slice for containers that outlive their engine, as with Podman or Docker's
/// `live-restore`. At a shutdown, systemd stops these containers with the slice. The engines'
/// default slices cannot be used, because they start too early to be ordered after the agent.
pub const TASK_SLICE: &str = "raptor_tasks.slice";

/// The unit that hands the data of apps with automatic failover to their standbys when it stops.
pub const HANDOVER_UNIT: &str = "raptor-handover.service";

/// The purpose of a unit, which decides when it stops during a shutdown. systemd stops units in the
/// reverse of their start order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitRole {
    /// A task or a command. It stops after the handover, while the agent, the mesh and the gateway
    /// still work.
    Workload,
    /// A process that works on files for the agent, and exits with it. It can start during a shutdown,
    /// because the handover needs it.
    Helper,
    /// The gateway. It stops after the containers and the agent, but before the network.
    Gateway,
    /// The process that enforces a failover lease. It runs until systemd terminates the remaining
    /// processes, because containers can outlive their engine.
    Fence,
}

/// A builder for a `systemd-run` command. That command fails if its executable cannot be started,
/// and leaves no unit behind.
#[derive(Debug)]
pub struct SystemdRun {
    options: Vec<String>,
}

impl SystemdRun {
    /// Begins the command for a unit named `unit`, with the shutdown order of `role`.
    pub fn new(unit: &str, role: UnitRole) -> Self {
        let options = ["--quiet", "--collect", "--service-type=exec"].map(str::to_owned).to_vec();
        let run = Self { options }.option(&format!("--unit={unit}"));
        match role {
            UnitRole::Workload => run
                .property("After=raptor.service network.target")
                .property(&format!("Before={HANDOVER_UNIT}")),
            UnitRole::Helper => run.property("DefaultDependencies=no"),
            UnitRole::Gateway => run
                .property("After=network.target")
                .property(&format!("Before=raptor.service {ENGINE_UNITS} {TASK_SLICE}")),
            UnitRole::Fence => {
                run.property("DefaultDependencies=no").property("IgnoreOnIsolate=yes")
            }
        }
    }

    /// Adds a command-line option of `systemd-run`.
    pub fn option(mut self, option: &str) -> Self {
        self.options.push(option.to_owned());
        self
    }

    /// Adds a property to the unit. `setting` is a line of a unit file, such as `User=root`.
    pub fn property(self, setting: &str) -> Self {
        self.option(&format!("--property={setting}"))
    }

    /// Returns the command line, to which the caller appends the executable and its arguments.
    pub fn argv(self) -> Vec<String> {
        [vec![PROGRAM.to_owned()], self.options, vec!["--".to_owned()]].concat()
    }

    /// Returns the command, to which the caller appends the executable and its arguments.
    pub fn command(self) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(self.options).arg("--");
        command
    }
}
