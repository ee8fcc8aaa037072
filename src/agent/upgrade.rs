//! Performs this member's part of the cluster upgrade in the document. `planner::upgrade` decides
//! when it is this member's turn.
//!
//! The old agent installs the new binary and restarts. The new binary then runs on trial, as a
//! child of the old one, until it has been healthy for a while ([`launcher`]). Finally, the new
//! agent starts permanently and replaces the gateway.

pub mod launcher;
pub(crate) mod library;
mod state;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_api::{AgentError, ApiClient, WriteRequest};
use raptor_gateway::client::GatewayClient;
use raptor_machines::config::{ArtefactDirectory, Home, load};
use raptor_machines::executor::create::home_for_new_machines;
use raptor_machines::provision::install::release_name;
use raptor_model::Purpose;
use raptor_planner::fields;
use raptor_planner::upgrade::{
    BinaryFile, REASON_UPGRADES_DISABLED, Upgrade, UpgradeMember, UpgradePhase, UpgradeProgress,
};
use raptor_sys::files::{FileError, OWN_BINARY, sha256};
use raptor_sys::task::spawn_blocking;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};

use crate::blobs::artefact_fetcher::DownloadErrors;
use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Controller, ControllerDriver, ReconcileResult, Requeue};
use crate::cluster::facts::Fact;
use crate::cluster::handle::Command;
use crate::cluster::observations::UpgradeObservation;
use crate::cluster::view::ClusterView;
use crate::ingress::gateway::{is_outdated, start_gateway};
use crate::process::file_job::{FileJob, FileJobError};
use crate::process::supervisor;
use crate::tasks::handle::TasksHandle;
use crate::upgrade::library::{AddRelease, ReleaseLibrary};
use crate::upgrade::state::{Trial, UpgradeState};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long to wait for a new agent to replace the gateway at its start, before trying once more.
const GATEWAY_RETRY_DELAY: Duration = Duration::from_secs(5);

/// How long an upgraded agent must be continuously healthy to pass its trial.
pub const MIN_HEALTHY_TIME: Duration = Duration::from_secs(5);

/// The reason why this member skips an upgrade.
#[derive(Debug, thiserror::Error)]
enum SkipReason {
    #[error("{REASON_UPGRADES_DISABLED}")]
    UpgradesDisabled,
    #[error("it has raptor {build} already")]
    UpToDate { build: String },
    #[error("there is no binary for {architecture}")]
    NoBinary { architecture: String },
}

/// The reason why an upgrade has failed on this member. Failures of the trial itself are defined in
/// [`launcher`].
#[derive(Debug, thiserror::Error)]
enum UpgradeError {
    #[error("the new binary cannot be installed")]
    Install(#[source] FileJobError),
    #[error("the new binary cannot be installed")]
    SaveState(#[source] FileError),
    #[error("it is running its old binary; see its log for the reason")]
    OldBinary,
    #[error("the new gateway does not start: {0}")]
    GatewayNotStarted(io::Error),
    #[error("its agent is upgraded, but the new gateway does not take over")]
    GatewayTimedOut,
}

/// The parts of the agent that an upgrade uses.
#[derive(Clone)]
pub(crate) struct UpgradeContext {
    pub(crate) cluster: Cluster,
    pub(crate) tasks: TasksHandle,
    pub(crate) artefacts: ArtefactDirectory,
    pub(crate) download_errors: DownloadErrors,
}

/// Returns the upgrade progress that the previous agent saved, which a starting agent publishes in
/// its first facts.
pub(crate) fn stored_progress(home: &Home) -> UpgradeProgress {
    UpgradeState::load(home).progress
}

/// Finishes the trial of a new binary, if there is one, and then performs upgrades as they appear
/// in the document.
pub(crate) async fn run(agent: UpgradeContext, home: Home, driver: ControllerDriver) {
    let state = UpgradeState::load(&home);
    let mut upgrader = Upgrader { agent, home, state, own_sha256: OnceCell::new() };

    // This fails only when the agent stops. The next agent then continues the trial.
    if upgrader.finish_trial().await.is_ok() {
        driver.run(upgrader).await;
    }
}

struct Upgrader {
    agent: UpgradeContext,
    home: Home,
    state: UpgradeState,
    own_sha256: OnceCell<String>,
}

impl Controller for Upgrader {
    const NAME: &'static str = "upgrade";
    type Input = Option<Upgrade>;

    fn input(view: &ClusterView) -> Self::Input {
        view.document.upgrade.clone()
    }

    async fn reconcile(&mut self, upgrade: &Self::Input) -> ReconcileResult {
        if upgrade.is_some() && self.advance().await? {
            return Ok(Requeue::After(POLL_INTERVAL));
        }
        Ok(Requeue::OnChange)
    }

    fn lasting_failure(&self) -> Option<String> {
        let progress = &self.state.progress;
        (progress.phase == UpgradePhase::Failed).then(|| progress.reason.clone())
    }
}

impl Upgrader {
    /// Continues the trial of a new binary, if the previous agent has begun one.
    async fn finish_trial(&mut self) -> Result<(), AgentError> {
        if let Some(trial) = self.state.trial.clone() {
            self.report(UpgradePhase::Checking, "").await?;
            if supervisor::is_upgrade_trial() {
                self.wait_until_healthy(trial).await?;
                return self.restart().await;
            }
            let failure = if self.own_sha256().await == trial.sha256 {
                self.replace_gateway(trial.timeout_ms).await.err()
            } else {
                Some(UpgradeError::OldBinary)
            };
            self.finish(failure).await?;
        }
        Ok(())
    }

    /// Performs the next step of the upgrade. Returns `false` if there is nothing to do until the
    /// document changes.
    async fn advance(&mut self) -> Result<bool, AgentError> {
        let observation = self.agent.cluster.event_loop().ask(Command::Upgrade).await?;
        let me = observation.view.member(self.agent.cluster.me()).filter(|me| !me.build.is_empty());
        let (Some(upgrade), Some(me)) = (&observation.view.upgrade, me) else { return Ok(true) };

        let failure = observation.view.failure_for(me.role);
        if let Some(failure) = &failure
            && upgrade.stopped.is_none()
            && me.role.may(Purpose::WriteDocument)
        {
            self.record_failure(upgrade, failure).await;
        }

        let progress = &mut self.state.progress;
        if progress.upgrade != upgrade.id {
            *progress =
                UpgradeProgress { upgrade: upgrade.id.clone(), ..UpgradeProgress::default() };
        } else if matches!(progress.phase, UpgradePhase::Done | UpgradePhase::Failed) {
            // Keep polling until the failure appears in this member's facts, because only then can
            // it be recorded.
            return Ok(progress.phase == UpgradePhase::Failed && failure.is_none());
        }

        let binary = match self.binary_for(upgrade, me) {
            Ok(binary) => binary,
            Err(reason) => {
                self.report(UpgradePhase::Skipped, &reason.to_string()).await?;
                return Ok(false);
            }
        };
        if binary.sha256 == self.own_sha256().await {
            let outcome = match self.replace_gateway(upgrade.timeout_ms).await {
                Ok(()) => UpgradeState::unchanged(&upgrade.id),
                Err(failure) => {
                    UpgradeState::finished(&upgrade.id, Some(format_error_chain(&failure)))
                }
            };
            self.finish_with(outcome).await?;
            return Ok(true);
        }
        if failure.is_some() {
            // A worker's failure is not recorded in the document, so it is cleared when that worker
            // is evicted.
            self.report(UpgradePhase::Idle, "").await?;
            return Ok(upgrade.stopped.is_none());
        }

        if self.agent.artefacts.find(&binary.sha256).is_none() {
            let error = self.agent.download_errors.borrow().get(&binary.sha256).cloned();
            self.report(UpgradePhase::Downloading, &error.unwrap_or_default()).await?;
        } else if !observation.is_settled || observation.view.member_to_wait_for(me.id).is_some() {
            self.report(UpgradePhase::Waiting, "").await?;
        } else if let Err(failure) = self.prepare_trial(upgrade, binary, &observation).await {
            self.finish(Some(failure)).await?;
        } else {
            self.restart().await?;
        }
        Ok(true)
    }

    /// Returns the binary that this member should install, or the reason why it skips the upgrade.
    fn binary_for<'u>(
        &self,
        upgrade: &'u Upgrade,
        me: &UpgradeMember,
    ) -> Result<&'u BinaryFile, SkipReason> {
        // Read the files again, because the machine's owner may have disallowed upgrades since the
        // agent started.
        let accept = load::read_accept_section(&self.home)
            .intersection(load::read_accept_section(&home_for_new_machines(&self.home)));
        if !accept.intersection(self.agent.tasks.accept).takes_upgrades() {
            return Err(SkipReason::UpgradesDisabled);
        }
        if !upgrade.applies_to(me) {
            return Err(SkipReason::UpToDate { build: me.build.clone() });
        }
        let binary = upgrade.binaries.get(&me.architecture);
        binary.ok_or_else(|| SkipReason::NoBinary { architecture: me.architecture.clone() })
    }

    async fn own_sha256(&self) -> &str {
        let hash = || File::open(OWN_BINARY).and_then(sha256).unwrap_or_default();
        self.own_sha256.get_or_init(async || spawn_blocking(hash).await.unwrap_or_default()).await
    }

    /// Installs the new binary, and saves the trial that the launcher runs after the next restart.
    async fn prepare_trial(
        &mut self,
        upgrade: &Upgrade,
        binary: &BinaryFile,
        observation: &UpgradeObservation,
    ) -> Result<(), UpgradeError> {
        let library = ReleaseLibrary::of(&self.home);
        let sha256 = binary.sha256.clone();
        let release = release_name(&upgrade.version, &sha256);
        let file = self.agent.artefacts.directory().join(&sha256);
        AddRelease { library, release: release.clone(), file, sha256: sha256.clone() }
            .run()
            .await
            .map_err(UpgradeError::Install)?;

        let tasks = self.agent.tasks.task_readiness().unwrap_or_default();
        self.state.progress.phase = UpgradePhase::Restarting;
        self.state.progress.reason = String::new();
        self.state.trial = Some(Trial {
            release,
            sha256,
            timeout_ms: upgrade.timeout_ms,
            ready_tasks: tasks
                .into_iter()
                .filter_map(|(id, is_ready)| is_ready.then_some(id))
                .collect(),
            known_faults: observation.faults.keys().cloned().collect(),
            ..Trial::default()
        });
        self.state.save(&self.home).map_err(UpgradeError::SaveState)
    }

    /// Waits until this agent has been healthy for [`MIN_HEALTHY_TIME`]. There is no timeout here,
    /// because the old binary terminates this process if the trial takes too long.
    async fn wait_until_healthy(&mut self, mut trial: Trial) -> Result<(), AgentError> {
        let mut healthy_since = Instant::now();
        while healthy_since.elapsed() < MIN_HEALTHY_TIME {
            sleep(POLL_INTERVAL).await;
            let observation = self.agent.cluster.event_loop().ask(Command::Upgrade).await?;
            let response = async { ApiClient::new(&self.home.socket_file())?.status().await };
            let fault = response.await.err().map(|error| error.to_string());
            let Some(fault) = fault
                .or_else(|| regression(&trial, &observation, self.agent.tasks.task_readiness()))
            else {
                continue;
            };

            healthy_since = Instant::now();
            if trial.fault.as_ref() != Some(&fault) {
                trial.fault = Some(fault);
                self.state.trial = Some(trial.clone());
                // The saved fault only improves the error message of a failed trial.
                let _ = self.state.save(&self.home);
            }
        }
        Ok(())
    }

    /// Waits until the gateway runs the same binary as this agent, and starts a new gateway if that
    /// takes too long.
    async fn replace_gateway(&self, timeout_ms: u64) -> Result<(), UpgradeError> {
        let gateway = GatewayClient::new(&self.home.gateway_directory());
        let began = Instant::now();
        let mut is_retried = false;

        // If there are no apps, the gateway exits by itself.
        while !self.agent.cluster.apps().is_empty()
            && gateway.status().await.is_ok_and(|status| is_outdated(&self.home, &status))
        {
            if began.elapsed() > Duration::from_millis(timeout_ms) {
                return Err(UpgradeError::GatewayTimedOut);
            }
            if began.elapsed() > GATEWAY_RETRY_DELAY && !is_retried {
                is_retried = true;
                start_gateway(&self.home, true).map_err(UpgradeError::GatewayNotStarted)?;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn restart(&mut self) -> Result<(), AgentError> {
        let phase = if supervisor::is_upgrade_trial() {
            UpgradePhase::Checking
        } else {
            UpgradePhase::Restarting
        };
        self.report(phase, "").await?;
        self.agent.cluster.event_loop().ask(Command::Restart).await?;
        std::future::pending().await
    }

    /// Saves and reports the outcome, so that this upgrade never replaces a binary that an operator
    /// installs later.
    async fn finish(&mut self, failure: Option<UpgradeError>) -> Result<(), AgentError> {
        let failure = failure.map(|error| format_error_chain(&error));
        self.finish_with(UpgradeState::finished(&self.state.progress.upgrade, failure)).await
    }

    async fn finish_with(&mut self, outcome: UpgradeState) -> Result<(), AgentError> {
        self.state = outcome;
        if let Err(error) = self.state.save(&self.home) {
            tracing::warn!(
                error = format_error_chain(&error),
                "the outcome of the upgrade is not on disk"
            );
        }
        let UpgradeProgress { phase, reason, .. } = self.state.progress.clone();
        tracing::info!(?phase, reason, "the upgrade has ended here");
        self.report(phase, &reason).await
    }

    async fn report(&mut self, phase: UpgradePhase, reason: &str) -> Result<(), AgentError> {
        self.state.progress.phase = phase;
        self.state.progress.reason = reason.to_owned();
        let progress = self.state.progress.clone();
        self.agent
            .cluster
            .event_loop()
            .ask(|reply| Command::SetFact(Fact::Upgrade(progress), reply))
            .await
    }

    async fn record_failure(&self, upgrade: &Upgrade, failure: &str) {
        let changes = vec![fields::upgrades().entry(&upgrade.id).stopped().set(failure)];
        let request =
            WriteRequest { note: format!("stop the upgrade to {}", upgrade.version), changes };
        if let Err(error) = self.agent.cluster.write(request).await {
            tracing::warn!(%error, "the failure of the upgrade is not in the document");
        }
    }
}

/// Describes something that worked under the old agent and does not work now, if there is anything.
///
/// `tasks` maps task IDs to their readiness. Unready tasks are ignored while this member is cut off
/// from the cluster, because they may depend on other members.
fn regression(
    trial: &Trial,
    observation: &UpgradeObservation,
    tasks: Option<BTreeMap<String, bool>>,
) -> Option<String> {
    if let Some((_, fault)) =
        observation.faults.iter().find(|(key, _)| !trial.known_faults.contains(*key))
    {
        return Some(fault.clone());
    }
    if trial.ready_tasks.is_empty() {
        return None;
    }

    let Some(tasks) = tasks else { return Some("it does not find its tasks".to_owned()) };
    let unready = trial
        .ready_tasks
        .iter()
        .find(|id| tasks.get(*id) == Some(&false) && !observation.is_cut_off);
    unready.map(|id| format!("the task {id} is not ready any more"))
}

#[cfg(test)]
mod tests {
    use raptor_planner::upgrade::UpgradeView;

    use super::*;

    #[test]
    fn new_agent_is_blamed_only_for_what_worked_before_and_not_for_being_cut_off() {
        let trial = Trial {
            ready_tasks: ["web".to_owned()].into(),
            known_faults: ["names".to_owned()].into(),
            ..Trial::default()
        };
        let blame = |fault: &str, is_cut_off, tasks: Option<(&str, bool)>| {
            let faults = [(fault.to_owned(), format!("no {fault}"))].into();
            let observation = UpgradeObservation {
                view: UpgradeView::default(),
                faults,
                is_cut_off,
                is_settled: true,
            };
            regression(
                &trial,
                &observation,
                tasks.map(|(id, is_ready)| [(id.to_owned(), is_ready)].into()),
            )
        };
        assert_eq!(blame("names", false, Some(("web", true))), None);
        assert_eq!(blame("names", false, Some(("other", false))), None);
        assert_eq!(blame("names", true, Some(("web", false))), None);
        assert_eq!(blame("interface", true, Some(("web", true))).unwrap(), "no interface");
        assert!(blame("names", false, Some(("web", false))).unwrap().contains("web is not ready"));
        assert!(blame("names", false, None).is_some());
    }
}
