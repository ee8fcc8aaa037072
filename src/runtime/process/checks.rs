//! Finds out whether a process task is ready, and where it listens.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::SocketAddr;
use std::process::Stdio;

use futures_util::future::join_all;
use raptor_model::service::HealthTest;
use raptor_model::{Health, TaskSpec};
use tokio::process::Command;
use tokio::sync::mpsc;

use crate::health::{HealthSchedule, answers_http, monitor, until_ready};
use crate::process::folder::TaskFolder;
use crate::process::{ports, program};

/// What a check found.
pub(super) enum Change {
    Health(Health),
    /// The service's port, and the address where the program listens for it.
    Address(u16, SocketAddr),
}

/// The checks of one run of a program.
pub(super) struct Checks {
    pub(super) folder: TaskFolder,
    pub(super) spec: TaskSpec,
    /// The free ports that the program was given.
    pub(super) ports: BTreeMap<u16, u16>,
    /// Its process group.
    pub(super) group: i32,
    pub(super) notify: mpsc::UnboundedSender<Change>,
}

impl Checks {
    /// Checks for ever.
    pub(super) async fn run(self) {
        let find = join_all(self.ports.keys().map(|target| self.find_address(*target)));
        tokio::join!(find, self.check_health());
        pending::<()>().await;
    }

    /// The receiver lives as long as these checks.
    fn notify(&self, change: Change) {
        let _ = self.notify.send(change);
    }

    /// The health check, if it is only whether the main port accepts.
    fn needs_only_port(&self) -> bool {
        let check = &self.spec.service.healthcheck;
        matches!(check.test, HealthTest::Default | HealthTest::Disabled)
    }

    async fn find_address(&self, target: u16) {
        let given = self.ports.get(&target).copied().unwrap_or(target);
        let is_main = self.spec.service.readiness_port() == Some(target);
        until_ready(|| async {
            let Some(address) = ports::find(self.group, target, given).await else { return false };
            self.notify(Change::Address(target, address));
            true
        })
        .await;
        if is_main && self.needs_only_port() {
            self.notify(Change::Health(Health::Healthy));
        }
    }

    async fn check_health(&self) {
        let check = &self.spec.service.healthcheck;
        let test = || async {
            match &check.test {
                HealthTest::Default | HealthTest::Disabled => true,
                HealthTest::Command(argv) => self.succeeds(argv).await,
                HealthTest::Shell(line) => {
                    self.succeeds(&["/bin/sh".to_owned(), "-c".to_owned(), line.clone()]).await
                }
                HealthTest::Http(path) => self.answers(path).await,
            }
        };
        if !self.needs_only_port() {
            monitor(HealthSchedule::new(check), test, |health| self.notify(Change::Health(health)))
                .await;
        } else if self.spec.service.readiness_port().is_none() {
            self.notify(Change::Health(Health::Healthy));
        }
    }

    /// Runs a command as a part of the task.
    async fn succeeds(&self, argv: &[String]) -> bool {
        let command = program::command(&self.folder, &self.spec, &self.ports, argv);
        let Ok(command) = command else { return false };
        let mut command = Command::from(command);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.kill_on_drop(true).status().await.is_ok_and(|status| status.success())
    }

    async fn answers(&self, path: &str) -> bool {
        let main = self.spec.service.readiness_port();
        let Some((target, given)) = main.and_then(|main| self.ports.get_key_value(&main)) else {
            return false;
        };
        match ports::find(self.group, *target, *given).await {
            Some(address) => answers_http(address, path).await,
            None => false,
        }
    }
}
