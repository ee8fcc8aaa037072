//! Tests services in Docker containers, deployed by a local member.

mod nested_mounts;
mod project_directory;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;

use crate::e2e::secrets::files_with;
use crate::e2e::services::Shop;
use crate::support::docker::{LABEL, docker, image, run_name, try_docker};
use crate::support::load::{Load, get};
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

/// An app whose containers, networks and built images are removed when it is dropped.
pub(super) struct Containers {
    pub(super) shop: Shop,
    pub(super) name: String,
}

impl Containers {
    pub(super) fn new(name: &str) -> Self {
        let name = format!("{name}{}", std::process::id());
        Self { shop: Shop::new(1), name }
    }

    /// Writes a Compose file in which `web` responds with `word`. `more` is appended to the file.
    fn write(&self, word: &str, replicas: u32, more: &str) {
        let text = format!(
            "name: {}
services:
  web:
    image: {}
    command: perl /server.pl 8000
    environment: {{WORD: {word}, BIND: 0.0.0.0}}
    labels: {{{LABEL}: {}}}
    volumes: ['./server.pl:/server.pl:ro']
    ports: ['{}:8000']
    healthcheck: {{interval: 500ms, retries: 10}}
    stop_grace_period: 1s
    deploy: {{replicas: {replicas}}}
{more}",
            self.name,
            image(),
            run_name(),
            self.shop.port,
        );
        self.shop.write("compose.yaml", &text);
    }

    /// Runs a Docker list command such as `ps` for this app, and returns the IDs.
    pub(super) fn list(&self, what: &[&str]) -> Vec<String> {
        let filter = format!("label=raptor.app={}", self.name);
        let found = docker(&[what, &["--quiet", "--filter", &filter]].concat());
        found.lines().map(str::to_owned).collect()
    }
}

impl Drop for Containers {
    fn drop(&mut self) {
        // Remove the app first, or its member would replace the containers. This fails if the test
        // has already removed the app.
        let _removed = self.shop.sandbox.raptor(["service", "rm", &self.name]).run();
        // Ignore errors, because the member may be removing the same objects. A panic here would
        // abort a test that is already failing.
        for container in self.list(&["ps", "--all"]) {
            let _ = try_docker(&["rm", "--force", "--volumes", &container]);
        }
        for network in self.list(&["network", "ls"]) {
            let _ = try_docker(&["network", "rm", &network]);
        }
        let built = format!("reference={}-web", self.name);
        let format = "{{.Repository}}:{{.Tag}}";
        for image in docker(&["image", "ls", "--format", format, "--filter", &built]).lines() {
            let _ = try_docker(&["image", "rm", image]);
        }
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn containers_are_updated_without_losing_a_request() {
    let app = Containers::new("update");
    app.write("one", 2, "");
    app.shop.deploy(&[]).success();
    let load = Load::start(app.shop.port, 4);
    app.write("two", 2, "");
    app.shop.deploy(&[]).success();
    let after = get(app.shop.port).unwrap();
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new(), "of {} requests", report.requests);
    assert!(after.starts_with("two "), "{after}");

    // Try a server that exits at once, and a server that never listens.
    for script in ["print \"no such table\\n\"; exit 3;\n", "sleep 1000;\n"] {
        app.shop.write("server.pl", script);
        let failed = app.shop.deploy(&["-o", "json"]).run().status(1).stdout_json();
        assert_eq!(failed["result"], "rolled_back", "{failed}");
        assert!(get(app.shop.port).unwrap().starts_with("two "));
    }
    app.shop.sandbox.raptor(["service", "rm", &app.name]).success();
    assert_eq!(app.list(&["ps", "--all"]), Vec::<String>::new());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn secret_is_a_file_in_the_container_and_nowhere_else() {
    const SECRET: &str = "correct-horse";
    let app = Containers::new("secret");
    app.shop.write("password.txt", SECRET);
    app.write("one", 1, "    restart: always\n    secrets: [password]\nsecrets:\n  password: {file: ./password.txt}\n");
    app.shop.deploy(&[]).success();
    let sandbox = &app.shop.sandbox;
    let web = format!("{}/web", app.name);
    let read = ["service", "exec", &web, "--", "cat", "/run/secrets/password"];
    sandbox.raptor(read).success().stdout_is(SECRET);

    let container = &app.list(&["ps"])[0];
    let document = sandbox.document_at("local-1").to_string();
    for (place, text) in [
        ("inspect", docker(&["inspect", container])),
        ("logs", docker(&["logs", container])),
        ("the processes", docker(&["top", container, "eww"])),
        ("the document", document),
        ("services", sandbox.raptor(["services", "-o", "json"]).success().stdout),
    ] {
        assert!(!text.contains(SECRET), "in {place}");
    }

    assert_eq!(files_with(sandbox, SECRET), Vec::<String>::new());

    // Simulate a boot: the secrets in memory are gone, and Docker tries to start the container
    // before the agent is running.
    let home = sandbox.machine("local-1");
    let memory = || fs::read_link(home.join("services/memory")).unwrap();
    sandbox.kill_machine("local-1");
    fs::remove_dir_all(memory()).unwrap();
    try_docker(&["restart", "--time", "0", container]).unwrap_err();
    sandbox.raptor(["--home", home.to_str().unwrap(), "agent", "start"]).success();
    wait_until(CONVERGENCE_LIMIT, "the same container, with its secret", || {
        let read = ["exec", container, "cat", "/run/secrets/password"];
        try_docker(&read).map(|text| assert_eq!(text, SECRET))
    });

    // Destroying the cluster removes the containers, the networks and the secrets.
    let memory = memory();
    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    for what in [&["ps", "--all"][..], &["network", "ls"]] {
        assert_eq!(app.list(what), Vec::<String>::new(), "{what:?}");
    }
    assert!(!memory.exists());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn destroyed_member_without_containers_leaves_no_network() {
    let app = Containers::new("leak");
    app.write("one", 1, "");
    app.shop.deploy(&[]).success();
    let sandbox = &app.shop.sandbox;
    sandbox.raptor(["service", "stop", "--yes", &format!("{}/web", app.name)]).success();
    wait_until(CONVERGENCE_LIMIT, "no containers", || {
        let containers = app.list(&["ps", "--all"]);
        if containers.is_empty() { Ok(()) } else { Err(format!("{containers:?}")) }
    });
    assert_eq!(app.list(&["network", "ls"]).len(), 1);

    sandbox.raptor(["destroy", "--yes", "local-1"]).success();
    assert_eq!(app.list(&["network", "ls"]), Vec::<String>::new());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn fence_removes_a_container_in_the_host_network_for_good() {
    let app = Containers::new("fence");
    let service = json!({
        "image": image(), "command": "sleep 1000", "network_mode": "host", "restart": "always",
        "labels": {LABEL: run_name()},
    });
    app.shop
        .write("compose.yaml", &json!({"name": app.name, "services": {"db": service}}).to_string());
    app.shop.deploy(&[]).success();

    let sandbox = &app.shop.sandbox;
    let status = sandbox.raptor(["status", "-o", "json"]).run().stdout_json();
    let eviction = json!({
        "cluster": status["cluster_id"], "member": status["node"],
        "ended_admission": "2999-01-01T00:00:00Z",
    });
    let home = sandbox.machine("local-1");
    let fence = sandbox.raptor(["--home", home.to_str().unwrap(), "agent", "fence"]);
    fence.stdin(eviction.to_string()).success();
    assert_eq!(app.list(&["ps", "--all"]), Vec::<String>::new());

    wait_until(CONVERGENCE_LIMIT, "a rejected replacement", || {
        let services = sandbox.raptor(["services"]).run().stdout;
        if services.contains("has been evicted") { Ok(()) } else { Err(services) }
    });
    assert_eq!(app.list(&["ps", "--all"]), Vec::<String>::new());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn built_image_is_deployed_and_a_change_of_its_files_updates_it() {
    let app = Containers::new("built");
    let build = |word: &str| {
        let text = format!("FROM {}\nENV WORD={word} BIND=0.0.0.0\nCOPY server.pl /\n", image());
        app.shop.write("Dockerfile", &text);
        let text = format!(
            "name: {}
services:
  web:
    build: .
    command: perl /server.pl 8000
    labels: {{{LABEL}: {}}}
    ports: ['{}:8000']
",
            app.name,
            run_name(),
            app.shop.port
        );
        app.shop.write("compose.yaml", &text);
        app.shop.deploy(&["-o", "json"]).success().stdout_json()
    };
    assert_eq!(build("one")["result"], "deployed");
    assert!(get(app.shop.port).unwrap().starts_with("one "));
    assert_eq!(build("one")["result"], "already_deployed");
    assert_eq!(build("two")["result"], "deployed");
    assert!(get(app.shop.port).unwrap().starts_with("two "));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn volume_keeps_its_owners_and_comes_back_from_a_backup() {
    let app = Containers::new("volume");
    let sandbox = &app.shop.sandbox;
    let seed = sandbox.path().join("shop/seed");
    fs::create_dir(&seed).unwrap();
    fs::write(seed.join("file"), "seed").unwrap();
    for path in [seed.join("file"), seed.clone()] {
        std::os::unix::fs::chown(path, Some(1234), Some(4321)).unwrap();
    }
    fs::set_permissions(&seed, fs::Permissions::from_mode(0o750)).unwrap();
    let more = format!(
        "  db:
    image: {}
    command: sleep 1000
    labels: {{{LABEL}: {}}}
    stop_grace_period: 1s
    volumes: ['data:/var/data', './seed:/var/seed']
volumes: {{data: }}
",
        image(),
        run_name()
    );
    app.write("one", 1, &more);
    app.shop.deploy(&[]).success();
    let db = format!("{}/db", app.name);
    let volume = format!("{}_data", app.name);
    let shell = |script: &str| {
        let run = sandbox.raptor(["service", "exec", &db, "--", "sh", "-c", script]).success();
        run.stdout.trim().to_owned()
    };
    assert_eq!(shell("stat -c '%u:%g %a' /var/seed"), "1234:4321 750");
    assert_eq!(shell("stat -c '%u:%g' /var/seed/file"), "1234:4321");

    shell("cd /var/data; echo first > word; chmod 640 word; chown 70:71 . word; chmod 711 .");
    sandbox.raptor(["volume", "snapshot", &volume, "first"]).success();
    shell("cd /var/data; echo second > word; touch new; chown 0:0 . word");
    sandbox.raptor(["volume", "restore", &volume, "--at", "first", "--yes"]).success();
    let found = shell("cd /var/data; cat word; stat -c '%u:%g %a' . word; ls");
    assert_eq!(found, "first\n70:71 711\n70:71 640\nword");

    sandbox.raptor(["service", "rm", &app.name, "--volumes", "--yes"]).success();
    let filter = format!("name={}", app.name);
    assert_eq!(docker(&["volume", "ls", "--quiet", "--filter", &filter]), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn service_uses_the_network_of_another_even_after_its_update() {
    let app = Containers::new("shared");
    let more = format!(
        "  side:
    image: {}
    command: sleep 1000
    labels: {{{LABEL}: {}}}
    stop_grace_period: 1s
    network_mode: service:web
",
        image(),
        run_name()
    );
    let connect = "print IO::Socket::INET->new('127.0.0.1:8000') ? 'open' : 'closed'";
    for word in ["one", "two"] {
        app.write(word, 1, &more);
        app.shop.deploy(&[]).success();
        let side = format!("{}/side", app.name);
        let exec = ["service", "exec", &side, "--", "perl", "-MIO::Socket::INET", "-e", connect];
        assert_eq!(app.shop.sandbox.raptor(exec).success().stdout, "open", "{word}");
    }
}

/// A reverse proxy that behaves like nginx: it resolves the backend's name only once, at startup,
/// and speaks HTTP/1.0.
const PROXY: &str = r#"use IO::Socket::INET;
use Socket;
$SIG{PIPE} = 'IGNORE';
my $api = inet_ntoa(inet_aton('api') // die "no api\n");
my $server = IO::Socket::INET->new(Listen => 128, LocalAddr => '0.0.0.0', LocalPort => 8000,
    ReuseAddr => 1) or die $!;
while (my $client = $server->accept) {
    my $request = '';
    while (my $line = <$client>) { $request .= $line; last if $line =~ /^\r?\n$/ }
    # A connection without a request only asks whether the port accepts.
    next if $request eq '';
    $request =~ s{HTTP/1\.1}{HTTP/1.0};
    my $backend = IO::Socket::INET->new(PeerAddr => $api, PeerPort => 8000, Timeout => 5);
    if ($backend) {
        print $backend $request;
        print $client $_ while <$backend>;
    } else {
        print $client "HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n";
    }
    close $client;
}
"#;

/// A script that prints whether port 8000 accepts a connection within two seconds.
const PROBE_PORT: &str = "use IO::Socket::INET; print IO::Socket::INET->new(PeerAddr => $ARGV[0], \
                     PeerPort => 8000, Timeout => 2) ? 'open' : 'closed';";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn proxy_that_looked_a_service_up_once_finds_it_after_an_update() {
    let app = Containers::new("names");
    app.shop.write("proxy.pl", PROXY);
    let deploy = |word: &str| {
        let text = format!(
            "name: {name}
services:
  web:
    image: {image}
    command: perl /proxy.pl
    labels: {{{LABEL}: {run}}}
    volumes: ['./proxy.pl:/proxy.pl:ro']
    ports: ['{port}:8000']
    depends_on: {{api: {{condition: service_healthy}}}}
  api:
    image: {image}
    command: perl /server.pl 8000
    environment: {{WORD: {word}, BIND: 0.0.0.0}}
    labels: {{{LABEL}: {run}}}
    volumes: ['./server.pl:/server.pl:ro']
    expose: [8000]
    stop_grace_period: 1s
",
            name = app.name,
            image = image(),
            run = run_name(),
            port = app.shop.port,
        );
        app.shop.write("compose.yaml", &text);
        app.shop.deploy(&[]).success();
    };
    deploy("one");
    let web = || docker(&["ps", "--quiet", "--filter", &format!("name={}.web.", app.name)]);
    let before = web();
    let load = Load::start(app.shop.port, 4);
    for word in ["two", "three"] {
        deploy(word);
    }
    assert!(get(app.shop.port).unwrap().starts_with("three "));
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new(), "of {} requests", report.requests);
    assert_eq!(web(), before, "the proxy was replaced");

    // The address is reachable only from the app's own network.
    let hosts = docker(&["inspect", "--format", "{{json .HostConfig.ExtraHosts}}", before.trim()]);
    let (_, address) = hosts.split('"').nth(1).unwrap().split_once(':').unwrap();
    let probe = |network: &[&str]| {
        let label = format!("{LABEL}={}", run_name());
        let run = ["run", "--rm", "--label", &label];
        docker(&[&run[..], network, &[&image(), "perl", "-e", PROBE_PORT, address]].concat())
    };
    let own = app.list(&["network", "ls"]).remove(0);
    assert_eq!(probe(&["--network", &own]).trim(), "open");
    // Docker briefly removes its isolation rules whenever another test creates a network, so try
    // three times. An address that is really open to other networks is reachable every time.
    assert!((0..3).any(|_| probe(&[]).trim() == "closed"), "it is open to other networks");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn wrong_secret_is_rolled_back_with_its_old_value() {
    let app = Containers::new("rotate");
    let more = format!(
        "  db:
    image: {}
    command: sh -c 'grep -q right /run/secrets/key && exec sleep 1000'
    labels: {{{LABEL}: {}}}
    stop_grace_period: 1s
    secrets: [key]
    x-raptor: {{exclusive: true}}
secrets: {{key: {{file: ./key}}}}
",
        image(),
        run_name()
    );
    app.write("one", 0, &more);
    let read = ["service", "exec", &format!("{}/db", app.name), "--", "cat", "/run/secrets/key"];
    for (value, result, running) in [
        ("right 1", "deployed", "right 1"),
        ("right 2", "deployed", "right 2"),
        ("right 2", "already_deployed", "right 2"),
        ("wrong", "rolled_back", "right 2"),
    ] {
        app.shop.write("key", value);
        assert_eq!(app.shop.deploy(&["-o", "json"]).run().stdout_json()["result"], result);
        app.shop.sandbox.raptor(read).success().stdout_is(running);
    }
    app.shop.sandbox.raptor(["service", "rollback", &app.name]).success();
    app.shop.sandbox.raptor(read).success().stdout_is("right 1");
    app.shop.sandbox.raptor(["service", "rm", &app.name]).success();
    let secrets = app.shop.sandbox.raptor(["secret", "ls"]).success().stdout;
    assert!(!secrets.contains(&app.name), "{secrets}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn old_task_keeps_serving_while_an_update_names_a_wrong_port() {
    let app = Containers::new("port");
    app.write("one", 1, "");
    app.shop.deploy(&[]).success();
    let text = fs::read_to_string(app.shop.sandbox.path().join("shop/compose.yaml")).unwrap();
    app.shop.write("compose.yaml", &text.replace(":8000'", ":8001'").replace("500ms", "1m"));
    app.shop.deploy(&["--detach"]).success();
    wait_until(CONVERGENCE_LIMIT, "the new container", || {
        app.list(&["ps"]).get(1).cloned().ok_or("none")
    });
    assert!(get(app.shop.port).unwrap().starts_with("one "));
}
