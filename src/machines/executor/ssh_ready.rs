//! The first login to a machine. A new machine may refuse logins for a while, and it is not ready right after
//! the first login.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use raptor_api::error::chain;
use raptor_model::Progress;

use crate::executor::WithHint;
use crate::executor::batch::{BatchContext, MachineSource, MachineToAdd};
use crate::provision::runner::wait_for_cloud_init;
use crate::ssh::shell::quote_all;
use crate::ssh::{Host, OpenSshHost, SshCause, SshTarget};

/// Limit for cloud-init, which may update packages.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(900);

/// Time between two login attempts while a machine boots.
const LOGIN_INTERVAL: Duration = Duration::from_secs(1);

/// Time between two attempts after a refused key. sshd blocks a client that fails three times within 15
/// seconds.
const REFUSED_INTERVAL: Duration = Duration::from_secs(6);

/// The least time for which a new machine may refuse our key: cloud-init may install it after sshd starts.
const REFUSED_TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// After this time the cause of a wait is shown.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// How long to keep trying if sshd temporarily blocks our address.
const TURNED_AWAY_TIMEOUT: Duration = Duration::from_secs(40);

/// Time between two attempts while blocked. Each attempt opens several connections.
const TURNED_AWAY_INTERVAL: Duration = Duration::from_secs(3);

/// How long a running machine may be unreachable. Its address may have belonged to another machine a moment
/// ago, and the network needs time to notice.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Time between two attempts while unreachable.
const REACH_INTERVAL: Duration = Duration::from_millis(200);

/// How long to keep trying before a failed login counts as a failure.
#[derive(Debug, Clone, Copy)]
pub(super) struct LoginRetry {
    /// While the machine boots, for any cause.
    boot: Duration,
    reach: Duration,
}

impl LoginRetry {
    /// For existing machines: report errors at once.
    const NONE: Self = Self { boot: Duration::ZERO, reach: Duration::ZERO };

    /// For a machine that was just created.
    pub(super) fn with_new(boot: Duration) -> Self {
        Self { boot, reach: REACH_TIMEOUT }
    }

    pub(super) fn waits_for_boot(self) -> bool {
        !self.boot.is_zero()
    }

    /// This, once sshd has refused our key after `elapsed`: the machine has booted, and little can change.
    fn after_refusal(self, elapsed: Duration) -> Self {
        let limit = elapsed + (self.boot / 3).max(REFUSED_TIMEOUT_MIN);
        Self { boot: self.boot.min(limit), ..self }
    }

    /// The pause before the next attempt. `elapsed` is the time since the first one. `None` means give up.
    fn pause(self, cause: &SshCause, elapsed: Duration) -> Option<Duration> {
        let is_out_of_reach =
            matches!(cause, SshCause::Unreachable { .. } | SshCause::Refused { .. });
        if is_out_of_reach && elapsed + REACH_INTERVAL < self.reach {
            return Some(REACH_INTERVAL);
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
                LoginRetry::with_new(self.executor.boot_timeout(&job.record.compute_type))
            }
            MachineSource::ExistingHost { .. } => LoginRetry::NONE,
        }
    }
}

/// Logs in. A new machine has an address before its sshd runs, and its sshd runs before it has the right
/// keys.
pub(super) async fn log_in(
    target: SshTarget,
    retry: LoginRetry,
    progress: &dyn Progress,
    job: Option<&MachineToAdd>,
) -> Result<OpenSshHost> {
    let start = Instant::now();
    let (mut shown, mut refusing) = (String::new(), None::<LoginRetry>);
    loop {
        let error = match OpenSshHost::connect(target.clone()).await {
            Ok(host) => return Ok(host),
            Err(error) => error,
        };
        let after_refusal = || refusing.unwrap_or_else(|| retry.after_refusal(start.elapsed()));
        refusing = error.cause.is_refusal().then(after_refusal);
        let Some(pause) = refusing.unwrap_or(retry).pause(&error.cause, start.elapsed()) else {
            let hint = match (&error.cause, job) {
                (SshCause::HostKeyNotRecorded, Some(job)) => installed_anew(job, &target),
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
        } else if start.elapsed() >= QUIET_TIME && shown != error.cause.to_string() {
            shown = error.cause.to_string();
            progress.stage(&target.name, &format!("waiting to log in: {shown}"));
        }
        tracing::debug!(
            machine = target.name,
            cause = chain(&error.cause),
            "login failed, retrying"
        );
        tokio::time::sleep(pause).await;
    }
}

/// Returns the command that adds a reinstalled machine again under its old name.
fn installed_anew(job: &MachineToAdd, target: &SshTarget) -> String {
    let record = &job.record;
    let mut again = vec!["raptor".to_owned(), "slave".to_owned()];
    let key = target.identity_file.iter();
    again.extend(key.flat_map(|path| ["-i".to_owned(), path.display().to_string()]));
    if let MachineSource::ExistingHost { destination, via } = &job.origin {
        again.extend(via.iter().flat_map(|via| ["--via".to_owned(), via.to_string()]));
        again.push(destination.to_string());
    }
    again.extend(["--name".to_owned(), record.name.to_string()]);
    again.extend(["--server-type".to_owned(), record.server_type.clone()]);
    if record.role.is_worker() {
        again.extend(["--role", "worker"].map(str::to_owned));
    }
    let labels = record.labels.iter();
    again.extend(labels.flat_map(|(key, value)| ["--label".to_owned(), format!("{key}={value}")]));
    format!(
        "if {name} was reinstalled, run `raptor destroy {name}`, then `{}` to add it again; otherwise \
         another machine may be impersonating it",
        quote_all(&again),
        name = record.name,
    )
}

/// Waits until cloud-init has finished.
pub(super) async fn settled(host: &dyn Host, needs_sudo: bool) -> Result<()> {
    wait_for_cloud_init(host, needs_sudo, SETTLE_TIMEOUT).await.context("wait for cloud-init")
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
        let runs = LoginRetry::with_new(Duration::ZERO);
        assert_eq!(runs.pause(&unreachable, second), Some(REACH_INTERVAL));
        assert_eq!(runs.pause(&unreachable, REACH_TIMEOUT), None);
        assert_eq!(runs.pause(&refused, Duration::ZERO), None);
        let boots = LoginRetry::with_new(second * 60);
        assert_eq!(boots.pause(&refused, second * 58), None);
        assert_eq!(boots.pause(&refused, second * 53), Some(REFUSED_INTERVAL));
        assert_eq!(boots.pause(&unreachable, second * 30), Some(LOGIN_INTERVAL));
        assert_eq!(LoginRetry::NONE.pause(&unreachable, Duration::ZERO), None);
        let turned_away = SshCause::TurnedAway { detail: detail() };
        assert_eq!(LoginRetry::NONE.pause(&turned_away, second * 39), Some(TURNED_AWAY_INTERVAL));
        assert_eq!(LoginRetry::NONE.pause(&turned_away, second * 40), None);
    }

    #[test]
    fn refused_key_ends_the_wait_long_before_the_boot_timeout() {
        let refused = SshCause::LoginRefused { methods: "publickey".to_owned() };
        let second = Duration::from_secs(1);
        let refusing = LoginRetry::with_new(second * 300).after_refusal(second * 20);
        assert_eq!(refusing.pause(&refused, second * 100), Some(REFUSED_INTERVAL));
        assert_eq!(refusing.pause(&refused, second * 120), None);
        assert_eq!(LoginRetry::NONE.after_refusal(second).pause(&refused, second), None);
    }
}
