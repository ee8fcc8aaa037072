//! Runs commands on two copies of a real document, as on both sides of a network partition, and
//! merges.

use std::collections::BTreeMap;

use Command::{Accept, Fail, Move, Recover, Remove, Rollback, Scale, Start, Stop};
use raptor_model::volume_history::{DataOrigin, PendingDeletion};
use raptor_model::{AttemptFailure, ClusterRecords, FieldChange, SecretKey, UnnamedVolume};
use raptor_store::document::testing::{self, at, key};
use raptor_store::document::{Document, HiddenCommand, LostUpdate, Records};
use raptor_store::secrets::AppKey;
use raptor_store::secrets::names::compose_secret_name;
use serde_json::{Value, json};

use super::*;
use crate::app_fields::{IntentFields, ObservedFields, OwnershipFields};
use crate::services::forks::leftovers;
use crate::services::history_changes::DeletedVolume;

const APP: &str = "shop";
const VOLUME: &str = "shop_db";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Command {
    Deploy(u8),
    /// Rolls back to the oldest revision, which the other side is most likely to prune.
    Rollback,
    Stop,
    Start,
    Scale(u8),
    Remove,
    Recover,
    /// Moves the volume to a third member.
    Move,
    /// The coordinator places the volume, and accepts the desired revision.
    Accept,
    /// The coordinator marks the desired revision as failed.
    Fail,
}

/// The values of the secrets by name. These tests do not encrypt them.
type Secrets = BTreeMap<String, String>;

/// Returns an app whose service has `version` both as its command and as the value of its secret.
fn spec(version: u8, secrets: &Secrets) -> AppSpec {
    let value = version.to_string();
    let stored = secrets.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect();
    let name =
        compose_secret_name(&AppKey::new(b"key", &APP.into()), "shop-password", &value, &stored);

    let secret = json!({"secret": name, "target": "/password", "mode": 0o400});
    let mount = json!({"target": "/db", "source": {"type": "volume", "name": "db"}});
    let service = json!({"command": [value], "mounts": [mount], "secrets": [secret]});
    serde_json::from_value(json!({"name": APP, "services": {"db": service}, "volumes": {"db": {}}}))
        .unwrap()
}

/// Returns the writes that `command` makes on the member `me`, in order. A rejected command makes
/// none.
fn writes(
    command: Command,
    record: &AppRecord,
    secrets: &Secrets,
    me: NodeId,
    now: Timestamp,
) -> Vec<Vec<FieldChange>> {
    let deploy = DeployRecord::new("test".to_owned(), now, record.last_good.clone());
    let history = HistoryChangeBuilder { app: &APP.into(), record };
    let parent = history.current_generation_id(&VOLUME.into());
    let content = now.to_string();
    let owner = record.owners.get(VOLUME);

    let changes = match command {
        Command::Deploy(version) => {
            let spec = spec(version, secrets);
            let deployed = Some(record).filter(|record| !record.is_removed());
            let pruning = revision_pruning_changes(&APP.into(), record, &spec.revision());
            let (_, mut changes) = deploy_changes(deployed, &spec, me, &deploy);

            let name = &spec.services["db"].secrets[0].secret;
            let text = version.to_string();
            if secrets.get(name) != Some(&text) {
                let id = format!("{version:016x}");
                let value =
                    json!({"owner": {"app": APP}, "values": {id: {"set_at": now, "sealed": text}}});
                changes.push(FieldChange::Set {
                    path: format!("secrets.{name}").parse().unwrap(),
                    value,
                });
            }
            return vec![pruning, changes];
        }
        _ if record.is_removed() => return Vec::new(),
        Rollback => {
            let kept =
                record.intent.deploys.iter().filter(|(attempt, _)| {
                    record.intent.revisions.contains_key(attempt.revision())
                });
            let (oldest, _) = kept.min_by_key(|(_, deploy)| deploy.at).unwrap();
            let attempt = attempt_name(Some(record), oldest.revision());
            let json = &record.intent.revisions[oldest.revision()];
            desired_attempt_changes(&APP.into(), Some(record), &attempt, json, &deploy, deploy.at)
        }
        Stop => vec![IntentFields(&APP.into()).stopped().entry("db").set(&true)],
        Start => vec![IntentFields(&APP.into()).stopped().entry("db").unset()],
        Scale(count) => vec![IntentFields(&APP.into()).scale().entry("db").set(&u32::from(count))],
        Remove => {
            let filled = BTreeSet::from([VOLUME.to_owned()]);
            let apps = AppRecords::from([(APP.into(), record.clone().into())]);
            let mut changes = removal_changes(&APP.into(), &apps, &filled, now);
            for name in secrets.keys() {
                changes
                    .push(FieldChange::Unset { path: format!("secrets.{name}").parse().unwrap() });
            }
            changes
        }
        Recover if owner.is_some_and(|owner| *owner != me) => {
            let origin = DataOrigin::Snapshot { parent, content, taken_at: now, current_at: now };
            vec![history.add_generation(&VOLUME.into(), me, origin)]
        }
        Move if owner == Some(&me) => {
            vec![history.add_generation(
                &VOLUME.into(),
                key(3).node_id(),
                DataOrigin::Move { parent, content },
            )]
        }
        Recover | Move => return Vec::new(),
        Accept => {
            let mut changes =
                vec![acceptance_change(&APP.into(), record, record.intent.desired.revision())];
            changes.extend(history.set_owner(&VOLUME.into(), *owner.unwrap_or(&me)));
            changes
        }
        Fail => vec![
            ObservedFields(&APP.into())
                .failed()
                .entry(&record.intent.desired)
                .set(&AttemptFailure::default()),
        ],
    };
    vec![changes]
}

/// A command that has run, with the app as its side saw it afterwards.
struct Executed {
    side: usize,
    command: Command,
    after: AppRecord,
}

struct Partition {
    sides: Vec<(SecretKey, Document)>,
    seconds: u64,
    log: Vec<Executed>,
    lost: Vec<LostUpdate>,
}

impl Partition {
    /// Creates a partition whose two sides both know the effects of `commands`.
    fn after(commands: &[Command]) -> Self {
        let mut partition =
            Self { sides: testing::cluster(4), seconds: 1, log: Vec::new(), lost: Vec::new() };
        for command in commands {
            partition.run(0, *command);
        }
        partition.heal();
        partition
    }

    fn record(&self, side: usize) -> AppRecord {
        Records::read(&self.sides[side].1).apps.get(APP).map_or_default(|app| AppRecord::clone(app))
    }

    fn secrets(&self, side: usize) -> Secrets {
        let records = Records::read(&self.sides[side].1).secrets;
        records
            .iter()
            .map(|(name, record)| (name.to_string(), record.current().unwrap().1.sealed.clone()))
            .collect()
    }

    fn write(&mut self, side: usize, changes: &[FieldChange]) {
        let (key, document) = &mut self.sides[side];
        self.seconds += 1;
        testing::write_at(document, key, self.seconds, changes);
    }

    fn run(&mut self, side: usize, command: Command) {
        let me = self.sides[side].0.node_id();
        let writes = writes(command, &self.record(side), &self.secrets(side), me, at(self.seconds));
        if writes.is_empty() {
            return;
        }
        for changes in writes {
            self.write(side, &changes);
        }
        self.log.push(Executed { side, command, after: self.record(side) });
    }

    /// Gives the member `to` all batches of `from`, as an agent does. Returns the hidden commands.
    fn receive(&mut self, from: usize, to: usize) -> Vec<HiddenCommand> {
        self.seconds += 1;
        let now = at(self.seconds);
        let batches = self.sides[from].1.saved_batches().cloned().collect();
        let (key, document) = &mut self.sides[to];

        let mut received = document.receive(batches, now);
        for hidden in &received.hidden {
            document.reinstate(key, now, hidden, &mut received.batches).unwrap();
        }
        self.lost.extend(document.commit(&received.batches).lost);
        received.hidden
    }

    /// Merges both documents, checks the rules of a merge, and returns the app.
    fn heal(&mut self) -> AppRecord {
        let before = [self.record(0), self.record(1)];
        self.receive(0, 1);
        self.receive(1, 0);
        self.receive(0, 1);
        let [(_, left), (_, right), ..] = &mut self.sides[..] else { unreachable!() };
        assert_eq!(left.digest(), right.digest());
        assert_eq!(ClusterRecords::from(left.value()).all_apps(), *Records::read(left).apps);
        let stored = left.value()[APPS_SECTION][APP].clone();
        let merged = self.record(0);

        assert_eq!(merged.unreadable, None);
        if merged.is_removed() {
            assert_eq!(stored, Value::Null, "nothing of a removed app stays");
        } else {
            assert!(merged.spec(merged.intent.desired.revision()).is_some(), "the revision exists");
            assert!(merged.intent.deploys.contains_key(&merged.intent.desired));
            assert!(merged.intent.created_at.is_some() && merged.intent.node.is_some());
        }
        self.check_winner(&before, &merged);
        check_data(&before, &merged);
        check_secrets(&merged, &self.secrets(0));

        self.log.clear();
        merged
    }

    fn check_winner(&self, before: &[AppRecord; 2], merged: &AppRecord) {
        let last =
            |is_meant: fn(Command) -> bool| self.log.iter().rfind(|run| is_meant(run.command));

        if last(|command| command == Remove).is_some() {
            let winner =
                last(|command| !matches!(command, Recover | Move | Accept | Fail)).unwrap();
            let expected = AppRecord {
                ownership: before[winner.side].ownership.clone(),
                data: merged.data.clone(),
                owners: merged.owners.clone(),
                ..before[winner.side].clone()
            };
            assert_eq!(*merged, expected, "the side of the last command decides");
            return;
        }

        if let Some(run) = last(|command| matches!(command, Command::Deploy(_) | Rollback)) {
            assert_eq!(merged.intent.desired, run.after.intent.desired);
        }
        if let Some(run) = last(|command| matches!(command, Stop | Start)) {
            assert_eq!(merged.intent.stopped, run.after.intent.stopped);
        }
        if let Some(run) = last(|command| matches!(command, Scale(_))) {
            assert_eq!(merged.scale, run.after.scale);
        }
    }
}

/// Asserts that every revision still finds the secret value with which it was deployed.
fn check_secrets(merged: &AppRecord, secrets: &Secrets) {
    for service in merged.all_specs().flat_map(|spec| spec.services.values()) {
        let deployed = service.command.as_ref().unwrap().first();
        assert_eq!(secrets.get(&service.secrets[0].secret), deployed);
    }
}

/// Asserts that the merge loses no writes to the volume. The writes of each side's owner must
/// either be in the current data, or be on a member whose files raptor will check for lost writes.
fn check_data(before: &[AppRecord; 2], merged: &AppRecord) {
    let app = APP.into();
    let leftovers = leftovers(&app, merged);
    let mut watched: BTreeSet<NodeId> = merged.owners.values().copied().collect();
    watched.extend(leftovers.iter().map(|leftover| leftover.generation.owner));

    for known in before.iter().filter_map(|record| record.volume_generation(&VOLUME.into())) {
        let history = &merged.data.histories[VOLUME];
        assert!(history.generations.contains_key(&known.id()), "no generation is lost");
        let of_owner = history.generations.values().filter(|other| other.owner == known.owner);
        let last = of_owner.max_by_key(|generation| generation.epoch).unwrap();
        assert!(history.includes_writes_of(last) || watched.contains(&known.owner));
    }
}

const FIVE_REVISIONS: [Command; 6] = [
    Command::Deploy(0),
    Command::Deploy(1),
    Command::Deploy(2),
    Command::Deploy(3),
    Command::Deploy(4),
    Accept,
];

#[test]
fn any_commands_on_both_sides_merge_into_a_whole_app_or_none() {
    bolero::check!().with_type::<(bool, [(bool, u8); 14])>().with_iterations(150).for_each(
        |(is_deployed, steps)| {
            let mut partition = Partition::after(if *is_deployed { &FIVE_REVISIONS } else { &[] });
            for (side, number) in steps {
                let argument = number / 16;
                let command = match number % 16 {
                    0 => {
                        partition.heal();
                        continue;
                    }
                    1 => Rollback,
                    2 => Stop,
                    3 => Start,
                    4 => Scale(argument % 2),
                    5 => Remove,
                    6 | 7 => Recover,
                    8 => Move,
                    9 | 10 => Accept,
                    11 => Fail,
                    _ => Command::Deploy(argument),
                };
                partition.run(usize::from(*side), command);
            }
            partition.heal();
        },
    );
}

#[test]
fn every_pair_of_commands_merges_and_keeps_the_owner_of_the_volume() {
    let commands = [
        Command::Deploy(4),
        Command::Deploy(5),
        Command::Deploy(6),
        Rollback,
        Stop,
        Start,
        Remove,
        Recover,
        Move,
    ];
    for earlier in commands {
        for later in commands {
            let mut partition = Partition::after(&FIVE_REVISIONS);
            partition.run(1, earlier);
            partition.run(0, later);

            let merged = partition.heal();
            let changes_only_data = matches!(later, Recover | Move);
            let is_removed = later == Remove || (earlier == Remove && changes_only_data);
            assert_eq!(merged.is_removed(), is_removed, "{earlier:?}, then {later:?}");
            assert!(merged.owners.contains_key(VOLUME));
        }
    }
}

#[test]
fn later_deploy_undoes_everything_that_an_earlier_removal_wrote() {
    // The removal also ends the history of this volume, because no revision has become ready.
    let mut partition = Partition::after(&[Command::Deploy(0)]);
    let history = HistoryChangeBuilder { app: &APP.into(), record: &partition.record(0) };
    partition.write(0, &[history.set_owner(&VOLUME.into(), key(1).node_id()).unwrap()]);
    partition.heal();

    let record = partition.record(1);
    let history = HistoryChangeBuilder { app: &APP.into(), record: &record };
    let pending =
        PendingDeletion { name: VOLUME.to_owned(), node: key(1).node_id(), is_container: true };
    let apps = AppRecords::from([(APP.into(), record.clone().into())]);
    let mut removal = removal_changes(&APP.into(), &apps, &BTreeSet::new(), at(5));
    removal.push(history.set_pending_deletions(&[pending]));
    partition.write(1, &removal);
    assert!(partition.record(1).owners.is_empty());

    partition.run(0, Command::Deploy(1));
    let expected = partition.sides[0].1.value();
    let hidden = partition.receive(1, 0);
    assert_eq!(hidden[0].hidden_by.author, key(2).node_id());
    assert!(partition.receive(0, 1).is_empty());
    assert_eq!(partition.sides[1].1.value(), expected);
}

#[test]
fn volume_that_the_losing_removal_has_deleted_is_missing_and_not_new() {
    let mut partition = Partition::after(&FIVE_REVISIONS);
    let owner = partition.record(0).owners[VOLUME];
    partition.run(1, Remove);
    let apps = AppRecords::from([(APP.into(), partition.record(1).into())]);
    let deleted = DeletedVolume { name: VOLUME, node: owner, had_files: true };
    partition.write(1, &deleted.document_changes(&apps, &MachineRecords::new()));
    assert!(partition.record(1).owners.is_empty());

    partition.run(0, Command::Deploy(5));
    partition.receive(1, 0);
    partition.receive(0, 1);
    let merged = partition.record(1);
    assert_eq!(merged.owners[VOLUME], owner);
    assert!(merged.data.predates_app_removal(&VOLUME.into()));
}

#[test]
fn anonymous_volume_of_a_losing_redeploy_stays_in_use_and_the_redeploy_is_reported() {
    let mount = UnnamedVolume { service: "db".into(), slot: 1, target: "/cache".to_owned() };
    let create = |partition: &mut Partition, side: usize, name: &str| {
        let record = partition.record(side);
        let history = HistoryChangeBuilder { app: &APP.into(), record: &record };
        let owner = history.set_owner(&name.into(), key(1).node_id()).unwrap();
        partition.write(
            side,
            &[owner, OwnershipFields(&APP.into()).unnamed_volumes().entry(name).set(&mount)],
        );
    };
    let mut partition = Partition::after(&FIVE_REVISIONS);
    create(&mut partition, 0, "old");
    partition.receive(0, 1);

    partition.run(1, Remove);
    let apps = AppRecords::from([(APP.into(), partition.record(1).into())]);
    let deleted = DeletedVolume { name: "old", node: key(1).node_id(), had_files: true };
    partition.write(1, &deleted.document_changes(&apps, &MachineRecords::new()));
    partition.run(1, Command::Deploy(6));
    let redeployed_at = at(partition.seconds);
    create(&mut partition, 1, "new");

    partition.run(0, Command::Deploy(5));
    let hidden = partition.receive(1, 0);
    partition.receive(0, 1);

    let merged = partition.record(1);
    assert_eq!(merged.ownership.unnamed_volumes, [("new".to_owned(), mount.clone())].into());
    assert!(merged.owners.contains_key("new") && !merged.owners.contains_key("old"));
    assert_eq!(hidden[0].redeploy.as_ref().map(|command| command.at), Some(redeployed_at));
}

#[test]
fn app_that_is_reinstated_late_does_not_undo_an_even_later_deploy() {
    let mut partition = Partition::after(&FIVE_REVISIONS);
    partition.run(1, Remove);
    partition.receive(1, 3);
    partition.run(0, Command::Deploy(5));
    partition.receive(0, 2);

    partition.receive(1, 0);
    partition.run(0, Command::Deploy(6));
    let expected = partition.record(0);
    partition.receive(3, 2);

    partition.receive(2, 0);
    assert!(partition.receive(0, 2).is_empty());
    assert_eq!(partition.record(2), expected);
}

#[test]
fn removal_reports_only_a_deploy_that_it_did_not_know_of() {
    for is_known in [true, false] {
        let mut partition = Partition::after(&FIVE_REVISIONS);
        partition.run(0, Command::Deploy(5));
        if is_known {
            partition.heal();
        }
        partition.run(1, Stop);
        partition.run(1, Remove);
        partition.heal();

        let is_lost = |lost: &LostUpdate| lost.path.to_string() == "apps.shop.desired";
        assert_eq!(partition.lost.iter().any(is_lost), !is_known);
    }
}

#[test]
fn failed_deploy_has_a_revision_to_return_to_after_a_concurrent_rollback() {
    let mut partition = Partition::after(&FIVE_REVISIONS);
    for (side, command) in [(0, Rollback), (0, Accept), (1, Command::Deploy(5)), (1, Fail)] {
        partition.run(side, command);
    }
    assert_eq!(partition.heal().last_good, Some(spec(4, &Secrets::new()).revision()));
}

#[test]
fn write_that_was_planned_before_a_removal_does_not_reach_the_next_app() {
    let mut partition = Partition::after(&[Command::Deploy(0), Accept, Remove]);
    partition.write(0, &[IntentFields(&APP.into()).stopped().entry("db").set(&true)]);
    partition.run(0, Command::Deploy(0));

    let record = partition.heal();
    assert!(record.intent.stopped.is_empty());
    assert!(record.data.predates_app_removal(&VOLUME.into()));
}

#[test]
fn owner_that_a_user_lets_continue_beats_a_concurrent_failover() {
    let mut partition = Partition::after(&FIVE_REVISIONS);
    let owner = key(1).node_id();
    let history = HistoryChangeBuilder { app: &APP.into(), record: &partition.record(0) };
    let origin = DataOrigin::SameVolume { parent: history.current_generation_id(&VOLUME.into()) };
    partition.write(0, &[history.add_generation(&VOLUME.into(), owner, origin)]);
    partition.run(1, Recover);

    let current = partition.heal().volume_generation(&VOLUME.into()).unwrap().clone();
    assert_eq!((current.owner, current.epoch), (owner, 2));
}

#[test]
fn pending_deletion_survives_a_merge_and_ends_with_its_volume() {
    let mut partition = Partition::after(&[Command::Deploy(1), Accept, Remove]);
    let record = partition.record(0);
    let node = record.owners[VOLUME];
    let pending = [PendingDeletion { name: VOLUME.to_owned(), node, is_container: true }];
    let change =
        HistoryChangeBuilder { app: &APP.into(), record: &record }.set_pending_deletions(&pending);
    partition.write(0, &[change]);
    partition.heal();
    assert_eq!(partition.record(1).data.pending_deletions, pending);

    let apps = AppRecords::from([(APP.into(), partition.record(1).into())]);
    let deleted = DeletedVolume { name: VOLUME, node, had_files: true };
    partition.write(1, &deleted.document_changes(&apps, &MachineRecords::new()));
    assert!(partition.record(1).data.pending_deletions.is_empty());
}
