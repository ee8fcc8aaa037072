//! Tests of where a deploy finds its data, and of takeovers of Compose projects.

use std::sync::Arc;

use raptor_model::Attempt;
use raptor_model::identity::testing::key;
use raptor_model::service::{PublishedPort, PullPolicy, VolumeSpec};
use raptor_model::volume_history::{AppVolumeHistories, DataOrigin, Generation};

use super::*;
use crate::services::desired::service_targets;
use crate::services::host_directories::assess_shared_paths;

const DATA: FoundContents = FoundContents::Data;

/// A deploy of the app `shop` to the members `m1`, `m2` and `m3`, each on its own host.
struct Case {
    spec: AppSpec,
    record: AppRecord,
    apps: AppRecords,
    other_data: BTreeSet<(NodeId, String)>,
    members: Vec<MemberInventory>,
}

fn node(number: u64) -> NodeId {
    key(number).node_id()
}

/// Parses a mount of the form `SOURCE:TARGET[:OPTION]`.
fn mount(text: &str) -> Mount {
    let parts: Vec<&str> = text.split(':').collect();
    let path = parts[0].to_owned();
    let source = match path.chars().next() {
        Some('/') => MountSource::HostPath { path },
        Some('.') => {
            MountSource::Project { path, digest: String::new(), is_written: !parts.contains(&"ro") }
        }
        _ => MountSource::Volume { name: path, subpath: None },
    };
    let options = parts[2..].iter().map(|option| (*option).to_owned()).collect();
    Mount { target: parts[1].to_owned(), source, read_only: parts.contains(&"ro"), options }
}

/// Returns a running container of the service `db`, which writes each `SOURCE:TARGET`.
fn container(name: &str, mounts: &[&str]) -> Container {
    let mounts = mounts.iter().map(|text| {
        let (source, target) = text.split_once(':').unwrap();
        ContainerMount { source: source.to_owned(), target: target.to_owned(), is_written: true }
    });
    Container {
        id: name.to_owned(),
        name: name.to_owned(),
        image: "docker.io/library/postgres:16".to_owned(),
        is_running: true,
        service: "db".into(),
        number: 1,
        mounts: mounts.collect(),
    }
}

impl Case {
    /// Creates a deploy with one service, `db`, that has these mounts.
    fn new(mounts: &[&str]) -> Self {
        let db = ServiceSpec {
            runtime: Runtime::Docker { image: "postgres:17".to_owned(), pull: PullPolicy::Missing },
            mounts: mounts.iter().copied().map(mount).collect(),
            ..ServiceSpec::default()
        };
        let mut spec = AppSpec { name: "shop".into(), ..AppSpec::default() };
        for name in db.mounts.iter().filter_map(Mount::volume) {
            spec.volumes.insert(name.to_owned(), VolumeSpec::default());
        }
        spec.services.insert("db".into(), db);
        let member = |number: u64| MemberInventory {
            role: raptor_model::Role::Full,
            node: node(number),
            name: format!("m{number}").parse().unwrap(),
            labels: Labels::new(),
            is_alive: true,
            inventory: Some(Inventory {
                computer: number.to_string(),
                engine: EngineState::Answered,
                ..Inventory::default()
            }),
        };
        let members = (1..=3).map(member).collect();
        Self {
            spec,
            record: AppRecord::default(),
            apps: AppRecords::new(),
            other_data: BTreeSet::new(),
            members,
        }
    }

    fn on(&mut self, number: usize) -> &mut Inventory {
        self.members[number - 1].inventory.as_mut().unwrap()
    }

    fn has(mut self, number: usize, key: &str, found: FoundContents) -> Self {
        self.on(number).found.insert(key.to_owned(), found);
        self
    }

    fn db(&mut self) -> &mut ServiceSpec {
        self.spec.services.get_mut("db").unwrap()
    }

    /// Gives `m2` a project in `/srv/shop` with one container.
    fn compose(&mut self, name: &str, mounts: &[&str]) -> &mut ComposeProject {
        let db = container("shop-db-1", mounts);
        let inventory = self.on(2);
        inventory.found.extend(db.mounts.iter().map(|mount| (mount.source.clone(), DATA)));
        inventory.writers.push(db.clone());
        inventory.projects.push(ComposeProject {
            name: name.to_owned(),
            directory: "/srv/shop".to_owned(),
            containers: vec![db],
            ..ComposeProject::default()
        });
        inventory.projects.last_mut().unwrap()
    }

    /// Plans the deploy, and returns the adapted spec with the plan. The user has all project paths
    /// except `./certs`.
    fn deploy(&self) -> (AppSpec, DataPlan) {
        let mut spec = self.spec.clone();
        let record = &self.record;
        let takeover = find_takeover(&spec, record, &self.members).unwrap();
        let mut in_place = BTreeSet::new();
        if let Some(takeover) = &takeover {
            in_place = mount_existing_data(&mut spec, record, takeover, &|path| path != "./certs");
        }
        let plan = plan_data(&DataPlanInput {
            spec: &spec,
            record,
            apps: &self.apps,
            other_data: &self.other_data,
            members: &self.members,
            takeover: takeover.as_ref(),
            in_place: &in_place,
            directory: "/home/me/shop",
        });
        (spec, plan)
    }

    #[track_caller]
    fn plan(&self) -> DataPlan {
        let plan = self.deploy().1;
        assert!(plan.refusals.is_empty(), "{:?}", plan.refusals);
        plan
    }

    #[track_caller]
    fn assert_refused(&self, part: &str) {
        assert_has(&self.deploy().1.refusals, part);
    }

    /// Records the deploy as the app's last good revision.
    fn accept(&mut self) {
        let (spec, plan) = self.deploy();
        self.record.intent.revisions.insert(spec.revision(), spec.to_canonical_json().into());
        self.record.last_good = Some(spec.revision());
        plan.add_to(&mut self.record);
    }
}

#[track_caller]
fn assert_has(lines: &[String], part: &str) {
    assert!(lines.iter().any(|line| line.contains(part)), "no {part:?} in {lines:?}");
}

#[test]
fn app_starts_where_its_volumes_and_written_paths_are() {
    for (mount, key) in
        [("db:/db", "shop_db"), ("/srv/pics:/db", "/srv/pics"), ("./data:/db", "./data")]
    {
        let case = Case::new(&[mount]).has(1, key, FoundContents::Empty).has(2, key, DATA);
        let plan = case.plan();
        assert_eq!((plan.volumes[key], plan.question), (node(2), None));
        assert!(plan.missing_data.is_empty());
        let mut case = case.has(3, key, DATA);
        case.assert_refused("is on several members (m2, m3): choose one with `x-machines");
        case.db().placement.members = ["m3".to_owned()].into();
        assert_eq!(case.plan().volumes[key], node(3));
        case.db().placement.members = ["m1".to_owned()].into();
        assert_has(&case.plan().warnings, "starts without the data on m2, m3");
    }
}

#[test]
fn one_volume_does_not_choose_among_the_copies_of_another_in_silence() {
    let case = Case::new(&["cache:/cache", "db:/db"]).has(3, "shop_cache", DATA);
    let plan = case.has(1, "shop_db", DATA).has(3, "shop_db", DATA).plan();
    assert_eq!(plan.missing_data, ["use the shop_db of m3"]);
}

#[test]
fn members_of_one_host_have_one_volume_and_another_app_decides_whose() {
    let mut case = Case::new(&["db:/db"]).has(1, "shop_db", DATA).has(2, "shop_db", DATA);
    case.on(2).computer = 1.to_string();
    assert_eq!(case.plan().volumes["shop_db"], node(1));
    Arc::make_mut(case.apps.entry("other".into()).or_default())
        .owners
        .insert("shop_db".into(), node(2));
    assert_eq!(case.plan().volumes["shop_db"], node(2));
}

#[test]
fn volume_that_compose_has_left_needs_a_yes() {
    let mut case = Case::new(&["db:/db"]).has(2, "shop_db", DATA);
    case.on(2).compose_volumes.insert("shop_db".to_owned());
    let plan = case.plan();
    assert_eq!(
        (plan.volumes["shop_db"], plan.question.is_some(), plan.takeover),
        (node(2), true, None)
    );
}

#[test]
fn read_only_path_keeps_tasks_off_the_members_that_lack_it() {
    let path = "/srv/media";
    let mut case =
        Case::new(&["/srv/media:/m:ro"]).has(1, path, DATA).has(2, path, FoundContents::Empty);
    let plan = case.plan();
    assert!(plan.volumes.is_empty() && !plan.host_paths[path].is_new);
    assert_eq!(plan.host_paths[path].lacking, [node(2), node(3)].into());
    case.accept();
    assert!(!Survey::new(&case.spec, &case.record).is_needed);
    case.members[2].inventory = None;
    assert_eq!(case.has(2, path, DATA).plan().host_paths[path].lacking, [node(3)].into());
}

#[test]
fn path_is_created_only_if_all_possible_members_say_that_they_lack_it() {
    let mut case = Case::new(&["/opt/new:/data", "db:/db"]);
    assert!(case.plan().host_paths["/opt/new"].is_new);
    case.members[2].inventory = None;
    case.members[2].is_alive = false;
    case.assert_refused("/opt/new may be on m3, which is unreachable");
    assert_has(&case.deploy().1.warnings, "shop_db may also be on m3");
    case.db().placement.members = ["m1".to_owned()].into();
    assert!(case.plan().host_paths["/opt/new"].is_new);
}

#[test]
fn silent_engine_is_not_one_without_volumes() {
    let mut case = Case::new(&["db:/db"]);
    case.on(2).engine = EngineState::Unknown;
    case.on(3).engine = EngineState::NotInstalled;
    case.assert_refused("shop_db may be in use on m2, whose Docker engine is unreachable");
    case.members[1].inventory = None;
    case.assert_refused("shop_db may be in use on m2,");
    case.members[1].is_alive = false;
    assert_eq!(case.plan().warnings, ["shop_db may also be on m2, which is unreachable"]);
}

#[test]
fn path_that_has_had_data_is_never_new_again() {
    let path = "/opt/new";
    let mut case = Case::new(&["/opt/new:/data"]);
    case.accept();
    case.record.owners.insert(path.into(), node(1));
    assert!(case.plan().host_paths[path].is_new);
    let mut case = case.has(1, path, DATA);
    case.accept();
    case.on(1).found.clear();
    assert!(!case.plan().host_paths[path].is_new);
}

#[test]
fn global_service_has_its_own_path_on_each_member() {
    let mut case = Case::new(&["/opt/new:/data"]);
    case.db().replicas = Replicas::Global;
    case.accept();
    let plan = case.has(1, "/opt/new", DATA).has(2, "/opt/new", DATA).plan();
    assert!(plan.volumes.is_empty() && plan.host_paths["/opt/new"].is_new);
}

#[test]
fn sockets_devices_and_nocreate_paths_are_never_created() {
    for mount in ["/var/run/docker.sock:/s", "/dev/ttyUSB0:/d", "/srv/a:/a:nocreate"] {
        Case::new(&[mount]).assert_refused("raptor does not create it");
    }
    let socket = "/var/run/docker.sock";
    let plan =
        Case::new(&["/var/run/docker.sock:/s"]).has(1, socket, DATA).has(2, socket, DATA).plan();
    assert_eq!(plan.host_paths[socket].lacking, [node(3)].into());
}

#[test]
fn missing_absolute_path_in_the_project_directory_is_refused() {
    Case::new(&["/home/me/shop/data:/d"]).assert_refused("use `./data` to upload your files");
    assert!(Case::new(&["/home/me/shop2:/d"]).plan().warnings.is_empty());
}

#[test]
fn foreign_writer_stops_only_a_new_claim_that_is_not_external() {
    let mut case = Case::new(&["/srv/a/b:/b"]);
    case.on(2).writers.push(container("monitor", &["/:/host"]));
    case.plan();
    case.on(2).writers.push(container("backup", &["/srv/a:/a"]));
    case.assert_refused("the container backup on m2 writes /srv/a/b");
    case.accept();
    case.plan();

    let mut case = Case::new(&["db:/db"]).has(2, "shop_db", DATA);
    case.on(2).writers.push(container("old", &["shop_db:/x"]));
    case.assert_refused("the container old on m2 writes shop_db");
    case.spec.volumes.get_mut("db").unwrap().external = true;
    case.spec.volumes.get_mut("db").unwrap().name = Some("shop_db".to_owned());
    case.plan();
}

#[test]
fn external_volume_that_no_member_has_is_rejected() {
    let mut case = Case::new(&["db:/db"]);
    case.spec.volumes.get_mut("db").unwrap().external = true;
    case.assert_refused("is not on m1, m2, m3");
}

#[test]
fn takeover_needs_more_than_the_name() {
    let changes: [fn(&mut ComposeProject); 4] = [
        |project| project.is_same_directory = true,
        |project| project.has_same_file = true,
        |project| project.was_taken_over = true,
        |project| "postgres:15".clone_into(&mut project.containers[0].image),
    ];
    for change in changes {
        let mut case = Case::new(&["db:/db"]);
        "mysql".clone_into(&mut case.compose("shop", &["shop_db:/db"]).containers[0].image);
        case.assert_refused("Choose another name with `--app NAME`");
        change(&mut case.on(2).projects[0]);
        let plan = case.plan();
        assert_eq!((plan.takeover.unwrap().node, plan.volumes["shop_db"]), (node(2), node(2)));
        assert!(plan.question.is_some() && plan.warnings.is_empty());
    }
    let mut case = Case::new(&["db:/db"]);
    case.compose("shop", &["shop_other:/other"]);
    assert_eq!(
        case.plan().warnings,
        ["the Compose project shop in /srv/shop on m2 is not taken over"]
    );
}

#[test]
fn written_and_missing_paths_stay_in_the_directory_of_compose() {
    let mounts = ["../data:/d", "../data/a:/a:ro", "./certs:/c:ro", "./site:/s:ro"];
    let mut case = Case::new(&mounts);
    case.compose("shop", &["/srv/data:/d"]).has_same_file = true;
    for _ in ["the takeover", "a later deploy"] {
        let (spec, plan) = case.deploy();
        let expected = ["/srv/data:/d", "/srv/data/a:/a:ro", "/srv/shop/certs:/c:ro", mounts[3]];
        assert_eq!(spec.services["db"].mounts, expected.map(mount));
        assert_eq!(plan.host_paths["/srv/shop/certs"].lacking, [node(1), node(3)].into());
        assert_eq!(plan.question.is_some(), case.record.last_good.is_none());
        assert!(plan.refusals.is_empty(), "{:?}", plan.refusals);
        case.accept();
        assert_eq!(case.record.owners, BTreeMap::from([("/srv/data".into(), node(2))]));
        assert!(case.record.ownership.host_paths["/srv/data"].is_covered);
    }
}

#[test]
fn network_share_is_not_data_even_while_it_is_not_mounted() {
    let mut case = Case::new(&["/mnt/nas:/media"]).has(2, "/mnt/nas", DATA);
    let is_foreign = |case: &mut Case| {
        case.accept();
        case.record.ownership.host_paths["/mnt/nas"].is_foreign
    };
    case.on(2).foreign_paths.insert("/mnt/nas".to_owned());
    assert!(is_foreign(&mut case));

    case.on(2).foreign_paths.clear();
    let mut case = case.has(2, "/mnt/nas", FoundContents::Empty);
    assert!(is_foreign(&mut case));
    assert!(!is_foreign(&mut case.has(2, "/mnt/nas", DATA)));
}

#[test]
fn host_directory_of_a_member_that_has_left_is_taken_from_another_member_only_with_consent() {
    let mut case = Case::new(&["/srv/pics:/pics"]).has(2, "/srv/pics", DATA);
    case.accept();
    let mut case = case.has(3, "/srv/pics", DATA);
    assert!(case.plan().volumes.is_empty());

    case.members.remove(1);
    let plan = case.plan();

    assert_eq!(plan.volumes["/srv/pics"], node(3));
    assert_has(&plan.missing_data, "use /srv/pics on m3");
}

#[test]
fn project_of_another_name_keeps_its_named_and_anonymous_volumes() {
    let mut case = Case::new(&["db:/db"]);
    let anonymous = "a".repeat(64);
    let project = case.compose("prod", &["prod_db:/db", format!("{anonymous}:/var/x").as_str()]);
    project.is_same_directory = true;
    project.containers[0].number = 2;
    assert_eq!(case.plan().takeover, None);
    case.on(2).projects[0].has_same_file = true;
    let plan = case.plan();
    assert_eq!((plan.volumes["prod_db"], plan.volumes[anonymous.as_str()]), (node(2), node(2)));
    let volume = UnnamedVolume { service: "db".into(), slot: 1, target: "/var/x".to_owned() };
    assert_eq!(plan.unnamed_volumes[&anonymous], volume);
}

#[test]
fn takeover_that_would_hide_data_or_drop_a_service_is_refused() {
    let mut case = Case::new(&["db:/db"]);
    case.compose("shop", &["/mnt/db:/db"]).is_same_directory = true;
    case.assert_refused("shop-db-1 on m2 writes /mnt/db at /db, where db would get shop_db");
    case.on(2).projects[0].containers[0].service = "tools".into();
    case.assert_refused("this deploy does not start tools");
}

#[test]
fn project_on_two_hosts_needs_a_choice() {
    let mut case = Case::new(&[]);
    let project = case.compose("shop", &[]).clone();
    case.on(3).projects.push(project);
    let find = |case: &Case| find_takeover(&case.spec, &case.record, &case.members);
    assert!(find(&case).unwrap_err().to_string().contains("two Compose projects"));
    case.on(3).computer = 2.to_string();
    assert_eq!(find(&case).unwrap().unwrap().node, node(2));
    assert!(case.plan().warnings.is_empty());
}

#[test]
fn service_without_replicas_takes_no_running_container_over() {
    let mut case = Case::new(&["db:/db"]);
    case.compose("shop", &["shop_db:/db"]).is_same_directory = true;
    case.db().replicas = Replicas::Count(0);
    case.assert_refused("this deploy does not start db");
}

#[test]
fn new_path_is_on_the_member_of_the_other_data() {
    let mut case = Case::new(&["db:/db"]).has(1, "shop_db", DATA).has(2, "/backup", DATA);
    case.accept();
    case.db().mounts.push(mount("/backup:/backup"));
    let plan = case.plan();
    assert!(plan.volumes.is_empty() && plan.host_paths["/backup"].is_new);
    assert_eq!(plan.missing_data, ["start /backup without its data"]);
    let mut case = case.has(1, "/backup", DATA);
    for _ in ["a later deploy", "the first"] {
        let plan = case.plan();
        assert_eq!((plan.volumes["/backup"], plan.missing_data.len()), (node(1), 0));
        case.record = AppRecord::default();
    }
}

#[test]
fn path_is_not_bound_to_the_member_of_a_failed_deploy() {
    let mut case = Case::new(&["/backup:/backup"]);
    case.accept();
    case.record.owners.insert("/backup".into(), node(2));
    let revision = case.record.last_good.take().unwrap();
    case.record.failed.insert(Attempt::new(&revision, 1), raptor_model::AttemptFailure::default());
    assert_eq!(case.plan().volumes["/backup"], node(2));
    case.db().placement.members = ["m3".to_owned()].into();
    let plan = case.plan();
    assert!(plan.volumes["/backup"] == node(3) && plan.host_paths["/backup"].is_new);
}

#[test]
fn reader_is_bound_to_the_written_paths_and_not_to_its_own() {
    let mut case = Case::new(&[".:/app", "./data:/data", "/srv:/srv:ro", "/srv/a:/a"]);
    case.db().mounts[0].read_only = true;
    case.record.owners.insert("./old".into(), node(1));
    let targets = service_targets(&case.record, &case.spec, &|_| String::new());
    let keys: Vec<String> = targets["db"].binds.iter().map(ToString::to_string).collect();
    assert_eq!(keys, ["./data", "./old", "/srv/a"]);
}

#[test]
fn deployed_copy_is_not_replaced_by_the_directory_of_compose() {
    let mut case = Case::new(&["./certs:/c:ro"]);
    case.compose("shop", &[]).is_same_directory = true;
    let path = "./certs".to_owned();
    let digest = "ab".to_owned();
    case.db().mounts[0].source = MountSource::Project { path, digest, is_written: false };
    assert_eq!(case.deploy().0, case.spec);
}

#[test]
fn files_of_a_process_are_no_data() {
    let mut case = Case::new(&["./site:site:ro"]);
    case.db().runtime = Runtime::Process;
    case.db().mounts[0].read_only = false;
    assert!(Survey::new(&case.spec, &case.record).data.is_empty());
}

#[test]
fn plan_reaches_the_record_of_a_dry_run() {
    let mut case = Case::new(&["db:/db", "/srv/media:/m:ro"]).has(2, "/srv/media", DATA);
    case.compose("shop", &["shop_db:/db"]).is_same_directory = true;
    let sent: DataPlan = serde_json::from_value(serde_json::json!(case.plan())).unwrap();
    sent.add_to(&mut case.record);
    assert_eq!(case.record.pending_takeover().unwrap().node, node(2));
    assert_eq!(case.record.owners["shop_db"], node(2));
    assert_eq!(case.record.ownership.host_paths["/srv/media"].lacking, [node(1), node(3)].into());
}

#[test]
fn recorded_data_of_a_silent_member_is_not_replaced() {
    for (mount, name) in
        [("db:/d", "shop_db"), ("./up:/d", "shop.project"), ("/srv/a:/d", "/srv/a")]
    {
        // The service's other data must not decide for another member.
        let mut case = Case::new(&[mount, "logs:/logs"]).has(1, "shop_logs", DATA);
        case.other_data.insert((node(2), name.to_owned()));
        case.members[1].inventory = None;
        case.members[1].is_alive = false;
        case.assert_refused(&format!("{name} is on m2, which is unreachable"));
        case.db().placement.members = ["m1".to_owned()].into();
        case.plan();
    }
}

#[test]
fn reader_finds_what_a_removed_writer_has_left() {
    let mut case = Case::new(&["./nginx.conf:/n:ro"]).has(2, "./up/a", DATA);
    assert!(case.plan().volumes.is_empty());
    case.accept();
    assert!(!Survey::new(&case.spec, &case.record).is_needed);
    case.db().mounts.push(mount("./up:/d:ro"));
    assert!(Survey::new(&case.spec, &case.record).is_needed);
    assert_eq!(case.plan().volumes, BTreeMap::from([("./up/a".into(), node(2))]));

    // A service that this deploy does not select writes the path.
    case.db().mounts[1].source = mount("./up:/d").source;
    case.members[1].inventory = None;
    case.other_data.insert((node(2), "shop.project".to_owned()));
    case.assert_refused("shop.project is on m2");
}

/// Returns a removed app whose volume `shop_db` went from `m1` to `m2`.
fn removed_after_recovery() -> AppRecord {
    let app_removed_at = Some(raptor_model::Timestamp::from_millis(1));
    let mut data = AppVolumeHistories { app_removed_at, ..AppVolumeHistories::default() };
    for epoch in 0..2 {
        let generation = Generation {
            epoch,
            owner: node(epoch + 1),
            previous_owner: None,
            origin: DataOrigin::Unrelated,
            app_removed_at: None,
            stored_in: None,
        };
        let history = data.histories.entry("shop_db".into()).or_default();
        history.generations.insert(generation.id(), generation);
    }
    AppRecord::default().with_volume_histories(data)
}

#[test]
fn path_that_another_app_has_taken_into_storage_is_mounted_only_with_consent_and_is_reported() {
    let mut album = Case::new(&["/srv/pics:/pics"]).has(1, "/srv/pics", DATA);
    album.accept();
    album.record.intent.desired = album.spec.revision().as_str().into();
    let generation = Generation {
        epoch: 1,
        owner: node(2),
        previous_owner: Some(node(1)),
        origin: DataOrigin::Unrelated,
        app_removed_at: None,
        stored_in: Some("/srv/pics".to_owned()),
    };
    let mut data = AppVolumeHistories::default();
    let history = data.histories.entry("/srv/pics".into()).or_default();
    history.generations.insert(generation.id(), generation);
    let album = album.record.with_volume_histories(data);

    for (mount, is_split) in [
        ("/srv/pics:/p", true),
        ("/srv/pics:/p:ro", true),
        ("/srv/pics/2026:/p", true),
        ("/srv:/p:ro", true),
        ("/srv/pics2:/p", false),
        ("/:/host:ro", false),
    ] {
        let mut case = Case::new(&[mount]);
        case.apps.insert("album".into(), album.clone().into());
        assert_eq!(!case.plan().missing_data.is_empty(), is_split, "{mount}");

        case.accept();
        let all = case.apps.iter().map(|(app, record)| (app, record.as_ref()));
        let warnings = assess_shared_paths(&"shop".into(), &case.record, &all);
        assert_eq!(warnings.len(), usize::from(is_split), "{mount}");
    }
}

#[test]
fn app_that_was_removed_continues_only_with_its_current_data() {
    let mut case = Case::new(&["db:/db"]).has(1, "shop_db", DATA);
    case.record = removed_after_recovery();
    case.assert_refused("shop_db is missing on m2");

    let mut case = case.has(2, "shop_db", DATA);
    assert_eq!(case.plan().volumes["shop_db"], node(2));

    case.db().placement.members = ["m1".to_owned()].into();
    case.assert_refused("shop_db is on m2, where its services may not run");
    case.members[1].inventory = None;
    case.assert_refused("shop_db is on m2, which is unreachable");
    case.members.remove(1);
    case.assert_refused("shop_db is on a member that has left");
}

#[test]
fn app_that_was_removed_reuses_its_anonymous_volumes() {
    let kept = UnnamedVolume { service: "db".into(), slot: 1, target: "/db".to_owned() };
    let after_removal = |mounts: &[&str]| {
        let mut case = Case::new(mounts);
        case.record = removed_after_recovery();
        case.record.data.kept_unnamed_volumes.insert("shop_db".to_owned(), kept.clone());
        case
    };

    // Without a mount, the path is a `VOLUME` of the image.
    for mounts in [[":/db"].as_slice(), &[], &["logs:/logs"]] {
        let plan = after_removal(mounts).plan();
        assert_eq!(plan.unnamed_volumes["shop_db"], kept);
        assert!(plan.missing_data.is_empty(), "{mounts:?}");
    }

    let hidden = after_removal(&["new:/db"]);
    let renamed = |mounts: &[&str]| {
        let mut case = after_removal(mounts);
        let service = case.spec.services.remove("db").unwrap();
        case.spec.services.insert("store".into(), service);
        case
    };
    for plan in [hidden.plan(), renamed(&[":/db"]).plan(), renamed(&[]).plan()] {
        assert!(plan.unnamed_volumes.is_empty());
        assert_eq!(plan.missing_data, ["start without the data in shop_db"]);
    }

    let mut deleted = after_removal(&[":/db"]);
    deleted.record.owners.clear();
    assert!(deleted.plan().unnamed_volumes.is_empty());

    let mut without_owner = after_removal(&[":/db"]);
    without_owner.members.remove(1);
    without_owner.assert_refused("shop_db is on a member that has left");
}

#[test]
fn kept_anonymous_volume_without_a_recorded_path_is_not_abandoned_unasked() {
    let missing_data = |name: &str| {
        let mut data = removed_after_recovery().data;
        let history = data.histories.remove("shop_db").unwrap();
        data.histories.insert(name.into(), history);
        let mut case = Case::new(&[]);
        case.record = AppRecord::default().with_volume_histories(data);
        case.plan().missing_data
    };

    let name = "shop_db_1_data_5f0c9a3e12bd";
    assert_eq!(missing_data(name), [format!("start without the data in {name}")]);
    assert!(missing_data("shop_db_2024_backup").is_empty());
}

#[test]
fn renamed_app_is_recognised_by_its_anonymous_volume() {
    let former_app = |mounts: &[&str], service: &str| {
        let mut former = removed_after_recovery();
        let kept = UnnamedVolume { service: service.into(), slot: 1, target: "/db".to_owned() };
        former.data.kept_unnamed_volumes.insert("shop_db".to_owned(), kept);
        let mut case = Case::new(mounts);
        case.apps.insert("store".into(), former.into());
        case.plan().former_app.map(|former| former.name)
    };

    assert_eq!(former_app(&[":/db"], "db").as_deref(), Some("store"));
    assert_eq!(former_app(&[], "db").as_deref(), Some("store"));
    assert_eq!(former_app(&[":/db"], "cache"), None);
    assert_eq!(former_app(&["other:/db"], "db"), None);
}

#[test]
fn renamed_app_does_not_start_on_the_volume_of_a_former_owner() {
    let mut case = Case::new(&["db:/db"]).has(1, "shop_db", DATA).has(2, "shop_db", DATA);
    case.apps.insert("store".into(), removed_after_recovery().into());
    assert_eq!(case.plan().volumes["shop_db"], node(2));

    case.db().placement.members = ["m1".to_owned()].into();
    case.assert_refused("shop_db on m1 is outdated");
}

#[test]
fn deleting_the_current_volume_does_not_revive_an_older_volume() {
    let mut data = removed_after_recovery().data;
    let history = data.histories.get_mut("shop_db").unwrap();
    let last = history.current().unwrap().clone();
    let end = Generation { epoch: 2, origin: DataOrigin::Ended { parent: last.id() }, ..last };
    history.generations.insert(end.id(), end);

    let mut case = Case::new(&["db:/db"]);
    case.record = AppRecord::default().with_volume_histories(data);
    assert!(case.plan().volumes.is_empty());
    case.has(1, "shop_db", DATA).assert_refused("shop_db on m1 is outdated");
}

#[test]
fn takeover_on_a_worker_chooses_no_mounts_for_other_members_or_apps() {
    let find = |project: &str, machines: &[&str]| {
        let mut case = Case::new(&["db:/db"]);
        case.members[1].role = Role::Worker;
        case.db().placement.members = machines.iter().map(|name| (*name).to_owned()).collect();
        case.compose(project, &[]).was_taken_over = true;
        find_takeover(&case.spec, &case.record, &case.members)
    };

    assert_eq!(find("shop", &["m2"]).unwrap().unwrap().node, node(2));
    assert!(find("bank", &["m2"]).is_err());
    assert!(find("shop", &["m1", "m2"]).is_err());
}

#[test]
fn takeover_asks_before_other_firewall_rules_apply() {
    let opens = ", which may open 8500/tcp";
    let closes = ", which may close 8500/tcp";
    let chain = "chain in {\n\ttype filter hook input priority 0; policy accept;\n\treject\n}";
    let firewalld = format!("table inet firewalld {{\n{chain}\n}}");
    let own = format!("table inet raptor-bans {{\n{chain}\n}}");
    let forward = firewalld.replace("hook input", "hook forward");

    for (rules, risk) in [
        ("-P INPUT ACCEPT\n-P FORWARD DROP\n-A DOCKER-USER -j RETURN", ""),
        ("-A DOCKER-USER ! -s 10.0.0.1/32 -p tcp --dport 8500 -j DROP", ""),
        ("-A FORWARD -j DOCKER-USER\n-A FORWARD -i docker0 -j ACCEPT", ""),
        ("-A DOCKER-USER -i raptor0 -j ACCEPT", ""),
        ("-A DOCKER-USER ! -i raptor0 -j DROP", ""),
        ("-A FORWARD -i eth0 -j DROP", opens),
        (forward.as_str(), opens),
        ("-P INPUT DROP", closes),
        ("-A INPUT -j REJECT --reject-with icmp-host-prohibited", closes),
        (firewalld.as_str(), closes),
        (own.as_str(), ""),
    ] {
        let mut case = Case::new(&[]);
        case.compose("shop", &[]);
        case.on(2).firewall = HostFirewall::from_rules(rules);
        case.db().ports.push(PublishedPort { published: Some(8500), ..PublishedPort::default() });
        let question = "take over the Compose project shop on m2";
        assert_eq!(case.plan().question.unwrap(), format!("{question}{risk}"), "{rules}");
        assert_eq!(case.plan().firewall_bypass.is_some(), risk == opens, "{rules}");

        case.db().ports[0].host_ip = Some("127.0.0.1".parse().unwrap());
        assert_eq!(case.plan().question.unwrap(), question);
        assert_eq!(case.plan().firewall_bypass, None);
    }
}

#[test]
fn takeover_asks_if_the_containers_publish_other_ports_than_the_file() {
    for (address, port, changes) in [
        ("", "8500", ""),
        ("0.0.0.0", "8500", ""),
        ("127.0.0.1", "8500", "; open 8500/tcp"),
        ("10.0.0.2", "8500", "; open 8500/tcp, close 8500/tcp on 10.0.0.2"),
        ("", "9000", "; open 8500/tcp, close 9000/tcp"),
    ] {
        let bindings = serde_json::json!({"80/tcp": [{"HostIp": address, "HostPort": port}]});
        let mut case = Case::new(&[]);
        case.compose("shop", &[]).ports = Some(PortBinding::from_docker_inspect(&bindings));
        case.db().ports.push(PublishedPort { published: Some(8500), ..PublishedPort::default() });

        let expected = format!("take over the Compose project shop on m2{changes}");
        assert_eq!(case.plan().question.unwrap(), expected);
    }
}

#[test]
fn unsupported_engine_is_refused_only_if_the_app_needs_it() {
    let mut case = Case::new(&[]);
    case.on(2).unsupported_engine = Some("rootless".to_owned());
    case.plan();
    case.compose("shop", &[]);
    case.assert_refused("db cannot run on m2: rootless");

    let mut alone = Case::new(&[]);
    alone.members.truncate(1);
    alone.on(1).unsupported_engine = Some("rootless".to_owned());
    alone.assert_refused("db cannot run on m1: rootless");
}

#[test]
fn volume_stays_with_the_runtime_that_it_was_created_for() {
    let container = Case::new(&[]).db().runtime.clone();
    for (old, new, remedy) in [
        (Runtime::Process, container.clone(), "--as NEW --driver docker"),
        (container, Runtime::Process, "--as NEW --driver directory"),
    ] {
        let mut case = Case::new(&["db:/db"]).has(1, "shop_db", DATA);
        case.db().runtime = old;
        case.accept();
        case.db().runtime = new;
        case.assert_refused(remedy);

        case.spec.volumes.get_mut("db").unwrap().name = Some("copy".to_owned());
        assert!(case.has(1, "copy", DATA).plan().missing_data.is_empty());
    }

    let mut case = Case::new(&["db:/db"]);
    let process = ServiceSpec { runtime: Runtime::Process, ..case.db().clone() };
    case.spec.services.insert("backup".into(), process);
    case.assert_refused("cannot share the volume shop_db");
}

#[test]
fn service_that_loses_its_data_needs_confirmation() {
    for replacement in ["other:/db", "./db:/db", "/srv/db:/db", ":/db", "logs:/logs"] {
        let mut case = Case::new(&["db:/db"]).has(1, "shop_db", DATA);
        case.accept();
        assert!(case.plan().missing_data.is_empty());

        case.db().mounts = vec![mount(replacement)];
        assert_eq!(case.plan().missing_data, ["start without the data in shop_db"]);

        case.record = removed_after_recovery();
        case.db().mounts.push(mount("new:/new"));
        assert_eq!(case.plan().missing_data, ["start without the data in shop_db"]);
    }
}

#[test]
fn renamed_service_asks_only_about_its_unnamed_volume() {
    let mut case = Case::new(&["db:/db"]).has(1, "shop_db", DATA);
    case.accept();
    let unnamed = UnnamedVolume { service: "db".into(), slot: 1, target: "/x".to_owned() };
    case.record.ownership.unnamed_volumes.insert("98b7c7".to_owned(), unnamed);
    assert!(case.plan().missing_data.is_empty());

    let service = case.spec.services.remove("db").unwrap();
    case.spec.services.insert("postgres".into(), service);
    assert_eq!(case.plan().missing_data, ["start without the data in 98b7c7"]);
}

#[test]
fn renamed_app_does_not_start_without_the_kept_volume() {
    let mut case = Case::new(&["db:/db"]);
    case.apps.insert("store".into(), removed_after_recovery().into());
    case.assert_refused("shop_db is missing on m2");

    let mut case = case.has(2, "shop_db", DATA);
    case.db().placement.members = ["m3".to_owned()].into();
    case.assert_refused("shop_db is on m2, where its services may not run");
    case.members.remove(1);
    case.assert_refused("shop_db is on a member that has left");
}

#[test]
fn takeover_does_not_hide_that_a_service_starts_without_its_data() {
    let mut case = Case::new(&["new:/db"]);
    case.record = removed_after_recovery();
    case.compose("shop", &[]).is_same_directory = true;

    let plan = case.plan();
    assert!(plan.question.is_some());
    assert_eq!(plan.missing_data, ["start without the data in shop_db"]);
}

#[test]
fn scaling_reports_only_data_that_gets_a_second_writer() {
    for (mount, is_shared) in [
        ("db:/db", true),
        ("./db:/db", true),
        ("/srv/db:/db", true),
        ("db:/db:ro", false),
        (":/db", false),
        ("/var/run/docker.sock:/s:ro", false),
    ] {
        let mut case = Case::new(&[mount]).has(1, "/var/run/docker.sock", DATA);
        case.accept();
        let shares = |case: &Case, replicas| {
            shared_writes_after_scaling(&case.record, &"db".into(), replicas).is_some()
        };
        assert_eq!((shares(&case, 1), shares(&case, 2)), (false, is_shared), "{mount}");

        case.record.scale.insert("db".into(), 2);
        assert!(!shares(&case, 3), "{mount}");
    }
}

#[test]
fn deploy_and_rollback_report_a_second_writer_of_existing_data() {
    let mut case = Case::new(&["db:/db"]);
    case.db().replicas = Replicas::Count(2);
    assert_eq!(case.plan().shared_writes, [], "the volume is new");
    let with_two = case.spec.clone();

    case.db().replicas = Replicas::Count(1);
    let mut case = case.has(1, "shop_db", DATA);
    case.accept();
    assert_eq!(shared_writes_of_revision(&case.record, &with_two, &BTreeMap::new()).len(), 1);

    case.db().replicas = Replicas::Count(2);
    let action = case.plan().shared_writes[0].to_string();
    assert!(action.starts_with("let 2 tasks of db write to shop_db "), "{action}");

    case.accept();
    case.db().replicas = Replicas::Count(3);
    assert_eq!(case.plan().shared_writes, [], "the replicas share the volume already");
}

#[test]
fn scaled_service_that_gains_an_existing_volume_is_a_second_writer() {
    let mut case = Case::new(&["db:/db:ro"]).has(1, "shop_db", DATA);
    case.accept();
    case.record.owners.insert("shop_db".into(), node(1));
    case.record.scale.insert("db".into(), 2);

    case.db().mounts = vec![mount("db:/db")];
    assert_eq!(case.plan().shared_writes.len(), 1);
    case.db().replicas = Replicas::Count(1);
    assert_eq!(case.plan().shared_writes, []);
}

/// Returns a first deploy of `store`, which is the running app `shop` with another name.
fn renamed(mounts: &[&str], key: &str) -> Case {
    let mut old = Case::new(mounts).has(1, key, DATA);
    old.accept();
    old.record.intent.desired = old.spec.revision().as_str().into();

    let mut case = Case::new(mounts);
    case.spec.name = "store".into();
    case.apps.insert("shop".into(), old.record.into());
    case
}

#[test]
fn renamed_app_is_recognised_before_it_starts_empty() {
    for (mount, key, name) in
        [("db:/db", "shop_db", "shop_db"), ("./db:/db", "./db", "shop.project")]
    {
        let former = renamed(&[mount], key).plan().former_app.unwrap();
        assert_eq!((former.name.as_str(), former.volumes[0].name.as_str()), ("shop", name));
    }

    let mut case = renamed(&["db:/db"], "shop_db");
    case.apps.insert("shop".into(), removed_after_recovery().into());
    assert!(case.plan().former_app.unwrap().is_removed);
}

#[test]
fn other_apps_are_not_taken_for_a_renamed_app() {
    let changes: [fn(&mut Case); 4] = [
        |case| case.db().ports.push(PublishedPort { published: Some(1), ..Default::default() }),
        |case| case.db().runtime = Runtime::Process,
        |case| drop(case.spec.services.insert("web".into(), ServiceSpec::default())),
        |case| {
            case.spec.volumes.get_mut("db").unwrap().name = Some("shop_db".to_owned());
            case.on(1).found.insert("shop_db".to_owned(), DATA);
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut case = renamed(&["db:/db"], "shop_db");
        change(&mut case);
        assert_eq!(case.plan().former_app, None, "change {index}");
    }
}
