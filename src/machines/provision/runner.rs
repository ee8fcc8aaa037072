//! Runs the provisioning of one machine: the probe, the upload, a script that installs, and a
//! script that starts the agent.
//!
//! The cluster admits the machine between the two scripts. The first script is split after each
//! module that could lock the operator out.
//!
//! The upload takes most of the time, so it starts during the probe. A new machine may first have
//! to wait for cloud-init, which still runs after the first login.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use raptor_model::{AnnotatedProgress, Name, Progress};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::OWN_BINARY;
use serde_json::Value;
use tokio::sync::Notify;

use crate::binary::is_dynamically_linked;
use crate::provision::install::{
    AgentSetup, Checkpoint, Leftover, Rollback, STARTUP_ERROR_KEY, release_name, rollback_actions,
};
use crate::provision::probe::{HostFacts, HostProblem, check_requirements, parse, probe_script};
use crate::provision::script::{
    ProvisionStep, ScriptBuilder, ScriptReport, applicable_steps, parse as parse_report,
    progress_title, undo_script,
};
use crate::provision::service::{Service, service};
use crate::provision::{
    AgentSpec, ProvisionCause, ProvisionError, ProvisionSpec, Provisioned, RaptorBinary,
    RemoteAgentInitResponse,
};
use crate::ssh::shell::quote;
use crate::ssh::{
    CommandOutput, FileContent, Host, HostError, Script, SshCause, Upload, UploadOutcome,
};

/// The time that a script gets in addition to the timeouts of its steps.
const SCRIPT_MARGIN: Duration = Duration::from_secs(120);

/// How long a script may wait for the package manager's lock. A new machine often installs packages
/// by itself.
const PACKAGE_LOCK_TIMEOUT: Duration = Duration::from_secs(1000);

/// One attempt to provision a machine. Repeating it is safe and fast.
///
/// Call [`Self::begin`], [`Self::upload_binary`], [`Self::install`], [`Self::start_agent`] and
/// [`Self::finish`] in this order. Before `start_agent`, the caller adds the machine to the
/// cluster. If any of this fails, [`Self::roll_back`] restores the machine.
#[must_use = "finish it or roll it back"]
pub struct ProvisionRun<'a> {
    host: &'a dyn Host,
    spec: &'a ProvisionSpec,
    progress: Arc<dyn Progress>,
    facts: HostFacts,
    steps: Vec<ProvisionStep>,
    service: Service,
    sudo: bool,
    name: Name,
    checkpoint: Checkpoint,
    notes: Vec<String>,
    /// The result of the upload that started during the probe, until [`Self::upload_binary`] takes
    /// it.
    upload_result: Option<Result<UploadOutcome, HostError>>,
    /// Whether this run has actually transferred the binary.
    pub(super) uploaded: bool,
    /// Whether another command holds the provisioning lock on the machine.
    is_busy: bool,
    /// Descriptions of what this run has changed, besides the steps of modules.
    changes: Vec<String>,
}

/// Probes the machine and checks the requirements. Returns the machine's facts and the warnings.
async fn preflight(
    host: &dyn Host,
    spec: &ProvisionSpec,
    progress: &dyn Progress,
) -> Result<(HostFacts, Vec<HostProblem>), ProvisionError> {
    let stage = if spec.is_new && spec.join.is_some() {
        "checking the machine, copying raptor"
    } else {
        "checking the machine"
    };
    progress.stage(host.name(), stage);
    let mut script = Script::new("probing", probe_script(&spec.layout));
    // Using sudo in the first session already shows whether it works and how slow it is.
    script.sudo = needs_sudo(spec);
    let failed = |cause: ProvisionCause| ProvisionError::new(host, "checking", cause);

    let began = wall_clock();
    let output = host.script(script).await;
    let probed = began..wall_clock();
    let output = output.map_err(|error| failed(ProvisionCause::Login(error.cause)))?;
    let facts = parse(&output.stdout).map_err(|error| match output.stderr_summary() {
        message if message.is_empty() => failed(error.into()),
        message => failed(ProvisionCause::Login(SshCause::CommandFailed {
            status: output.status,
            message,
        })),
    })?;

    match check_requirements(&facts, &spec.requirements, &probed) {
        Ok(warnings) => Ok((facts, warnings)),
        Err(problems) => Err(failed(ProvisionCause::UnmetRequirements(problems))),
    }
}

/// Returns whether sudo may be needed, as far as is known before the probe. A script that already
/// runs as root never calls sudo.
fn needs_sudo(spec: &ProvisionSpec) -> bool {
    !spec.is_root || spec.requirements.has_sudo_password
}

impl<'a> ProvisionRun<'a> {
    /// Checks whether the machine can be used, and starts a run. The raptor binary may be uploaded
    /// to a new machine meanwhile.
    ///
    /// # Errors
    ///
    /// Fails if the probe cannot be run, if the machine does not meet the requirements, or if a
    /// module does not support it. There is nothing to roll back then.
    pub async fn begin(
        host: &'a dyn Host,
        spec: &'a ProvisionSpec,
        progress: &Arc<dyn Progress>,
    ) -> Result<Self, ProvisionError> {
        if spec.join.is_some() || !spec.modules.is_empty() {
            // Prepare one session for the upload and one for the first script.
            host.prewarm(2);
        }

        let mut early_upload = SpeculativeUpload::new(host, spec, progress);
        let started_at = Instant::now();
        let (facts, warnings) =
            early_upload.run_alongside(preflight(host, spec, progress.as_ref())).await?;

        let slow_sudo_hint =
            if needs_sudo(spec) { facts.slow_sudo_hint(started_at.elapsed()) } else { None };
        let progress = Arc::clone(progress);
        let progress = match slow_sudo_hint {
            Some(note) => Arc::new(AnnotatedProgress { progress, note }) as Arc<dyn Progress>,
            None => progress,
        };

        let steps = applicable_steps(&spec.modules, &facts)
            .map_err(|error| ProvisionError::new(host, "checking", error))?;
        let requested = spec.join.as_ref().and_then(|join| join.init.get("name")?.as_str());
        let name = requested.and_then(|name| name.parse().ok());
        let notes = warnings.iter().map(|problem| format!("{problem}; {}", problem.hint()));
        let mut run = Self {
            host,
            spec,
            progress,
            steps,
            service: service(facts.init, &spec.layout),
            sudo: needs_sudo(spec),
            name: name.unwrap_or_else(|| Name::from_hostname(&facts.hostname)),
            checkpoint: Checkpoint::default(),
            notes: notes.collect(),
            upload_result: None,
            uploaded: false,
            is_busy: false,
            changes: Vec::new(),
            facts,
        };

        if run.needs_early_upload() {
            run.progress.stage(host.name(), "copying raptor");
            run.upload_result = early_upload.allow_and_wait().await;
        }
        Ok(run)
    }

    /// Returns the name that was requested for the machine, or else the one derived from its
    /// hostname.
    pub fn machine_name(&self) -> &Name {
        &self.name
    }

    /// Returns the machine's architecture as `uname -m` prints it.
    pub fn architecture(&self) -> &str {
        &self.facts.architecture
    }

    /// Uploads the raptor binary, unless the machine already has it or gets no agent.
    ///
    /// # Errors
    ///
    /// Fails if the transfer fails, for example because the machine's disk is full.
    pub async fn upload_binary(&mut self) -> Result<(), ProvisionError> {
        let Some(AgentSpec { binary, .. }) = &self.spec.join else { return Ok(()) };
        if self.upload_result.is_none() && self.is_installed(binary) {
            return Ok(());
        }

        self.checkpoint.release = Some(release_name(&binary.version, &binary.sha256));
        let uploaded = if let Some(upload_result) = self.upload_result.take() {
            upload_result
        } else {
            self.progress.stage(self.host.name(), "copying raptor");
            let upload = binary_upload(self.spec, binary, self.sudo);
            self.host.upload(upload.with_progress(&self.progress, self.host.name())).await
        };
        let uploaded = uploaded.map_err(|error| self.failure("copying raptor", error))?;
        self.uploaded = !uploaded.skipped;
        // A binary from the cluster's artefacts is a different build, which may well be optimised.
        if self.uploaded && cfg!(debug_assertions) && binary.path == Path::new(OWN_BINARY) {
            self.progress.warn(
                "this is a development build of raptor, which is slow; for real machines, install the \
                 optimised one with `cargo install --path .`",
            );
        }
        Ok(())
    }

    /// Applies the modules and creates the agent's key. Returns the output of `raptor agent init`,
    /// or `None` if the machine gets no agent.
    ///
    /// `new_cluster` describes the cluster that this machine must bootstrap, if any.
    ///
    /// # Errors
    ///
    /// Fails if a step fails or times out, if a new login fails after a risky module, if another
    /// run holds the machine's lock, or if `raptor agent init` fails.
    pub async fn install(
        &mut self,
        new_cluster: Option<Value>,
    ) -> Result<Option<RemoteAgentInitResponse>, ProvisionError> {
        if self.spec.join.is_none() && self.steps.is_empty() {
            return Ok(None);
        }

        self.check_shared_libraries().await?;
        self.checkpoint.installing = true;
        let mut first = 0;
        // A risky change reverts itself unless it is confirmed soon, so it cannot wait for later
        // modules.
        for end in self.ends_of_risky_modules() {
            let mut builder = self.steps_script(first..end)?;
            builder.add("report_unconfirmed");
            let report = self.script("provisioning", builder.finish()).await?;
            self.confirm(first..end, &report).await?;
            first = end;
        }

        let mut builder = self.steps_script(first..self.steps.len())?;
        if let Some(join) = &self.spec.join {
            let mut init = join.init.clone();
            init.insert("name".to_owned(), Value::String(self.name.to_string()));
            init.insert("found".to_owned(), new_cluster.unwrap_or_default());
            self.setup(join).add_install_commands(&mut builder, &Value::Object(init));
        } else {
            // Flush now, because the script that starts the agent, and would flush, does not
            // follow.
            builder.add_flush();
        }

        let report = self.script("provisioning", builder.finish()).await?;
        if self.spec.join.is_none() {
            return Ok(None);
        }

        let output = report.value("init").unwrap_or_default();
        let response = serde_json::from_str(output).map_err(|_| {
            let output = output.chars().take(200).collect();
            self.failure("agent init", ProvisionCause::BadReply { output })
        })?;
        self.host.prewarm(1);
        self.progress.stage(self.host.name(), "joining the cluster");
        Ok(Some(response))
    }

    /// Checks that the machine can run a dynamically linked binary, before any module changes it.
    async fn check_shared_libraries(&self) -> Result<(), ProvisionError> {
        let Some(AgentSpec { binary, .. }) = &self.spec.join else { return Ok(()) };
        if !is_dynamically_linked(&binary.path) {
            return Ok(());
        }

        let release = release_name(&binary.version, &binary.sha256);
        let uploaded =
            format!("{}/releases/{release}/raptor", self.spec.layout.install_directory());
        let mut script = Script::new("checking raptor", format!("{} version", quote(&uploaded)));
        script.sudo = self.sudo;
        let output = self.host.script(script).await;
        let output = output.map_err(|error| self.failure("checking raptor", error))?;
        if output.status == 0 {
            return Ok(());
        }
        Err(ProvisionError {
            exit_status: Some(output.status),
            last_lines: vec![output.stderr_summary()],
            ..self.failure("checking raptor", ProvisionCause::MissingLibraries)
        })
    }

    /// Starts the agent with `bootstrap`, the cluster's response to its join request. Does nothing
    /// if the machine gets no agent.
    ///
    /// # Errors
    ///
    /// Fails if the machine belongs to another cluster, if the service cannot be installed, or if
    /// the agent does not respond in time.
    pub async fn start_agent(&mut self, bootstrap: &Value) -> Result<(), ProvisionError> {
        let Some(join) = &self.spec.join else { return Ok(()) };

        let mut builder = ScriptBuilder::new(&self.spec.layout);
        self.setup(join).add_start_commands(&mut builder, bootstrap, join.health_timeout);
        self.checkpoint.starting = true;
        let report = self.script("starting", builder.finish()).await?;
        if let Some(note) = report.value("status").and_then(missing_interface_warning) {
            self.notes.push(note);
        }

        let release = release_name(&join.binary.version, &join.binary.sha256);
        match self.facts.release.as_ref().filter(|before| **before != release) {
            Some(before) => self.changes.push(format!("replaced raptor {before} with {release}")),
            None if self.uploaded => self.changes.push("reinstalled raptor".to_owned()),
            None => {}
        }

        if self.facts.agent.is_none() {
            self.changes.push("started its agent".to_owned());
        } else if report.value("restarted").is_some() {
            self.changes.push("restarted its agent".to_owned());
        }
        Ok(())
    }

    /// Ends a successful run, and returns its warnings and a summary of its changes.
    pub fn finish(self) -> Provisioned {
        let machine = self.host.name();
        let steps = self.started_step_titles();
        tracing::debug!(machine, uploaded = self.uploaded, ?steps, "provisioned");
        let applied = steps.iter().map(|step| format!("applied {step}"));
        let changes: Vec<String> = applied.chain(self.changes).collect();
        let changes = if changes.is_empty() { "unchanged".to_owned() } else { changes.join(", ") };
        Provisioned { notes: self.notes, name: self.name, changes }
    }

    /// Returns the titles of the module steps that this run has started to apply.
    pub(super) fn started_step_titles(&self) -> Vec<String> {
        let applied = self.checkpoint.applied.iter();
        applied.filter_map(|index| self.steps.get(*index)).map(ProvisionStep::title).collect()
    }

    /// Undoes the changes of this run as far as possible, and reports what was undone and what
    /// remains.
    pub async fn roll_back(self) -> Rollback {
        if self.is_busy {
            // Undo nothing, because the other command may rely on these changes.
            let left = self
                .started_step_titles()
                .into_iter()
                .map(|title| Leftover::ModuleStep { title })
                .collect();
            return Rollback { left, ..Rollback::default() };
        }

        let layout = &self.spec.layout;
        let actions =
            rollback_actions(&self.facts, &self.checkpoint, &self.steps, &self.service, layout);
        let done = if actions.is_empty() {
            Vec::new()
        } else {
            self.progress.stage(self.host.name(), "rolling back");
            let mut script = Script::new("rolling back", undo_script(layout, &actions));
            script.sudo = self.sudo;
            let output = self.host.script(script).await;
            output.map_or_default(|output| parse_report(&output.stdout).applied)
        };

        let mut rollback = Rollback::default();
        for (index, action) in actions.into_iter().enumerate() {
            if done.contains(&index) {
                rollback.undone.push(action.subject.to_string());
            } else {
                rollback.left.push(action.subject);
            }
        }

        let irreversible =
            self.checkpoint.applied.iter().filter_map(|index| self.steps.get(*index));
        let irreversible = irreversible.filter(|step| step.undo.is_none());
        rollback.left.extend(irreversible.map(|step| Leftover::ModuleStep { title: step.title() }));
        rollback
    }

    fn failure(&self, step: &str, cause: impl Into<ProvisionCause>) -> ProvisionError {
        let log_path = if self.checkpoint.installing {
            Some(self.spec.layout.provisioning_log())
        } else {
            None
        };
        ProvisionError { log_path, ..ProvisionError::new(self.host, step, cause) }
    }

    /// Returns whether the module of `step` could lock the operator out.
    fn is_risky(&self, step: &ProvisionStep) -> bool {
        self.spec.modules.iter().any(|module| module.reconnect && module.name == step.module)
    }

    /// Returns the index after the last step of each module that could lock the operator out.
    fn ends_of_risky_modules(&self) -> Vec<usize> {
        let mut ends = Vec::new();
        for (end, step) in (1..).zip(&self.steps) {
            let is_last_of_module =
                self.steps.get(end).is_none_or(|next| next.module != step.module);
            if is_last_of_module && self.is_risky(step) {
                ends.push(end);
            }
        }
        ends
    }

    /// Checks with a new SSH connection that the given `steps` have not locked the operator out,
    /// and then tells their modules to keep their changes.
    ///
    /// A module that could break the login reverts its change unless it gets this confirmation. A
    /// change that an interrupted run has made is confirmed too.
    async fn confirm(
        &mut self,
        steps: Range<usize>,
        report: &ScriptReport,
    ) -> Result<(), ProvisionError> {
        let mut applied = report.applied.iter().filter_map(|index| self.steps.get(*index));
        if !applied.any(|step| self.is_risky(step)) && report.value("unconfirmed").is_none() {
            return Ok(());
        }

        self.progress.stage(self.host.name(), "reconnecting");
        let reconnected = self.host.reconnect().await;
        reconnected.map_err(|error| self.failure("reconnecting", error))?;

        let mut builder = ScriptBuilder::new(&self.spec.layout);
        let risky = self.steps[steps].iter().filter(|step| self.is_risky(step));
        let risky: Vec<ProvisionStep> = risky.cloned().collect();
        let added = builder.add_login_confirmation(&self.spec.modules, &risky);
        added.map_err(|error| self.failure("confirming", error))?;
        self.script("confirming", builder.finish()).await.map(drop)
    }

    /// Returns whether to finish the upload of the binary that was prepared while the machine was
    /// being checked. That needs a root login, and a machine that is new or lacks the binary.
    fn needs_early_upload(&self) -> bool {
        self.spec.join.as_ref().is_some_and(|join| {
            self.spec.is_root && (self.spec.is_new || !self.is_installed(&join.binary))
        })
    }

    /// Returns whether `binary` is already the machine's active release.
    fn is_installed(&self, binary: &RaptorBinary) -> bool {
        let release = release_name(&binary.version, &binary.sha256);
        self.facts.sha256.as_ref() == Some(&binary.sha256)
            && self.facts.release.as_ref() == Some(&release)
    }

    fn setup<'j>(&'j self, join: &'j AgentSpec) -> AgentSetup<'j> {
        AgentSetup {
            layout: &self.spec.layout,
            service: &self.service,
            binary: &join.binary,
            facts: &self.facts,
            force: self.spec.requirements.force,
        }
    }

    fn steps_script(&self, steps: Range<usize>) -> Result<ScriptBuilder, ProvisionError> {
        let mut builder = ScriptBuilder::new(&self.spec.layout);
        builder
            .add_steps(&self.spec.modules, &self.steps[steps.clone()], steps.start)
            .map_err(|error| self.failure("provisioning", error))?;
        Ok(builder)
    }

    /// Runs a provisioning script, and records the steps that it applied and its notes. `name` is
    /// the step in errors that no module step accounts for.
    async fn script(&mut self, name: &str, text: String) -> Result<ScriptReport, ProvisionError> {
        let mut script = Script::new(name, text);
        script.sudo = self.sudo;
        let work: Duration = self.steps.iter().map(|step| step.timeout * 3).sum();
        script.timeout = work + SCRIPT_MARGIN;
        if !self.steps.is_empty() {
            script.timeout += PACKAGE_LOCK_TIMEOUT;
        }
        let progress = Arc::clone(&self.progress);
        let machine = self.host.name().to_owned();
        script.observer = Some(Arc::new(move |line| {
            if let Some(title) = progress_title(line) {
                progress.stage(&machine, title);
            }
        }));

        let output = self.host.script(script).await;
        let output = output.map_err(|error| self.failure(name, error))?;
        let report = parse_report(&output.stdout);
        self.checkpoint.applied.extend(&report.applied);
        self.notes.extend(report.notes());
        self.is_busy = report.busy;

        let Some(cause) = failure_cause(&report, &output) else { return Ok(report) };
        let step = if report.current.is_empty() { name } else { report.current.as_str() };
        Err(ProvisionError {
            exit_status: report.failed,
            last_lines: report.last_lines.clone(),
            ..self.failure(step, cause)
        })
    }
}

/// Returns a warning if the agent's JSON `status` says that its network interface could not be
/// created. An interface that a setting disables causes no warning.
fn missing_interface_warning(status: &str) -> Option<String> {
    let status: Value = serde_json::from_str(status).ok()?;
    let error = status.get("interface_error")?.as_str()?;
    Some(format!(
        "it has no network interface, so its processes cannot use the members' addresses and names, \
         though raptor's commands work: {error}"
    ))
}

/// Returns why a script has failed, or `None` if it succeeded.
fn failure_cause(report: &ScriptReport, output: &CommandOutput) -> Option<ProvisionCause> {
    match (report.busy, report.failed) {
        (true, _) => Some(ProvisionCause::Busy),
        // The statuses with which `timeout` of coreutils and busybox reports a timeout.
        (_, Some(124 | 137)) => Some(ProvisionCause::TimedOut),
        (_, Some(status)) => {
            let message = report
                .value(STARTUP_ERROR_KEY)
                .map(str::trim)
                .filter(|message| !message.is_empty());
            Some(message.map_or(ProvisionCause::Status(status), |message| {
                ProvisionCause::AgentFault { message: message.to_owned() }
            }))
        }
        (_, None) if !report.ended => Some(ProvisionCause::ExitedEarly(output.status)),
        _ => None,
    }
}

/// The result of the upload that starts while the machine is still being checked, or `None` if no
/// such upload was attempted.
type UploadResult = Option<Result<UploadOutcome, HostError>>;

/// An upload of the raptor binary that starts while the machine is still being checked. On a new
/// machine it transfers at once. On other machines it only opens the SSH session, and waits for
/// [`Self::allow_and_wait`].
pub(super) struct SpeculativeUpload<'a> {
    upload_future: BoxFuture<'a, UploadResult>,
    permission: Arc<Notify>,
    upload_result: Option<UploadResult>,
}

impl<'a> SpeculativeUpload<'a> {
    /// Prepares the upload. It does nothing unless the login user is root, because the probe must
    /// first find out how other users become root. No existing file is replaced before
    /// [`Self::allow_and_wait`].
    pub(super) fn new(
        host: &'a dyn Host,
        spec: &'a ProvisionSpec,
        progress: &Arc<dyn Progress>,
    ) -> Self {
        let progress = Arc::clone(progress);
        let permission = Arc::new(Notify::new());
        let waits_for = if spec.is_new { None } else { Some(Arc::clone(&permission)) };
        let upload_future = Box::pin(async move {
            let join =
                spec.join.as_ref().filter(|join| spec.is_root && !join.binary.sha256.is_empty())?;
            let mut binary_upload =
                binary_upload(spec, &join.binary, false).with_progress(&progress, host.name());
            binary_upload.permission = waits_for;
            Some(host.upload(binary_upload).await)
        });
        Self { upload_future, permission, upload_result: None }
    }

    /// Awaits `work`, and drives the upload meanwhile.
    pub(super) async fn run_alongside<Done>(&mut self, work: impl Future<Output = Done>) -> Done {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                upload_result = &mut self.upload_future, if self.upload_result.is_none() => self.upload_result = Some(upload_result),
            }
        }
    }

    /// Allows the upload to change the machine, and waits until it has finished.
    pub(super) async fn allow_and_wait(self) -> UploadResult {
        self.permission.notify_one();
        match self.upload_result {
            Some(upload_result) => upload_result,
            None => self.upload_future.await,
        }
    }
}

/// Returns the upload of `binary` to the directory of its release.
pub(super) fn binary_upload(spec: &ProvisionSpec, binary: &RaptorBinary, sudo: bool) -> Upload {
    Upload {
        source: FileContent::File(binary.path.clone()),
        destination: spec.layout.release_binary(&release_name(&binary.version, &binary.sha256)),
        mode: 0o755,
        sha256: Some(binary.sha256.clone()),
        sudo,
        observer: None,
        permission: None,
    }
}

/// A script that waits for cloud-init if it is installed, and then configures apt to wait for its
/// lock. cloud-init's status 2 means "done, with warnings".
const CLOUD_INIT_SCRIPT: &str = r#"set -eu
if command -v cloud-init >/dev/null 2>&1; then
    status=0
    cloud-init status --wait >/dev/null 2>&1 || status=$?
    case $status in
        0 | 2) ;;
        *)
            cloud-init status --long >&2 || true
            echo "cloud-init failed with status $status" >&2
            exit 1
            ;;
    esac
fi
if [ -d /etc/apt/apt.conf.d ]; then
    printf 'DPkg::Lock::Timeout "300";\n' >/etc/apt/apt.conf.d/90raptor-lock
fi
"#;

/// Waits until cloud-init has finished on a new machine. Fails if the script cannot be run or
/// exceeds `timeout`. The script's exit status is not checked.
pub(crate) async fn wait_for_cloud_init(
    host: &dyn Host,
    needs_sudo: bool,
    timeout: Duration,
) -> Result<(), HostError> {
    let mut script = Script::new("waiting for cloud-init", CLOUD_INIT_SCRIPT);
    script.sudo = needs_sudo;
    script.timeout = timeout;
    host.script(script).await.map(|_| ())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs the script with a fake cloud-init that exits with `status`. Returns whether it
    /// succeeded, and its error output.
    fn run(status: u8) -> (bool, String) {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("cloud-init");
        raptor_sys::testing::write_script(
            &program,
            &format!("#!/bin/sh\necho \"$@\" >&2\nexit {status}\n"),
        );
        let only_ours = CLOUD_INIT_SCRIPT.replace("/etc/apt", "/nowhere");
        let path = format!("{}:/usr/bin:/bin", directory.path().display());
        let output =
            Command::new("/bin/sh").args(["-c", &only_ours]).env("PATH", path).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    }

    #[test]
    fn missing_interface_is_reported_unless_it_was_switched_off() {
        let failed =
            r#"{"interface": "off: no /dev/net/tun", "interface_error": "no /dev/net/tun"}"#;
        assert!(missing_interface_warning(failed).unwrap().ends_with("no /dev/net/tun"));

        let disabled = r#"{"interface": "off: disabled by the setting mesh.interface.enabled"}"#;
        assert_eq!(missing_interface_warning(disabled), None);
    }

    #[test]
    fn cloud_init_warnings_are_accepted_and_failures_are_reported() {
        assert_eq!(run(0), (true, String::new()));
        assert_eq!(run(2), (true, String::new()));
        let (done, message) = run(1);
        assert!(!done && message.contains("status --long"), "{message}");
        assert!(message.contains("cloud-init failed with status 1"), "{message}");
    }
}
