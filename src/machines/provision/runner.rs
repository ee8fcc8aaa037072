//! Provisions a machine: probe, upload, first script, second script. The machine joins the cluster between
//! the scripts. The first one is cut in parts after each module that could lock the operator out.
//!
//! The upload takes most of the time, so it starts during the probe. A new machine may have to wait for
//! cloud-init first, which still runs after the first login.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use raptor_model::{AnnotatedProgress, Name, Progress};
use raptor_sys::files::OWN_PROGRAM;
use serde_json::Value;
use tokio::sync::Notify;

use crate::provision::install::{
    AgentSetup, Checkpoint, FAULT, Leftover, Rollback, release_name, rollback_script,
};
use crate::provision::probe::{HostFacts, HostProblem, check, parse, probe_script};
use crate::provision::script::{
    ProvisionStep, ScriptBuilder, ScriptReport, begun, parse as parse_report, steps, undo_script,
};
use crate::provision::service::{Service, service};
use crate::provision::{
    AgentSpec, InitResponse, ProvisionCause, ProvisionError, ProvisionSpec, Provisioned,
    RaptorBinary,
};
use crate::ssh::{CommandOutput, FileContent, Host, HostError, Script, SshCause, Upload, Uploaded};

/// Time limit of a script in addition to the limits of its steps.
const SCRIPT_MARGIN: Duration = Duration::from_secs(120);

/// How long a script waits while others install packages, as a new machine does by itself.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1000);

/// Provisions one machine. It is safe and fast to repeat.
///
/// The caller adds the machine to the cluster between [`Self::install`] and [`Self::start`]. If one of these
/// steps fails, or the caller's own, [`Self::roll_back`] restores the machine.
#[must_use = "finish it or roll it back"]
pub struct ProvisionRun<'a> {
    host: &'a dyn Host,
    spec: &'a ProvisionSpec,
    progress: Arc<dyn Progress>,
    probe: HostFacts,
    steps: Vec<ProvisionStep>,
    service: Service,
    sudo: bool,
    name: Name,
    reached: Checkpoint,
    notes: Vec<String>,
    copied: Option<Result<Uploaded, HostError>>,
    pub(super) uploaded: bool,
    /// True if another command is changing the machine.
    is_busy: bool,
    /// What has changed besides the steps of modules.
    changes: Vec<String>,
}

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
    let output = host.script(script).await;
    let output = output.map_err(|error| failed(ProvisionCause::Login(error.cause)))?;
    let probe = parse(&output.stdout).map_err(|error| match output.stderr_summary() {
        message if message.is_empty() => failed(error.into()),
        message => {
            failed(ProvisionCause::Login(SshCause::Ended { status: output.status, message }))
        }
    })?;
    match check(&probe, &spec.requirements) {
        Ok(warnings) => Ok((probe, warnings)),
        Err(problems) => Err(failed(ProvisionCause::Unfit(problems))),
    }
}

/// True if sudo may be needed, as far as known before the probe. With a root login the script does not call
/// it.
fn needs_sudo(spec: &ProvisionSpec) -> bool {
    !spec.is_root || spec.requirements.has_sudo_password
}

impl<'a> ProvisionRun<'a> {
    /// Checks whether the machine can be used. Raptor's program may be copied to a new machine meanwhile.
    /// After a failure there is nothing to roll back.
    pub async fn begin(
        host: &'a dyn Host,
        spec: &'a ProvisionSpec,
        progress: &Arc<dyn Progress>,
    ) -> Result<Self, ProvisionError> {
        if spec.join.is_some() || !spec.modules.is_empty() {
            // One for the upload and one for the first script; later one for each script.
            host.prewarm(2);
        }
        let (mut copy, begun) = (SpeculativeUpload::new(host, spec, progress), Instant::now());
        let (probe, warnings) = copy.beside(preflight(host, spec, progress.as_ref())).await?;
        let slow_sudo_hint = probe.slow_sudo_hint(begun.elapsed()).filter(|_| needs_sudo(spec));
        let progress = Arc::clone(progress);
        let progress = match slow_sudo_hint {
            Some(note) => Arc::new(AnnotatedProgress { progress, note }) as Arc<dyn Progress>,
            None => progress,
        };
        let steps = steps(&spec.modules, &probe)
            .map_err(|error| ProvisionError::new(host, "checking", error))?;
        let requested = spec.join.as_ref().and_then(|join| join.init.get("name")?.as_str());
        let name = requested.and_then(|name| name.parse().ok());
        let notes = warnings.iter().map(|problem| format!("{problem}; {}", problem.hint()));
        let mut run = Self {
            host,
            spec,
            progress,
            steps,
            service: service(probe.init, &spec.layout),
            sudo: needs_sudo(spec),
            name: name.unwrap_or_else(|| Name::from_hostname(&probe.hostname)),
            reached: Checkpoint::default(),
            notes: notes.collect(),
            copied: None,
            uploaded: false,
            is_busy: false,
            changes: Vec::new(),
            probe,
        };
        if run.takes_early_copy() {
            run.progress.stage(host.name(), "copying raptor");
            run.copied = copy.take().await;
        }
        Ok(run)
    }

    pub fn name(&self) -> &Name {
        &self.name
    }

    /// As `uname -m` prints it.
    pub fn architecture(&self) -> &str {
        &self.probe.architecture
    }

    /// Copies raptor's program, unless the machine has it already.
    pub async fn upload(&mut self) -> Result<(), ProvisionError> {
        let Some(AgentSpec { program, .. }) = &self.spec.join else { return Ok(()) };
        if self.copied.is_none() && self.is_there(program) {
            return Ok(());
        }
        self.reached.release = Some(release_name(&program.version, &program.sha256));
        let uploaded = if let Some(copied) = self.copied.take() {
            copied
        } else {
            self.progress.stage(self.host.name(), "copying raptor");
            let upload = copy(self.spec, program, self.sudo);
            self.host.upload(upload.with_progress(&self.progress, self.host.name())).await
        };
        let uploaded = uploaded.map_err(|error| self.failure("copying raptor", error))?;
        self.uploaded = !uploaded.skipped;
        // A program from the cluster's artefacts is another build than this one.
        if self.uploaded && cfg!(debug_assertions) && program.path == Path::new(OWN_PROGRAM) {
            self.progress.warn(
                "this is a development build of raptor, which is slow; for real machines, install the \
                 optimised one with `cargo install --path .`",
            );
        }
        Ok(())
    }

    /// Runs the modules, and creates the agent's key. `found` is the cluster that the machine bootstraps, if
    /// there is none yet. Returns the agent's answer, or `None` if the machine gets no agent.
    pub async fn install(
        &mut self,
        found: Option<Value>,
    ) -> Result<Option<InitResponse>, ProvisionError> {
        if self.spec.join.is_none() && self.steps.is_empty() {
            return Ok(None);
        }
        self.reached.installing = true;
        let mut first = 0;
        // A risky change reverts itself unless it is confirmed soon, so it cannot wait for later modules.
        for end in self.ends_of_risky_modules() {
            let mut composer = self.steps_script(first..end)?;
            composer.add("report_unconfirmed");
            let report = self.script("provisioning", composer.finish()).await?;
            self.confirm(first..end, &report).await?;
            first = end;
        }
        let mut composer = self.steps_script(first..self.steps.len())?;
        if let Some(join) = &self.spec.join {
            let mut init = join.init.clone();
            init.insert("name".to_owned(), Value::String(self.name.to_string()));
            init.insert("found".to_owned(), found.unwrap_or_default());
            self.setup(join).install(&mut composer, &Value::Object(init));
        } else {
            // No script follows that would start an agent and flush.
            composer.flush();
        }
        let report = self.script("provisioning", composer.finish()).await?;
        if self.spec.join.is_none() {
            return Ok(None);
        }
        let answer = report.value("init").unwrap_or_default();
        let reply = serde_json::from_str(answer).map_err(|_| {
            let answer = answer.chars().take(200).collect();
            self.failure("agent init", ProvisionCause::BadReply { answer })
        })?;
        self.host.prewarm(1);
        self.progress.stage(self.host.name(), "joining the cluster");
        Ok(Some(reply))
    }

    /// Starts the agent with the cluster's answer to its join request.
    pub async fn start(&mut self, bootstrap: &Value) -> Result<(), ProvisionError> {
        let Some(join) = &self.spec.join else { return Ok(()) };
        let mut composer = ScriptBuilder::new(&self.spec.layout);
        self.setup(join).start(&mut composer, bootstrap, join.health_timeout);
        self.reached.starting = true;
        let report = self.script("starting", composer.finish()).await?;
        self.notes.extend(report.value("status").and_then(missing_interface));
        let release = release_name(&join.program.version, &join.program.sha256);
        match self.probe.release.as_ref().filter(|before| **before != release) {
            Some(before) => self.changes.push(format!("replaced raptor {before} with {release}")),
            None if self.uploaded => self.changes.push("installed raptor again".to_owned()),
            None => {}
        }
        if self.probe.agent.is_none() {
            self.changes.push("started its agent".to_owned());
        } else if report.value("restarted").is_some() {
            self.changes.push("restarted its agent".to_owned());
        }
        Ok(())
    }

    pub fn finish(self) -> Provisioned {
        let (machine, steps) = (self.host.name(), self.applied());
        tracing::debug!(machine, uploaded = self.uploaded, ?steps, "provisioned");
        let applied = steps.iter().map(|step| format!("applied {step}"));
        let changes: Vec<String> = applied.chain(self.changes).collect();
        let changes = if changes.is_empty() { "unchanged".to_owned() } else { changes.join(", ") };
        Provisioned { notes: self.notes, name: self.name, changes }
    }

    pub(super) fn applied(&self) -> Vec<String> {
        let applied = self.reached.applied.iter();
        applied.filter_map(|index| self.steps.get(*index)).map(ProvisionStep::title).collect()
    }

    pub async fn roll_back(self) -> Rollback {
        if self.is_busy {
            // The other command may rely on them.
            let left =
                self.applied().into_iter().map(|title| Leftover::ModuleStep { title }).collect();
            return Rollback { left, ..Rollback::default() };
        }
        let layout = &self.spec.layout;
        let actions =
            rollback_script(&self.probe, &self.reached, &self.steps, &self.service, layout);
        let done = if actions.is_empty() {
            Vec::new()
        } else {
            self.progress.stage(self.host.name(), "rolling back");
            let mut script = Script::new("rolling back", undo_script(layout, &actions));
            script.sudo = self.sudo;
            let output = self.host.script(script).await;
            output.map(|output| parse_report(&output.stdout).applied).unwrap_or_default()
        };
        let mut rollback = Rollback::default();
        for (index, action) in actions.into_iter().enumerate() {
            if done.contains(&index) {
                rollback.undone.push(action.subject.to_string());
            } else {
                rollback.left.push(action.subject);
            }
        }
        let lasting = self.reached.applied.iter().filter_map(|index| self.steps.get(*index));
        let lasting = lasting.filter(|step| step.undo.is_none());
        rollback.left.extend(lasting.map(|step| Leftover::ModuleStep { title: step.title() }));
        rollback
    }

    fn failure(&self, step: &str, cause: impl Into<ProvisionCause>) -> ProvisionError {
        let log_path = self.reached.installing.then(|| self.spec.layout.log());
        ProvisionError { log_path, ..ProvisionError::new(self.host, step, cause) }
    }

    /// Whether the module of `step` could lock the operator out.
    fn is_risky(&self, step: &ProvisionStep) -> bool {
        self.spec.modules.iter().any(|module| module.reconnect && module.name == step.module)
    }

    /// For each risky module the index after its last step.
    fn ends_of_risky_modules(&self) -> Vec<usize> {
        let is_last = |end: usize, step: &ProvisionStep| {
            self.steps.get(end).is_none_or(|next| next.module != step.module)
        };
        let ends =
            (1..).zip(&self.steps).filter(|(end, step)| self.is_risky(step) && is_last(*end, step));
        ends.map(|(end, _)| end).collect()
    }

    /// Checks with a new connection that these `steps` did not lock us out. A module that would revert its
    /// change by itself then keeps it, also if an interrupted run has made the change.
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
        let mut composer = ScriptBuilder::new(&self.spec.layout);
        let risky = self.steps[steps].iter().filter(|step| self.is_risky(step));
        let risky: Vec<ProvisionStep> = risky.cloned().collect();
        let added = composer.add_confirmation(&self.spec.modules, &risky);
        added.map_err(|error| self.failure("confirming", error))?;
        self.script("confirming", composer.finish()).await.map(drop)
    }

    /// True if the program that was uploaded early is needed: it fits the machine, and the machine does not
    /// have it yet.
    fn takes_early_copy(&self) -> bool {
        self.spec.join.as_ref().is_some_and(|join| {
            self.spec.is_root && (self.spec.is_new || !self.is_there(&join.program))
        })
    }

    fn is_there(&self, program: &RaptorBinary) -> bool {
        let release = release_name(&program.version, &program.sha256);
        self.probe.sha256.as_ref() == Some(&program.sha256)
            && self.probe.release.as_ref() == Some(&release)
    }

    fn setup<'j>(&'j self, join: &'j AgentSpec) -> AgentSetup<'j> {
        AgentSetup {
            layout: &self.spec.layout,
            service: &self.service,
            program: &join.program,
            probe: &self.probe,
            force: self.spec.requirements.force,
        }
    }

    fn steps_script(&self, steps: Range<usize>) -> Result<ScriptBuilder, ProvisionError> {
        let mut composer = ScriptBuilder::new(&self.spec.layout);
        composer
            .add_steps(&self.spec.modules, &self.steps[steps.clone()], steps.start)
            .map_err(|error| self.failure("provisioning", error))?;
        Ok(composer)
    }

    async fn script(&mut self, name: &str, text: String) -> Result<ScriptReport, ProvisionError> {
        let mut script = Script::new(name, text);
        script.sudo = self.sudo;
        let work: Duration = self.steps.iter().map(|step| step.timeout * 3).sum();
        script.timeout = work + SCRIPT_MARGIN;
        if !self.steps.is_empty() {
            script.timeout += LOCK_TIMEOUT;
        }
        let (progress, machine) = (Arc::clone(&self.progress), self.host.name().to_owned());
        script.observer = Some(Arc::new(move |line| {
            if let Some(title) = begun(line) {
                progress.stage(&machine, title);
            }
        }));
        let output = self.host.script(script).await;
        let output = output.map_err(|error| self.failure(name, error))?;
        let report = parse_report(&output.stdout);
        self.reached.applied.extend(&report.applied);
        self.notes.extend(report.notes());
        self.is_busy = report.busy;
        let Some(cause) = judge(&report, &output) else { return Ok(report) };
        let step = if report.current.is_empty() { name } else { report.current.as_str() };
        Err(ProvisionError {
            exit_status: report.failed,
            last_lines: report.last_lines.clone(),
            ..self.failure(step, cause)
        })
    }
}

/// A warning if the agent with this `status` has no network interface, unless a setting says so.
fn missing_interface(status: &str) -> Option<String> {
    let status: Value = serde_json::from_str(status).ok()?;
    let error = status.get("interface_error")?.as_str()?;
    Some(format!(
        "it has no network interface, so its programs cannot use the members' addresses and names, \
         though raptor's commands work: {error}"
    ))
}

fn judge(report: &ScriptReport, output: &CommandOutput) -> Option<ProvisionCause> {
    match (report.busy, report.failed) {
        (true, _) => Some(ProvisionCause::Busy),
        // The statuses with which `timeout` of coreutils and busybox reports a timeout.
        (_, Some(124 | 137)) => Some(ProvisionCause::TimedOut),
        (_, Some(status)) => {
            let message = report.value(FAULT).map(str::trim).filter(|message| !message.is_empty());
            Some(message.map_or(ProvisionCause::Status(status), |message| {
                ProvisionCause::AgentFault { message: message.to_owned() }
            }))
        }
        (_, None) if !report.ended => Some(ProvisionCause::CutShort(output.status)),
        _ => None,
    }
}

type UploadResult = Option<Result<Uploaded, HostError>>;

/// On a new machine the upload starts at once; on others only the connection is prepared.
pub(super) struct SpeculativeUpload<'a> {
    copying: BoxFuture<'a, UploadResult>,
    permission: Arc<Notify>,
    copied: Option<UploadResult>,
}

impl<'a> SpeculativeUpload<'a> {
    /// Only for root: for other users, the probe must first find a way to root. Existing files are not
    /// replaced before [`Self::take`].
    pub(super) fn new(
        host: &'a dyn Host,
        spec: &'a ProvisionSpec,
        progress: &Arc<dyn Progress>,
    ) -> Self {
        let progress = Arc::clone(progress);
        let permission = Arc::new(Notify::new());
        let waits_for = (!spec.is_new).then(|| Arc::clone(&permission));
        let copying = Box::pin(async move {
            let join = spec
                .join
                .as_ref()
                .filter(|join| spec.is_root && !join.program.sha256.is_empty())?;
            let mut copy = copy(spec, &join.program, false).with_progress(&progress, host.name());
            copy.permission = waits_for;
            Some(host.upload(copy).await)
        });
        Self { copying, permission, copied: None }
    }

    /// Runs `work` and the upload at the same time.
    pub(super) async fn beside<Done>(&mut self, work: impl Future<Output = Done>) -> Done {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                copied = &mut self.copying, if self.copied.is_none() => self.copied = Some(copied),
            }
        }
    }

    pub(super) async fn take(self) -> UploadResult {
        self.permission.notify_one();
        match self.copied {
            Some(copied) => copied,
            None => self.copying.await,
        }
    }
}

/// The upload of the program to the folder of its release.
pub(super) fn copy(spec: &ProvisionSpec, program: &RaptorBinary, sudo: bool) -> Upload {
    Upload {
        source: FileContent::File(program.path.clone()),
        destination: spec.layout.release(&release_name(&program.version, &program.sha256)),
        mode: 0o755,
        sha256: Some(program.sha256.clone()),
        sudo,
        observer: None,
        permission: None,
    }
}

/// Waits for cloud-init if it is installed. Its status 2 means "done, with warnings". The script then makes
/// all later uses of apt wait for the lock.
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

/// Waits until a new machine is ready. Fails if cloud-init does.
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

    /// Runs the script with a cloud-init that ends with `status`.
    fn run(status: u8) -> (bool, String) {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("cloud-init");
        raptor_sys::testing::write_script(
            &program,
            &format!("#!/bin/sh\necho \"$@\" >&2\nexit {status}\n"),
        );
        let only_ours = CLOUD_INIT_SCRIPT.replace("/etc/apt", "/nowhere");
        let path = format!("{}:/usr/bin:/bin", folder.path().display());
        let output =
            Command::new("/bin/sh").args(["-c", &only_ours]).env("PATH", path).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    }

    #[test]
    fn missing_interface_is_reported_unless_it_was_switched_off() {
        let failed =
            r#"{"interface": "off: no /dev/net/tun", "interface_error": "no /dev/net/tun"}"#;
        assert!(missing_interface(failed).unwrap().ends_with("no /dev/net/tun"));

        let disabled = r#"{"interface": "off: the setting mesh.interface.enabled says so"}"#;
        assert_eq!(missing_interface(disabled), None);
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
