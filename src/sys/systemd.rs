//! Starts programs as transient units, outside the sandbox and the control group of this process.

use tokio::process::Command;

const PROGRAM: &str = "systemd-run";

/// A call of `systemd-run`. It fails if the program cannot be executed, and leaves no unit behind.
#[derive(Debug)]
pub struct SystemdRun {
    options: Vec<String>,
}

impl SystemdRun {
    pub fn new(unit: &str) -> Self {
        let options = ["--quiet", "--collect", "--service-type=exec"].map(str::to_owned).to_vec();
        Self { options }.option(&format!("--unit={unit}"))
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
