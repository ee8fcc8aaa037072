//! `raptor volume`: the data of services.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use raptor_api::VolumeDriver;
use raptor_client::connect::agent;
use raptor_client::display::{bytes, format_duration};
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::protection::warn_of_unprotected_snapshots;
use raptor_client::volumes::lifecycle::{VolumeChanged, create, forget, remove};
use raptor_client::volumes::list::{VolumeRow, list};
use raptor_client::volumes::restore_options::RestoreOptions;
use raptor_client::volumes::{VolumePlan, history, offsite, recovery, snapshots};
use raptor_model::Name;
use raptor_model::lease::FailoverStatus;
use raptor_model::snapshot::CopyStatus;
use raptor_planner::services::volumes::UnusedData;
use raptor_sys::clock::wall_clock;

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

impl From<DriverArgument> for VolumeDriver {
    fn from(driver: DriverArgument) -> Self {
        match driver {
            DriverArgument::Docker => Self::Docker,
            DriverArgument::Folder => Self::Folder,
        }
    }
}

impl Report for VolumePlan {
    fn text(&self, text: &mut Text) {
        text.line(format!("{} {}", self.plan, self.volume));
    }
}

impl Report for VolumeChanged {
    const SORTS_KEYS: bool = true;

    fn text(&self, _: &mut Text) {}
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
                return offsite::recover_lost(globals, connection, target, node, interrupt)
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
            snapshots::check(globals, connection, name, restic).await.map(Outcome::from)
        }
        VolumeCommand::Create(CreateArguments { name, driver, node }) => {
            create(globals, connection, name, driver.map(VolumeDriver::from), node)
                .await
                .map(Outcome::from)
        }
        VolumeCommand::Rm { name, node } if name.starts_with('/') => {
            // The record has neither a trailing slash nor a doubled one.
            let path: PathBuf = Path::new(&name).components().collect();
            forget(globals, connection, path.display().to_string(), node).await.map(Outcome::from)
        }
        VolumeCommand::Rm { name, node } => {
            remove(globals, connection, name, node).await.map(Outcome::from)
        }
        VolumeCommand::Backup { name, target } => {
            offsite::back_up_volume(globals, connection, name, target).await.map(Outcome::from)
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

#[cfg(test)]
mod tests {
    use raptor_api::VolumeReport;
    use raptor_client::volumes::lifecycle::staying;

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
