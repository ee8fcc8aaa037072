//! Plays the clients of the apps with volumes, and checks what becomes of their writes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_model::snapshot::Snapshot;
use raptor_snapshots::{FileKind, StoreFiles as _, StoreFolder};
use serde::Deserialize;

use super::commands::describe;
use super::{Invariant, Verdict};
use crate::history::Fault;
use crate::machine::Machine;
use crate::machine::copier::{Archive, DATA_FILE, read_volume};
use crate::machine::engine::{TaskEvent, TaskEventKind};
use crate::workload::{App, Operation};
use crate::world::World;

const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// The numbers of writes.
type Writes = BTreeSet<u64>;

/// The writes that tasks have acknowledged.
#[derive(Default)]
pub struct Ledger {
    acknowledged: BTreeMap<App, Writes>,
    count: u64,
    next_at: Duration,
}

impl Ledger {
    pub fn send_writes(&mut self, world: &World) {
        if world.now < self.next_at {
            return;
        }

        self.next_at = world.now + WRITE_INTERVAL;
        for machine in &world.machines {
            for task in machine.engine().running() {
                self.write(machine, App::of(&task.spec));
            }
        }
    }

    fn write(&mut self, machine: &Machine, app: App) {
        if !app.has_volume() {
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
        if !app.has_volume() || event.kind != TaskEventKind::Started {
            return Ok(());
        }

        let servers = world.servers(app);
        let on_machine = servers.iter().filter(|server| server.machine == index).count();
        let with_lease = servers.iter().filter(|server| server.spec.lease.is_some()).count();
        // An operator's recovery or eviction does not wait for the lease.
        let was_overruled = world.commands.iter().any(|command| {
            command.operation == Operation::Recover(app)
                || matches!(command.operation, Operation::Evict(_))
        });
        if on_machine > 1 || (with_lease > 1 && !was_overruled) {
            return Invariant::SingleWriter.violated(describe(&servers));
        }

        let was_asked = world
            .commands
            .iter()
            .any(|command| command.operation.arguments().starts_with("volume create"));
        if self.acknowledged.contains_key(&app)
            && read_volume(&volume(machine, app)).is_empty()
            && !was_asked
        {
            return Invariant::NoLostWrite
                .violated(format!("{} has started on an empty volume", event.spec.id));
        }

        self.write(machine, app);
        Ok(())
    }

    /// Returns the writes that the running server of `app` lacks, except those that a lost machine has.
    pub fn missing_from_server(&self, world: &World, app: App) -> Writes {
        let Some(server) = world.servers(app).pop() else { return Writes::new() };
        &self.expected(world, app)
            - &parse(&read_volume(&volume(&world.machines[server.machine], app)))
    }

    /// Checks that every write is in a volume of one of `members`, or in a snapshot that does not expire.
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

    /// Replication is asynchronous, so a machine that never returns may take writes with it.
    fn expected(&self, world: &World, app: App) -> Writes {
        let mut expected = self.acknowledged.get(&app).cloned().unwrap_or_default();
        for machine in world.machines.iter().filter(|machine| machine.has(Fault::PowerCut)) {
            expected = &expected - &writes_on(machine);
        }
        expected
    }
}

/// Does what an operator does who is told to copy the files out of a volume.
pub fn copy_by_hand(machine: &Machine, volume: &str) {
    let volumes = machine.home.volumes_folder();
    let copy = volumes.join(format!("{volume}_by_hand"));
    fs::create_dir_all(&copy).unwrap();
    fs::write(copy.join(DATA_FILE), read_volume(&copy) + &read_volume(&volumes.join(volume)))
        .unwrap();
}

fn writes_on(machine: &Machine) -> Writes {
    #[derive(Deserialize)]
    struct Catalog {
        snapshots: Vec<Snapshot>,
    }

    let mut writes = Writes::new();
    for directory in entries(&machine.home.volumes_folder()) {
        // The agent deletes these by itself.
        if directory.extension().is_none_or(|extension| extension != "raptor-unpacking") {
            writes.extend(parse(&read_volume(&directory)));
        }
    }

    for store in entries(&machine.home.snapshots_folder()) {
        let Ok(catalog) = fs::read(store.join("catalog.json")) else { continue };
        let catalog: Catalog = serde_json::from_slice(&catalog).unwrap();
        for snapshot in catalog.snapshots.iter().filter(|snapshot| !snapshot.kind.expires()) {
            let archive =
                StoreFolder(store.join("repository")).read(FileKind::Snapshot, &snapshot.id);
            let archive: Archive =
                serde_json::from_slice(&archive.expect("a listed snapshot is gone")).unwrap();
            writes.extend(archive.volumes.values().flat_map(|text| parse(text)));
        }
    }
    writes
}

fn volume(machine: &Machine, app: App) -> PathBuf {
    machine.home.volumes_folder().join(app.volume())
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path())
}

fn parse(text: &str) -> Writes {
    text.lines().map(|line| line.parse().unwrap()).collect()
}
