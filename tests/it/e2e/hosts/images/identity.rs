//! Tests that members run what the user built, whichever image store each side has.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::{PACKAGES, add, allow_containers, site};
use crate::e2e::hosts::{Site, WORK_LIMIT, text};
use crate::support::container::{Container, NESTING_RIGHTS};
use crate::support::docker::{docker, image_with, small_image, try_docker};
use crate::support::wait::wait_until;

/// What a workstation needs in addition to an engine.
const WORKSTATION_PACKAGES: &str = "RUN apt-get -qq update \\
 && apt-get -qq install -y --no-install-recommends docker-buildx openssh-client
";

/// A script that starts a registry without a login on port 5000.
const REGISTRY: &str =
    "echo '{version: 0.1, storage: {inmemory: {}}, http: {addr: \":5000\"}}' >/etc/registry.yml
setsid docker-registry serve /etc/registry.yml >/var/log/registry.log 2>&1 &
echo $! >/run/registry.pid
until [ -n \"$(ss -Hltn 'sport = :5000')\" ]; do sleep 0.1; done";

/// The steps of an image that says `word`. Its base is the image `base`.
const DOCKERFILE: &str =
    "FROM base\nCOPY word /\nHEALTHCHECK --interval=1s CMD [\"cat\", \"/word\"]\n";

#[derive(Clone, Copy, PartialEq)]
enum Store {
    Classic,
    Containerd,
}

fn start_host(
    site: &Site,
    name: &str,
    store: Store,
    packages: &str,
    options: &[&str],
) -> Container {
    let image = image_with(&format!("{PACKAGES}{packages}"));
    let options = [&NESTING_RIGHTS[..], options].concat();
    let host = Container::start_from(&image, name, &site.network, &site.key, &options);
    allow_containers(&host);
    let settings = json!({
        "features": {"containerd-snapshotter": store == Store::Containerd},
        "insecure-registries": ["10.0.0.0/8"],
    });
    host.sh(&format!("mkdir -p /etc/docker; echo '{settings}' >/etc/docker/daemon.json"));
    host
}

/// A computer with the containerd store and `BuildKit`, which operates the cluster without being a
/// member. Its engine has the small image as `base`.
struct Workstation(Container);

impl Workstation {
    fn start(site: &Site) -> Self {
        let host = start_host(site, "laptop", Store::Containerd, WORKSTATION_PACKAGES, &[]);
        host.copy(Path::new(env!("CARGO_BIN_EXE_raptor")), "/usr/local/bin/raptor");
        let key = site.key.secret.to_str().unwrap();
        host.sh(&format!(
            "mkdir -p /words \"$(dirname '{key}')\"; setsid dockerd >/var/log/docker.log 2>&1 &"
        ));
        docker(&["cp", key, &format!("{}:{key}", host.id)]);
        docker(&[
            "cp",
            site.sandbox.home().to_str().unwrap(),
            &format!("{}:/raptor-home", host.id),
        ]);
        wait_until(WORK_LIMIT, "the workstation's engine", || {
            let output = host.try_input(&["docker", "info"], b"");
            if output.status.success() { Ok(()) } else { Err(host.sh("tail /var/log/docker.log")) }
        });

        let base = small_image();
        let load =
            format!("docker save {base} | docker exec --interactive {} docker load", host.id);
        site.sandbox.program("sh").args(["-c", &load]).limit(WORK_LIMIT).success();
        host.sh(&format!("docker tag {base} base"));
        Self(host)
    }

    /// Runs a script in the project directory. Returns its standard output.
    #[track_caller]
    fn sh(&self, script: &str) -> String {
        self.0.sh(&format!("export RAPTOR_HOME=/raptor-home; cd /words; {script}"))
    }

    fn write(&self, name: &str, content: &str) {
        self.0.input(&["tee", &format!("/words/{name}")], content.as_bytes());
    }

    /// Builds an image that says `word`.
    fn build(&self, name: &str, word: &str) {
        self.write("Dockerfile", DOCKERFILE);
        self.write("word", word);
        self.sh(&format!("docker build --quiet --tag {name} ."));
    }

    /// Deploys the project, and returns the result and the messages.
    #[track_caller]
    fn deploy(&self, compose: &str) -> (String, String) {
        self.write("compose.yaml", compose);
        let script = "cd /words; RAPTOR_HOME=/raptor-home raptor deploy -o json";
        let output = self.0.try_input(&["sh", "-c", script], b"");
        let messages = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{messages}");
        let done: Value = serde_json::from_slice(&output.stdout).unwrap();
        (text(&done["result"]), messages)
    }
}

/// Returns an app whose service `web` has `settings` and runs on every member.
fn compose(settings: &str) -> String {
    format!(
        "name: words
services:
  web: {{{settings}, command: sleep 3600, stop_grace_period: 0s, deploy: {{mode: global}}}}
"
    )
}

/// Checks that the container of `web` on each of `members` says `word`.
#[track_caller]
fn assert_word(members: &[&Container], word: &str) {
    for member in members {
        wait_until(WORK_LIMIT, "the old container's exit", || {
            let ids = member.sh("docker ps --quiet --filter name=words.web.");
            if ids.lines().count() == 1 { Ok(()) } else { Err(ids) }
        });
        let said = member.sh("docker exec $(docker ps --quiet --filter name=words.web.) cat /word");
        assert_eq!(said, word, "on {}", member.name);
    }
}

/// Deploys `compose` from a computer without Docker, and returns the result.
#[track_caller]
fn deploy_without_engine(site: &Site, compose: &str) -> String {
    let file = site.sandbox.path().join("compose.yaml");
    fs::write(&file, compose).unwrap();
    let deploy = site.sandbox.raptor(["deploy", "-o", "json"]).arg(file);
    let done = deploy.env("DOCKER_HOST", "unix:///no/docker.sock").limit(WORK_LIMIT).success();
    text(&done.stdout_json()["result"])
}

fn cluster(site: &Site) -> [Container; 2] {
    let members = [("classic", Store::Classic), ("containerd", Store::Containerd)];
    let members = members.map(|(name, store)| start_host(site, name, store, "", &[]));
    add(site, &members.each_ref());
    site.sandbox.wait_for_alive(2);
    members
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn name_of_an_image_leads_to_the_latest_build_in_every_store() {
    let site = site();
    let members = cluster(&site);
    let members = members.each_ref();
    let laptop = Workstation::start(&site);

    laptop.build("myapp:1.0", "old");
    laptop.deploy(&compose("image: 'myapp:1.0'"));
    laptop.build("myapp", "new");
    let untagged = compose("image: myapp");
    laptop.deploy(&untagged);
    assert_word(&members, "new");
    // The rebuild has another id, because of its attestation.
    laptop.sh("docker build --quiet --tag myapp .");
    assert_eq!(laptop.deploy(&untagged).0, "already_deployed");
    assert_eq!(deploy_without_engine(&site, &untagged), "already_deployed");

    laptop.build("myapp", "pushed");
    laptop.sh("raptor image push myapp");
    assert_eq!(deploy_without_engine(&site, &untagged), "deployed");
    assert_word(&members, "pushed");

    check_member_rejects_another_image(&site, &members);
    check_name_of_a_registry(&site, &laptop, &members);
}

/// Puts the oldest image under every name of the running image, and restarts the service.
fn check_member_rejects_another_image(site: &Site, members: &[&Container]) {
    members[0].sh("for name in $(docker image ls --format '{{.Repository}}:{{.Tag}}' myapp); do
             if [ \"$(docker run --rm --network none $name cat /word)\" = old ]; then old=$name; fi
         done
         docker tag $old $(docker ps --format '{{.Image}}' --filter name=words.web.)
         docker tag $old myapp");
    site.sandbox.raptor(["service", "restart", "words/web"]).limit(WORK_LIMIT).success();
    assert_word(members, "pushed");
}

fn check_name_of_a_registry(site: &Site, laptop: &Workstation, members: &[&Container]) {
    laptop.0.sh(REGISTRY);
    let name = format!("{}:5000/app:1", laptop.0.address(&site.network));
    let app = compose(&format!("image: '{name}'"));
    let publish = |word| {
        laptop.build(&name, word);
        laptop.sh(&format!("docker push --quiet {name}"));
    };

    publish("published");
    laptop.deploy(&app);
    laptop.build(&name, "rebuilt");
    laptop.deploy(&app);
    assert_word(members, "rebuilt");
    assert_eq!(deploy_without_engine(site, &app), "already_deployed");

    // The laptop's own image is now an outdated copy of the registry's.
    publish("outdated");
    laptop.sh(&format!("docker tag {name} outdated"));
    publish("latest");
    laptop.sh(&format!("docker tag outdated {name}"));
    laptop.deploy(&app);
    assert_word(members, "latest");

    laptop.0.sh("kill $(cat /run/registry.pid)");
    laptop.build(&name, "offline");
    laptop.deploy(&app);
    assert_word(members, "offline");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn unchanged_project_changes_nothing_from_any_computer() {
    let site = site();
    let members = cluster(&site);
    let members = members.each_ref();
    let laptop = Workstation::start(&site);
    let base = small_image();
    // No two builds give the same image.
    let dockerfile =
        format!("FROM {base}\nRUN cat /proc/sys/kernel/random/uuid >/id\nCOPY word /\n");
    let app = compose("build: {context: ., network: host}");

    laptop.write("Dockerfile", &dockerfile);
    laptop.write("word", "one");
    assert_eq!(laptop.deploy(&app).0, "deployed");
    assert_eq!(laptop.deploy(&app).0, "already_deployed");

    laptop.sh("docker builder prune --all --force");
    assert_eq!(laptop.deploy(&app).0, "already_deployed");

    // A plain `docker build` overlooks edits that keep a file's size and time.
    for word in ["owe", "one"] {
        laptop.sh(&format!(
            "cp -p word before; printf {word} >word; touch -r before word; rm before"
        ));
        assert_eq!(laptop.deploy(&app).0, "deployed");
        assert_word(&members, word);
    }

    // It also overlooks a directory that takes the place of the context.
    for word in ["owe", "one"] {
        laptop.sh(&format!(
            "cd /; cp -a words new; printf {word} >new/word; touch -r words/word new/word
             rm -rf old; mv words old; mv new words"
        ));
        assert_eq!(laptop.deploy(&app).0, "deployed");
        assert_word(&members, word);
    }

    // The test's own host has another engine, and its own checkout.
    let checkout = site.sandbox.path().join("words");
    fs::create_dir(&checkout).unwrap();
    let deploy_here = |word: &str| {
        for (name, content) in
            [("Dockerfile", &*dockerfile), ("compose.yaml", &app), ("word", word)]
        {
            fs::write(checkout.join(name), content).unwrap();
        }
        let deploy = site.sandbox.raptor(["deploy", "-o", "json"]).current_dir(&checkout);
        let done = deploy.limit(WORK_LIMIT).success().stdout_json();
        let format = "{{.Repository}}:{{.Tag}}";
        for image in docker(&["image", "ls", "--format", format, "words-web"]).lines() {
            let _gone = try_docker(&["image", "rm", image]);
        }
        text(&done["result"])
    };
    assert_eq!(deploy_here("one"), "already_deployed");
    assert_eq!(deploy_here("two"), "deployed");
    assert_word(&members, "two");

    check_new_base_in_a_registry(&laptop, &members);
    check_nothing_is_uploaded_twice(&site, &laptop, members);
    check_other_service_and_architecture(&site, &laptop, &members);
}

/// Changes only a base image that the workstation's engine does not have.
fn check_new_base_in_a_registry(laptop: &Workstation, members: &[&Container]) {
    const BASE: &str = "localhost:5000/base:1";
    laptop.0.sh(REGISTRY);
    let app = compose("build: {context: ., network: host}");

    for word in ["first base", "second base"] {
        laptop.build(BASE, word);
        laptop.sh(&format!("docker push --quiet {BASE}; docker image rm {BASE}; rm word"));
        laptop.write(
            "Dockerfile",
            &format!("FROM {BASE}\nRUN cat /proc/sys/kernel/random/uuid >/id\n"),
        );
        assert_eq!(laptop.deploy(&app).0, "deployed");
        assert_word(members, word);
    }
    laptop.sh("docker builder prune --all --force");
    assert_eq!(laptop.deploy(&app).0, "already_deployed");
}

/// Pushes an image through one member, and then variants of it through the other.
fn check_nothing_is_uploaded_twice(site: &Site, laptop: &Workstation, members: [&Container; 2]) {
    let push = |member: &Container, name: &str| {
        let member = format!("'{} -i {}'", site.destination(member), site.key.secret.display());
        let output = laptop.sh(&format!("raptor --connect {member} image push {name} -o json"));
        serde_json::from_str::<Value>(&output).unwrap()["sent_bytes"].as_u64().unwrap()
    };

    for (first, second) in [(members[0], members[1]), (members[1], members[0])] {
        laptop.write("Dockerfile", "FROM base\nCOPY large /\n");
        laptop.sh("head -c 2000000 /dev/urandom >large
             docker build --quiet --tag large .
             docker build --quiet --tag variant --label changed=yes .");
        assert!((2_000_000..2_100_000).contains(&push(first, "large")));
        assert!((1..10_000).contains(&push(second, "variant")));
        assert_eq!(push(second, "large"), 0);
    }
}

fn check_other_service_and_architecture(site: &Site, laptop: &Workstation, members: &[&Container]) {
    laptop.write("parts", "FROM scratch\nARG TARGETARCH\nCOPY word-$TARGETARCH /word\n");
    let own = laptop.sh("docker version --format '{{.Server.Arch}}'");
    let own = own.trim();
    laptop.write(&format!("word-{own}"), "native");
    laptop.write("word-riscv64", "foreign");
    // The build for s390x fails, because it has no file.
    let app = compose(&format!(
        "build: {{additional_contexts: {{shared: 'service:parts'}}, \
         platforms: [linux/riscv64, linux/s390x, linux/{own}]}}"
    )) + "  parts: {build: {dockerfile: parts}, profiles: [build]}\n";
    laptop.write("Dockerfile", "FROM scratch\nCOPY root /\nCOPY --from=shared /word /\n");
    laptop.sh("mkdir root; docker export $(docker create base sh) | tar -x -C root");

    let (result, messages) = laptop.deploy(&app);
    assert_eq!(result, "deployed");
    assert!(messages.contains("for linux/s390x"), "{messages}");
    assert_word(members, "native");
    wait_until(WORK_LIMIT, "both images on both members", || {
        let images = site.sandbox.raptor(["image", "ls", "-o", "json"]).success().stdout_json();
        let rows = images.as_array().unwrap();
        let is_kept = |row: &Value| row["nodes"].as_array().unwrap().len() == 2;
        if rows.len() == 2 && rows.iter().all(is_kept) { Ok(()) } else { Err(images.to_string()) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn full_disk_of_containerd_is_reported() {
    let site = site();
    let disk = ["--tmpfs", "/var/lib/containerd:size=64m"];
    let host = start_host(&site, "one", Store::Containerd, "", &disk);
    host.sh("setsid containerd >/var/log/containerd.log 2>&1 &
         until [ -S /run/containerd/containerd.sock ]; do sleep 0.1; done");
    add(&site, &[&host]);

    host.sh("cat /dev/zero >/var/lib/containerd/filler || true");
    wait_until(WORK_LIMIT, "the full disk in the status", || {
        let status = site.sandbox.raptor(["status", "-o", "json"]).run().stdout;
        if status.contains("disk_full") { Ok(()) } else { Err(status) }
    });
}
