//! Reads and replaces the content of volumes on their members, as archives of `tar`, and tells the document
//! which machines have data.

use std::path::Path;

use raptor_api::deploy::{app_path, leave_data, left_data_path, records, set};
use raptor_api::request::{CreateVolume, ListVolumes, RemoveVolume, SwapVolume};
use raptor_api::{
    ApiClient, DocumentChange, VolumeDriver, VolumeReport, VolumeRequest, WriteRequest,
};
use raptor_machines::config::artefact_store::digest_of;
use raptor_machines::executor::machine_records::machines;
use raptor_model::{AppRecords, MachineRecords, Member, Name, NodeId};
use raptor_planner::services::volumes::{
    AppVolume, app_data, app_volumes, data_name, project_volume, restore_marker,
};
use raptor_store::backup::catalog::ARCHIVE_SIZE_MAX;
use raptor_sys::clock::wall_clock;
use raptor_sys::files::file_id;
use raptor_sys::wait::announced;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde_json::{Value, json};
use tokio_util::io::{InspectReader, InspectWriter};
use zeroize::Zeroizing;

use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::bytes;
use crate::cli::output::transfer::Transfer;
use crate::cli::terminal;

/// Where the volume is in the container that reads it, and what begins the names in such an archive.
const FOLDER: &str = "volume";

/// An archive without files: the image of the container that reads a volume.
const EMPTY_ARCHIVE: [u8; 1024] = [0; 1024];

/// Longest name of a file in an archive's first header.
const HEADER_NAME_LENGTH: usize = 100;

/// Has the [`owner`] of a [`ReaderContainer`].
const OWNER_LABEL: &str = "raptor.volume-reader";

/// Runs programs on the member that has a volume.
pub struct VolumeMember<'c> {
    pub globals: &'c GlobalOptions,
    pub client: &'c ApiClient,
    pub node: Name,
}

impl VolumeMember<'_> {
    /// All files of a volume with their owners and modes.
    pub async fn read(&self, volume: &VolumeReport) -> Result<Zeroizing<Vec<u8>>, CliError> {
        if volume.size_bytes.is_some_and(|size| size > ARCHIVE_SIZE_MAX) {
            return Err(too_large(&volume.name));
        }
        let content = match volume.driver {
            VolumeDriver::Folder => {
                let folder = ["--directory", &volume.path, "."];
                let argv = [&["tar", "--create", "--numeric-owner"], &folder[..]].concat();
                self.copy(&argv, &[], volume.size_bytes).await?
            }
            VolumeDriver::Docker => {
                let container = self.open(&volume.name).await?;
                let source = format!("{}:/{FOLDER}", container.id);
                let content =
                    self.copy(&["docker", "cp", &source, "-"], &[], volume.size_bytes).await;
                self.close(&container).await;
                content?
            }
        };
        if content.len() as u64 > ARCHIVE_SIZE_MAX {
            return Err(too_large(&volume.name));
        }
        Ok(content)
    }

    /// Unpacks a backup into a new volume beside `name`, checks it, and swaps the two. `check_unused` runs
    /// before the swap: the upload may have taken hours.
    pub async fn replace(
        &self,
        (name, driver): (&str, VolumeDriver),
        content: &[u8],
        check_unused: impl Future<Output = Result<(), CliError>>,
    ) -> Result<(), CliError> {
        let request = |name: &str| VolumeRequest {
            name: name.to_owned(),
            driver,
            node: Some(self.node.clone()),
        };
        if driver == VolumeDriver::Docker {
            self.close_abandoned().await;
        }
        let staged =
            format!("{name}.restore-{}-{}", wall_clock().as_millis(), owner(std::process::id()));
        let staging = async {
            self.client.call(&CreateVolume(request(&staged))).await?;
            self.fill(&request(&staged), content).await?;
            check_unused.await
        };
        if let Err(error) = staging.await {
            // If it stays, `volume ls` shows it.
            let _ = self.client.call(&RemoveVolume(request(&staged))).await;
            return Err(error.with_hint(format!("the volume {name} is as it was")));
        }
        let swap = SwapVolume { volume: request(name), with: staged.clone() };
        let is_swapped = self.client.call(&swap).await.map_err(|error| {
            CliError::from(error).with_hint(format!(
                "{name} has all of its old data or all of the backup, and the volume {staged} has the \
                 other; restore it again to be sure"
            ))
        })?;
        if !is_swapped {
            let in_place = async {
                self.empty(&request(name)).await?;
                self.fill(&request(name), content).await
            };
            in_place.await.map_err(|error| {
                error.with_hint(format!(
                    "the volume {staged} has the backup; no task starts with {name} until it is \
                     restored again"
                ))
            })?;
            self.client.call(&RemoveVolume(request(&restore_marker(name)))).await?;
        }
        self.client.call(&RemoveVolume(request(&staged))).await.map_err(|error| {
            let hint = format!(
                "{name} is restored; `raptor volume rm {staged}` deletes what is left over"
            );
            CliError::from(error).with_hint(hint)
        })
    }

    /// Deletes those of `known` that killed restores of `volume` have left. Returns warnings about the rest.
    pub async fn remove_staged(
        &self,
        volume: &VolumeReport,
        known: &[VolumeReport],
    ) -> Vec<String> {
        let (prefix, mut warnings) = (format!("{}.restore-", volume.name), Vec::new());
        for other in known {
            let is_here = other.node == volume.node
                || (other.engine.is_some() && other.engine == volume.engine);
            let Some(rest) = other.name.strip_prefix(&prefix).filter(|_| is_here) else { continue };
            let (name, node) = (&other.name, &self.node);
            let request = RemoveVolume(VolumeRequest {
                name: name.clone(),
                driver: other.driver,
                node: Some(node.clone()),
            });
            let is_abandoned = rest.split_once('-').is_some_and(|(_, owner)| has_ended(owner));
            if !is_abandoned || self.client.call(&request).await.is_err() {
                warnings.push(format!(
                    "{name} stays: another restore may use it. If none runs, `raptor volume rm {name} --node \
                     {node}` deletes it, after `docker rm` of a container that has it"
                ));
            }
        }
        warnings
    }

    /// Removes the containers of killed commands, which keep their volumes from being deleted.
    async fn close_abandoned(&self) {
        let filter = format!("--filter=label={OWNER_LABEL}");
        let format = ["--format={{.ID}} {{.Image}} {{.Label \"", OWNER_LABEL, "\"}}"].concat();
        let Ok(listed) = self.run(&["docker", "ps", "--all", &filter, &format], &[]).await else {
            return;
        };
        let listed = String::from_utf8_lossy(&listed).into_owned();
        for line in listed.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            if let [id, image, owner] = words[..]
                && has_ended(owner)
            {
                self.close(&ReaderContainer { id: id.to_owned(), image: image.to_owned() }).await;
            }
        }
    }

    /// Unpacks a backup into an empty volume, and checks that no bytes are missing.
    async fn fill(&self, volume: &VolumeRequest, content: &[u8]) -> Result<(), CliError> {
        let expected = file_bytes(content)
            .map_err(|error| CliError::user(format!("the backup is damaged: {error}")))?;
        // Volumes of the two drivers have different archives, and each can take both.
        let header = &content[..content.len().min(HEADER_NAME_LENGTH)];
        let has_folder = header.starts_with(format!("{FOLDER}/").as_bytes());
        let total = Some(content.len() as u64);
        match volume.driver {
            VolumeDriver::Folder => {
                let path = self.report(volume).await?.path;
                let strip =
                    if has_folder { "--strip-components=1" } else { "--strip-components=0" };
                let options = ["--numeric-owner", "--preserve-permissions", strip];
                let folder = ["--directory", &path];
                let argv = [&["tar", "--extract"], &options[..], &folder].concat();
                self.copy(&argv, content, total).await?;
            }
            VolumeDriver::Docker => {
                let container = self.open(&volume.name).await?;
                let folder = if has_folder { "" } else { FOLDER };
                let target = format!("{}:/{folder}", container.id);
                let copied = self.copy(&["docker", "cp", "-", &target], content, total).await;
                self.close(&container).await;
                copied?;
            }
        }
        match self.report(volume).await?.size_bytes {
            Some(size) if size < expected => Err(CliError::remote(format!(
                "{}: only {size} of {expected} bytes arrived",
                self.node
            ))),
            _ => Ok(()),
        }
    }

    /// The list names any of the members that share an engine.
    async fn report(&self, volume: &VolumeRequest) -> Result<VolumeReport, CliError> {
        let VolumeRequest { name, driver, node } = volume;
        let mut found = self.client.call(&ListVolumes).await?;
        found.retain(|it| it.name == *name && it.driver == *driver && it.error.is_none());
        found.retain(|it| it.node == *node || it.engine.is_some());
        let found = found.into_iter().max_by_key(|it| it.node == *node);
        found.ok_or_else(|| {
            CliError::remote(format!("{} does not list the volume {name}", self.node))
        })
    }

    /// A volume of the Docker engine is created again, with its labels and options.
    async fn empty(&self, volume: &VolumeRequest) -> Result<(), CliError> {
        if volume.driver == VolumeDriver::Folder {
            let path = self.report(volume).await?.path;
            return self.run(&["find", &path, "-mindepth", "1", "-delete"], &[]).await.map(drop);
        }
        let name = volume.name.as_str();
        let inspect = ["docker", "volume", "inspect", "--format", "{{json .}}", "--", name];
        let described = self.run(&inspect, &[]).await?;
        let described: Value = serde_json::from_slice(&described)
            .map_err(|error| CliError::remote(format!("docker volume inspect {name}: {error}")))?;
        let mut create = vec!["docker".to_owned(), "volume".to_owned(), "create".to_owned()];
        create.extend(described["Driver"].as_str().map(|driver| format!("--driver={driver}")));
        for (field, flag) in [("Labels", "label"), ("Options", "opt")] {
            for (key, value) in described[field].as_object().into_iter().flatten() {
                create.push(format!("--{flag}={key}={}", value.as_str().unwrap_or_default()));
            }
        }
        create.extend(["--".to_owned(), name.to_owned()]);
        let removed = self.run(&["docker", "volume", "rm", "--", name], &[]).await;
        removed.map_err(|error| error.with_hint("stop the services that use it first"))?;
        let create: Vec<&str> = create.iter().map(String::as_str).collect();
        self.run(&create, &[]).await.map(drop)
    }

    /// Creates a container that has the volume and never runs. The engine reads and writes its files, so that
    /// this works without root and for volumes on other machines.
    async fn open(&self, volume: &str) -> Result<ReaderContainer, CliError> {
        let image = self.run(&["docker", "import", "-"], &EMPTY_ARCHIVE).await?;
        let image = String::from_utf8_lossy(&image).trim().to_owned();
        let mount = format!("--volume={volume}:/{FOLDER}");
        let label = format!("--label={OWNER_LABEL}={}", owner(std::process::id()));
        let create = ["docker", "create", "--network=none", &label, &mount, &image, "-"];
        let id = match self.run(&create, &[]).await {
            Ok(id) => String::from_utf8_lossy(&id).trim().to_owned(),
            Err(error) => {
                let _ = self.run(&["docker", "image", "rm", &image], &[]).await;
                return Err(error);
            }
        };
        Ok(ReaderContainer { id, image })
    }

    async fn close(&self, container: &ReaderContainer) {
        // What stays takes no space.
        let _ = self.run(&["docker", "rm", &container.id], &[]).await;
        let _ = self.run(&["docker", "image", "rm", &container.image], &[]).await;
    }

    async fn run(&self, argv: &[&str], input: &[u8]) -> Result<Zeroizing<Vec<u8>>, CliError> {
        let what = format!("`{}` on {}", argv[..argv.len().min(2)].join(" "), self.node);
        announced(&what, self.run_counted(argv, input, &Transfer::default())).await
    }

    /// Runs a program that reads or writes an archive of about `total` bytes.
    async fn copy(
        &self,
        argv: &[&str],
        input: &[u8],
        total: Option<u64>,
    ) -> Result<Zeroizing<Vec<u8>>, CliError> {
        let transfer = Transfer::default();
        let work = Box::pin(self.run_counted(argv, input, &transfer));
        transfer.show(self.globals, (self.node.as_str(), "copying the volume"), total, work).await
    }

    async fn run_counted(
        &self,
        argv: &[&str],
        input: &[u8],
        transfer: &Transfer,
    ) -> Result<Zeroizing<Vec<u8>>, CliError> {
        let (mut output, mut errors) = (Zeroizing::new(Vec::<u8>::new()), Vec::new());
        let words: Vec<String> = argv.iter().map(|word| (*word).to_owned()).collect();
        let node = self.node.to_string();
        let reader = InspectReader::new(input, transfer.counter());
        let writer = InspectWriter::new(&mut *output, transfer.counter());
        let run = terminal::run_with(self.client, &node, words, reader, writer, &mut errors);
        let status = run.await?;
        if status == 0 {
            return Ok(output);
        }
        let errors = String::from_utf8_lossy(&errors).trim().to_owned();
        let command = argv[..argv.len().min(3)].join(" ");
        Err(CliError::remote(format!("{node}: `{command}` ended with status {status}: {errors}")))
    }
}

/// A container through which a volume is read, and its image.
struct ReaderContainer {
    id: String,
    image: String,
}

/// Names a process of this computer in what it makes on a member.
fn owner(pid: u32) -> String {
    let namespace = file_id(Path::new("/proc/self/ns/pid"));
    // A Mac has no namespaces, and gives each user a folder.
    let namespace = namespace.or_else(|| file_id(&std::env::temp_dir())).unwrap_or_default();
    format!("{:.8}-{pid}", digest_of(namespace.as_bytes()))
}

/// False also for a process of another computer, or from before a reboot.
fn has_ended(name: &str) -> bool {
    let pid = name.rsplit('-').next().and_then(|pid| pid.parse::<u32>().ok());
    let own =
        pid.filter(|pid| owner(*pid) == name).and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    own.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// The bytes of all files in an archive.
fn file_bytes(content: &[u8]) -> std::io::Result<u64> {
    if !content.ends_with(&EMPTY_ARCHIVE) {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    let (mut archive, mut total) = (tar::Archive::new(content), 0_u64);
    for entry in archive.entries()? {
        let entry = entry?;
        if entry.header().entry_type().is_file() {
            total = total.saturating_add(entry.size());
        }
    }
    Ok(total)
}

fn too_large(name: &str) -> CliError {
    CliError::user(format!("the volume {name} is larger than 1 GiB"))
        .with_hint("copy it with a program of its own, such as a database's dump")
}

/// The volumes that only `app` has, and that `docker compose down --volumes` would delete. Those whose member
/// does not answer come last.
pub fn own_volumes(document: &Value, app: &str, known: &[VolumeReport]) -> Vec<VolumeReport> {
    let used = app_volumes(&records(document));
    let is_own = |report: &&VolumeReport| {
        let mut users = used.iter().filter(|volume| volume.name == report.name).peekable();
        users.peek().is_some() && users.all(|volume| volume.app == app && !volume.is_external)
    };
    // What an old owner has kept would be used by the next deploy.
    let machines = machines(document);
    let is_left = |report: &VolumeReport| {
        let machine = machines.values().find(|it| Some(&it.name) == report.node.as_ref());
        machine.and_then(|it| it.lifecycle.left_data.get(&report.name)).is_some_and(|it| it == app)
    };
    let of_app = known.iter().filter(|it| it.apps.iter().any(|user| user == app) || is_left(it));
    let mut own: Vec<VolumeReport> = of_app.filter(is_own).cloned().collect();
    own.retain(|report| report.name != project_volume(app));
    own.sort_by_key(|report| report.error.is_some());
    own
}

/// What even `service rm --volumes` leaves of an app, as sentences.
pub fn kept_folders(document: &Value, app: &str, members: &[Member]) -> Vec<String> {
    let sentence = |(id, name): (NodeId, String)| {
        let node = &members.iter().find(|member| member.id == id)?.name;
        if name.starts_with('/') {
            let held = leave(document, id, &name, app)
                .map(|_| format!(". No rule removes the machine until `raptor volume rm {name}`"));
            let held = held.unwrap_or_default();
            return Some(format!("{name} stays on {node}; only you delete it there{held}"));
        }
        (name == project_volume(app)).then(|| {
            format!("the project folder stays on {node}: `raptor volume rm {name} --node {node}` deletes it")
        })
    };
    let Some(record) = records(document).remove(app) else { return Vec::new() };
    // Compose finds these only through its old containers, which a prune removes.
    let unnamed = record.unnamed_volumes.iter().filter(|_| record.takeover.is_some());
    let unnamed = unnamed.map(|(name, volume)| {
        format!(
            "{} of {} is the volume {name}; if Compose's old container is gone, mount it by that name",
            volume.target, volume.service
        )
    });
    app_data(app, &record).into_iter().filter_map(sentence).chain(unnamed).collect()
}

/// The changes that keep rules from removing the machines with the data of an app whose record goes.
pub fn leave_app_data(document: &Value, app: &str) -> Vec<DocumentChange> {
    let data = records(document).get(app).map(|record| app_data(app, record));
    data.into_iter()
        .flatten()
        .filter_map(|(node, name)| leave(document, node, &name, app))
        .collect()
}

/// None for a member without a machine's record: no rule removes that.
pub fn leave(document: &Value, node: NodeId, name: &str, app: &str) -> Option<DocumentChange> {
    leave_data(&machines(document), node, name, app)
}

/// The machine on which a removed app has left an absolute path, and the change that forgets that.
pub fn forget_path(
    machines: &MachineRecords,
    path: &str,
    node: Option<&Name>,
) -> Result<(Name, DocumentChange), CliError> {
    let mut found: Vec<_> =
        machines.iter().filter(|(_, it)| node.is_none_or(|node| it.name == *node)).collect();
    found.retain(|(_, machine)| machine.lifecycle.left_data.contains_key(path));
    match found[..] {
        [(id, machine)] => {
            Ok((machine.name.clone(), DocumentChange::Unset { path: left_data_path(*id, path) }))
        }
        [] => {
            let place = node.map_or("a machine", Name::as_str);
            Err(CliError::user(format!("no removed app has left {path} on {place}"))
                .with_hint("a deployed app keeps its paths; `raptor services` lists the apps"))
        }
        _ => {
            let names: Vec<&str> = found.iter().map(|(_, it)| it.name.as_str()).collect();
            Err(CliError::usage(format!("several machines have {path}: {}", names.join(", ")))
                .with_hint("name one: --node NAME"))
        }
    }
}

/// Deletes a volume with its data, and what the document says about it.
pub async fn remove_volume(client: &ApiClient, volume: &VolumeReport) -> Result<(), CliError> {
    let VolumeReport { name, driver, node, .. } = volume;
    let members = client.members().await?;
    let Some(member) = members.iter().find(|member| Some(&member.name) == node.as_ref()) else {
        // It went with its member.
        return Ok(());
    };
    if !volume.is_missing {
        let request = VolumeRequest { name: name.clone(), driver: *driver, node: node.clone() };
        client.call(&RemoveVolume(request)).await?;
    }
    let changes = forget(&client.document().await?, member.id, name);
    if !changes.is_empty() {
        client.write(&WriteRequest { note: format!("delete the volume {name}"), changes }).await?;
    }
    Ok(())
}

fn forget(document: &Value, node: NodeId, name: &str) -> Vec<DocumentChange> {
    let (apps, mut changes) = (records(document), Vec::new());
    // The other driver has a volume of the same name.
    if uses(&apps, name).iter().any(|volume| volume.node == Some(node)) {
        return changes;
    }
    for (request_id, machine) in machines(document) {
        if machine.node == Some(node) && machine.lifecycle.left_data.contains_key(name) {
            changes.push(DocumentChange::Unset { path: left_data_path(request_id, name) });
        }
    }
    for (app, record) in &apps {
        for (key, owner) in &record.volumes {
            if *owner == node && data_name(app, key) == name {
                let unset =
                    |field: &str| DocumentChange::Unset { path: app_path(app, &[field, key]) };
                changes.push(unset("volumes"));
                changes.extend(record.generations.get(key).map(|_| unset("generations")));
                changes.extend(record.unnamed_volumes.get(key).map(|_| unset("unnamed_volumes")));
            }
        }
        for (key, owners) in &record.global_volumes {
            if owners.contains(&node) && data_name(app, key) == name {
                let others: Vec<&NodeId> = owners.iter().filter(|owner| **owner != node).collect();
                changes.push(set(app, &["global_volumes", key], json!(others)));
            }
        }
    }
    changes
}

/// Adds the data that a removal of machines takes from the cluster to its plan or question.
pub fn with_lost_data(text: String, data: &[String]) -> String {
    if data.is_empty() {
        return text;
    }
    format!(
        "{text}, and give up data ({}); only a volume that has a copy on a member that stays starts again, \
         without its latest writes",
        data.join("; ")
    )
}

/// `shop_db (1.2 GB), shop_media (size unknown)`.
pub fn describe(volumes: &[VolumeReport]) -> String {
    let one = |volume: &VolumeReport| {
        let size = volume.size_bytes.map_or_else(|| "size unknown".to_owned(), bytes);
        let has_twin = volumes.iter().any(|it| it.name == volume.name && it.node != volume.node);
        match volume.node.as_ref().filter(|_| has_twin) {
            Some(node) => format!("{} on {node} ({size})", volume.name),
            None => format!("{} ({size})", volume.name),
        }
    };
    volumes.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// How the apps of the document use the volume `name`.
pub fn uses(apps: &AppRecords, name: &str) -> Vec<AppVolume> {
    app_volumes(apps).into_iter().filter(|volume| volume.name == name).collect()
}

#[cfg(test)]
mod tests {
    use raptor_model::RequestId;

    use super::*;

    #[test]
    fn archive_that_is_cut_off_is_noticed() {
        let mut builder = tar::Builder::new(Vec::new());
        for name in ["a", "b"] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(tar::EntryType::Regular);
            header.set_size(600);
            builder.append_data(&mut header, name, [7_u8; 600].as_slice()).unwrap();
        }
        let whole = builder.into_inner().unwrap();
        assert_eq!(file_bytes(&whole).unwrap(), 1200);
        // Inside a file, and between two.
        for length in [1024, 1536] {
            assert!(file_bytes(&whole[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn only_a_process_of_this_computer_is_known_to_have_ended() {
        assert!(has_ended(&owner(u32::MAX / 2)));
        for name in
            [owner(std::process::id()), format!("elsewhere-{}", u32::MAX / 2), String::new()]
        {
            assert!(!has_ended(&name), "{name}");
        }
    }

    #[test]
    fn left_path_is_forgotten_on_one_machine() {
        let id = |number: u8| RequestId::from_bytes([number; 10]);
        let machine = |name: &str| {
            let record = json!({
                "name": name, "compute_type": "local", "server_type": "",
                "created_at": raptor_model::Timestamp::default(), "left_data": {"/srv/a.b": "shop"},
            });
            serde_json::from_value::<raptor_model::MachineRecord>(record).unwrap()
        };
        let records: MachineRecords = [(id(1), machine("m1")), (id(2), machine("m2"))].into();
        let second: Name = "m2".parse().unwrap();
        let unset = DocumentChange::Unset { path: left_data_path(id(2), "/srv/a.b") };
        let found = forget_path(&records, "/srv/a.b", Some(&second)).unwrap();
        assert_eq!(found, (second.clone(), unset));
        assert!(forget_path(&records, "/srv/a.b", None).is_err(), "two have it");
        assert!(forget_path(&records, "/srv", Some(&second)).is_err());
    }
}
