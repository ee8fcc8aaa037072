//! Tests snapshots of Docker volumes, with real databases under load, on a full disk, and after a
//! power cut.

use std::fs;
use std::time::Duration;

use crate::e2e::copies::restic;
use crate::e2e::hosts::images::{add, allow_containers, host, site};
use crate::e2e::hosts::services::Containers;
use crate::e2e::hosts::{WORK_LIMIT, text};
use crate::support::container::Container;
use crate::support::docker::{LABEL, docker, image, image_with, run_name, small_image, try_docker};
use crate::support::wait::{stays, wait_until};

const DATABASES: &str = include_str!("../../../support/databases.dockerfile");

/// `run NAME` moves money between accounts forever. `check NAME` exits with 0 if a copy of the
/// database is consistent.
const SCRIPT: &str = include_str!("../../../support/databases.sh");

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn databases_under_load_pass_their_own_checks_after_restic_has_restored_them() {
    let app = Containers::new("banks");
    let image = image_with(DATABASES);
    let sandbox = &app.shop.sandbox;
    let names = ["postgres", "mariadb", "sqlite"];
    let label = format!("{LABEL}={}", run_name());
    docker(&["tag", &image, &app.name]);
    app.shop.write("databases.sh", SCRIPT);
    let service = |name: &str| {
        format!(
            "  {name}:
    image: {}
    command: sh /databases.sh run {name}
    labels: ['{label}']
    volumes: ['{name}:/data', './databases.sh:/databases.sh:ro']
    healthcheck: {{test: test -e /tmp/busy, interval: 300ms, retries: 1000}}
    stop_grace_period: 1s
",
            app.name
        )
    };
    let services = names.map(service).concat();
    let volumes = names.map(|name| format!("{name}: ")).join(", ");
    let rest =
        format!("volumes: {{{volumes}}}\nx-raptor: {{volumes: {{pause: 30s, every: 1h}}}}\n");
    app.shop.write("compose.yaml", &format!("name: {}\nservices:\n{services}{rest}", app.name));
    app.shop.deploy(&[]).limit(2 * WORK_LIMIT).success();

    let volume = format!("{}_postgres", app.name);
    let script = sandbox.path().join("shop/databases.sh");
    // `just snapshots` sets this variable to 50.
    let count = std::env::var("RAPTOR_TEST_SNAPSHOTS").map_or(2, |count| count.parse().unwrap());
    for number in 0..count {
        let name = format!("number-{number}");
        let target = sandbox.path().join("restored");
        sandbox.raptor(["volume", "snapshot", &volume, &name]).limit(2 * WORK_LIMIT).success();
        restic(sandbox, &volume)(&[
            "restore",
            "latest",
            "--tag",
            &name,
            "--target",
            target.to_str().unwrap(),
        ]);
        for database in names {
            let data = format!("--volume={}/{}_{database}:/data", target.display(), app.name);
            let script = format!("--volume={}:/databases.sh", script.display());
            let run = ["run", "--rm", "--network=none", "--label", &label, &data, &script, &image];
            docker(&[&run[..], &["sh", "/databases.sh", "check", database]].concat());
        }
        fs::remove_dir_all(target).unwrap();
    }

    // A deploy with another image begins with a snapshot. The failing service has no data, so
    // raptor must not advise restoring that snapshot.
    let file = fs::read_to_string(sandbox.path().join("shop/compose.yaml")).unwrap();
    let broken = format!(
        "  broken: {{image: {}, command: 'false', restart: always}}\nvolumes: {{post",
        self::image()
    );
    app.shop.write("compose.yaml", &file.replace("volumes: {post", &broken));
    let failed = app.shop.deploy(&[]).limit(2 * WORK_LIMIT).run().status(1);
    assert!(!failed.stderr.contains("raptor volume restore"), "{failed:?}");
    let history = sandbox.raptor(["volume", "history", &format!("{}_mariadb", app.name)]);
    history.success().stdout_contains("before-deploy-");
    sandbox.raptor(["service", "rm", &app.name, "--volumes", "--yes"]).success();
    try_docker(&["image", "rm", "--no-prune", &app.name]).unwrap();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restore_on_a_full_disk_changes_nothing_and_its_remedy_loses_nothing() {
    const DATA: &str = "/var/lib/raptor/volumes/full_data";
    const COMPOSE: &str = "services:
  db:
    provider: {type: process, options: {command: sleep 1000}}
    volumes: ['data:data']
    x-machines: [a]
volumes: {data: {x-raptor: {pause: 30s}}}
";
    let site = site();
    let small = ["--tmpfs", "/var/lib/raptor:exec,size=40m"];
    let owner = Container::start_with("a", &site.network, &site.key, &small);
    let standby = site.host("b");
    site.slave(&[&site.destination(&owner), &site.destination(&standby)]).success();

    let project = site.sandbox.path().join("full");
    fs::create_dir(&project).unwrap();
    fs::write(project.join("compose.yaml"), COMPOSE).unwrap();
    let raptor = |line: &str| site.sandbox.raptor(line.split(' ')).limit(WORK_LIMIT);
    raptor("deploy").current_dir(&project).success();
    owner.sh(&format!("echo old >{DATA}/table"));
    raptor("volume snapshot full_data good").success();

    owner.sh(&format!("echo new >{DATA}/table; yes >{DATA}/log 2>/dev/null || true"));
    let restore = "volume restore full_data --at good --yes";
    let failed = raptor(restore).run().status(1);
    failed.stderr_contains("`raptor service stop full/SERVICE`").stderr_contains(DATA);
    assert_eq!(owner.sh(&format!("cat {DATA}/table")).trim(), "new");

    raptor("service stop full/db --yes").success();
    raptor("volume snapshot full_data kept").success();
    owner.sh(&format!("rm {DATA}/*"));
    raptor(restore).success();
    raptor("service start full/db").success();
    assert_eq!(owner.sh(&format!("cat {DATA}/table")).trim(), "old");

    raptor("volume restore full_data --at kept --as saved --node b").success();
    assert_eq!(standby.sh("cat /var/lib/raptor/volumes/saved/table").trim(), "new");
}

/// A script that fills its volume and its project directory once, including files that are hard to
/// copy. It then appends ten lines per second to a log.
const WRITER: &str = "cd /data
[ -e odd ] || {
    mkdir odd; echo secret > odd/file; ln odd/file odd/same; ln -s /etc/passwd odd/link; mkfifo odd/pipe
    chown -hR 70:71 .; chmod 4750 odd/file; chmod 700 .; echo upload > /uploads/photo
}
trap 'exit 0' TERM
while :; do echo line >> /data/log; sleep 0.1; done
";

/// Prints the metadata and contents that every copy of the data must preserve.
const FACTS: &str = "cd /var/lib/docker/volumes/cut_data/_data && stat -c '%n %u:%g %a %h %F' . odd/* \
                     && cat odd/file /var/lib/raptor/volumes/cut.project/files/uploads/photo";

/// Returns the number of lines that [`WRITER`] has written to the log in `volume`.
fn count_lines(host: &Container, volume: &str) -> u64 {
    host.sh(&format!("wc -l < /var/lib/docker/volumes/{volume}/_data/log")).trim().parse().unwrap()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn standby_alone_runs_the_app_after_a_power_cut_and_the_old_owner_waits_for_news() {
    let site = site();
    let hosts = [host(&site, "a"), host(&site, "b")];
    add(&site, &[&hosts[0], &hosts[1]]);
    let sandbox = &site.sandbox;
    let directory = site.sandbox.path().join("cut");
    fs::create_dir_all(directory.join("uploads")).unwrap();
    fs::write(directory.join("writer.sh"), WRITER).unwrap();
    let file = format!(
        "services:
  db:
    image: {}
    command: sh /writer.sh
    restart: always
    volumes: ['data:/data', './uploads:/uploads', './writer.sh:/writer.sh:ro']
volumes: {{data: {{x-raptor: {{pause: 30s}}}}}}
",
        small_image()
    );
    fs::write(directory.join("compose.yaml"), file).unwrap();
    sandbox.raptor(["deploy"]).current_dir(&directory).limit(2 * WORK_LIMIT).success();
    let taken =
        sandbox.raptor(["volume", "snapshot", "cut_data", "-o", "json"]).success().stdout_json();
    let is_first = text(&taken["holders"][0]) == "b";
    let (owner, standby) = if is_first { (&hosts[0], &hosts[1]) } else { (&hosts[1], &hosts[0]) };
    wait_until(WORK_LIMIT, "the image on the standby", || {
        let images = standby.sh("docker images --quiet");
        if images.is_empty() { Err("none") } else { Ok(()) }
    });
    let facts = owner.sh(FACTS);
    assert!(facts.contains("odd/file 70:71 4750 2"), "{facts}");

    owner.kill();
    let recover = || standby.try_input(&["raptor", "volume", "recover", "cut_data", "--yes"], b"");
    wait_until(WORK_LIMIT, "the standby to offer its copy", || {
        let status = standby.sh("raptor status || true");
        if status.contains("raptor volume recover") { Ok(()) } else { Err(status) }
    });
    let recovered = recover();
    assert!(recovered.status.success(), "{recovered:?}");
    assert_eq!(standby.sh(FACTS), facts);
    let first = count_lines(standby, "cut_data");
    wait_until(WORK_LIMIT, "new lines", || {
        (count_lines(standby, "cut_data") > first).then_some(()).ok_or("none")
    });

    // The old owner boots while no other member is reachable.
    standby.pause();
    owner.boot();
    allow_containers(owner);
    owner.sh("rm -rf /run/docker /run/containerd; /usr/local/lib/raptor/boot >/dev/null 2>&1 &");
    wait_until(WORK_LIMIT, "its agent and its engine", || {
        let services = owner.sh("docker ps >/dev/null 2>&1 && raptor services 2>&1 || true");
        if services.contains("0/1") { Ok(()) } else { Err(services) }
    });
    let last = count_lines(owner, "cut_data");
    stays(Duration::from_secs(3), "its old task to wait", || {
        if count_lines(owner, "cut_data") == last { Ok(()) } else { Err("it writes") }
    });
    standby.unpause();
    wait_until(WORK_LIMIT, "the fork", || {
        let status = standby.sh("raptor status || true");
        if status.contains("had diverging writes") { Ok(()) } else { Err(status) }
    });
    standby.sh("raptor volume restore cut_data --at fork --as lost");
    assert_eq!([count_lines(standby, "lost"), count_lines(owner, "cut_data")], [last; 2]);
    check_recreated_volume_is_rejected(standby);
    assert!(recover().status.success());
    // Without a label, the next replacement would go unnoticed.
    assert!(standby.sh("docker volume inspect cut_data").contains("raptor.volume"));
    assert_eq!(standby.sh(FACTS), facts);

    standby.sh("rm /var/lib/docker/volumes/cut_data/_data/odd/link");
    standby.sh("rm /var/lib/raptor/volumes/cut.project/files/uploads/photo");
    standby.sh("raptor volume restore cut_data --at fork --all --yes");
    assert_eq!(standby.sh(FACTS), facts);
    check_moves_keep_all_data(standby, owner, &facts);
    check_recovery_from_backup_target(standby, owner, &facts);
}

/// Checks that a backup target alone can restore the app. The member that writes backups to a local
/// directory is the only survivor, and it has lost its volume, snapshots and images.
fn check_recovery_from_backup_target(owner: &Container, other: &Container, facts: &str) {
    owner.sh(r#"raptor config set backup.targets.nas '{"url": "/srv/nas", "volumes": true}'"#);
    wait_until(WORK_LIMIT, "the setting", || {
        let targets = other.sh("raptor config get backup.targets");
        if targets.contains("nas") { Ok(()) } else { Err(targets) }
    });
    owner.sh("raptor volume backup cut_data");
    let is_writer = |host: &Container| !host.sh("ls /srv/nas 2>/dev/null || true").is_empty();
    let (writer, lost) = if is_writer(owner) { (owner, other) } else { (other, owner) };
    let name = lost.sh("hostname");
    writer.sh("raptor service stop cut/db");
    lost.kill();
    wait_until(WORK_LIMIT, "the death", || {
        let members = writer.sh("raptor members || true");
        let is_dead =
            members.lines().any(|line| line.starts_with(name.trim()) && line.contains("failed"));
        if is_dead { Ok(()) } else { Err(members) }
    });
    writer.sh("docker volume rm --force cut_data && docker rmi --force $(docker images --quiet)");
    writer.sh(
        "rm -rf /var/lib/raptor/snapshots /var/lib/raptor/images /var/lib/raptor/services/packs",
    );
    writer.sh("raptor volume recover cut_data --from nas --yes && raptor service start cut/db");
    assert_eq!(writer.sh(FACTS), facts);
}

/// Moves the service to the other member and back, and checks that all its data moves with it.
fn check_moves_keep_all_data(first: &Container, second: &Container, facts: &str) {
    for (old, new) in [(first, second), (second, first)] {
        let name = new.sh("hostname");
        let last = count_lines(old, "cut_data");
        old.sh(&format!("raptor service move cut/db {}", name.trim()));
        assert_eq!(new.sh(FACTS), facts);
        let first = count_lines(new, "cut_data");
        assert!(first >= last);
        wait_until(WORK_LIMIT, "new lines", || {
            (count_lines(new, "cut_data") > first).then_some(()).ok_or("none")
        });
        assert_eq!(
            old.sh("docker ps --all --quiet; docker volume ls --quiet --filter name=cut_data"),
            ""
        );
    }
}

fn check_recreated_volume_is_rejected(standby: &Container) {
    standby.sh(
        "raptor service stop cut/db && docker volume rm cut_data && docker volume create cut_data",
    );
    // The command waits for a task that cannot start.
    let start = standby.sh("raptor service start cut/db >/dev/null 2>&1 & echo $!");
    wait_until(WORK_LIMIT, "the refusal", || {
        let services = standby.sh("raptor services");
        if services.contains("was replaced by another") { Ok(()) } else { Err(services) }
    });
    standby.sh(&format!("kill {} || true", start.trim()));
}
