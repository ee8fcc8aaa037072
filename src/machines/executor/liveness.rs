//! Detects that a machine has ended, so that nobody waits for it to join.

use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::compute::SupervisorRecord;
use crate::config::Home;
use crate::executor::failure::WithHint;
use crate::executor::local_machine::{self, startup_error_in};
use crate::ssh::{Command, Host};

/// Time between two checks of a local machine's processes.
const LOCAL_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two checks of a machine behind SSH.
const REMOTE_INTERVAL: Duration = Duration::from_secs(3);

/// Number of failed checks in a row that count as an end.
const MISSES_MAX: u32 = 2;

/// The processes of a local machine.
pub(super) struct LocalProcessWatch<'a> {
    home: &'a Home,
    before: Option<SupervisorRecord>,
    /// Offset in the log, in bytes, at which this start begins.
    pub(super) log_start: u64,
}

impl<'a> LocalProcessWatch<'a> {
    /// Starts the machine with this home.
    pub(super) fn start(home: &'a Home) -> Result<Self> {
        let before = SupervisorRecord::read(home.root());
        Ok(Self { home, before, log_start: local_machine::start(home)? })
    }

    /// A failure whose hint names the agent's log.
    pub(super) fn failure(&self, step: &'static str, cause: anyhow::Error) -> anyhow::Error {
        let log = self.home.log_file();
        cause.context(step).with_hint(format!("see its log: {}", log.display()))
    }

    /// Waits until all processes of the machine have ended. If only the agent dies, its supervisor restarts
    /// it.
    pub(super) async fn ended(&self) -> anyhow::Error {
        let mut is_started = false;
        loop {
            let record = SupervisorRecord::read(self.home.root());
            let is_alive = record.is_some_and(|record| record.is_alive(self.home.root()));
            is_started |= is_alive || record != self.before;
            if is_started && !is_alive {
                let fault = startup_error_in(&self.home.log_file(), self.log_start);
                let cause = fault.unwrap_or_else(|| "its processes have ended".to_owned());
                let cause = anyhow!(cause);
                return self.failure("wait for its agent", cause);
            }
            tokio::time::sleep(LOCAL_INTERVAL).await;
        }
    }
}

/// Waits until a machine behind SSH fails two checks in a row: no answer on the open connection, and no new
/// connection. If only the agent dies, the machine restarts it.
pub(super) async fn out_of_reach(host: &dyn Host) -> anyhow::Error {
    let mut misses = 0;
    loop {
        tokio::time::sleep(REMOTE_INTERVAL).await;
        let refusal = match host.run(Command::new(["true"])).await {
            Ok(_) => None,
            Err(_) => host.reconnect().await.err(),
        };
        misses = if refusal.is_some() { misses + 1 } else { 0 };
        if let Some(refusal) = refusal.filter(|_| misses == MISSES_MAX) {
            return anyhow::Error::from(refusal).context("wait for the members");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use async_trait::async_trait;
    use raptor_sys::process::ProcessStat;
    use tokio::time::{Instant, timeout};

    use super::*;
    use crate::executor::failure::cause;
    use crate::ssh::host::BoxedStream;
    use crate::ssh::{CommandOutput, HostError, Script, SshCause, Upload, Uploaded};

    fn record_of(child: &std::process::Child) -> SupervisorRecord {
        let process = ProcessStat::read(i32::try_from(child.id()).unwrap()).unwrap();
        SupervisorRecord { version: 1, pid: process.pid, start_ticks: process.start_ticks }
    }

    fn sleeper() -> std::process::Child {
        use std::os::unix::process::CommandExt;
        std::process::Command::new("sleep").arg("60").process_group(0).spawn().unwrap()
    }

    #[tokio::test]
    async fn waiting_for_a_local_machine_ends_when_its_processes_end() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("agent")).unwrap();
        let home = Home::new(folder.path());
        let mut earlier = sleeper();
        let record = record_of(&earlier);
        earlier.kill().and_then(|()| earlier.wait()).unwrap();
        record.write(folder.path()).unwrap();

        // A record of an earlier run does not count, and neither does a running machine.
        let before = SupervisorRecord::read(folder.path());
        let processes = LocalProcessWatch { home: &home, before, log_start: 0 };
        let pause = LOCAL_INTERVAL * 3;
        assert!(timeout(pause, processes.ended()).await.is_err());
        let mut leader = sleeper();
        record_of(&leader).write(folder.path()).unwrap();
        assert!(timeout(pause, processes.ended()).await.is_err());

        leader.kill().and_then(|()| leader.wait()).unwrap();
        let failure = timeout(Duration::from_secs(20), processes.ended()).await.unwrap();
        assert_eq!(cause(&failure), "its processes have ended");
        std::fs::write(home.log_file(), "error: UDP port 7 is in use\n").unwrap();
        let failure = processes.ended().await;
        assert_eq!(cause(&failure), "its agent does not start: UDP port 7 is in use");
    }

    /// A host that answers no request. The list says whether each reconnection succeeds.
    struct UnresponsiveHost(Mutex<Vec<bool>>);

    fn unreachable() -> HostError {
        let cause = SshCause::Unreachable { detail: "no route".to_owned() };
        HostError::new("m", "asking", cause)
    }

    #[async_trait]
    impl Host for UnresponsiveHost {
        fn name(&self) -> &'static str {
            "m"
        }
        async fn run(&self, _: Command) -> Result<CommandOutput, HostError> {
            Err(unreachable())
        }
        async fn reconnect(&self) -> Result<(), HostError> {
            let lets_in = self.0.lock().unwrap().remove(0);
            if lets_in { Ok(()) } else { Err(unreachable()) }
        }
        async fn script(&self, _: Script) -> Result<CommandOutput, HostError> {
            unimplemented!()
        }
        async fn upload(&self, _: Upload) -> Result<Uploaded, HostError> {
            unimplemented!()
        }
        async fn bridge(&self, _: Vec<String>, _: bool) -> Result<BoxedStream, HostError> {
            unimplemented!()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_remote_machine_ends_when_it_stays_unreachable() {
        let host = UnresponsiveHost(Mutex::new(vec![true, false, true, false, false]));
        let began = Instant::now();
        let failure = out_of_reach(&host).await;
        assert!(cause(&failure).contains("no route"), "{failure:?}");
        assert_eq!(began.elapsed(), REMOTE_INTERVAL * 5, "it let in twice");
    }
}
