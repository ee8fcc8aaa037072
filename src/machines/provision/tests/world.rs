//! A temporary directory that acts as a machine, and a fake `raptor` binary.

use std::fs;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raptor_model::identity::testing::key;
use raptor_model::{Progress, Timestamp};
use raptor_sys::testing::write_script;
use serde_json::json;
use tempfile::TempDir;

use crate::provision::{
    AgentSpec, HEALTH_TIMEOUT_DEFAULT, ModuleInput, ProvisionError, ProvisionRun, ProvisionSpec,
    RaptorBinary, Requirements, Rollback, StepSpec,
};
use crate::ssh::upload::sha256_of_file;
use crate::ssh::{Host, InstallPaths, LocalHost};

/// A shell script that imitates the `raptor agent` commands, and records their calls.
const RAPTOR: &str = r#"#!/bin/sh
test "$1" = version && exit
home=$2; world=$home/../../..
echo "$4" >>"$world/calls"
case $4 in
  init) cat >"$home/init.json"; printf 'REPLY\n';;
  adopt) cat >"$home/adopt.json"; test ! -e "$world/refuses";;
  supervise) touch "$home/running"; test ! -e "$world/broken" || cat "$world/broken";;
  stop) rm -f "$home/running";;
  status)
    # A broken one starts in the background. The time limit must not end before it has said why.
    log=$home/agent/agent.log
    while test -e "$world/broken" && test -e "$log" && test ! -s "$log"; do sleep 0.01; done
    test ! -e "$world/broken" && test -e "$home/running" && echo '{}';;
esac
"#;

/// A temporary directory that is provisioned as if it were the root of a machine.
pub(super) struct FakeMachine {
    directory: TempDir,
    tools: TempDir,
    reply: String,
    pub(super) host: LocalHost,
}

impl FakeMachine {
    pub(super) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let tools = tempfile::tempdir().unwrap();
        let reply = json!({"node_id": key(0).node_id(), "endpoints": [], "later": 1}).to_string();
        write_script(&tools.path().join("id"), "#!/bin/sh\necho 0\n");
        write_script(&tools.path().join("raptor"), &RAPTOR.replace("REPLY", &reply));
        let path = format!("{}:{}", tools.path().display(), std::env::var("PATH").unwrap());
        let host = LocalHost::new("here", directory.path()).with_variable("PATH", path);
        Self { directory, tools, reply, host }
    }

    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.directory.path().join(path)
    }

    pub(super) fn init_reply(&self) -> &str {
        &self.reply
    }

    pub(super) fn spec(&self) -> ProvisionSpec {
        let path = self.tools.path().join("raptor");
        let binary = RaptorBinary {
            sha256: sha256_of_file(&path).unwrap(),
            version: "0.1.0".to_owned(),
            path,
        };
        let init = json!({"name": "web", "server_type": "it's"}).as_object().unwrap().clone();
        ProvisionSpec {
            layout: InstallPaths::below(self.directory.path().to_str().unwrap()),
            requirements: requirements(),
            is_root: true,
            is_new: false,
            modules: vec![ModuleInput { name: "test".to_owned(), ..ModuleInput::default() }],
            join: Some(AgentSpec { binary, init, health_timeout: HEALTH_TIMEOUT_DEFAULT }),
        }
    }

    pub(super) fn calls(&self) -> Vec<String> {
        let text = fs::read_to_string(self.path("calls")).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    /// Returns all files on the fake machine, except the provisioning log and the test's own files.
    pub(super) fn installed_files(&self) -> Vec<String> {
        let files = walkdir::WalkDir::new(self.directory.path()).sort_by_file_name().into_iter();
        files
            .flatten()
            .filter(|entry| !entry.file_type().is_dir())
            .map(|entry| entry.path().strip_prefix(self.directory.path()).unwrap().to_owned())
            .map(|path| path.display().to_string())
            .filter(|path| {
                !["calls", "broken", "refuses", "var/log/raptor/provision.log"]
                    .contains(&path.as_str())
            })
            .collect()
    }
}

pub(super) fn requirements() -> Requirements {
    Requirements {
        architecture: Some(
            crate::binary::normalise_architecture(std::env::consts::ARCH).to_owned(),
        ),
        free_bytes: 1,
        clock_skew_max: Duration::from_secs(60),
        cluster: None,
        has_sudo_password: false,
        force: false,
    }
}

pub(super) fn step(name: &str, apply: &str) -> StepSpec {
    StepSpec {
        name: name.to_owned(),
        apply: Some(apply.to_owned()),
        timeout: Duration::from_secs(20),
        ..StepSpec::default()
    }
}

/// Returns the probe's output for a machine that meets the requirements.
pub(super) fn suitable_probe_output() -> String {
    let clock = Timestamp::from(SystemTime::now()).as_millis() / 1000;
    format!(
        "Welcome to box!\nraptor_probe=1\nhostname=Box.lan\nkernel=Linux\narchitecture={}\n\
         clock_s={clock}\nuser=root\nprivilege=root\nos_id=ubuntu\nos_like=debian\n\
         package_manager=apt-get\ninit=systemd\nfree_kib=1000000\nend=1\n",
        std::env::consts::ARCH
    )
}

#[derive(Debug)]
pub(super) struct FailedRun {
    error: Box<ProvisionError>,
    pub(super) undone: Vec<String>,
    pub(super) left: Vec<String>,
}

impl Deref for FailedRun {
    type Target = ProvisionError;

    fn deref(&self) -> &ProvisionError {
        &self.error
    }
}

#[derive(Debug)]
pub(super) struct FinishedRun {
    pub(super) uploaded: bool,
    pub(super) applied: Vec<String>,
}

/// Provisions a machine as the executor does, with a cluster that admits it at once.
pub(super) async fn provision(
    host: &dyn Host,
    spec: &ProvisionSpec,
    progress: &Arc<dyn Progress>,
) -> Result<FinishedRun, FailedRun> {
    let failed = |error, Rollback { undone, left, .. }: Rollback| {
        let left = left.iter().map(ToString::to_string).collect();
        Err(FailedRun { error: Box::new(error), undone, left })
    };
    let mut run = match ProvisionRun::begin(host, spec, progress).await {
        Ok(run) => run,
        Err(error) => return failed(error, Rollback::default()),
    };
    match join(&mut run).await {
        Ok(()) => Ok(FinishedRun { uploaded: run.uploaded, applied: run.started_step_titles() }),
        Err(error) => failed(error, run.roll_back().await),
    }
}

async fn join(run: &mut ProvisionRun<'_>) -> Result<(), ProvisionError> {
    run.upload_binary().await?;
    if run.install(None).await?.is_some() {
        run.start_agent(&json!({"it's": 1})).await?;
    }
    Ok(())
}
