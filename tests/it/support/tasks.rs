//! Drives a task runtime directly, in place of an agent, for the tests of the runtimes.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::service::{Runtime, ServiceSpec};
use raptor_model::{ClusterId, LogQuery, TaskExit, TaskId, TaskPhase, TaskSpec, TaskStatus};
use raptor_runtime::{TaskError, TaskRuntime};

use crate::support::wait::wait_until;

/// The timeout for a task to change its state, with a margin for a busy host.
const LIMIT: Duration = Duration::from_secs(30);

/// Returns the specification of a process task that runs `command`.
pub fn task(id: &str, command: &[&str]) -> TaskSpec {
    let command = command.iter().map(|word| (*word).to_owned()).collect();
    let service =
        ServiceSpec { runtime: Runtime::Process, command: Some(command), ..ServiceSpec::default() };
    TaskSpec {
        id: id.parse().unwrap(),
        cluster: ClusterId::derive(1, &"test".parse().unwrap()),
        revision: "9f3c1a".into(),
        fingerprint: "".into(),
        service,
        volumes: BTreeMap::new(),
        unnamed_volumes: BTreeMap::new(),
        networks: BTreeMap::new(),
        carried: BTreeMap::new(),
        environment: BTreeMap::new(),
        secrets: None,
        secret_variables: None,
        registry_logins: None,
        hosts: BTreeMap::new(),
        lease: None,
    }
}

/// The part of an agent that owns a runtime. Dropping it simulates a crash of the agent, because
/// nothing is cleaned up.
pub struct TaskAgent<R> {
    pub runtime: R,
    tokio: tokio::runtime::Runtime,
}

impl<R: TaskRuntime> TaskAgent<R> {
    pub fn start(open: impl FnOnce() -> R) -> Self {
        let tokio = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let runtime = {
            let _context = tokio.enter();
            open()
        };
        Self { runtime, tokio }
    }

    pub fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.tokio.block_on(future)
    }

    pub fn start_task(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        self.run(self.runtime.fetch(spec, &|_| {}))?;
        self.run(self.runtime.create(spec))?;
        self.run(self.runtime.start(spec))
    }

    pub fn stop(&self, id: &TaskId, grace: Duration) {
        self.run(self.runtime.stop(id, grace)).unwrap();
    }

    pub fn remove(&self, id: &TaskId) {
        self.run(self.runtime.remove(id)).unwrap();
    }

    pub fn list(&self) -> Vec<TaskStatus> {
        self.run(self.runtime.list()).unwrap()
    }

    /// Waits until `is_wanted` accepts the task's status.
    #[track_caller]
    pub fn wait(
        &self,
        id: &TaskId,
        what: &str,
        is_wanted: impl Fn(&TaskStatus) -> bool,
    ) -> TaskStatus {
        wait_until(LIMIT, &format!("{id} is {what}"), || {
            let found = self.list().into_iter().find(|status| status.id == *id);
            match found {
                Some(status) if is_wanted(&status) => Ok(status),
                other => Err(format!("{other:?}")),
            }
        })
    }

    /// Waits until the task has exited, and will not be restarted.
    #[track_caller]
    pub fn wait_for_exit(&self, id: &TaskId) -> TaskExit {
        let status =
            self.wait(id, "exited", |status| matches!(status.phase, TaskPhase::Exited { .. }));
        let TaskPhase::Exited { exit } = status.phase else { panic!("{status:?}") };
        exit
    }

    /// Returns all log lines of a task that match `query`.
    pub fn logs(&self, id: &TaskId, query: LogQuery) -> Vec<String> {
        let _context = self.tokio.enter();
        let mut lines = self.runtime.logs(id, query);
        let mut found = Vec::new();
        self.run(async {
            while let Some(line) = lines.recv().await {
                found.push(line.text);
            }
        });
        found
    }
}
