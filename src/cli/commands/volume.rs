//! `raptor volume`: the data of services.

pub(super) mod offsite;
mod snapshots;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use raptor_api::deploy::{records, records_with_removed};
use raptor_api::request::{CreateVolume, ListVolumes};
use raptor_api::volume_history::{HistoryWriter, KeptVolume};
use raptor_api::{VolumeDriver, VolumeReport, VolumeRequest, WriteRequest};
use raptor_client::apps::check_readable;
use raptor_client::confirm::confirm;
use raptor_client::connect::agent::{self, Connection};
use raptor_client::display::{bytes, format_duration};
use raptor_client::error::CommandError;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::protection::warn_of_unprotected_snapshots;
use raptor_client::volumes::{
    describe, forget_absent, forget_path, leave, remove_volume, uses, write_forgetting,
};
use raptor_machines::executor::machine_records::machines;
use raptor_model::lease::FailoverStatus;
use raptor_model::snapshot::CopyStatus;
use raptor_model::volume_history::DataOrigin;
use raptor_model::{AppRecords, Member, Name, NodeId, Status};
use raptor_planner::services::forks::leftovers;
use raptor_planner::services::volumes::{
    AppVolume, UnusedData, data_name, is_working_volume, unused_data,
};
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::cli::commands::volume::snapshots::restore::RestoreOptions;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text};

/// Manage volumes: data that outlives services and machines
///
/// Every five minutes, the member that has an app's volumes sends a snapshot of them to another member.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor volume ls
  raptor volume history shop_db
  raptor volume restore shop_db --at 2h     back to the data of two hours ago
  raptor volume recover shop_db             its member is dead: start from the copy
  raptor volume rm shop_db")]
pub enum VolumeCommand {
    /// List the volumes on all members, the apps that use them, and how old their copies are
    #[command(after_long_help = "Examples:
  raptor volume ls
  raptor volume ls -o json")]
    Ls,
    /// List the snapshots and forks of a volume
    ///
    /// The last 6 stay, one for each of 24 hours and 7 days, and 5 from before deploys. Those with another
    /// name stay until `raptor volume forget`.
    #[command(after_long_help = "Examples:
  raptor volume history shop_db
  raptor volume history shop_db --from nas")]
    History {
        /// Volume
        name: String,

        /// Backup target to look in, by its name in backup.targets [default: the members]
        #[arg(long, value_name = "TARGET")]
        from: Option<String>,
    },
    /// Take a snapshot now, and keep it until it is forgotten
    ///
    /// It has all volumes of the same app on the same member, at one moment.
    #[command(after_long_help = "Examples:
  raptor volume snapshot shop_db
  raptor volume snapshot shop_db before-import")]
    Snapshot {
        /// Volume
        name: String,

        /// Name of the snapshot [default: manual-TIME]
        snapshot: Option<String>,
    },
    /// Start the services of a dead member from the latest copy of their volumes
    ///
    /// It needs one member that has a copy, and says how old that is before it asks. The app's other volumes
    /// on the dead member come along. If that member returns, its newer writes are kept as a fork. This also
    /// brings back a volume that somebody has deleted, and starts the services of an owner that has stopped
    /// them because it gets no lease for `failover`.
    #[command(after_long_help = "Examples:
  raptor volume recover shop_db
  raptor volume recover shop_db --node web-2
  raptor volume recover --from nas     all that is lost, with project folders and local images")]
    Recover {
        /// Volume [default with --from: each whose member has left the cluster]
        #[arg(required_unless_present = "from")]
        name: Option<String>,

        /// Backup target to look in, by its name in backup.targets [default: the members]
        #[arg(long, value_name = "TARGET")]
        from: Option<String>,

        /// The member that gets it [default: the one that has the copy]
        #[arg(long)]
        node: Option<Name>,
    },
    /// Delete a snapshot or a fork
    ///
    /// The exit status is 3 if an unreachable member may still have it. If different snapshots have the same
    /// name, use an id.
    #[command(after_long_help = "Examples:
  raptor volume forget shop_db fork-web-1-20261229-143102")]
    Forget {
        /// Volume
        name: String,

        /// Name or id of the snapshot
        snapshot: String,
    },
    /// Read all snapshots of a volume, and remove what is damaged
    ///
    /// The members also do this once a week.
    #[command(after_long_help = "Examples:
  raptor volume check shop_db
  raptor volume check shop_db --restic")]
    Check {
        /// Volume
        name: String,

        /// Only print how the program restic opens the snapshots
        #[arg(long)]
        restic: bool,
    },
    /// Create an empty volume, for files that say `external: true` or in place of a lost one
    ///
    /// A service whose volume is missing does not start; this lets it begin empty. If the volume's member is
    /// gone, name another: the services that use it move there. If that member still has old files of the volume,
    /// the services use those.
    #[command(after_long_help = "Examples:
  raptor volume create media
  raptor volume create media --driver folder     for services that run as processes
  raptor volume create shop_db --node web-2      its member is gone, and there is no copy")]
    Create(CreateArguments),
    /// Delete a volume and its data
    ///
    /// Its snapshots stay for 7 days.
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
    /// Take a snapshot now, and send it to the backup targets that take volumes
    ///
    /// These are the entries of backup.targets with "volumes": true. They get the snapshots of all apps with
    /// each backup, and the project folders and local images, too. The members write to them.
    #[command(after_long_help = "Examples:
  raptor config set backup.targets.nas '{\"url\": \"sftp://me@nas/backups\", \"volumes\": true}'
  raptor volume backup shop_db")]
    Backup {
        /// Volume
        name: String,

        /// Name of one of these targets [default: all]
        target: Option<String>,
    },
    /// Go back to a snapshot
    ///
    /// The snapshot is unpacked beside the volume. Then the services that use the volume stop, its data is
    /// saved as the snapshot before-restore-TIME, and they start again with the old data.
    #[command(after_long_help = "Examples:
  raptor volume restore shop_db --at 14:04
  raptor volume restore shop_db --at before-restore     undo that
  raptor volume restore shop_db --at 2h --all           with the app's other volumes
  raptor volume restore shop_db --at fork --as old_db   look at the writes of a member that was given up
  raptor volume restore shop_db --at latest --from nas  from a backup target")]
    Restore(RestoreArguments),
}

impl VolumeCommand {
    /// True if the members go on after Ctrl-C, which the command then says.
    pub fn waits(&self) -> bool {
        matches!(self, Self::Recover { .. } | Self::Restore(_))
    }
}

#[derive(Debug, Args)]
pub struct RestoreArguments {
    /// Volume
    pub name: String,

    /// A snapshot's name or id, `latest`, or the last one until the end of a minute in UTC (14:04, 2026-12-29
    /// 14:04), of a second (14:04:05), or so long ago (2h)
    #[arg(long, value_name = "TIME_OR_NAME")]
    pub at: String,

    /// Unpack the snapshot into a new volume of this name
    #[arg(long = "as", value_name = "NEW")]
    pub new_name: Option<String>,

    /// Driver of the new volume, to take data from a process to a container or back [default: as before]
    #[arg(long, value_enum, requires = "new_name", conflicts_with = "all")]
    pub driver: Option<DriverArgument>,

    /// Restore all volumes of the snapshot at once, so that they fit together
    #[arg(long, conflicts_with = "new_name")]
    pub all: bool,

    /// The member that has the volume, or gets it
    #[arg(long)]
    pub node: Option<Name>,

    /// Backup target to look in, by its name in backup.targets [default: the members]
    #[arg(long, value_name = "TARGET")]
    pub from: Option<String>,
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
}

impl Report for VolumeChanged {
    const SORTS_KEYS: bool = true;

    fn text(&self, _: &mut Text) {}
}

#[derive(Debug, Serialize)]
struct VolumeRow {
    #[serde(flatten)]
    volume: VolumeReport,
    /// None if it is not copied.
    copy: Option<CopyStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unused: Option<UnusedData>,
}

impl Report for Vec<VolumeRow> {
    fn text(&self, text: &mut Text) {
        text.push(table(self));
    }
}

pub async fn run(
    globals: &GlobalOptions,
    command: VolumeCommand,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    match command {
        VolumeCommand::Ls => Ok(list(&connection).await?.into()),
        VolumeCommand::History { name, from } => {
            let rows = snapshots::history(globals, &connection, &name, from.as_ref()).await?;
            if from.is_none() {
                let volumes = BTreeSet::from([name]);
                warn_of_unprotected_snapshots(globals, &connection.client, &volumes, None).await;
            }
            Ok(rows.into())
        }
        VolumeCommand::Snapshot { name, snapshot } => {
            snapshots::take(globals, connection, name, snapshot).await
        }
        VolumeCommand::Recover { name, node, from } => {
            let Some(name) = name else {
                let target = from.unwrap_or_default();
                return offsite::recover_lost(globals, connection, (target, node), interrupt).await;
            };
            snapshots::recover(globals, connection, (name, node, from), interrupt).await
        }
        VolumeCommand::Forget { name, snapshot } => {
            snapshots::forget(globals, connection, name, snapshot).await
        }
        VolumeCommand::Check { name, restic } => {
            snapshots::check(globals, connection, name, restic).await
        }
        VolumeCommand::Create(arguments) => create(globals, connection, arguments).await,
        VolumeCommand::Rm { name, node } if name.starts_with('/') => {
            // The record has neither a trailing slash nor a doubled one.
            let path: PathBuf = Path::new(&name).components().collect();
            forget(globals, connection, path.display().to_string(), node).await
        }
        VolumeCommand::Rm { name, node } => remove(globals, connection, name, node).await,
        VolumeCommand::Backup { name, target } => {
            offsite::back_up_volume(globals, connection, name, target).await
        }
        VolumeCommand::Restore(RestoreArguments {
            name,
            at,
            new_name,
            driver,
            all,
            node,
            from,
        }) => {
            if let Some(new_name) = &new_name {
                check_new_name(new_name)?;
            }
            let options = RestoreOptions { volume: name, at, new_name, driver, all, node, from };
            options.run(globals, connection, interrupt).await
        }
    }
}

fn check_new_name(name: &str) -> Result<(), CommandError> {
    if is_working_volume(name) {
        return Err(CommandError::usage(format!("a new volume cannot be called {name:?}"))
            .with_hint(
                "raptor reserves that suffix for its own working directories; choose another name",
            ));
    }
    Ok(())
}

async fn list(connection: &Connection) -> Result<Vec<VolumeRow>, CommandError> {
    let (volumes, apps) =
        tokio::try_join!(connection.client.call(&ListVolumes), connection.client.apps())?;
    let all_apps = records_with_removed(&connection.client.document().await?);
    let members = connection.client.members().await?;

    let row = |mut volume: VolumeReport| {
        if volume.name.is_empty()
            && let Some(node) = member_with(&members, &volume)
            && let Some(error) = &mut volume.error
        {
            let kept = Vec::from_iter(kept_volumes(&all_apps, node)).join(", ");
            if !kept.is_empty() {
                *error = format!("{error}; kept there: {kept}");
            }
        }

        let unused = classify(&all_apps, &members, &volume);
        let mut copies =
            apps.iter().filter(|it| volume.apps.contains(&it.app)).flat_map(|it| &it.volumes);
        let copy =
            copies.find(|copy| copy.volume == volume.name && copy.owner == volume.node).cloned();
        VolumeRow { volume, copy, unused }
    };
    Ok(volumes.into_iter().map(row).collect())
}

fn member_with(members: &[Member], volume: &VolumeReport) -> Option<NodeId> {
    let member = members.iter().find(|member| Some(&member.name) == volume.node.as_ref())?;
    Some(member.id)
}

fn classify(apps: &AppRecords, members: &[Member], volume: &VolumeReport) -> Option<UnusedData> {
    if !volume.apps.is_empty() {
        return None;
    }
    unused_data(apps, &volume.name, member_with(members, volume)?)
}

/// Whether `volume` is on a former owner that has not yet saved its diverging writes as a fork.
fn is_unchecked(apps: &AppRecords, members: &[Member], volume: &VolumeReport) -> bool {
    let holder = member_with(members, volume);
    let mut unchecked = apps.iter().flat_map(|(app, record)| leftovers(app, record));
    unchecked
        .any(|leftover| leftover.name == volume.name && Some(leftover.generation.owner) == holder)
}

/// The names of the volumes whose current data removed apps have left on `node`.
fn kept_volumes(apps: &AppRecords, node: NodeId) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (app, record) in apps.iter().filter(|(_, record)| record.is_removed()) {
        let owned = record.volumes.iter().filter(|(_, owner)| **owner == node);
        names.extend(owned.map(|(key, _)| data_name(app, key)));
    }
    names
}

async fn remove(
    globals: &GlobalOptions,
    connection: Connection,
    name: String,
    node: Option<Name>,
) -> CommandResult<'_> {
    let client = &connection.client;
    let volumes = client.call(&ListVolumes).await?;
    let place = node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
    let is_meant = |holder: Option<&Name>| node.is_none() || holder == node.as_ref();

    // The document may remember a volume that was deleted by hand, or whose member has left.
    if !volumes.iter().any(|volume| volume.name == name && is_meant(volume.node.as_ref())) {
        // A row without a name stands for a member whose volumes are unknown.
        let is_absent = |holder: Option<&Name>| {
            is_meant(holder)
                && !volumes.iter().any(|row| row.name.is_empty() && row.node.as_ref() == holder)
        };
        let members = client.members().await?;
        let changes = forget_absent(&client.document().await?, &members, &name, is_absent);
        if !changes.is_empty() {
            let plan = VolumePlan { plan: "forget missing volume", volume: name.clone() };
            return Ok(Outcome::change(plan, async move {
                let question = format!(
                    "forget the missing volume {name}{place}, and let its snapshots expire"
                );
                confirm(globals, &question).await?;
                write_forgetting(globals, &connection.client, &name, changes).await?;
                let change = VolumeChange::Forgotten(name);
                Ok(VolumeChanged { change, driver: VolumeDriver::Folder, node }.into())
            }));
        }
    }

    let volume = find(&volumes, &name, node.as_ref())?.clone();
    let apps = records_with_removed(&client.document().await?);
    let members = client.members().await?;
    if is_unchecked(&apps, &members, &volume) {
        globals.note(&format!("warning: {name}{place} may have writes that exist nowhere else"));
        if !globals.yes {
            globals.note("hint: `raptor status` says how to keep them");
        }
    }
    let remark = match classify(&apps, &members, &volume) {
        Some(UnusedData::Kept) => ", which is the current data of its app",
        Some(UnusedData::Outdated) => ", which is from before another member took the volume over",
        None => "",
    };
    Ok(Outcome::change(VolumePlan { plan: "delete volume", volume: name }, async move {
        let what = describe(std::slice::from_ref(&volume));
        confirm(globals, &format!("delete the volume {what}{place} with its data{remark}")).await?;
        remove_volume(globals, &connection.client, &volume).await?;
        let VolumeReport { name, driver, node, .. } = volume;
        Ok(VolumeChanged { change: VolumeChange::Deleted(name), driver, node }.into())
    }))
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

/// Who has the copy, the time whose writes a recovery would lose, the last pause, the traffic, when it fails
/// over, and the age of the copy at each backup target.
fn copy_cells(copy: &CopyStatus) -> [String; 6] {
    let standbys: Vec<&str> = copy.protected_by.iter().map(Name::as_str).collect();
    let age = copy.protected_at.map(|at| format_duration(wall_clock().since(at)));
    let backups = copy.backups.iter().map(|(target, at)| {
        let age = at.map(|at| format_duration(wall_clock().since(at)));
        format!("{target} {}", age.as_deref().unwrap_or("none"))
    });
    let failover = copy.failover.as_ref().map(|FailoverStatus { after_ms, witness, is_ready }| {
        let after = format_duration(Duration::from_millis(*after_ms));
        match witness {
            Some(witness) if *is_ready => format!("{after}, witness {witness}"),
            _ => format!("{after}, not ready"),
        }
    });
    let pause = Duration::from_millis(copy.pause_ms).as_secs_f64();
    let place = if !standbys.is_empty() {
        standbys.join(",")
    } else if copy.standbys.is_empty() && copy.holder.is_none() {
        "none".to_owned()
    } else {
        "same computer".to_owned()
    };
    [
        place,
        age.unwrap_or_else(|| "all".to_owned()),
        copy.copied_at.map(|_| format!("{pause:.2}s")).unwrap_or_default(),
        copy.sent_bytes_per_day.map(bytes).unwrap_or_default(),
        failover.unwrap_or_else(|| "manual".to_owned()),
        backups.collect::<Vec<_>>().join(", "),
    ]
}

fn table(volumes: &[VolumeRow]) -> String {
    let mut table = Table::new([
        "Volume",
        "Node",
        "Driver",
        "Size",
        "Apps",
        "Copy on",
        "At risk",
        "Pause",
        "Sent a day",
        "Failover",
        "Off-site",
        "Path",
    ]);
    for VolumeRow { volume, copy, unused } in volumes {
        let driver = match volume.driver {
            VolumeDriver::Docker => "docker",
            VolumeDriver::Folder => "folder",
        };
        let node = volume.node.as_ref().map(ToString::to_string).unwrap_or_default();
        let size = volume.size_bytes.map(bytes).unwrap_or_default();
        let path = volume.error.as_ref().unwrap_or(&volume.path);
        let apps = volume.apps.join(",");
        if volume.name.is_empty() {
            table.push(["(unknown)", &node, "", "", "", "", "", "", "", "", "", path]);
        } else {
            let apps = match unused {
                Some(UnusedData::Kept) => "(kept)",
                Some(UnusedData::Outdated) => "(outdated)",
                None if apps.is_empty() => "(no app)",
                None => apps.as_str(),
            };
            let [standbys, age, pause, sent, failover, backups] =
                &copy.as_ref().map(copy_cells).unwrap_or_default();
            table.push([
                &volume.name,
                &node,
                driver,
                &size,
                apps,
                standbys,
                age,
                pause,
                sent,
                failover,
                backups,
                path,
            ]);
        }
    }
    table.render()
}

/// The volume of this name that a living member has.
fn find<'v>(
    volumes: &'v [VolumeReport],
    name: &str,
    node: Option<&Name>,
) -> Result<&'v VolumeReport, CommandError> {
    let is_there = |volume: &&VolumeReport| {
        volume.name == name && node.is_none_or(|node| volume.node.as_ref() == Some(node))
    };
    let mut found = volumes.iter().filter(is_there);
    match (found.next(), found.next()) {
        (Some(VolumeReport { node, error: Some(error), .. }), None) => {
            let place = node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
            Err(CommandError::user(format!("the volume {name}{place}: {error}")).with_hint(
                "`raptor volume recover` starts from its copy, and `raptor volume create --node NAME` empty",
            ))
        }
        (Some(volume), None) => Ok(volume),
        (Some(_), Some(_)) => {
            Err(CommandError::usage(format!("several members have a volume {name}"))
                .with_hint("name the member: --node NAME"))
        }
        (None, _) => {
            let known = volumes.iter().map(|volume| volume.name.as_str());
            let hint = "`raptor volume ls` lists them";
            let mut error = match node {
                Some(node) if known.clone().any(|other| other == name) => {
                    CommandError::user(format!("{node} lists no volume {name}")).with_hint(hint)
                }
                _ => CommandError::unknown("volume", name, known, hint),
            };
            for unlisted in volumes.iter().filter(|volume| volume.name.is_empty()) {
                if let (Some(member), Some(cause)) = (&unlisted.node, &unlisted.error) {
                    error = error.with_detail(format!("the volume may be on {member}: {cause}"));
                }
            }
            Err(error)
        }
    }
}

/// The members whose copy stays in use when another gets one. Where apps use several copies, as those of a
/// project folder, each has data of its own, and only lost ones are replaced. A single copy moves.
fn staying(volumes: &[VolumeReport], name: &str) -> Vec<Name> {
    let used = volumes.iter().filter(|volume| volume.name == name && !volume.apps.is_empty());
    let has_several = used.clone().count() > 1;
    used.filter(|it| has_several && it.error.is_none()).filter_map(|it| it.node.clone()).collect()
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
    let mut question =
        match copies.iter().find(|copy| is_pinned && !copy.apps.is_empty() && !is_here(copy)) {
            Some(VolumeReport { node: Some(owner), error: None, .. }) => {
                return Err(CommandError::user(format!(
                    "the volume {name} exists on {owner}, and is in use"
                ))
                .with_hint("`raptor service move APP/SERVICE NAME` takes it along"));
            }
            Some(VolumeReport { error: Some(error), .. }) => {
                let copy = if copies.iter().any(is_here) { "the copy" } else { "an empty one" };
                Some(format!(
                    "give up the volume {name} ({error}), and let its apps use {copy} on {node}"
                ))
            }
            _ => None,
        };

    let members = connection.client.members().await?;
    let new_owner = snapshots::find_member(&members, &node)?.id;
    let apps = records_with_removed(&document);
    let mut kept = KeptVolume::find(&apps, &name);
    if uses.is_empty() && kept.is_empty() {
        check_new_name(&name)?;
    }

    // If several members have data under this name, only the data of lost members is replaced.
    if kept.windows(2).any(|pair| pair[0].owner != pair[1].owner) {
        let alive = members.iter().filter(|member| member.status == Status::Alive);
        kept.retain(|kept| alive.clone().all(|member| kept.owner != Some(member.id)));
    }
    if kept.iter().any(|kept| kept.owner == Some(new_owner)) {
        check_single_driver(&connection.client.call(&ListVolumes).await?, &name, driver, &node)?;
    }
    let gives_up_data = kept.iter().any(|kept| kept.owner.is_some_and(|owner| owner != new_owner));
    let changes = kept
        .iter()
        .filter_map(|kept| kept.give_to(new_owner, DataOrigin::Unrelated))
        .collect::<Vec<_>>();
    if gives_up_data {
        question = Some(format!(
            "let the next deploy use {name} on {node}, without the data on its last owner"
        ));
    }

    Ok(Outcome::change(VolumePlan { plan: "create volume", volume: name.clone() }, async move {
        if let Some(question) = question {
            confirm(globals, &question).await?;
        }
        let request = VolumeRequest { name: name.clone(), driver, node: Some(node.clone()) };
        connection.client.call(&CreateVolume(request)).await?;
        record_member(globals, &connection, &node, &uses, &staying).await?;
        if !changes.is_empty() {
            let summary = format!("the volume {name} is on {node}");
            connection.client.write(&WriteRequest { note: summary, changes }).await?;
        }
        Ok(VolumeChanged { change: VolumeChange::Created(name), driver, node: Some(node) }.into())
    }))
}

/// Rejects a second volume called `name` on `node`, because both would share one history.
fn check_single_driver(
    volumes: &[VolumeReport],
    name: &str,
    driver: VolumeDriver,
    node: &Name,
) -> Result<(), CommandError> {
    let has_other_driver = volumes.iter().any(|volume| {
        volume.name == name && volume.node.as_ref() == Some(node) && volume.driver != driver
    });
    if has_other_driver {
        return Err(CommandError::user(format!(
            "{node} has the volume {name} with another driver"
        ))
        .with_hint("choose another name, or delete its data with `raptor volume rm`"));
    }
    Ok(())
}

/// Writes that the member `node` has a volume. Its services follow, and the copy that they had stays.
async fn record_member(
    globals: &GlobalOptions,
    connection: &Connection,
    node: &Name,
    uses: &[AppVolume],
    staying: &[Name],
) -> Result<(), CommandError> {
    let (members, document) =
        (connection.client.members().await?, connection.client.document().await?);
    let Some(new) = members.iter().find(|member| member.name == *node) else { return Ok(()) };
    let (apps, mut summary, mut changes) = (records(&document), String::new(), Vec::new());
    let stays = |volume: &AppVolume| {
        let owner = members.iter().find(|member| Some(member.id) == volume.node);
        owner.is_some_and(|owner| owner.id == new.id || staying.contains(&owner.name))
    };
    for volume in uses.iter().filter(|it| !stays(it) && !it.placed_by.is_empty()) {
        let AppVolume { app, name, .. } = volume;
        let Some(record) = apps.get(app) else { continue };
        changes.extend(
            volume
                .placed_by
                .iter()
                .filter_map(|key| HistoryWriter { app, record }.set_owner(key, new.id)),
        );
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
