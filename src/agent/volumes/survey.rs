//! The survey before a deploy, which finds out which of an app's data is on each member, and what
//! else uses that data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::request::SurveyMember;
use raptor_api::{AgentError, VolumeDriver};
use raptor_machines::program;
use raptor_machines::program::ProgramOutput;
use raptor_model::host_directory::is_system_path;
use raptor_model::manifest::path_in_app_directory;
use raptor_model::{AppName, ClusterId, Member, Status, Takeover};
use raptor_planner::services::survey::{
    ComposeProject, DataKind, EngineState, FoundContents, HostFirewall, Inventory, MemberInventory,
    PortBinding, Survey,
};
use raptor_planner::services::volumes::project_volume_name;
use raptor_snapshots::space_for_uploads;
use raptor_sys::docker::{DockerClient, DockerError, Engine, percent_encode};
use raptor_sys::error::SystemError;
use raptor_sys::files::file_id;
use raptor_sys::process::{boot_id, is_installed};
use serde_json::Value;
use tokio::time::timeout;

use crate::host::Host;
use crate::process::file_job::FileJob as _;
use crate::tasks::data_guard::{DataGuard, directory_identity, docker_volume_identity};
use crate::tasks::foreign_containers::{self, ForeignContainer, PROJECT_LABEL};
use crate::tasks::host_directories::FindForeignPaths;
use crate::tasks::known_task::architecture;
use crate::tasks::project_directory::{written_directories, written_paths};
use crate::tasks::takeover::read_saved_takeovers;
use crate::volumes::VolumeContext;
use crate::volumes::local::OwnVolumes;
use crate::volumes::measure::MeasureDirectories;

/// How long a member may take to respond if the deploy depends on the survey.
const NEEDED_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a member may take to respond if no decision depends on the survey.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for the requests to the Docker engine, and for each script that inspects files.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The most bytes that a script prints for one path.
const LINE_LENGTH_MAX: usize = 100;

/// A script that prints `missing`, `empty` or `data` for `$path`. A path that cannot be read counts
/// as data.
///
/// A separate process inspects the files, because the agent's sandbox hides `/home`, `/tmp` and
/// `/dev`.
const STATE_SCRIPT: &str = r#"case $(stat -L -c there -- "$path" 2>&1) in
    *": No such file or directory"*) echo missing ;;
    *) if [ -z "$(find "$path/." -mindepth 1 -maxdepth 1 2>&1 | head -n 1)" ]
       then echo empty; else echo data; fi ;;
esac"#;
/// A script that prints the device and inode numbers of `$path`, or an empty line.
const ID_SCRIPT: &str = r#"stat -L -c %d:%i -- "$path" || echo"#;
/// A script that prints the SHA-256 of the first 4 MiB of the file `$path`, or an empty line.
const DIGEST_SCRIPT: &str = r#"[ -f "$path" ] && head -c 4194304 -- "$path" | sha256sum || echo"#;

/// A script that lists the firewall's rules. It fails if an installed tool fails, because the other
/// tool may not see the same rules. For example, the agent's sandbox does not permit the legacy
/// `iptables`. A failure of `ip6tables` is ignored, because a kernel may lack IPv6.
const FIREWALL_SCRIPT: &str = "PATH=$PATH:/usr/sbin:/sbin; exec 2>/dev/null; status=1
if command -v iptables >/dev/null; then iptables -w -S || exit; status=0; fi
ip6tables -w -S
if command -v nft >/dev/null; then nft --terse list ruleset || exit; status=0; fi
exit $status";
const FIREWALL_TIMEOUT: Duration = Duration::from_secs(4);
const FIREWALL_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Sends `survey` to all members, and returns an entry for each, including those that did not
/// respond.
pub(crate) async fn survey_all_members(
    agent: VolumeContext,
    survey: Survey,
) -> Result<Vec<MemberInventory>, AgentError> {
    let members = agent.cluster.members().await?;
    let limit = if survey.is_needed { NEEDED_TIMEOUT } else { OPTIONAL_TIMEOUT };
    let request = SurveyMember(survey);
    Ok(join_all(members.into_iter().map(|member| survey_member(&agent, member, &request, limit)))
        .await)
}

async fn survey_member(
    agent: &VolumeContext,
    member: Member,
    request: &SurveyMember,
    limit: Duration,
) -> MemberInventory {
    let mut inventory = None;
    if matches!(member.status, Status::Alive | Status::Suspect) {
        match timeout(limit, agent.api.call(member.id, request)).await {
            Ok(Ok(response)) => inventory = Some(response),
            Ok(Err(error)) => tracing::warn!(member = %member.name, %error, "its data is unknown"),
            Err(_) => {}
        }
    }
    let is_alive = inventory.is_some() || matches!(member.status, Status::Alive);
    MemberInventory {
        node: member.id,
        name: member.name,
        labels: member.labels,
        role: member.role,
        is_alive,
        inventory,
    }
}

/// Responds to a survey with the app's data on this member, and the containers and Compose projects
/// that use it.
pub(crate) async fn take_inventory(
    agent: VolumeContext,
    SurveyMember(survey): SurveyMember,
) -> Result<Inventory, AgentError> {
    let note = read_saved_takeovers(&agent.home.services_directory())
        .map_err(|error| AgentError::Unavailable(error.to_string()))?
        .remove(&survey.app);
    let mut inventory = Inventory {
        computer: file_id(Path::new("/")).unwrap_or_else(|| agent.cluster.me().to_string()),
        is_taking_over: note.as_ref().is_some_and(|note| !note.stopped.is_empty()),
        found: find_paths(&*agent.host, &agent.home.volumes_directory(), &survey).await?,
        docker_architecture: is_installed(agent.host.docker_binary())
            .then(|| architecture().to_owned()),
        ..Inventory::default()
    };

    let project = agent.home.volumes_directory().join(project_volume_name(&survey.app));
    inventory.written_directories = written_directories(project, survey.compared_paths.clone())
        .await
        .map_err(|error| AgentError::Unavailable(error.to_string()))?;

    let guard = &agent.data_guard;
    for (name, kind) in &survey.data {
        if *kind == DataKind::DirectoryVolume && inventory.found.contains_key(name) {
            let identity = directory_identity(&agent.home.volumes_directory().join(name));
            if guard.is_replaced(VolumeDriver::Directory, name, &identity) {
                inventory.replaced_volumes.insert(name.clone());
            }
        }
    }

    let mut locations = locate_paths(&agent.home.volumes_directory(), &survey.app, &survey.data);
    if survey.asks_engines {
        let cluster = agent.cluster.id();
        let earlier = note.filter(|note| note.was_accepted).map(|note| note.takeover);
        let request =
            survey_engine(&*agent.host, &survey, cluster, earlier.as_ref(), guard, &mut inventory);
        let response = timeout(STEP_TIMEOUT, request).await;
        inventory.engine = match response {
            Ok(Ok(mount_points)) => {
                locations.extend(mount_points);
                EngineState::Answered
            }
            Ok(Err(EngineSurveyError::Docker(DockerError::System(
                SystemError::ProgramMissing { .. },
            )))) => EngineState::NotInstalled,
            Ok(Err(error)) => {
                tracing::warn!(%error, "the engine's volumes and containers are unknown");
                EngineState::Unknown
            }
            Err(_) => EngineState::Unknown,
        };
    }

    if !inventory.projects.is_empty() {
        inventory.firewall = read_firewall().await;
    }
    inventory.foreign_paths = find_foreign_paths(&survey, &inventory).await;
    if !survey.measured.is_empty() {
        locations.retain(|key, _| {
            survey.measured.contains(key)
                && inventory.found.contains_key(key)
                && !inventory.foreign_paths.contains(key)
        });
        measure(&agent, locations, &mut inventory).await;
    }
    Ok(inventory)
}

/// Returns the host paths in `inventory` that hold no data of this member.
async fn find_foreign_paths(survey: &Survey, inventory: &Inventory) -> BTreeSet<String> {
    let paths = survey.data.iter().filter(|(path, kind)| {
        **kind == DataKind::HostPath && inventory.found.contains_key(*path) && !is_system_path(path)
    });
    let paths: BTreeSet<String> = paths.map(|(path, _)| path.clone()).collect();
    if paths.is_empty() {
        return paths;
    }
    // A path that is wrongly taken for data is reported by its first snapshot.
    FindForeignPaths(paths).run().await.unwrap_or_default()
}

/// Adds the sizes of the data at `locations`, and the member's free space, to `inventory`.
async fn measure(
    agent: &VolumeContext,
    locations: BTreeMap<String, String>,
    inventory: &mut Inventory,
) {
    let own = OwnVolumes::of(agent);
    let has_docker = inventory.engine == EngineState::Answered;
    let driver = if has_docker { VolumeDriver::Docker } else { VolumeDriver::Directory };
    inventory.volume_space = own.space_for_copies(driver).await;
    inventory.snapshot_space =
        space_for_uploads(&agent.home.snapshots_directory()).map(|space| space.free_bytes);
    if locations.is_empty() {
        return;
    }

    match MeasureDirectories(locations.values().cloned().collect()).run().await {
        Ok(measurements) => {
            let sizes = measurements.into_iter().map(|measurement| measurement.size);
            inventory.sizes = locations.into_keys().zip(sizes).collect();
        }
        Err(error) => tracing::warn!(%error, "the size of an app's data is unknown"),
    }
}

async fn read_firewall() -> HostFirewall {
    let argv = ["/bin/sh", "-c", FIREWALL_SCRIPT].map(str::to_owned);
    match program::run_and_capture(&argv, Stdio::null(), FIREWALL_TIMEOUT, FIREWALL_BYTES_MAX).await
    {
        Ok(ProgramOutput { status: 0, text: rules }) if rules.len() < FIREWALL_BYTES_MAX => {
            HostFirewall::from_rules(&rules)
        }
        _ => HostFirewall { is_unknown: true, ..HostFirewall::default() },
    }
}

#[derive(Debug, thiserror::Error)]
enum EngineSurveyError {
    #[error(transparent)]
    Docker(#[from] DockerError),
    #[error(transparent)]
    Files(#[from] AgentError),
}

/// Returns the state of each path and directory volume in `survey` that exists, keyed as in the
/// survey. `volumes` is the directory that contains this member's volumes.
async fn find_paths(
    host: &dyn Host,
    volumes: &Path,
    survey: &Survey,
) -> Result<BTreeMap<String, FoundContents>, AgentError> {
    let project = volumes.join(project_volume_name(&survey.app));
    let mut data = survey.data.clone();
    if survey.is_needed {
        let written = written_paths(project).await;
        let written = written.map_err(|error| AgentError::Unavailable(error.to_string()))?;
        data.extend(written.into_iter().map(|path| (path, DataKind::ProjectPath)));
    }

    let paths = locate_paths(volumes, &survey.app, &data);
    let found = host.inspect_paths(paths.values().cloned().collect()).await?;
    Ok(paths.into_iter().filter_map(|(key, path)| Some((key, *found.get(&path)?))).collect())
}

/// Returns where each entry of `data` would be on this member, except for Docker volumes.
fn locate_paths(
    volumes: &Path,
    app: &AppName,
    data: &BTreeMap<String, DataKind>,
) -> BTreeMap<String, String> {
    let project = volumes.join(project_volume_name(app));
    let mut paths = BTreeMap::new();
    for (key, kind) in data {
        let path = match kind {
            DataKind::DockerVolume => continue,
            DataKind::HostPath => PathBuf::from(key),
            DataKind::DirectoryVolume => volumes.join(key),
            DataKind::ProjectPath => project.join(path_in_app_directory(key)),
        };
        paths.insert(key.clone(), path.display().to_string());
    }
    paths
}

/// Implements [`Host::inspect_paths`] for the real machine.
pub(crate) async fn inspect_paths(
    paths: BTreeSet<String>,
) -> Result<BTreeMap<String, FoundContents>, AgentError> {
    let mut found = BTreeMap::new();
    for (path, state) in run_for_each_path(STATE_SCRIPT, paths).await? {
        if state != "missing" {
            found.insert(
                path,
                if state == "empty" { FoundContents::Empty } else { FoundContents::Data },
            );
        }
    }
    Ok(found)
}

/// Runs a shell script for each of `paths`, and returns the line that it prints, keyed by path.
async fn run_for_each_path(
    script: &str,
    paths: BTreeSet<String>,
) -> Result<BTreeMap<String, String>, AgentError> {
    if paths.is_empty() {
        return Ok(BTreeMap::new());
    }

    let script = format!("export LC_ALL=C; exec 2>/dev/null; for path; do {script}; done");
    let mut argv = ["/bin/sh", "-c", script.as_str(), "sh"].map(str::to_owned).to_vec();
    argv.extend(paths.iter().cloned());
    let ran =
        program::run_and_capture(&argv, Stdio::null(), STEP_TIMEOUT, paths.len() * LINE_LENGTH_MAX)
            .await;
    let reason = match ran {
        Ok(ProgramOutput { status: 0, text }) if text.lines().count() == paths.len() => {
            return Ok(paths.into_iter().zip(text.lines().map(str::to_owned)).collect());
        }
        Ok(ProgramOutput { status, text }) => format!("status {status}: {text}"),
        Err(error) => error.to_string(),
    };
    Err(AgentError::Unavailable(format!("cannot look at the machine's files: {reason}")))
}

/// Adds the Docker volumes in `survey` to `inventory`, together with the containers and Compose
/// projects that raptor has not created. `earlier` is the app's last completed takeover. Returns the
/// directory of each volume.
async fn survey_engine(
    host: &dyn Host,
    survey: &Survey,
    cluster: ClusterId,
    earlier: Option<&Takeover>,
    guard: &DataGuard,
    inventory: &mut Inventory,
) -> Result<BTreeMap<String, String>, EngineSurveyError> {
    let client = DockerClient::new(host.docker_binary());
    let profile = async { client.engine().await?.fetch_profile().await };
    match profile.await {
        Ok(_) => {}
        Err(error @ DockerError::Unsupported(_)) => {
            inventory.unsupported_engine = Some(format!("{error}; {}", error.hint()));
        }
        Err(error) => return Err(error.into()),
    }

    let engine = client.engine().await?;
    let mut mount_points = BTreeMap::new();
    for (name, kind) in &survey.data {
        if *kind == DataKind::DockerVolume
            && let Some(volume) =
                engine.get::<Value>(&format!("/volumes/{}", percent_encode(name))).await?
        {
            inventory.found.insert(name.clone(), FoundContents::Data);
            if let Some(directory) = volume["Mountpoint"].as_str() {
                mount_points.insert(name.clone(), directory.to_owned());
            }
            if volume["Labels"][PROJECT_LABEL].is_string() {
                inventory.compose_volumes.insert(name.clone());
            }
            let labels = serde_json::from_value(volume["Labels"].clone()).unwrap_or_default();
            if guard.is_replaced(VolumeDriver::Docker, name, &docker_volume_identity(&labels)) {
                inventory.replaced_volumes.insert(name.clone());
            }
        }
    }

    let foreign = foreign_containers::list(engine, cluster).await?;
    for ForeignContainer { container, .. } in &foreign {
        if survey.data.keys().any(|key| container.writes(key)) {
            inventory.writers.push(container.clone());
        }
    }
    inventory.projects = find_projects(survey, engine, earlier, foreign).await?;
    Ok(mount_points)
}

/// Returns the Compose projects that may be this app: those with the same name or project
/// directory, and the project of the `earlier` takeover.
async fn find_projects(
    survey: &Survey,
    engine: &Engine,
    earlier: Option<&Takeover>,
    mut foreign: Vec<ForeignContainer>,
) -> Result<Vec<ComposeProject>, EngineSurveyError> {
    foreign.retain(|container| container.is_service);
    foreign.sort_by(|left, right| left.container.name.cmp(&right.container.name));
    let mut directories: BTreeSet<String> =
        foreign.iter().map(|container| container.directory.clone()).collect();
    if let Some(takeover) = earlier {
        directories.insert(takeover.directory.clone());
    }
    let ids = run_for_each_path(ID_SCRIPT, directories).await?;
    let boot = boot_id();

    let project = |name: &str, directory: &str| {
        let id = ids.get(directory).filter(|id| !id.is_empty());
        let is_earlier = earlier
            .is_some_and(|takeover| takeover.project == name && takeover.directory == directory);
        let project = ComposeProject {
            name: name.to_owned(),
            directory: directory.to_owned(),
            is_same_directory: id
                .is_some_and(|id| survey.directory_id == Some(format!("{boot}:{id}"))),
            // A user who has deleted the project directory starts afresh.
            was_taken_over: is_earlier && id.is_some(),
            ..ComposeProject::default()
        };
        ((name.to_owned(), directory.to_owned()), project)
    };

    let mut projects = BTreeMap::new();
    if let Some(takeover) = earlier {
        let (key, remembered) = project(&takeover.project, &takeover.directory);
        if remembered.was_taken_over {
            projects.insert(key, remembered);
        }
    }

    foreign.retain(|container| {
        let (_, candidate) = project(&container.project, &container.directory);
        candidate.name == survey.app.as_str()
            || candidate.is_same_directory
            || candidate.was_taken_over
    });
    let files: BTreeSet<String> = foreign.iter().map(|container| container.file.clone()).collect();
    let digests = run_for_each_path(DIGEST_SCRIPT, files).await?;
    for ForeignContainer { mut container, project: name, directory, file, .. } in foreign {
        // The container is inspected, because the list shows only the image's id once the image's
        // tag has moved.
        let details = foreign_containers::inspect(engine, &container.id).await?;
        details["Config"]["Image"].as_str().unwrap_or_default().clone_into(&mut container.image);

        let (key, new) = project(&name, &directory);
        let known: &mut ComposeProject = projects.entry(key).or_insert(new);
        let digest = digests.get(&file).and_then(|line| line.split_whitespace().next());
        known.has_same_file |= digest.is_some() && digest == survey.file_digest.as_deref();
        let ports = PortBinding::from_docker_inspect(&details["HostConfig"]["PortBindings"]);
        known.ports.get_or_insert_default().extend(ports);
        known.containers.push(container);
    }
    Ok(projects.into_values().collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use raptor_sys::files::sha256;

    use super::*;

    #[tokio::test]
    async fn paths_are_missing_empty_or_have_data() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name).display().to_string();
        for name in
            ["empty", "with a\nbreak/.hidden", "shop.project/files/a/b", "shop.project/parent1/up"]
        {
            fs::create_dir_all(path(name)).unwrap();
        }
        fs::write(path("file"), "").unwrap();
        std::os::unix::fs::symlink("empty", path("link")).unwrap();
        let expected = [
            (path("none"), DataKind::HostPath, None),
            (path("link"), DataKind::HostPath, Some(FoundContents::Empty)),
            (path("with a\nbreak"), DataKind::HostPath, Some(FoundContents::Data)),
            (path("file"), DataKind::HostPath, Some(FoundContents::Data)),
            ("/dev/null".to_owned(), DataKind::HostPath, Some(FoundContents::Data)),
            ("empty".to_owned(), DataKind::DirectoryVolume, Some(FoundContents::Empty)),
            (".".to_owned(), DataKind::ProjectPath, Some(FoundContents::Data)),
            ("./a".to_owned(), DataKind::ProjectPath, Some(FoundContents::Data)),
            ("./up".to_owned(), DataKind::ProjectPath, None),
            ("../up".to_owned(), DataKind::ProjectPath, Some(FoundContents::Empty)),
        ];
        let data = expected.iter().map(|(key, kind, _)| (key.clone(), *kind)).collect();
        let survey = Survey { app: "shop".into(), data, ..Survey::default() };
        let found = find_paths(&crate::daemon::system::SystemHost, directory.path(), &survey)
            .await
            .unwrap();
        for (key, _, state) in expected {
            assert_eq!(found.get(&key).copied(), state, "{key}");
        }

        let applied = r#"{"entries": {}, "digests": {}, "pending": {}, "written": ["./a"]}"#;
        fs::write(path("shop.project/applied.json"), applied).unwrap();
        let survey = Survey { app: "shop".into(), is_needed: true, ..Survey::default() };
        let unasked = find_paths(&crate::daemon::system::SystemHost, directory.path(), &survey)
            .await
            .unwrap();
        assert_eq!(unasked, BTreeMap::from([("./a".to_owned(), FoundContents::Data)]));
    }

    #[tokio::test]
    async fn scripts_agree_with_the_command_about_identity_and_digest() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "text").unwrap();
        let name = file.path().display().to_string();
        let paths: BTreeSet<String> = [name.clone(), "/no/such/path".to_owned()].into();
        let ids = run_for_each_path(ID_SCRIPT, paths.clone()).await.unwrap();
        assert_eq!(Some(format!("{}:{}", boot_id(), ids[&name])), file_id(file.path()));
        let digests = run_for_each_path(DIGEST_SCRIPT, paths).await.unwrap();
        assert!(digests[&name].starts_with(&sha256(&b"text"[..]).unwrap()));
        assert_eq!((ids["/no/such/path"].as_str(), digests["/no/such/path"].as_str()), ("", ""));
    }
}
