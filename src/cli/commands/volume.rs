//! `raptor volume`: the data of services.

use std::path::{Path, PathBuf};

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};
use raptor_api::deploy::{records, set};
use raptor_api::request::{CreateVolume, ListVolumes};
use raptor_api::{AppStatus, VolumeDriver, VolumeReport, VolumeRequest, WriteRequest};
use raptor_machines::config::Home;
use raptor_machines::executor::machine_records::machines;
use raptor_machines::recovery_key;
use raptor_model::Name;
use raptor_planner::services::volumes::AppVolume;
use raptor_store::backup::{BackupLocation, Credentials, store};
use raptor_store::secrets::age;
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::wait::announced;
use serde::Serialize;
use serde_json::json;
use zeroize::Zeroizing;

use crate::cli::commands::backup;
use crate::cli::connect::{Connection, agent};
use crate::cli::error::{CliError, ErrorKind};
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::apps::check_readable;
use crate::cli::operations::confirm::confirm;
use crate::cli::operations::volumes::{
    VolumeMember, describe, forget_path, leave, remove_volume, uses,
};
use crate::cli::operations::{secrets, throwaway};
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text, bytes};
use crate::cli::trust;

/// Manage volumes: data that outlives services
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor volume ls
  raptor volume create media
  raptor volume backup shop_db /mnt/backups
  raptor volume restore shop_db /mnt/backups/volume-shop_db-2026-12-23T02-00-00Z.raptor
  raptor volume rm shop_db")]
pub enum VolumeCommand {
    /// List every copy of the volumes on all members, and the apps that use them
    #[command(after_long_help = "Examples:
  raptor volume ls
  raptor volume ls -o json")]
    Ls,
    /// Create an empty volume, for files that say `external: true` or in place of a lost one
    ///
    /// A service whose volume is missing does not start; this lets it begin empty. If the volume's member is
    /// gone, name another: the services that use it move there.
    #[command(after_long_help = "Examples:
  raptor volume create media
  raptor volume create media --driver folder     for services that run as processes
  raptor volume create shop_db --node web-2      its member is gone, and there is no backup")]
    Create(CreateArguments),
    /// Delete a volume and its data
    ///
    /// An absolute path that a removed app has left is only forgotten: its files stay, and rules may remove
    /// its machine again.
    #[command(after_long_help = "Examples:
  raptor volume rm shop_db
  raptor volume rm /srv/photos --node web-2")]
    Rm {
        /// Volume, or absolute path
        name: String,

        /// The member that has it, if several have one of this name
        #[arg(long)]
        node: Option<Name>,
    },
    /// Write an encrypted copy of a volume to a backup target
    ///
    /// TARGET is the same as for `raptor backup`. The copy is made while the services run: stop those that
    /// write all the time first. Only the recovery key opens it.
    #[command(after_long_help = "Examples:
  raptor volume backup shop_db /mnt/backups
  raptor volume backup shop_db s3://my-backups/volumes --secret s3-key")]
    Backup(CopyArguments),
    /// Replace the content of a volume by a backup
    ///
    /// The backup is unpacked beside the old data and checked before it takes its place. If the member that
    /// had the volume is gone, name another: the services that use it move there.
    #[command(after_long_help = "Examples:
  raptor service stop shop/db
  raptor volume restore shop_db /mnt/backups/volume-shop_db-2026-12-23T02-00-00Z.raptor
  raptor service start shop/db
  raptor volume restore shop_db /mnt/backups/volume-shop_db-2026-12-23T02-00-00Z.raptor --node web-2")]
    Restore(CopyArguments),
}

#[derive(Debug, Args)]
pub struct CreateArguments {
    /// Name of the volume
    pub name: String,

    /// Who keeps it: the Docker engine for containers, or a folder for processes [default: what its app
    /// needs, else docker]
    #[arg(long, value_enum)]
    pub driver: Option<DriverArgument>,

    /// The member that gets it [default: the one that misses it, else the one that the command talks to]
    #[arg(long)]
    pub node: Option<Name>,
}

/// Who keeps a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DriverArgument {
    /// The Docker engine, for containers
    Docker,
    /// A folder, for processes
    Folder,
}

#[derive(Debug, Args)]
pub struct CopyArguments {
    /// Volume
    pub name: String,

    /// Where the copy is: a file that ends in .raptor, or an address; for `backup` also a folder
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub target: String,

    /// The member that has the volume, or gets it
    #[arg(long)]
    pub node: Option<Name>,

    /// Secret of the cluster with the credentials
    #[arg(long, value_name = "NAME")]
    pub secret: Option<String>,

    /// File with the credentials, mode 0600
    #[arg(long, value_name = "FILE", conflicts_with = "secret")]
    pub credentials_file: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct VolumePlan {
    plan: &'static str,
    volume: String,
}

impl Report for VolumePlan {
    fn text(&self, text: &mut Text) {
        text.line(format!("{} {}", self.plan, self.volume));
    }
}

#[derive(Debug, Serialize)]
struct VolumeChanged {
    #[serde(flatten)]
    change: VolumeChange,
    driver: VolumeDriver,
    node: Option<Name>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum VolumeChange {
    Created(String),
    Deleted(String),
    Forgotten(String),
    Restored(String),
}

impl Report for VolumeChanged {
    const SORTS_KEYS: bool = true;

    fn text(&self, _: &mut Text) {}
}

#[derive(Debug, Serialize)]
struct VolumeBackup {
    bytes: usize,
    name: String,
    volume: String,
    #[serde(skip)]
    target: String,
}

impl Report for VolumeBackup {
    fn text(&self, text: &mut Text) {
        text.line(format!("{}: {}, {} bytes, verified", self.target, self.name, self.bytes));
    }
}

impl Report for Vec<VolumeReport> {
    fn text(&self, text: &mut Text) {
        text.push(table(self));
    }
}

pub async fn run(globals: &GlobalOptions, command: VolumeCommand) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    match command {
        VolumeCommand::Ls => Ok(connection.client.call(&ListVolumes).await?.into()),
        VolumeCommand::Create(arguments) => create(globals, connection, arguments).await,
        VolumeCommand::Rm { name, node } if name.starts_with('/') => {
            // The record has neither a trailing slash nor a doubled one.
            let path: PathBuf = Path::new(&name).components().collect();
            forget(globals, connection, path.display().to_string(), node).await
        }
        VolumeCommand::Rm { name, node } => {
            let volume =
                find(&connection.client.call(&ListVolumes).await?, &name, node.as_ref())?.clone();
            Ok(Outcome::change(VolumePlan { plan: "delete volume", volume: name }, async move {
                let what = describe(std::slice::from_ref(&volume));
                confirm(globals, &format!("delete the volume {what} with its data")).await?;
                remove_volume(&connection.client, &volume).await?;
                let VolumeReport { name, driver, node, .. } = volume;
                Ok(VolumeChanged { change: VolumeChange::Deleted(name), driver, node }.into())
            }))
        }
        VolumeCommand::Backup(arguments) => {
            let volumes = connection.client.call(&ListVolumes).await?;
            let node = arguments.node.as_ref().or_else(|| used_on(&volumes, &arguments.name));
            let volume = find(&volumes, &arguments.name, node)?.clone();
            let plan = VolumePlan { plan: "back up volume", volume: volume.name.clone() };
            Ok(Outcome::change(plan, async move {
                Ok(back_up(globals, &connection, &volume, &arguments).await?.into())
            }))
        }
        VolumeCommand::Restore(arguments) => restore(globals, connection, arguments).await,
    }
}

/// Changes only the document: the files of an absolute path are the person's.
async fn forget(
    globals: &GlobalOptions,
    connection: Connection,
    path: String,
    node: Option<Name>,
) -> CommandResult<'_> {
    let known = machines(&connection.client.document().await?);
    let (node, change) = forget_path(&known, &path, node.as_ref())?;
    Ok(Outcome::change(VolumePlan { plan: "forget path", volume: path.clone() }, async move {
        let action = format!("forget {path} on {node}");
        let question =
            format!("{action} (its files stay, but a rule may remove the machine with them)");
        confirm(globals, &question).await?;
        connection.client.write(&WriteRequest { note: action, changes: vec![change] }).await?;
        let (change, driver) = (VolumeChange::Forgotten(path), VolumeDriver::Folder);
        Ok(VolumeChanged { change, driver, node: Some(node) }.into())
    }))
}

fn table(volumes: &[VolumeReport]) -> String {
    let mut table = Table::new(["Volume", "Node", "Driver", "Size", "Apps", "Path"]);
    for volume in volumes {
        let driver = match volume.driver {
            VolumeDriver::Docker => "docker",
            VolumeDriver::Folder => "folder",
        };
        let node = volume.node.as_ref().map(ToString::to_string).unwrap_or_default();
        let size = volume.size_bytes.map(bytes).unwrap_or_default();
        let path = volume.error.as_ref().unwrap_or(&volume.path);
        let apps = volume.apps.join(",");
        if volume.name.is_empty() {
            table.push(["?", &node, "", "", "", path]);
        } else {
            let apps = if apps.is_empty() { "(no app)" } else { &apps };
            table.push([&volume.name, &node, driver, &size, apps, path]);
        }
    }
    table.render()
}

/// The volume of this name that a living member has.
fn find<'v>(
    volumes: &'v [VolumeReport],
    name: &str,
    node: Option<&Name>,
) -> Result<&'v VolumeReport, CliError> {
    let is_there = |volume: &&VolumeReport| {
        volume.name == name && node.is_none_or(|node| volume.node.as_ref() == Some(node))
    };
    let mut found = volumes.iter().filter(is_there);
    match (found.next(), found.next()) {
        (Some(VolumeReport { node, error: Some(error), .. }), None) => {
            let place = node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
            Err(CliError::user(format!("the volume {name}{place}: {error}")).with_hint(
                "`raptor volume restore --node NAME` brings a backup of it to a member, and `raptor volume \
                 create --node NAME` an empty one",
            ))
        }
        (Some(volume), None) => Ok(volume),
        (Some(_), Some(_)) => Err(CliError::usage(format!("several members have a volume {name}"))
            .with_hint("name the member: --node NAME")),
        (None, _) => {
            let known = volumes.iter().map(|volume| volume.name.as_str());
            Err(CliError::unknown("volume", name, known, "`raptor volume ls` lists them"))
        }
    }
}

/// The member whose copy the apps use, if there is only one.
fn used_on<'v>(volumes: &'v [VolumeReport], name: &str) -> Option<&'v Name> {
    let mut used = volumes.iter().filter(|volume| volume.name == name && !volume.apps.is_empty());
    let first = used.next()?;
    first.node.as_ref().filter(|_| used.all(|other| other.node == first.node))
}

/// The members whose copy stays in use when another gets one. Where apps use several copies, as those of a
/// project folder, each has data of its own, and only lost ones are replaced. A single copy moves.
fn staying(volumes: &[VolumeReport], name: &str) -> Vec<Name> {
    let used = volumes.iter().filter(|volume| volume.name == name && !volume.apps.is_empty());
    let has_several = used.clone().count() > 1;
    used.filter(|it| has_several && it.error.is_none()).filter_map(|it| it.node.clone()).collect()
}

/// The member of a volume, to run programs there.
fn member<'c>(
    globals: &'c GlobalOptions,
    connection: &'c Connection,
    volume: &VolumeReport,
) -> VolumeMember<'c> {
    let node = volume.node.clone().unwrap_or_else(|| connection.status.name.clone());
    VolumeMember { globals, client: &connection.client, node }
}

async fn back_up(
    globals: &GlobalOptions,
    connection: &Connection,
    volume: &VolumeReport,
    arguments: &CopyArguments,
) -> Result<VolumeBackup, CliError> {
    let document = connection.client.document().await?;
    let target = open_target(globals, connection, &document, arguments).await?;
    let failed = |error: &dyn std::error::Error| CliError::caused(ErrorKind::User, error);
    let recipients = recovery_key::recipients(&document).map_err(|error| failed(&error))?;
    if recipients.is_empty() {
        return Err(CliError::user(
            "the cluster has no recovery key, so nobody could open the copy",
        )
        .with_hint("`raptor secret recovery --new` creates one"));
    }
    throwaway::keep_key(globals, &connection.client, &document, connection.status.cluster_id)
        .await?;
    let content = member(globals, connection, volume).read(volume).await?;
    let seed = Zeroizing::new(clock::random::<32>().map_err(|error| failed(&error))?);
    let sealed = age::seal(&content, &recipients, &seed).map_err(|error| failed(&error))?;
    let time = wall_clock().to_string();
    let time = time.split('.').next().unwrap_or(&time).replace(':', "-");
    let name = target.file.unwrap_or_else(|| format!("volume-{}-{time}Z.raptor", volume.name));
    let what = format!("{} to store {}", target.title, bytes(sealed.len() as u64));
    announced(&what, target.store.put(&name, &sealed)).await.map_err(|error| failed(&error))?;
    let read_back = announced("the copy to be read back", target.store.get(&name))
        .await
        .map_err(|error| failed(&error))?;
    if read_back.as_deref() != Some(sealed.as_slice()) {
        return Err(CliError::remote(format!(
            "{}: {name} differs from what was written",
            target.title
        )));
    }
    Ok(VolumeBackup {
        bytes: sealed.len(),
        name,
        volume: volume.name.clone(),
        target: target.title,
    })
}

async fn restore(
    globals: &GlobalOptions,
    connection: Connection,
    arguments: CopyArguments,
) -> CommandResult<'_> {
    let failed = |error: &dyn std::error::Error| CliError::caused(ErrorKind::User, error);
    let client = &connection.client;
    let document = client.document().await?;
    check_readable(&document, |_| true)?;
    let uses = uses(&records(&document), &arguments.name);
    let volumes = client.call(&ListVolumes).await?;
    let target = open_target(globals, &connection, &document, &arguments).await?;
    let file = target.file.as_ref().ok_or_else(|| {
        CliError::usage("the backup's file is missing: write its whole name, which ends in .raptor")
    })?;
    let sealed = announced("the backup to be read", target.store.get(file))
        .await
        .map_err(|error| failed(&error))?;
    let sealed = sealed.ok_or_else(|| CliError::user(format!("there is no {}", target.title)))?;
    let path = Home::new(&globals.home).recovery_file(connection.status.cluster_id);
    let key = recovery_key::load(&path).map_err(|error| failed(&error))?;
    let key = key.ok_or_else(|| {
        CliError::user("the recovery key is not here, and only it opens the copy")
            .with_hint("`raptor secret recovery` says where it is")
    })?;
    let content = age::open(&sealed, &[key]).map_err(|error| failed(&error))?;
    let volume = restore_target(&volumes, &uses, &arguments)?;
    let staying = staying(&volumes, &volume.name);
    let gives_up = volumes
        .iter()
        .any(|it| it.name == volume.name && it.node != volume.node && it.error.is_some());
    // Its tasks wait for it, and cannot start before it is whole.
    let blocking = if volume.is_missing { Vec::new() } else { uses.clone() };
    check_unused(&client.apps().await?, &blocking)?;
    Ok(Outcome::change(VolumePlan { plan: "restore volume", volume: arguments.name }, async move {
        let (client, member) = (&connection.client, member(globals, &connection, &volume));
        let question = if volume.path.is_empty() {
            format!(
                "restore the volume {} on {}, and let its apps use that copy",
                volume.name, member.node
            )
        } else {
            let what = describe(std::slice::from_ref(&volume));
            let more = if gives_up { ", and give up its copies that are out of reach" } else { "" };
            format!("replace the content of the volume {what} on {}{more}", member.node)
        };
        confirm(globals, &question).await?;
        let is_unused = async { check_unused(&client.apps().await?, &blocking) };
        member.replace((volume.name.as_str(), volume.driver), &content, is_unused).await?;
        record_member(globals, &connection, &member.node, &uses, &staying).await?;
        super::deploy::warn(globals, &member.remove_staged(&volume, &volumes).await);
        let VolumeReport { name, driver, node, .. } = volume;
        Ok(VolumeChanged { change: VolumeChange::Restored(name), driver, node }.into())
    }))
}

/// The copy that a restore replaces or creates.
fn restore_target(
    volumes: &[VolumeReport],
    uses: &[AppVolume],
    arguments: &CopyArguments,
) -> Result<VolumeReport, CliError> {
    let name = &arguments.name;
    let node = arguments.node.as_ref().or_else(|| used_on(volumes, name));
    let there =
        volumes.iter().find(|it| it.name == *name && node.is_some() && it.node.as_ref() == node);
    match (there, node, uses.first()) {
        (Some(fork), Some(node), Some(_)) if fork.apps.is_empty() => {
            let what = describe(std::slice::from_ref(fork));
            let error =
                format!("{node} has another copy of {what}, whose data may exist nowhere else");
            Err(CliError::user(error).with_hint(format!(
                "`raptor volume backup {name} TARGET --node {node}` saves it; then delete it with `raptor \
                 volume rm {name} --node {node}`"
            )))
        }
        (Some(missing), ..) if missing.is_missing => Ok(missing.clone()),
        (None, Some(node), Some(known)) => Ok(VolumeReport {
            node: Some(node.clone()),
            ..VolumeReport::named(name, VolumeDriver::of(known))
        }),
        _ => find(volumes, name, node).cloned(),
    }
}

async fn create(
    globals: &GlobalOptions,
    connection: Connection,
    arguments: CreateArguments,
) -> CommandResult<'_> {
    let CreateArguments { name, driver, node } = arguments;
    let document = connection.client.document().await?;
    check_readable(&document, |_| true)?;
    let mut uses = uses(&records(&document), &name);
    let driver = match driver {
        Some(DriverArgument::Docker) => VolumeDriver::Docker,
        Some(DriverArgument::Folder) => VolumeDriver::Folder,
        None => uses.first().map_or(VolumeDriver::Docker, VolumeDriver::of),
    };
    uses.retain(|volume| VolumeDriver::of(volume) == driver);
    let mut copies =
        if uses.is_empty() { Vec::new() } else { connection.client.call(&ListVolumes).await? };
    copies.retain(|copy| copy.name == name && copy.driver == driver);
    let node = node.or_else(|| copies.iter().find(|copy| copy.is_missing)?.node.clone());
    let node = node.unwrap_or_else(|| connection.status.name.clone());
    let is_here = |copy: &VolumeReport| copy.node.as_ref() == Some(&node);
    let staying = staying(&copies, &name);
    copies
        .retain(|copy| is_here(copy) || copy.node.as_ref().is_none_or(|it| !staying.contains(it)));
    let is_pinned = uses.iter().any(|volume| !volume.placed_by.is_empty());
    let question = match copies
        .iter()
        .find(|copy| is_pinned && !copy.apps.is_empty() && !is_here(copy))
    {
        Some(VolumeReport { node: Some(owner), error: None, .. }) => {
            return Err(CliError::user(format!(
                "the volume {name} exists on {owner}, and is in use"
            ))
            .with_hint("`raptor volume backup` and `raptor volume restore --node NAME` move it"));
        }
        Some(VolumeReport { error: Some(error), .. }) => {
            let copy = if copies.iter().any(is_here) { "the copy" } else { "an empty one" };
            Some(format!(
                "give up the volume {name} ({error}), and let its apps use {copy} on {node}"
            ))
        }
        _ => None,
    };
    Ok(Outcome::change(VolumePlan { plan: "create volume", volume: name.clone() }, async move {
        if let Some(question) = question {
            confirm(globals, &question).await?;
        }
        let request = VolumeRequest { name: name.clone(), driver, node: Some(node.clone()) };
        connection.client.call(&CreateVolume(request)).await?;
        record_member(globals, &connection, &node, &uses, &staying).await?;
        Ok(VolumeChanged { change: VolumeChange::Created(name), driver, node: Some(node) }.into())
    }))
}

/// Writes that the member `node` has a volume. Its services follow, and the copy that they had stays.
async fn record_member(
    globals: &GlobalOptions,
    connection: &Connection,
    node: &Name,
    uses: &[AppVolume],
    staying: &[Name],
) -> Result<(), CliError> {
    let (members, document) =
        (connection.client.members().await?, connection.client.document().await?);
    let Some(new) = members.iter().find(|member| member.name == *node) else { return Ok(()) };
    let (mut summary, mut changes) = (String::new(), Vec::new());
    let stays = |volume: &AppVolume| {
        let owner = members.iter().find(|member| Some(member.id) == volume.node);
        owner.is_some_and(|owner| owner.id == new.id || staying.contains(&owner.name))
    };
    for volume in uses.iter().filter(|it| !stays(it) && !it.placed_by.is_empty()) {
        let AppVolume { app, name, .. } = volume;
        changes
            .extend(volume.placed_by.iter().map(|key| set(app, &["volumes", key], json!(new.id))));
        changes.extend(volume.node.and_then(|old| leave(&document, old, name, app)));
        summary = format!("the volume {name} is on {node}");
    }
    if !changes.is_empty() {
        let request = WriteRequest { note: summary, changes };
        connection.client.write(&request).await?;
        globals.note(&request.note);
    }
    Ok(())
}

/// Refuses to change data under a running service.
fn check_unused(apps: &[AppStatus], uses: &[AppVolume]) -> Result<(), CliError> {
    for known in uses {
        let services = apps.iter().filter(|app| app.app == known.app).flat_map(|app| &app.services);
        for report in services.filter(|report| known.services.contains(&report.service)) {
            if !report.tasks.is_empty() {
                let service = format!("{}/{}", known.app, report.service);
                let error = CliError::user(format!("{service} uses the volume {}", known.name));
                return Err(
                    error.with_hint(format!("stop it first: raptor service stop {service}"))
                );
            }
        }
    }
    Ok(())
}

async fn open_target(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &serde_json::Value,
    arguments: &CopyArguments,
) -> Result<BackupLocation, CliError> {
    let config =
        trust::confirmed(globals, Some(document), |it| it.section() == "ssh").await?.config;
    let credentials = match &arguments.secret {
        Some(name) => {
            let text =
                secrets::read(globals, connection, document, name).await?.map_err(|why| {
                    CliError::user(format!("the secret {name:?} cannot be used: {why}"))
                })?;
            Some(Credentials::new(&text))
        }
        None => backup::credentials(arguments.credentials_file.as_ref())?,
    };
    let access = backup::access(globals, &config, credentials);
    store::open(&arguments.target, access)
        .map_err(|error| CliError::caused(ErrorKind::User, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_several_used_copies_only_the_lost_ones_are_replaced() {
        let copy = |node: &str, error: Option<&str>| VolumeReport {
            node: Some(node.parse().unwrap()),
            apps: vec!["shop".to_owned()],
            error: error.map(str::to_owned),
            ..VolumeReport::named("shop.project", VolumeDriver::Folder)
        };
        let copies = [copy("m1", Some("it is missing")), copy("m2", None)];
        assert_eq!(staying(&copies, "shop.project"), ["m2".parse::<Name>().unwrap()]);
        assert!(staying(&copies[1..], "shop.project").is_empty());
    }
}
