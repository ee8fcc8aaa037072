//! `raptor volume`: manages the persistent data of services, and its snapshots.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use raptor_api::VolumeDriver;
use raptor_client::connect::agent;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::protection::warn_of_unprotected_snapshots;
use raptor_client::volumes::host_directories::use_host_directory;
use raptor_client::volumes::lifecycle::{VolumeChanged, create, remove};
use raptor_client::volumes::list::{VolumeRow, list};
use raptor_client::volumes::restore_options::RestoreOptions;
use raptor_client::volumes::{VolumePlan, history, offsite, recovery, snapshots};
use raptor_model::Name;
use raptor_model::display::{format_bytes, format_duration};
use raptor_model::host_directory::is_host_directory;
use raptor_model::lease::FailoverStatus;
use raptor_model::snapshot::VolumeProtectionStatus;
use raptor_planner::services::volumes::{UnusedData, is_staged_volume};
use raptor_sys::clock::wall_clock;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, Table};

/// Manage volumes and their snapshots
///
/// A volume lives on one member. Every five minutes, that member replicates a snapshot of the app's
/// volumes to another member. If a member dies, `raptor volume recover` starts its services from
/// the latest snapshot.
///
/// To recover without a command, set `failover` in the Compose file.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor volume ls                         List the volumes and the age of their copies
  raptor volume history shop_db            List the snapshots of a volume
  raptor volume restore shop_db --at 2h    Restore the data from two hours ago
  raptor volume recover shop_db            Recover a volume after its member has died
  raptor volume rm shop_db                 Delete a volume")]
pub enum VolumeCommand {
    /// List the volumes, the apps that use them, and the age of their copies
    #[command(after_long_help = "Examples:
  raptor volume ls
  raptor volume ls -o json")]
    Ls,
    /// List the snapshots and forks of a volume
    ///
    /// raptor keeps the last six scheduled snapshots, one per hour for 24 hours, and one per day
    /// for seven days. It also keeps the last five snapshots from before deploys. Snapshots with
    /// other names are kept until you run `raptor volume forget`.
    ///
    /// A fork is a snapshot of the writes that a member still had when it returned after a
    /// recovery.
    #[command(after_long_help = "Examples:
  raptor volume history shop_db               List the snapshots on the members
  raptor volume history shop_db --from nas    List the snapshots in the backup target `nas`")]
    History {
        /// Name of the volume, or path of a host directory
        name: String,

        /// List the snapshots in this backup target from `backup.targets`, instead of those on the
        /// members
        #[arg(long, value_name = "TARGET")]
        from: Option<String>,
    },
    /// Take a snapshot of a volume now
    ///
    /// The snapshot captures all volumes that the app has on the same member, at the same moment.
    /// raptor keeps it until you run `raptor volume forget`.
    ///
    /// If the volume's first copy needs consent, this command gives that consent.
    #[command(after_long_help = "Examples:
  raptor volume snapshot shop_db                  Take a snapshot with a generated name
  raptor volume snapshot shop_db before-import    Take a snapshot named `before-import`")]
    Snapshot {
        /// Name of the volume, or path of a host directory
        name: String,

        /// Name of the snapshot [default: `manual-TIME`]
        snapshot: Option<String>,
    },
    /// Recover a volume from its latest snapshot after its member has died
    ///
    /// raptor shows the age of the snapshot and asks for confirmation. It then starts the services
    /// on another member, together with the app's other volumes from the dead member. One reachable
    /// member with a copy is enough.
    ///
    /// Anything written after the snapshot will be missing. If the old member returns, raptor saves
    /// those writes as a separate snapshot, called a fork.
    ///
    /// This command also recovers a volume that was deleted outside raptor. With automatic
    /// failover, it restarts services that stopped because their member could not renew its lease.
    #[command(after_long_help = "Examples:
  raptor volume recover shop_db                 Recover on the member that has the copy
  raptor volume recover shop_db --node web-2    Recover on web-2
  raptor volume recover --from nas              Recover everything lost from a backup target")]
    Recover {
        /// Name of the volume, or path of a host directory.
        ///
        /// With `--from`, omit the name to recover every volume whose member has left the cluster,
        /// together with project directories and locally built images.
        #[arg(required_unless_present = "from")]
        name: Option<String>,

        /// Recover from this backup target in `backup.targets`, instead of from a copy on the
        /// members
        #[arg(long, value_name = "TARGET")]
        from: Option<String>,

        /// Member to recover the volume on [default: the member that has the copy]
        #[arg(long)]
        node: Option<Name>,
    },
    /// Delete a snapshot or a fork
    ///
    /// If several snapshots have the same name, use the ID. The exit status is 3 if an unreachable
    /// member may still have the snapshot.
    #[command(after_long_help = "Examples:
  raptor volume forget shop_db fork-web-1-20261229-143102")]
    Forget {
        /// Name of the volume, or path of a host directory
        name: String,

        /// Name or ID of the snapshot, from `raptor volume history`
        snapshot: String,
    },
    /// Verify the snapshots of a volume, and remove damaged data
    ///
    /// The members also run this check automatically once a week.
    #[command(after_long_help = "Examples:
  raptor volume check shop_db             Verify all snapshots now
  raptor volume check shop_db --restic    Show how to read the snapshots with restic")]
    Check {
        /// Name of the volume, or path of a host directory
        name: String,

        /// Skip the check, and print the `restic` command that opens the snapshots
        #[arg(long)]
        restic: bool,
    },
    /// Create an empty volume
    ///
    /// Use this command for a volume that a Compose file declares with `external: true`, or to
    /// replace a lost volume. A service does not start while its volume is missing.
    ///
    /// If the volume's member is gone, choose another member with `--node`, and the services that
    /// use the volume move there. If that member still has old files of the volume, the services
    /// use those files. raptor asks before it gives up the data on the old member. Without a
    /// terminal, pass `--allow-missing-data`.
    ///
    /// For a host directory, the files that the member has at that path become the app's data.
    #[command(after_long_help = "Examples:
  raptor volume create media                       Create a Docker volume
  raptor volume create media --driver directory    Create a volume for services run as processes
  raptor volume create shop_db --node web-2        Replace a lost volume that has no copy
  raptor volume create /srv/photos --node nas      Use that directory on nas from now on")]
    Create(CreateArguments),
    /// Delete a volume and its data
    ///
    /// The volume's snapshots are kept for 7 days.
    ///
    /// Of a host directory, raptor deletes only a copy in its own storage. Otherwise it only stops
    /// tracking the path. The files stay, but rules are then allowed to remove their machine.
    #[command(after_long_help = "Examples:
  raptor volume rm shop_db                     Delete a volume
  raptor volume rm /srv/photos --node web-2    Stop tracking a host directory on web-2")]
    Rm {
        /// Name of the volume, or path of a host directory
        name: String,

        /// Member to delete the volume from, if several members have a volume with this name
        #[arg(long)]
        node: Option<Name>,

        /// Kind of volume to delete, if a member has both kinds with this name
        #[arg(long, value_enum)]
        driver: Option<DriverArgument>,
    },
    /// Take a snapshot now, and upload it to the backup targets
    ///
    /// The snapshot goes to the targets in the setting `backup.targets` that have
    /// `"volumes": true`. The members write to these targets directly. Every cluster backup also
    /// sends them the snapshots of all apps, the project directories and locally built images.
    #[command(after_long_help = "Examples:
  # Configure a backup target that accepts volumes, and back up a volume to it
  raptor config set backup.targets.nas '{\"url\": \"sftp://me@nas/backups\", \"volumes\": true}'
  raptor volume backup shop_db")]
    Backup {
        /// Name of the volume, or path of a host directory
        name: String,

        /// Name of the backup target [default: all targets that accept volumes]
        target: Option<String>,
    },
    /// Restore a volume from a snapshot
    ///
    /// raptor unpacks the snapshot next to the volume, and then stops the services that use the
    /// volume. It saves the current data as the snapshot `before-restore-TIME`, and starts the
    /// services again with the restored data.
    #[command(after_long_help = "Examples:
  raptor volume restore shop_db --at 14:04               Restore the data as of 14:04 UTC
  raptor volume restore shop_db --at before-restore      Undo the last restore
  raptor volume restore shop_db --at 2h --all            Include the app's other volumes
  raptor volume restore shop_db --at fork --as old_db    Unpack a fork into a new volume
  raptor volume restore shop_db --at latest --from nas   Restore from a backup target")]
    Restore(RestoreArguments),
}

impl VolumeCommand {
    /// Removes trailing and doubled slashes from the path of a host directory.
    fn normalise_path(&mut self) {
        let name = match self {
            Self::Ls | Self::Recover { name: None, .. } => return,
            Self::History { name, .. }
            | Self::Snapshot { name, .. }
            | Self::Recover { name: Some(name), .. }
            | Self::Forget { name, .. }
            | Self::Check { name, .. }
            | Self::Create(CreateArguments { name, .. })
            | Self::Rm { name, .. }
            | Self::Backup { name, .. }
            | Self::Restore(RestoreArguments { name, .. }) => name,
        };
        if is_host_directory(name) {
            *name = Path::new(name).components().collect::<PathBuf>().display().to_string();
        }
    }

    /// Returns whether the command waits for an operation that continues in the cluster after
    /// Ctrl-C.
    pub fn waits_for_cluster(&self) -> bool {
        matches!(self, Self::Recover { .. } | Self::Restore(_))
    }
}

#[derive(Debug, Args)]
pub struct RestoreArguments {
    /// Name of the volume, or path of a host directory
    pub name: String,

    /// Snapshot to restore: a name, an ID, `latest`, or a point in time.
    ///
    /// For a point in time, give a time in UTC (`14:04`, `14:04:05` or `2026-12-29 14:04`) or an
    /// age (`2h`). raptor uses the last snapshot up to that time, including the whole minute or
    /// second that you name.
    #[arg(long, value_name = "TIME_OR_NAME")]
    pub at: String,

    /// Unpack the snapshot into a new volume with this name, and leave the original unchanged
    #[arg(long = "as", value_name = "NEW")]
    pub new_name: Option<String>,

    /// Driver of the new volume, for moving data between a process and a container
    /// [default: the original's driver]
    #[arg(long, value_enum, requires = "new_name", conflicts_with = "all")]
    pub driver: Option<DriverArgument>,

    /// Restore all volumes in the snapshot together, so that they are consistent with each other
    #[arg(long, conflicts_with = "new_name")]
    pub all: bool,

    /// Member that has the volume, or that should receive it
    #[arg(long)]
    pub node: Option<Name>,

    /// Restore from this backup target in `backup.targets`, instead of from a snapshot on the
    /// members
    #[arg(long, value_name = "TARGET")]
    pub from: Option<String>,
}

#[derive(Debug, Args)]
pub struct CreateArguments {
    /// Name of the volume, or path of a host directory
    pub name: String,

    /// How the volume is stored [default: the driver that its app needs, otherwise `docker`]
    #[arg(long, value_enum)]
    pub driver: Option<DriverArgument>,

    /// Member to create the volume on
    /// [default: the member where it is missing, otherwise the connected member]
    #[arg(long)]
    pub node: Option<Name>,
}

/// How a volume is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DriverArgument {
    /// A Docker volume, for services that run as containers
    Docker,
    /// A plain directory, for services that run as processes
    Directory,
}

impl From<DriverArgument> for VolumeDriver {
    fn from(driver: DriverArgument) -> Self {
        match driver {
            DriverArgument::Docker => Self::Docker,
            DriverArgument::Directory => Self::Directory,
        }
    }
}

impl Report for VolumePlan {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("{} {}", self.plan, self.volume));
    }
}

impl Report for VolumeChanged {
    const SORTS_KEYS: bool = true;

    fn text(&self, _: &mut ReportText) {}
}

impl Report for Vec<VolumeRow> {
    fn text(&self, text: &mut ReportText) {
        text.push(table(self));
    }
}

pub async fn run(
    globals: &GlobalOptions,
    mut command: VolumeCommand,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    command.normalise_path();
    let connection = agent::open(globals).await?;
    match command {
        VolumeCommand::Ls => Ok(list(&connection).await?.into()),
        VolumeCommand::History { name, from } => {
            let rows = history::history(globals, &connection, &name, from.as_ref()).await?;
            if from.is_none() {
                let volumes = BTreeSet::from([name]);
                warn_of_unprotected_snapshots(globals, &connection.client, &volumes, None).await;
            }
            Ok(rows.into())
        }
        VolumeCommand::Snapshot { name, snapshot } => {
            snapshots::take(globals, connection, name, snapshot).await.map(Outcome::from)
        }
        VolumeCommand::Recover { name, node, from } => {
            let Some(name) = name else {
                let target = from.unwrap_or_default();
                return offsite::plan_recover_all(globals, connection, target, node, interrupt)
                    .await
                    .map(Outcome::from);
            };
            recovery::recover(globals, connection, name, node, from, interrupt)
                .await
                .map(Outcome::from)
        }
        VolumeCommand::Forget { name, snapshot } => {
            snapshots::forget(globals, connection, name, snapshot).await.map(Outcome::from)
        }
        VolumeCommand::Check { name, restic } => {
            snapshots::verify_repositories(globals, connection, name, restic)
                .await
                .map(Outcome::from)
        }
        VolumeCommand::Create(CreateArguments { name, node, .. }) if is_host_directory(&name) => {
            use_host_directory(globals, connection, name, node).await.map(Outcome::from)
        }
        VolumeCommand::Create(CreateArguments { name, driver, node }) => {
            create(globals, connection, name, driver.map(VolumeDriver::from), node)
                .await
                .map(Outcome::from)
        }
        VolumeCommand::Rm { name, node, driver } => {
            let driver = driver.map(VolumeDriver::from);
            remove(globals, connection, name, driver, node).await.map(Outcome::from)
        }
        VolumeCommand::Backup { name, target } => {
            offsite::plan_volume_backup(globals, connection, name, target).await.map(Outcome::from)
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
            let driver = driver.map(VolumeDriver::from);
            let options = RestoreOptions { volume: name, at, new_name, driver, all, node, from };
            options.plan(globals, connection, interrupt).await.map(Outcome::from)
        }
    }
}

/// The cells of `raptor volume ls` that describe a volume's replication. All are empty if it is not
/// replicated.
#[derive(Default)]
struct ReplicationCells {
    /// The members that have a copy.
    standbys: String,
    /// The period whose writes a recovery would lose.
    at_risk: String,
    /// How long the services were paused for the last snapshot.
    pause: String,
    sent_per_day: String,
    /// The failover delay and the witness, or "manual".
    failover: String,
    /// The age of the copy at each backup target.
    backups: String,
}

fn copy_cells(copy: &VolumeProtectionStatus) -> ReplicationCells {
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
        "same host".to_owned()
    };

    ReplicationCells {
        standbys: place,
        at_risk: age.unwrap_or_else(|| "all".to_owned()),
        pause: if copy.copied_at.is_some() { format!("{pause:.2}s") } else { String::new() },
        sent_per_day: copy.sent_bytes_per_day.map_or_default(format_bytes),
        failover: failover.unwrap_or_else(|| "manual".to_owned()),
        backups: backups.collect::<Vec<_>>().join(", "),
    }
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
    for VolumeRow { volume, copy, unused, kept_copies } in volumes {
        let driver = match volume.driver {
            _ if volume.is_foreign => "not data",
            _ if volume.is_original => "host",
            VolumeDriver::Docker => "docker",
            VolumeDriver::Directory => "directory",
        };
        let node = volume.node.as_ref().map_or_default(ToString::to_string);
        let size = volume.size_bytes.map_or_default(format_bytes);
        let path = volume.error.as_ref().unwrap_or(&volume.path);
        let apps = volume.apps.join(",");
        if volume.name.is_empty() {
            table.push(["(unknown)", &node, "", "", "", "", "", "", "", "", "", path]);
        } else {
            let apps = match unused {
                Some(UnusedData::Kept) => "(kept)",
                Some(UnusedData::Outdated) => "(outdated)",
                None if is_staged_volume(&volume.name) => "(unpacked copy)",
                None if apps.is_empty() => "(no app)",
                None => apps.as_str(),
            };
            let mut cells = copy.as_ref().map_or_default(copy_cells);
            if !kept_copies.is_empty() {
                cells.standbys = kept_copies.iter().map(Name::as_str).collect::<Vec<_>>().join(",");
            }
            table.push([
                &volume.name,
                &node,
                driver,
                &size,
                apps,
                &cells.standbys,
                &cells.at_risk,
                &cells.pause,
                &cells.sent_per_day,
                &cells.failover,
                &cells.backups,
                path,
            ]);
        }
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use raptor_api::VolumeReport;
    use raptor_client::volumes::lifecycle::members_keeping_their_data;

    use super::*;

    #[test]
    fn of_several_used_copies_only_the_lost_ones_are_replaced() {
        let copy = |node: &str, error: Option<&str>| VolumeReport {
            node: Some(node.parse().unwrap()),
            apps: vec!["shop".into()],
            error: error.map(str::to_owned),
            ..VolumeReport::named("shop.project", VolumeDriver::Directory)
        };
        let copies = [copy("m1", Some("it is missing")), copy("m2", None)];
        assert_eq!(
            members_keeping_their_data(&copies, "shop.project"),
            ["m2".parse::<Name>().unwrap()]
        );
        assert!(members_keeping_their_data(&copies[1..], "shop.project").is_empty());
    }
}
