//! Retries the first SSH login to a machine. A new machine may reject logins for a while, and may
//! still be running cloud-init after the first login.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use raptor_api::error::format_error_chain;
use raptor_model::{Progress, Role};

use crate::executor::WithHint;
use crate::executor::batch::BatchContext;
use crate::executor::batch::job::{MachineSource, MachineToAdd};
use crate::provision::runner::wait_for_cloud_init;
use crate::ssh::shell::quote_all;
use crate::ssh::{Host, OpenSshHost, SshCause, SshTarget};

/// The timeout for cloud-init, which may update packages.
const CLOUD_INIT_TIMEOUT: Duration = Duration::from_secs(900);

/// The time between two login attempts while a machine boots.
const LOGIN_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two login attempts after the key was rejected. sshd blocks a client that fails
/// three times within 15 seconds.
const REFUSED_INTERVAL: Duration = Duration::from_secs(6);

/// The minimum time for which a new machine may reject raptor's key. cloud-init may install the key
/// after sshd has started.
const REFUSED_TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// How long login attempts may fail before their error is shown in the progress.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// How long to keep trying if sshd temporarily blocks our address.
const TURNED_AWAY_TIMEOUT: Duration = Duration::from_secs(40);

/// The time between two login attempts while sshd blocks our address. Each attempt opens several
/// connections.
const TURNED_AWAY_INTERVAL: Duration = Duration::from_secs(3);

/// How long a running machine may be unreachable. Its address may have belonged to another machine
/// a moment ago, and the network needs time to notice.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time between two login attempts while the machine is unreachable.
const UNREACHABLE_INTERVAL: Duration = Duration::from_millis(200);

/// How long to keep trying before a failed login counts as a failure.
#[derive(Debug, Clone, Copy)]
pub(super) struct LoginRetry {
    /// How long a login is retried after any error, because the machine may still be booting.
    boot: Duration,
    /// How long a login is retried while the machine is unreachable or refuses connections.
    reach: Duration,
}

impl LoginRetry {
    /// The policy for existing machines, which retries only while sshd temporarily drops
    /// connections.
    const NONE: Self = Self { boot: Duration::ZERO, reach: Duration::ZERO };

    /// Returns the policy for a machine that was just created, and may take the time `boot` to
    /// start.
    pub(super) fn for_new_machine(boot: Duration) -> Self {
        Self { boot, reach: UNREACHABLE_TIMEOUT }
    }

    pub(super) fn waits_for_boot(self) -> bool {
        !self.boot.is_zero()
    }

    /// Returns the policy to use after sshd has rejected raptor's key, `elapsed` after the first
    /// login attempt. It shortens the boot timeout: the machine has booted by then, so waiting much
    /// longer is unlikely to help.
    fn after_rejection(self, elapsed: Duration) -> Self {
        let limit = elapsed + (self.boot / 3).max(REFUSED_TIMEOUT_MIN);
        Self { boot: self.boot.min(limit), ..self }
    }

    /// Returns the pause before the next login attempt, or `None` to give up. `elapsed` is the time
    /// since the first attempt.
    fn pause(self, cause: &SshCause, elapsed: Duration) -> Option<Duration> {
        let is_unreachable =
            matches!(cause, SshCause::Unreachable { .. } | SshCause::Refused { .. });
        if is_unreachable && elapsed + UNREACHABLE_INTERVAL < self.reach {
            return Some(UNREACHABLE_INTERVAL);
        }
        if cause.is_temporary() && elapsed < TURNED_AWAY_TIMEOUT {
            return Some(TURNED_AWAY_INTERVAL);
        }
        let interval = match cause {
            SshCause::LoginRefused { .. } => REFUSED_INTERVAL,
            _ => LOGIN_INTERVAL,
        };
        (elapsed + interval < self.boot).then_some(interval)
    }
}

impl BatchContext {
    pub(super) fn login_retry(&self, job: &MachineToAdd) -> LoginRetry {
        match job.origin {
            MachineSource::Created => {
                LoginRetry::for_new_machine(self.executor.boot_timeout(&job.record.compute_type))
            }
            MachineSource::ExistingHost { .. } => LoginRetry::NONE,
        }
    }
}

/// Logs in to `target`, and retries as long as `retry` allows. `job` is used only for the hints in
/// errors.
///
/// Retries are needed because a new machine has an address before its sshd runs, and its sshd runs
/// before it has the right keys.
pub(super) async fn log_in(
    target: SshTarget,
    retry: LoginRetry,
    progress: &dyn Progress,
    job: Option<&MachineToAdd>,
) -> Result<OpenSshHost> {
    let start = Instant::now();
    let mut shown_cause = String::new();
    // The shortened policy that applies while sshd keeps rejecting the key.
    let mut retry_after_rejection: Option<LoginRetry> = None;
    loop {
        let error = match OpenSshHost::connect(target.clone()).await {
            Ok(host) => return Ok(host),
            Err(error) => error,
        };

        if !error.cause.is_key_rejected() {
            retry_after_rejection = None;
        } else if retry_after_rejection.is_none() {
            retry_after_rejection = Some(retry.after_rejection(start.elapsed()));
        }

        let Some(pause) =
            retry_after_rejection.unwrap_or(retry).pause(&error.cause, start.elapsed())
        else {
            let hint = match (&error.cause, job) {
                (SshCause::HostKeyNotRecorded, Some(job)) => reinstalled_hint(job, &target),
                (SshCause::LoginRefused { .. }, _) if !retry.reach.is_zero() => format!(
                    "the new machine does not accept raptor's key: check the image or box in \
                     compute_types.{}; it must let the user {} log in with a key",
                    job.map_or("NAME", |job| job.record.compute_type.as_str()),
                    target.destination.user.as_deref().unwrap_or("root"),
                ),
                _ => error.hint(),
            };
            return Err(anyhow!(error).context("log in").with_hint(hint));
        };

        if error.cause.is_temporary() {
            progress.stage(&target.name, "waiting: sshd temporarily refuses connections");
        } else if start.elapsed() >= QUIET_TIME && shown_cause != error.cause.to_string() {
            shown_cause = error.cause.to_string();
            progress.stage(&target.name, &format!("waiting to log in: {shown_cause}"));
        }
        tracing::debug!(
            machine = target.name,
            cause = format_error_chain(&error.cause),
            "login failed, retrying"
        );
        tokio::time::sleep(pause).await;
    }
}

/// Returns the hint for a machine whose host key has changed. It includes the command that adds a
/// reinstalled machine again under its old name.
fn reinstalled_hint(job: &MachineToAdd, target: &SshTarget) -> String {
    let record = &job.record;
    let mut command = vec!["raptor".to_owned(), "slave".to_owned()];
    if let Some(path) = &target.identity_file {
        command.extend(["-i".to_owned(), path.display().to_string()]);
    }
    if let MachineSource::ExistingHost { destination, via } = &job.origin {
        if let Some(via) = via {
            command.extend(["--via".to_owned(), via.to_string()]);
        }
        command.push(destination.to_string());
    }
    command.extend(["--name".to_owned(), record.name.to_string()]);
    command.extend(["--server-type".to_owned(), record.server_type.clone()]);
    if record.role == Role::Worker {
        command.extend(["--role", "worker"].map(str::to_owned));
    }
    for (key, value) in &record.labels {
        command.extend(["--label".to_owned(), format!("{key}={value}")]);
    }

    format!(
        "if {name} was reinstalled, run `raptor destroy {name}`, then `{}` to add it again; otherwise \
         another machine may be impersonating it",
        quote_all(&command),
        name = record.name,
    )
}

/// Waits until cloud-init has finished.
pub(super) async fn wait_until_booted(host: &dyn Host, needs_sudo: bool) -> Result<()> {
    wait_for_cloud_init(host, needs_sudo, CLOUD_INIT_TIMEOUT).await.context("wait for cloud-init")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_ssh_is_retried_and_refused_login_only_during_boot() {
        let detail = || "ssh said so".to_owned();
        let unreachable = SshCause::Unreachable { detail: detail() };
        let refused = SshCause::LoginRefused { methods: "publickey".to_owned() };
        let second = Duration::from_secs(1);
        let runs = LoginRetry::for_new_machine(Duration::ZERO);
        assert_eq!(runs.pause(&unreachable, second), Some(UNREACHABLE_INTERVAL));
        assert_eq!(runs.pause(&unreachable, UNREACHABLE_TIMEOUT), None);
        assert_eq!(runs.pause(&refused, Duration::ZERO), None);
        let boots = LoginRetry::for_new_machine(second * 60);
        assert_eq!(boots.pause(&refused, second * 58), None);
        assert_eq!(boots.pause(&refused, second * 53), Some(REFUSED_INTERVAL));
        assert_eq!(boots.pause(&unreachable, second * 30), Some(LOGIN_INTERVAL));
        assert_eq!(LoginRetry::NONE.pause(&unreachable, Duration::ZERO), None);
        let turned_away = SshCause::DroppedBeforeLogin { detail: detail() };
        assert_eq!(LoginRetry::NONE.pause(&turned_away, second * 39), Some(TURNED_AWAY_INTERVAL));
        assert_eq!(LoginRetry::NONE.pause(&turned_away, second * 40), None);
    }

    #[test]
    fn refused_key_ends_the_wait_long_before_the_boot_timeout() {
        let refused = SshCause::LoginRefused { methods: "publickey".to_owned() };
        let second = Duration::from_secs(1);
        let retry_after_rejection =
            LoginRetry::for_new_machine(second * 300).after_rejection(second * 20);
        assert_eq!(retry_after_rejection.pause(&refused, second * 100), Some(REFUSED_INTERVAL));
        assert_eq!(retry_after_rejection.pause(&refused, second * 120), None);
        assert_eq!(LoginRetry::NONE.after_rejection(second).pause(&refused, second), None);
    }
}
