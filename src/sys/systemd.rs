//! Starts programs as transient units, outside the sandbox and the control group of this process.

use tokio::process::Command;

const PROGRAM: &str = "systemd-run";

/// The units that stop the containers at a shutdown. systemd ignores those that do not exist.
pub const ENGINE_UNITS: &str = "docker.service snap.docker.dockerd.service";

/// The slice of containers that outlive their engine, as with Podman or Docker's `live-restore`. A shutdown
/// stops them with this slice. The engines' default slices start too early to be ordered after the agent.
pub const TASK_SLICE: &str = "raptor_tasks.slice";

/// Decides when a unit stops at a shutdown. systemd stops units in the reverse of their start order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitRole {
    /// A task or a command. It stops while the agent, the mesh and the gateway still work.
    Workload,
    /// Stops after the containers and the agent, but before the network.
    Gateway,
    /// Runs until systemd terminates the remaining processes, because containers can outlive their engine.
    Fence,
}

/// A call of `systemd-run`. It fails if the program cannot be executed, and leaves no unit behind.
#[derive(Debug)]
pub struct SystemdRun {
    options: Vec<String>,
}

impl SystemdRun {
    pub fn new(unit: &str, role: UnitRole) -> Self {
        let options = ["--quiet", "--collect", "--service-type=exec"].map(str::to_owned).to_vec();
        let run = Self { options }.option(&format!("--unit={unit}"));
        match role {
            UnitRole::Workload => run.property("After=raptor.service network.target"),
            UnitRole::Gateway => run
                .property("After=network.target")
                .property(&format!("Before=raptor.service {ENGINE_UNITS} {TASK_SLICE}")),
            UnitRole::Fence => {
                run.property("DefaultDependencies=no").property("IgnoreOnIsolate=yes")
            }
        }
    }

    pub fn option(mut self, option: &str) -> Self {
        self.options.push(option.to_owned());
        self
    }

    /// `setting` is a line of a unit file: `User=root`.
    pub fn property(self, setting: &str) -> Self {
        self.option(&format!("--property={setting}"))
    }

    /// The command line up to the program, which the caller appends.
    pub fn argv(self) -> Vec<String> {
        [vec![PROGRAM.to_owned()], self.options, vec!["--".to_owned()]].concat()
    }

    /// Like [`Self::argv`].
    pub fn command(self) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(self.options).arg("--");
        command
    }
}
