//! Deploys an app: prepares a revision from the person's files, plans or performs it, and waits for its
//! effect. The rules are in [`raptor_api::deploy`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raptor_api::deploy::{self, DeployOutcome, DeployResult, records};
use raptor_api::request::{ListVolumes, PutArtefact};
use raptor_api::{
    ApiClient, AppState, AppStatus, DocumentChange, PlanRequest, ServiceReport, WriteRequest,
};
use raptor_compose::{Content, LocalPath, ProjectFiles, Reading};
use raptor_model::service::{CarriedFile, FolderOwner};
use raptor_model::{
    AppRecord, AppSpec, Attempt, Deploy, EventKind, Name, Progress, Revision, SecretRecord,
};
use raptor_planner::services::{ServiceChange, Step, changes};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::sha256;
use serde::Serialize;
use serde_json::Value;

use crate::cli::connect::Connection;
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::apps::{LocalImage, pin_images, push_image};
use crate::cli::operations::journal::{self, AuditEvent, operator};
use crate::cli::operations::secrets;

/// Most names of one secret. An app keeps five revisions, and those that failed since the last good one.
const VERSIONS_MAX: u32 = 100;

/// A revision that is ready to be deployed. Nothing of it is in the cluster yet.
pub struct Deployment {
    connection: Connection,
    started: Instant,
    record: Option<AppRecord>,
    spec: AppSpec,
    attempt: Attempt,
    writes: Vec<DocumentChange>,
    /// The files that travel with the revision, by their SHA-256.
    contents: BTreeMap<String, Content>,
    images: Vec<LocalImage>,
    /// True if `writes` change nothing but who wanted the revision.
    is_same: bool,
    pub warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct DeployPlan {
    pub app: String,
    pub revision: Revision,
    pub changes: Vec<ServiceChange>,
    pub steps: Vec<Step>,
}

#[derive(Debug, Serialize)]
pub struct Deployed {
    pub app: String,
    pub revision: Revision,
    pub result: DeployResult,
    pub seconds: f64,
    pub published: Vec<String>,
    pub services: Vec<ServiceReport>,
    pub error: Option<DeployFailure>,
    /// The revision that runs, which is another one after a rollback.
    #[serde(skip)]
    pub running: Revision,
}

#[derive(Debug, Serialize)]
pub struct DeployFailure {
    pub kind: FailureKind,
    pub message: String,
    /// The last lines of the task that failed.
    pub log: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    Superseded,
    PortTaken,
    NoNodes,
    NotReady,
}

impl Deployment {
    /// With names in `only`, the other services stay as they are.
    pub async fn prepare(
        globals: &GlobalOptions,
        connection: Connection,
        mut reading: Reading,
        only: &[String],
    ) -> Result<Self, CliError> {
        let started = Instant::now();
        let client = &connection.client;
        let document = client.document().await?;
        let record = deploy::records(&document).remove(&reading.app.name);
        let old = record.as_ref().and_then(deploy::running_spec);
        let mut writes =
            file_secrets(globals, &connection, &document, record.as_ref(), &mut reading).await?;
        let mut spec = deploy::choose_services(old, &reading.app, only).map_err(|name| {
            let known = reading.app.services.keys().map(String::as_str);
            CliError::unknown("service", name, known, "the file lists them")
        })?;
        let mut warnings = Vec::new();
        let images = pin_images(globals, client, &mut spec, old, &mut warnings).await?;

        // Folders of the machine are on the member that the first deploy talked to.
        let members = client.members().await?;
        let first = record.as_ref().and_then(|record| record.node);
        let first = first.filter(|node| members.iter().any(|member| member.id == *node));
        let node = first.unwrap_or(connection.status.node);
        let by = Deploy { by: operator(), at: wall_clock() };
        let (attempt, own) = deploy::deploy_changes(record.as_ref(), &spec, node, &by);
        // A removal is a change: a number that was set by hand ends with a file that names one.
        let is_same = writes.is_empty()
            && own.iter().all(|change| matches!(change, DocumentChange::Set { .. }));
        writes.extend(own);
        let contents = reading.contents;
        Ok(Self {
            connection,
            started,
            record,
            spec,
            attempt,
            writes,
            contents,
            images,
            is_same,
            warnings,
        })
    }

    /// The result, if this revision runs and is ready.
    pub async fn already_deployed(&self) -> Result<Option<Deployed>, CliError> {
        let status = self.connection.client.apps().await?.into_iter().find(|status| {
            status.app == self.spec.name
                && status.state == AppState::Ready
                && status.revision == *self.attempt.revision()
        });
        let outcome = DeployOutcome { result: DeployResult::AlreadyDeployed, status, error: None };
        Ok((self.is_same && outcome.status.is_some()).then(|| self.result(outcome, false)))
    }

    /// The plan without its steps, which only the members know.
    pub fn summary(&self) -> DeployPlan {
        DeployPlan {
            app: self.spec.name.clone(),
            revision: self.attempt.revision().clone(),
            changes: changes(self.record.as_ref().and_then(deploy::running_spec), &self.spec),
            steps: Vec::new(),
        }
    }

    pub async fn plan(&self) -> Result<DeployPlan, CliError> {
        let plan = PlanRequest {
            app: self.spec.name.clone(),
            revision: self.spec.revision(),
            json: self.spec.to_canonical_json(),
        };
        let steps = self.connection.client.call(&plan).await?;
        Ok(DeployPlan { steps, ..self.summary() })
    }

    /// Finds volumes that are older than the app. Returns the changes for [`Self::perform`], and warnings.
    pub async fn place_volumes(&self) -> Result<(Vec<DocumentChange>, Vec<String>), CliError> {
        let unplaced = deploy::unplaced_volumes(self.record.as_ref(), &self.spec);
        if unplaced.is_empty() {
            return Ok((Vec::new(), Vec::new()));
        }
        let client = &self.connection.client;
        let (existing, members) = tokio::try_join!(client.call(&ListVolumes), client.members())?;
        Ok(deploy::place_volumes(&self.spec, &unplaced, &existing, &members))
    }

    /// Copies files and images to the cluster, writes the revision, and follows it unless `detach` is set.
    pub async fn perform(
        &self,
        globals: &GlobalOptions,
        volumes: Vec<DocumentChange>,
        detach: bool,
        progress: &dyn Progress,
        interrupt: &Interrupt,
    ) -> Result<Deployed, CliError> {
        let (client, app) = (&self.connection.client, &self.spec.name);
        for (sha256, content) in &self.contents {
            let bytes = match content {
                Content::Inline(bytes) => bytes.clone(),
                Content::File(path) => std::fs::read(path)
                    .map_err(|error| CliError::file("read", path.as_ref(), &error))?,
            };
            client.upload(&PutArtefact { digest: sha256.clone() }, bytes).await?;
        }
        for image in &self.images {
            push_image(globals, client, image, progress).await?;
        }
        let note = format!("deploy {app} {}", self.attempt.revision());
        let request = WriteRequest { note, changes: [self.writes.clone(), volumes].concat() };
        let revision = self.attempt.revision();
        let event =
            |verb| AuditEvent::new(EventKind::Deploy, app, &format!("{verb} {app} {revision}"));
        journal::write_document(client, &request, Some(event("started to deploy"))).await?;
        if detach {
            return Ok(self.result(
                DeployOutcome { result: DeployResult::Started, status: None, error: None },
                false,
            ));
        }
        let outcome = follow(client, app, &self.attempt, progress, interrupt).await?;
        let is_given_up = outcome.result.is_given_up();
        // A plan assumes that every task works, so it fails only if no member can run one.
        let has_no_member = is_given_up
            && self.plan().await.is_ok_and(|plan| {
                plan.steps.iter().any(|step| matches!(step, Step::Fail { task: None, .. }))
            });
        let deployed = self.result(outcome, has_no_member);
        let error = deployed.error.as_ref().map(|failure| failure.message.as_str());
        if !is_given_up {
            journal::record(client, vec![event("deployed").with_error(error)]).await;
        }
        Ok(deployed)
    }

    fn result(&self, outcome: DeployOutcome, has_no_member: bool) -> Deployed {
        let DeployOutcome { result, status, error } = outcome.checking_ports();
        let (mut services, mut log, mut running) = (Vec::new(), Vec::new(), Revision::default());
        if let Some(mut status) = status {
            self.connection.name_places(&mut status);
            (services, log, running) = (status.services, status.log, status.revision);
        }
        let kind = match result {
            DeployResult::Superseded => FailureKind::Superseded,
            DeployResult::PortTaken => FailureKind::PortTaken,
            _ if has_no_member => FailureKind::NoNodes,
            _ => FailureKind::NotReady,
        };
        Deployed {
            app: self.spec.name.clone(),
            revision: self.attempt.revision().clone(),
            result,
            seconds: self.started.elapsed().as_secs_f64(),
            published: services.iter().flat_map(|service| service.published.clone()).collect(),
            services,
            error: error.map(|message| DeployFailure { kind, message, log }),
            running,
        }
    }
}

/// The changes for values that the cluster does not have. Gives the app in `reading` the names that hold its
/// values.
///
/// A new value gets a name that no revision of the app uses: `APP-NAME`, `APP-NAME-v2` and so on. So it makes
/// a new revision, and a rollback finds the old value.
async fn file_secrets(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &Value,
    record: Option<&AppRecord>,
    reading: &mut Reading,
) -> Result<Vec<DocumentChange>, CliError> {
    let mut changes = Vec::new();
    if reading.secrets.is_empty() {
        return Ok(changes);
    }
    let open = secrets::open(globals, document, connection.status.cluster_id)?;
    let kept = record.into_iter().flat_map(AppRecord::all_specs);
    let in_use: BTreeSet<&str> = kept.flat_map(AppSpec::secrets).collect();
    for new in &reading.secrets {
        let first = new.name.parse::<Name>().map_err(|error| CliError::usage(error.to_string()))?;
        // A name that is as long as names can be has no other form.
        let later = (2..=VERSIONS_MAX)
            .filter_map(|number| format!("{first}-v{number}").parse::<Name>().ok());
        let later =
            later.filter(|name| reading.secrets.iter().all(|other| other.name != name.as_str()));
        let names: Vec<Name> = std::iter::once(first.clone()).chain(later).collect();
        let has_value = |name: &&Name| open(name.as_str()).is_ok_and(|value| value == new.value);
        let stored = names.iter().find(has_value);
        let name = stored
            .or_else(|| names.iter().find(|name| !in_use.contains(name.as_str())))
            .unwrap_or(&first);
        let mounts = reading.app.services.values_mut().flat_map(|service| &mut service.secrets);
        for mount in mounts.filter(|mount| mount.secret == new.name) {
            mount.secret = name.to_string();
        }
        if stored.is_none() {
            let note = secrets::note_of_app(&reading.app.name);
            let record = SecretRecord { note, ..SecretRecord::default() };
            let value = || Ok(new.value.clone());
            changes
                .push(secrets::sealed(globals, connection, document, name, record, value).await?);
        }
    }
    Ok(changes)
}

/// How long the agent may be away, such as during its upgrade.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

/// How long a change of a service may take. A deploy has the limits of its own file.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

pub enum Waited<T> {
    Done(T),
    Interrupted,
    TimedOut,
}

/// Calls `check` with the state of all apps after each change, until it returns something. Fails if the agent
/// refuses, or stays away.
pub async fn wait_until<T>(
    client: &ApiClient,
    interrupt: &Interrupt,
    timeout: Duration,
    mut check: impl FnMut(&[AppStatus]) -> Option<T>,
) -> Result<Waited<T>, CliError> {
    let mut interrupt = interrupt.clone();
    tokio::select! {
        done = client.wait_until(ABSENCE_MAX, |apps| check(&apps)) => Ok(Waited::Done(done?)),
        () = interrupt.raised() => Ok(Waited::Interrupted),
        () = tokio::time::sleep(timeout) => Ok(Waited::TimedOut),
    }
}

/// Waits until `attempt` is ready, has failed or is superseded.
pub async fn follow(
    client: &ApiClient,
    app: &str,
    attempt: &Attempt,
    progress: &dyn Progress,
    interrupt: &Interrupt,
) -> Result<DeployOutcome, CliError> {
    let mut shown = BTreeMap::new();
    let waiting = wait_until(client, interrupt, Duration::MAX, |apps| {
        let status = apps.iter().find(|known| known.app == app);
        for problem in status.iter().flat_map(|it| &it.problems).filter(|it| !it.is_warning()) {
            progress.warn(&problem.to_string());
        }
        // Until the members plan the new revision, they report the old one.
        if let Some(status) = status.filter(|status| status.revision == *attempt.revision()) {
            show(status, &mut shown, progress);
        }
        DeployOutcome::of(status, attempt)
    });
    if let Waited::Done(outcome) = waiting.await? {
        return Ok(outcome);
    }
    let document = client.document().await.unwrap_or_default();
    let has_earlier = records(&document).get(app).is_some_and(|record| record.last_good.is_some());
    let undo = if has_earlier { "rollback" } else { "rm" };
    Err(CliError::interrupted().with_hint(format!(
        "the members go on with the deploy: `raptor services` shows it, `raptor service {undo} {app}` \
         takes it back"
    )))
}

/// Shows each service whose state has changed.
fn show(status: &AppStatus, shown: &mut BTreeMap<String, String>, progress: &dyn Progress) {
    for service in &status.services {
        let count = format!("{} / {}", service.ready, service.replicas);
        let is_ready = service.ready == service.replicas && service.note.is_empty();
        let text = match (is_ready, service.note.as_str()) {
            (true, _) => format!("ready {count}"),
            (false, "") => format!("{count} ready"),
            (false, note) => format!("{count} ready, {note}"),
        };
        if shown.insert(service.service.clone(), text.clone()).as_ref() == Some(&text) {
            continue;
        }
        if is_ready {
            progress.done(&service.service, &text);
        } else {
            progress.stage(&service.service, &text);
        }
    }
}

const TEXT_SIZE_MAX: u64 = 4 * 1024 * 1024;

/// Most bytes and files that travel with a revision for one mount.
const FOLDER_SIZE_MAX: u64 = 16 * 1024 * 1024;
const FOLDER_FILES_MAX: usize = 2_000;

#[derive(Debug, Clone, Copy, Default)]
pub struct Project;

impl ProjectFiles for Project {
    fn read(&self, path: &str) -> Result<Option<String>, String> {
        let file = match fs::File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.to_string()),
        };
        let mut text = String::new();
        let read = file.take(TEXT_SIZE_MAX + 1).read_to_string(&mut text);
        read.map_err(|error| error.to_string())?;
        if text.len() as u64 > TEXT_SIZE_MAX {
            return Err("it is larger than 4 MiB".to_owned());
        }
        Ok(Some(text))
    }

    fn inspect(&self, path: &str) -> Result<LocalPath, String> {
        inspect(Path::new(path)).map_err(|error| error.to_string())
    }
}

fn inspect(path: &Path) -> io::Result<LocalPath> {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(LocalPath::Missing),
        Err(error) => return Err(error),
    };
    if metadata.is_file() {
        if metadata.len() > FOLDER_SIZE_MAX {
            return Ok(LocalPath::TooLarge);
        }
        return Ok(LocalPath::File(carried(path, String::new())?));
    }
    if !metadata.is_dir() {
        return Ok(LocalPath::Special);
    }
    let (mut names, mut size) = (Vec::new(), 0);
    for entry in walkdir::WalkDir::new(path).sort_by_file_name() {
        let entry = entry?;
        let metadata = fs::metadata(entry.path());
        // A socket or a broken link in the folder does not travel.
        let Some(metadata) = metadata.ok().filter(fs::Metadata::is_file) else { continue };
        size += metadata.len();
        if size > FOLDER_SIZE_MAX || names.len() >= FOLDER_FILES_MAX {
            return Ok(LocalPath::TooLarge);
        }
        names.push(entry.into_path());
    }
    let file = |name: &PathBuf| {
        let inner = name.strip_prefix(path).map_err(io::Error::other)?;
        carried(name, inner.to_string_lossy().into_owned())
    };
    let is_mine = metadata.uid() == rustix::process::getuid().as_raw();
    let owner = FolderOwner {
        uid: metadata.uid(),
        gid: metadata.gid(),
        mode: metadata.permissions().mode() & 0o7777,
    };
    let owner = if names.is_empty() && is_mine { None } else { Some(owner) };
    Ok(LocalPath::Folder(names.iter().map(file).collect::<io::Result<_>>()?, owner))
}

fn carried(path: &Path, name: String) -> io::Result<CarriedFile> {
    let file = fs::File::open(path)?;
    let metadata = file.metadata()?;
    let mode = metadata.permissions().mode() & 0o777;
    Ok(CarriedFile { path: name, sha256: sha256(file)?, size_bytes: metadata.len(), mode })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_travels_unless_it_is_too_large() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name).display().to_string();
        fs::create_dir(path("a")).unwrap();
        fs::write(path("a/b"), "text").unwrap();
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o700)).unwrap();
        let LocalPath::Folder(files, Some(owner)) = Project.inspect(&path("")).unwrap() else {
            panic!()
        };
        assert_eq!((files[0].path.as_str(), files[0].size_bytes), ("a/b", 4));
        assert_eq!((owner.uid, owner.mode), (rustix::process::getuid().as_raw(), 0o700));
        fs::create_dir(path("empty")).unwrap();
        assert_eq!(Project.inspect(&path("empty")), Ok(LocalPath::Folder(Vec::new(), None)));
        assert!(matches!(Project.inspect(&path("a/b")), Ok(LocalPath::File(_))));
        assert_eq!(Project.inspect(&path("none")), Ok(LocalPath::Missing));
        assert_eq!(Project.inspect("/dev/null"), Ok(LocalPath::Special));
        let large = fs::File::create(path("large")).unwrap();
        large.set_len(FOLDER_SIZE_MAX + 1).unwrap();
        assert_eq!(Project.inspect(&path("")), Ok(LocalPath::TooLarge));
        assert_eq!(Project.read(&path("none")), Ok(None));
    }
}
