//! Simulates the clients of the apps with volumes, and checks that their writes are not lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_model::snapshot::Snapshot;
use raptor_snapshots::{FileKind, LocalRepository, RepositoryFiles as _};
use serde::Deserialize;

use super::commands::describe;
use super::tasks::DETECTION_TIME;
use super::{Invariant, Verdict};
use crate::history::Fault;
use crate::machine::Machine;
use crate::machine::copier::{Archive, DATA_FILE, read_volume};
use crate::machine::engine::{TaskEvent, TaskEventKind};
use crate::workload::{App, Operation, Removal, SERVER};
use crate::world::{Command, Server, World};

const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// How many writes a standby may lack. The apps ask for a copy every ten seconds.
const UNCOPIED_WRITES_MAX: usize = 30;

/// A set of writes, identified by their sequence numbers.
type Writes = BTreeSet<u64>;

/// The writes that tasks have acknowledged.
#[derive(Default)]
pub struct Ledger {
    acknowledged: BTreeMap<App, Writes>,
    count: u64,
    next_at: Duration,
    pub is_paused: bool,
}

impl Ledger {
    pub fn send_writes(&mut self, world: &World) {
        if world.now < self.next_at {
            return;
        }

        self.next_at = world.now + WRITE_INTERVAL;
        for machine in &world.machines {
            for task in machine.engine().running().filter(|task| task.spec.id.service() == SERVER) {
                self.write(machine, App::of(&task.spec));
            }
        }
    }

    fn write(&mut self, machine: &Machine, app: App) {
        if !app.has_volume() || self.is_paused {
            return;
        }

        self.count += 1;
        let file =
            File::options().append(true).create(true).open(volume(machine, app).join(DATA_FILE));
        writeln!(file.expect("the volume of a running task has vanished"), "{}", self.count)
            .unwrap();
        self.acknowledged.entry(app).or_default().insert(self.count);
    }

    pub fn check_event(&mut self, world: &World, index: usize, event: &TaskEvent) -> Verdict {
        let app = App::of(&event.spec);
        let machine = &world.machines[index];
        if !app.has_volume()
            || event.spec.id.service() != SERVER
            || event.kind != TaskEventKind::Started
        {
            return Ok(());
        }

        let servers = world.servers(app);
        let on_machine = servers.iter().filter(|server| server.machine == index).count();
        let with_lease = servers.iter().filter(|server| server.spec.lease.is_some()).count();
        // An operator's recovery or forced eviction does not wait for the lease.
        let was_overruled = world.commands.iter().any(|command| {
            command.operation.arguments().starts_with("volume recover")
                || matches!(command.operation, Operation::Evict(_, Removal::ForceEvict))
        });
        let is_created_twice = is_created_twice(world, app, &servers);
        if on_machine > 1 || (with_lease > 1 && !was_overruled && !is_created_twice) {
            return Invariant::SingleWriter.violated(describe(&servers));
        }

        let was_asked = world
            .commands
            .iter()
            .any(|command| command.operation.arguments().starts_with("volume create"));
        if self.acknowledged.contains_key(&app)
            && read_volume(&volume(machine, app)).is_empty()
            && !was_asked
            && !is_created_twice
        {
            return Invariant::NoLostWrite
                .violated(format!("{} has started on an empty volume", event.spec.id));
        }

        check_recovered(world, index, app)?;
        self.write(machine, app);
        Ok(())
    }

    pub fn has_writes(&self, app: App) -> bool {
        self.acknowledged.contains_key(&app)
    }

    /// Returns the writes that the running server of `app` lacks.
    pub fn missing_from_server(&self, world: &World, app: App) -> Writes {
        let Some(server) = world.servers(app).pop() else { return Writes::new() };
        &self.acknowledged.get(&app).cloned().unwrap_or_default()
            - &parse_writes(&read_volume(&volume(&world.machines[server.machine], app)))
    }

    /// Checks that every write is in a volume of one of `members`, or in a snapshot that does not
    /// expire.
    pub fn check_kept(&self, world: &World, members: &[usize]) -> Verdict {
        let mut kept = Writes::new();
        for index in members {
            kept.extend(writes_on(&world.machines[*index]));
        }

        for app in App::ALL {
            let lost = &self.expected(world, app) - &kept;
            if !lost.is_empty() {
                return Invariant::NoLostWrite
                    .violated(format!("{} has lost the writes {lost:?}", app.name()));
            }
        }
        Ok(())
    }

    /// Returns the writes of `app` that must survive. Replication is asynchronous, so a machine
    /// that never returns, or that is given up, may take writes with it.
    pub fn expected(&self, world: &World, app: App) -> Writes {
        let mut expected = self.acknowledged.get(&app).cloned().unwrap_or_default();
        for (index, machine) in world.machines.iter().enumerate() {
            if machine.has(Fault::PowerCut)
                || world.has_run(&Operation::Evict(index, Removal::ForceEvict))
                || was_evicted_during_partition(world, index)
            {
                expected = &expected - &writes_on(machine);
            }
        }
        expected
    }
}

/// Whether `machine` was evicted from the other side of a partition. Such an eviction cannot know
/// what was recovered there, so that data must stay on the disk of the evicted machine.
fn was_evicted_during_partition(world: &World, machine: usize) -> bool {
    let is_partitioned = |machine: usize, at: Duration| {
        world.faults.iter().any(|injected| {
            injected.fault == Fault::Partition
                && injected.machine == machine
                && injected.time.contains(&at)
        })
    };
    let is_blind_eviction = |command: &Command| {
        let may_evict = match command.operation {
            Operation::Evict(target, _) => target == machine,
            Operation::Prune => true,
            _ => false,
        };
        may_evict
            && is_partitioned(machine, command.time.start)
                != is_partitioned(command.machine, command.time.start)
    };

    let has_recovered =
        world.commands.iter().any(|command| matches!(command.operation, Operation::Recover(_)));
    has_recovered
        && world.members[machine].has_retired
        && !world.machines[machine].has(Fault::Destroyed)
        && world.commands.iter().any(is_blind_eviction)
}

/// Copies the data out of a volume, as an operator would who is told to save its files.
pub fn copy_by_hand(machine: &Machine, volume: &str) {
    let volumes = machine.home.volumes_directory();
    let copy = volumes.join(format!("{volume}_by_hand"));
    fs::create_dir_all(&copy).unwrap();
    fs::write(copy.join(DATA_FILE), read_volume(&copy) + &read_volume(&volumes.join(volume)))
        .unwrap();
}

fn writes_on(machine: &Machine) -> Writes {
    let mut writes = Writes::new();
    for directory in entries(&machine.home.volumes_directory()) {
        // The agent deletes these by itself.
        if directory.extension().is_none_or(|extension| extension != "raptor-unpacking") {
            writes.extend(parse_writes(&read_volume(&directory)));
        }
    }

    for copy in copies_on(machine).into_iter().filter(|copy| !copy.expires) {
        writes.extend(copy.writes);
    }
    writes
}

/// One volume in one snapshot.
struct StoredCopy {
    volume: String,
    writes: Writes,
    expires: bool,
}

fn copies_on(machine: &Machine) -> Vec<StoredCopy> {
    #[derive(Deserialize)]
    struct Catalog {
        snapshots: Vec<Snapshot>,
    }

    let mut copies = Vec::new();
    for store in entries(&machine.home.snapshots_directory()) {
        let Ok(catalog) = fs::read(store.join("catalog.json")) else { continue };
        let catalog: Catalog = serde_json::from_slice(&catalog).unwrap();
        for snapshot in catalog.snapshots {
            let archive =
                LocalRepository(store.join("repository")).read(FileKind::Snapshot, &snapshot.id);
            let archive: Archive =
                serde_json::from_slice(&archive.expect("a listed snapshot is gone")).unwrap();
            for (volume, text) in archive.volumes {
                copies.push(StoredCopy {
                    volume,
                    writes: parse_writes(&text),
                    expires: snapshot.kind.expires(),
                });
            }
        }
    }
    copies
}

/// The recovery of a volume must take the newest copy that a healthy member has.
fn check_recovered(world: &World, index: usize, app: App) -> Verdict {
    let mut recoveries =
        world.commands.iter().filter(|command| command.operation == Operation::Recover(app));
    let Some(recovery) = recoveries.find(|command| command.time.end > world.now) else {
        return Ok(());
    };
    let since = recovery.time.start.saturating_sub(DETECTION_TIME);
    let is_healthy =
        |machine: &usize| world.faults_since(since).all(|injected| injected.machine != *machine);
    if !is_healthy(&recovery.machine) || !is_healthy(&index) {
        return Ok(());
    }

    let recovered = parse_writes(&read_volume(&volume(&world.machines[index], app)));
    for holder in world.survivors().into_iter().filter(is_healthy) {
        let is_newer = |copy: &StoredCopy| {
            copy.expires
                && copy.writes.len() > recovered.len()
                && copy.writes.is_superset(&recovered)
        };
        if copies_on(&world.machines[holder]).iter().any(is_newer) {
            return Invariant::NoLostWrite
                .violated(format!("the recovery ignores a newer copy on m{}", holder + 1));
        }
    }
    Ok(())
}

/// Whether another member has a recent copy of the volume on `owner`.
pub fn is_copied(world: &World, app: App, owner: usize) -> bool {
    let writes = parse_writes(&read_volume(&volume(&world.machines[owner], app)));
    let others = world.survivors().into_iter().filter(|index| *index != owner);
    let mut copies = others.flat_map(|index| copies_on(&world.machines[index]));
    copies.any(|copy| {
        copy.volume == app.volume()
            && writes.difference(&copy.writes).count() <= UNCOPIED_WRITES_MAX
    })
}

fn volume(machine: &Machine, app: App) -> PathBuf {
    machine.home.volumes_directory().join(app.volume())
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path())
}

fn parse_writes(text: &str) -> Writes {
    text.lines().map(|line| line.parse().unwrap()).collect()
}

/// Whether the two sides of a partition have each created `app`. A new app has no lease until it
/// has grantors.
fn is_created_twice(world: &World, app: App, servers: &[Server]) -> bool {
    let created_at = |server: &Server| {
        let records = world.members[server.machine].agent.as_ref()?.apps()?;
        records.get(app.name())?.intent.created_at
    };
    servers.iter().filter_map(created_at).collect::<BTreeSet<_>>().len() > 1
}
