//! Turns a panic in any thread or task of the agent into a restart, and reports it afterwards.
//!
//! tokio catches the panic of a task, so the rest of the agent would keep running and look healthy.
//! A process-wide hook covers every task, including those that nobody joins. The tasks of services
//! keep running.

use std::fs;
use std::sync::Once;
use std::time::Duration;

use raptor_machines::config::Home;
use raptor_model::Timestamp;
use raptor_planner::problems::faults::Fault;

use crate::cluster::controller_driver::current_controller;

/// The exit status after a panic, `EX_SOFTWARE` of sysexits.h. The init system or raptor's
/// supervisor then restarts the agent.
const EXIT_PANIC: i32 = 70;

/// The names of the files that record the last two panics. Each holds the source location of a
/// panic, and its modification time is the time of that panic. On a full disk, an empty file still
/// records the time.
const LAST_PANIC: &str = "panic";
const PREVIOUS_PANIC: &str = "panic.previous";

/// How long a panic is reported as a warning.
const WARNING_TIME: Duration = Duration::from_secs(24 * 3600);

/// The time within which a second panic is reported as a problem, because the restart has not
/// helped.
const REPEAT_WINDOW: Duration = Duration::from_secs(600);

/// Installs a panic hook that records the panic's location in `home`, and then exits the process.
pub fn exit_on_panic(home: &Home) {
    let directory = home.agent_directory();
    let print = std::panic::take_hook();
    let first_panic = Once::new();

    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        first_panic.call_once(|| {
            // The message stays in the log. It may contain a secret, and all members see the
            // record.
            let mut location = panic.location().map_or_default(ToString::to_string);
            if let Some(controller) = current_controller() {
                location = format!("{location} (controller {controller})");
            }
            let _ = fs::rename(directory.join(LAST_PANIC), directory.join(PREVIOUS_PANIC));
            let _ = fs::write(directory.join(LAST_PANIC), location);
        });
        std::process::exit(EXIT_PANIC);
    }));
}

/// The last panic of an earlier agent in this home.
#[derive(Debug)]
pub(crate) struct LastPanic {
    at: Timestamp,
    location: Option<String>,
    previous_at: Option<Timestamp>,
}

impl LastPanic {
    pub(crate) fn read(home: &Home) -> Option<Self> {
        let directory = home.agent_directory();
        let time =
            |name| fs::metadata(directory.join(name)).ok()?.modified().ok().map(Timestamp::from);
        Some(Self {
            at: time(LAST_PANIC)?,
            location: fs::read_to_string(directory.join(LAST_PANIC))
                .ok()
                .filter(|text| !text.is_empty()),
            previous_at: time(PREVIOUS_PANIC),
        })
    }

    /// Returns the fault that this member announces for the panic, or `None` if the panic was more
    /// than a day ago.
    pub(crate) fn fault(&self, now: Timestamp) -> Option<Fault> {
        if now.since(self.at) >= WARNING_TIME {
            return None;
        }

        let is_repeated = self.previous_at.is_some_and(|at| now.since(at) < REPEAT_WINDOW);
        Some(Fault::Panicked { at: self.at, location: self.location.clone(), is_repeated })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::process::Command;

    use raptor_model::{Problem, Reason, Role};
    use raptor_sys::clock::wall_clock;

    use super::*;

    const CHILD_HOME: &str = "RAPTOR_TEST_PANIC_HOME";

    /// Runs the test below in a child process, in which a task panics.
    pub(crate) fn panic_in(home: &Home) {
        let child = Command::new(std::env::current_exe().unwrap())
            .arg("panic_in_a_task_exits_the_process_and_is_recorded")
            .env(CHILD_HOME, home.root())
            .output()
            .unwrap();
        assert_eq!(child.status.code(), Some(EXIT_PANIC));
    }

    #[tokio::test]
    async fn panic_in_a_task_exits_the_process_and_is_recorded() {
        if let Some(root) = std::env::var_os(CHILD_HOME) {
            exit_on_panic(&Home::new(std::path::Path::new(&root)));
            let _ = tokio::spawn(async { panic!("a password") }).await;
            return;
        }

        let root = tempfile::tempdir().unwrap();
        let home = Home::new(root.path());
        fs::create_dir(home.agent_directory()).unwrap();
        let problem_after = |time| {
            let fault = LastPanic::read(&home)?.fault(wall_clock().after(time))?;
            Some(fault.to_problem(&["a".parse().unwrap()], Role::Full))
        };
        assert_eq!(problem_after(Duration::ZERO), None);

        panic_in(&home);
        let Problem { reason, message: text, .. } = problem_after(Duration::ZERO).unwrap();
        assert_eq!(reason, Reason::AgentPanicked);
        assert!(text.contains("panics.rs") && !text.contains("password"), "{text}");

        panic_in(&home);
        assert_eq!(problem_after(Duration::ZERO).unwrap().reason, Reason::AgentKeepsPanicking);
        assert_eq!(problem_after(REPEAT_WINDOW).unwrap().reason, Reason::AgentPanicked);
        assert_eq!(problem_after(WARNING_TIME), None);
    }
}
