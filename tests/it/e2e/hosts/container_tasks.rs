//! Tests the `docker` runtime against a real Docker engine.

use std::net::TcpStream;
use std::sync::Barrier;
use std::time::Duration;
use std::{fs, thread};

use raptor_model::service::{
    HealthTest, Mount, MountSource, PortProtocol, PublishedPort, PullPolicy, RestartCondition,
    RestartPolicy, Runtime, SecretMount,
};
use raptor_model::{Health, LogQuery, NodeId, SecretKey, TaskPhase, TaskSpec, TaskStatus};
use raptor_runtime::{DockerRuntime, DockerRuntimeSettings, TaskRuntime as _};

use crate::support::docker::{LABEL, docker, image, run_name, try_docker};
use crate::support::tasks::{TaskAgent, task};
use crate::support::wait::wait_until;

const LIMIT: Duration = Duration::from_secs(30);

/// A server that responds to each connection on port 8000.
const SERVER: &str = "use IO::Socket::INET; $| = 1; \
    my $s = IO::Socket::INET->new(Listen => 5, LocalPort => 8000, ReuseAddr => 1) or die $!; \
    print \"started\\n\"; while (my $c = $s->accept) { print $c \"hello\" }";

/// An app whose containers, networks and volumes are removed when it is dropped.
struct App {
    name: String,
    agent: Option<TaskAgent<DockerRuntime>>,
    /// The directory that all members on one host share.
    shared_directory: tempfile::TempDir,
}

/// Derives a member ID from a name. This takes several tries, because not every seed gives a key
/// with an address in the mesh.
fn member(name: &str) -> NodeId {
    let mut tries = 0u64;
    let key = SecretKey::generate(|seed| {
        tries += 1;
        seed[..8].copy_from_slice(&tries.to_le_bytes());
        seed[8..].iter_mut().zip(name.bytes()).for_each(|(byte, letter)| *byte = letter);
    });
    key.node_id()
}

impl App {
    fn new(name: &str) -> Self {
        let mut app = Self {
            name: format!("{name}{}", std::process::id()),
            agent: None,
            shared_directory: tempfile::tempdir().unwrap(),
        };
        app.restart_agent();
        app
    }

    /// Returns the member that runs this app. Each app has its own member, so that concurrent tests
    /// do not see each other's tasks.
    fn node(&self) -> NodeId {
        member(&self.name)
    }

    fn agent(&self) -> &TaskAgent<DockerRuntime> {
        self.agent.as_ref().unwrap()
    }

    fn restart_agent(&mut self) {
        self.agent = None;
        self.agent = Some(self.start_agent(self.node()));
    }

    fn start_agent(&self, node: NodeId) -> TaskAgent<DockerRuntime> {
        let settings = DockerRuntimeSettings {
            cli_binary: "docker".to_owned(),
            node,
            home: "/no/home".into(),
            network_lock: self.shared_directory.path().join("gateway/networks.lock"),
        };
        TaskAgent::start(|| DockerRuntime::new(&settings))
    }

    fn spec(&self, service: &str, command: &[&str]) -> TaskSpec {
        let mut spec = task(&format!("{}.{service}.1.1", self.name), command);
        spec.service.runtime = Runtime::Docker { image: image(), pull: PullPolicy::Missing };
        spec.service.labels.insert(LABEL.to_owned(), run_name());
        spec
    }

    fn server(&self, service: &str) -> TaskSpec {
        let mut spec = self.spec(service, &["perl", "-e", SERVER]);
        let port = PublishedPort {
            host_ip: None,
            published: Some(80),
            target: 8000,
            protocol: PortProtocol::Tcp,
            ..PublishedPort::default()
        };
        spec.service.ports = vec![port];
        spec
    }

    fn container(&self, spec: &TaskSpec) -> String {
        format!("{}-{}", spec.id, self.node().short())
    }

    /// Runs a command in a task's container and returns its output.
    fn exec(&self, spec: &TaskSpec, argv: &[&str]) -> Result<String, String> {
        let container = self.container(spec);
        try_docker(&[&["exec", &container], argv].concat())
    }
}

impl Drop for App {
    fn drop(&mut self) {
        let filter = format!("label=raptor.app={}", self.name);
        for container in docker(&["ps", "--all", "--quiet", "--filter", &filter]).lines() {
            let _ = try_docker(&["rm", "--force", "--volumes", container]);
        }
        for network in docker(&["network", "ls", "--quiet", "--filter", &filter]).lines() {
            let _ = try_docker(&["network", "rm", network]);
        }
        for volume in docker(&["volume", "ls", "--quiet", "--filter", &filter]).lines() {
            let _ = try_docker(&["volume", "rm", volume]);
        }
    }
}

fn is_ready(status: &TaskStatus) -> bool {
    status.phase == TaskPhase::Running && status.health == Health::Healthy
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn container_is_started_once_and_adopted_by_the_next_agent() {
    let mut app = App::new("adopt");
    let spec = app.server("web");
    app.agent().start_task(&spec).unwrap();
    let first = app.agent().wait(&spec.id, "ready", is_ready);
    TcpStream::connect(first.addresses[&8000]).unwrap();
    app.restart_agent();
    // A new agent's first list must already be complete, or the gateway would drop the task.
    let found = app.agent().list();
    assert_eq!(found, [first]);
    app.agent().start_task(&spec).unwrap();
    assert_eq!(app.agent().list(), found);
    // Other members on this host see only their own tasks.
    assert_eq!(app.start_agent(member("other")).list(), []);
    app.agent().remove(&spec.id);
    assert_eq!(app.agent().list(), []);
    app.agent()
        .run(app.agent().runtime.remove_networks(spec.cluster, &app.name.as_str().into()))
        .unwrap();
    let filter = format!("label=raptor.app={}", app.name);
    assert_eq!(docker(&["network", "ls", "--quiet", "--filter", &filter]), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn container_that_was_created_and_not_started_is_started() {
    let app = App::new("created");
    let spec = app.spec("web", &["sleep", "1000"]);
    let labels = ["raptor.task", "raptor.node", "raptor.revision", "raptor.app"];
    let values =
        [spec.id.to_string(), app.node().to_string(), "9f3c1a".to_owned(), app.name.clone()];
    let labels = labels.iter().zip(values).map(|(key, value)| format!("--label={key}={value}"));
    let labels: Vec<String> = labels.collect();
    let name = format!("--name={}", app.container(&spec));
    let image = image();
    let mut arguments = vec!["create", &name];
    arguments.extend(labels.iter().map(String::as_str));
    arguments.extend([image.as_str(), "sleep", "1000"]);
    docker(&arguments);
    assert_eq!(app.agent().list()[0].phase, TaskPhase::Starting);
    app.agent().start_task(&spec).unwrap();
    app.agent().wait(&spec.id, "ready", is_ready);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn services_reach_each_other_only_in_common_networks() {
    let app = App::new("net");
    let specs = [("web", ["front"].as_slice()), ("api", &["front", "back"]), ("db", &["back"])];
    let specs = specs.map(|(service, networks)| {
        let mut spec = app.spec(service, &["sleep", "1000"]);
        spec.service.networks = networks.iter().map(|name| (*name).to_owned()).collect();
        spec.service.aliases.insert(format!("{service}-alias"));
        app.agent().start_task(&spec).unwrap();
        app.agent().wait(&spec.id, "ready", is_ready);
        spec
    });
    let [web, api, db] = &specs;
    let knows = |spec: &TaskSpec, name: &str| app.exec(spec, &["getent", "hosts", name]).is_ok();
    assert!(knows(web, "api") && knows(api, "web") && knows(api, "db-alias") && knows(db, "api"));
    assert!(!knows(web, "db") && !knows(db, "web-alias"));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn exit_codes_restarts_and_logs_are_kept() {
    let app = App::new("exit");
    let mut spec = app.spec("job", &["sh", "-c", "echo run; echo oops >&2; exit 7"]);
    spec.service.restart = RestartPolicy {
        condition: RestartCondition::OnFailure,
        max_attempts: Some(2),
        ..RestartPolicy::default()
    };
    app.agent().start_task(&spec).unwrap();
    // Following the log blocks until the task has exited for the last time.
    let follow = LogQuery { follow: true, ..LogQuery::default() };
    let mut lines = app.agent().logs(&spec.id, follow);
    lines.sort();
    assert_eq!(lines, ["oops", "oops", "oops", "run", "run", "run"]);
    assert_eq!(app.agent().wait_for_exit(&spec.id).code, Some(7));
    assert_eq!(app.agent().list()[0].restarts, 2);
    let last = LogQuery { tail: Some(1), ..LogQuery::default() };
    assert_eq!(app.agent().logs(&spec.id, last).len(), 1);
}

/// Docker stores a long line in pieces of 16 KiB.
#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn long_line_of_a_log_arrives_whole() {
    let app = App::new("long-line");
    let script = "echo first; head -c 40000 /dev/zero | tr '\\0' x; echo END";
    let mut spec = app.spec("job", &["sh", "-c", script]);
    spec.service.restart.condition = RestartCondition::OnFailure;
    app.agent().start_task(&spec).unwrap();
    app.agent().wait_for_exit(&spec.id);
    let long = format!("{}END", "x".repeat(40_000));
    assert_eq!(app.agent().logs(&spec.id, LogQuery::default()), ["first", long.as_str()]);
    let last = LogQuery { tail: Some(1), ..LogQuery::default() };
    assert_eq!(app.agent().logs(&spec.id, last), [long.as_str()]);

    // A client that follows the log gets the long line, even if no output comes after it.
    let script = "head -c 40000 /dev/zero | tr '\\0' x; echo END; sleep 600";
    let spec = app.spec("silent", &["sh", "-c", script]);
    let agent = app.agent();
    agent.start_task(&spec).unwrap();
    let line = agent.run(async {
        let mut lines =
            agent.runtime.logs(&spec.id, LogQuery { follow: true, ..LogQuery::default() });
        tokio::time::timeout(Duration::from_secs(30), lines.recv()).await
    });
    assert_eq!(line.unwrap().unwrap().text, long);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn health_check_of_the_service_decides_whether_it_is_ready() {
    let app = App::new("health");
    let mut spec = app.server("web");
    // This form of health check needs no shell.
    spec.service.healthcheck.test =
        HealthTest::Command(["test", "-e", "/tmp/ready"].map(str::to_owned).to_vec());
    app.agent().start_task(&spec).unwrap();
    let status = app.agent().wait(&spec.id, "running", |status| status.phase == TaskPhase::Running);
    assert_eq!(status.health, Health::Starting);
    app.exec(&spec, &["touch", "/tmp/ready"]).unwrap();
    app.agent().wait(&spec.id, "ready", is_ready);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn container_gets_its_variables_secrets_files_and_volumes() {
    let app = App::new("data");
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str, content: &str| {
        fs::write(directory.path().join(name), content).unwrap();
        directory.path().join(name)
    };
    let mut spec = app.spec("db", &["sleep", "1000"]);
    spec.environment.insert("LINES_OF_TEXT".to_owned(), "one\ntwo".to_owned());
    spec.environment.insert("PLAIN".to_owned(), "a b=c".to_owned());
    file("password", "hunter2");
    spec.secrets = Some(directory.path().to_owned());
    let target = "/run/secrets/db_password".to_owned();
    let secret = "password".to_owned();
    spec.service.secrets =
        vec![SecretMount { secret, target, uid: None, gid: None, mode: 0o400, is_base64: false }];
    let initial = directory.path().join("data");
    fs::create_dir(&initial).unwrap();
    fs::write(initial.join("first"), "1").unwrap();
    let volume = MountSource::Volume { name: "data".to_owned(), subpath: None };
    let mount = |target: &str, source| Mount {
        target: target.to_owned(),
        source,
        read_only: false,
        options: Vec::new(),
    };
    let configuration = MountSource::Project {
        path: "./data".to_owned(),
        digest: String::new(),
        is_written: false,
    };
    spec.service.mounts = vec![mount("/data", volume), mount("/etc/app", configuration)];
    spec.carried.insert("/etc/app".to_owned(), initial);
    app.agent().start_task(&spec).unwrap();
    app.agent().wait(&spec.id, "ready", is_ready);
    let script = "echo \"$LINES_OF_TEXT\" \"$PLAIN\"; \
        cat /run/secrets/db_password /etc/app/first; echo 2 >/data/second";
    let output = app.exec(&spec, &["sh", "-c", script]).unwrap();
    assert_eq!(output, "one\ntwo a b=c\nhunter21");
    let volume = format!("{}_data", app.name);
    let app_label = "{{index .Labels \"raptor.app\"}}";
    assert_eq!(docker(&["volume", "inspect", "--format", app_label, &volume]), app.name);
    // The volume outlives the task and keeps its content.
    app.agent().remove(&spec.id);
    app.agent().start_task(&spec).unwrap();
    app.agent().wait(&spec.id, "ready", is_ready);
    assert_eq!(app.exec(&spec, &["ls", "/data"]).unwrap(), "second");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stop_signal_and_grace_period_are_respected() {
    let app = App::new("stop");
    let script = "trap 'echo bye; exit 5' INT; echo started; while :; do sleep 0.05; done";
    let mut spec = app.spec("web", &["sh", "-c", script]);
    spec.service.stop_signal = Some("SIGINT".to_owned());
    spec.service.restart.condition = RestartCondition::Always;
    app.agent().start_task(&spec).unwrap();
    wait_until(LIMIT, "its first line", || {
        let lines = app.agent().logs(&spec.id, LogQuery::default());
        if lines == ["started"] { Ok(()) } else { Err(format!("{lines:?}")) }
    });
    app.agent().stop(&spec.id, Duration::from_secs(20));
    assert_eq!(app.agent().wait_for_exit(&spec.id).code, Some(5));
    assert_eq!(app.agent().logs(&spec.id, LogQuery::default()), ["started", "bye"]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn missing_image_is_reported_with_the_error_from_the_registry() {
    let app = App::new("none");
    let mut spec = app.spec("web", &["true"]);
    let image = "localhost:1/no/such:image".to_owned();
    spec.service.runtime = Runtime::Docker { image, pull: PullPolicy::Missing };
    let error = app.agent().start_task(&spec).unwrap_err();
    let cause = error.cause.to_string();
    assert!(cause.starts_with("cannot get the image localhost:1/no/such:image: "), "{cause}");
    assert!(cause.contains("connection refused"), "{cause}");
    assert!(error.hint().contains("localhost:1/no/such:image"), "{}", error.hint());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn members_that_share_an_engine_create_an_apps_network_once() {
    const MEMBERS: usize = 4;
    let app = App::new("race");
    let spec = app.spec("web", &["sleep", "1000"]);
    let barrier = Barrier::new(MEMBERS);

    thread::scope(|scope| {
        for number in 0..MEMBERS {
            let agent = app.start_agent(member(&format!("{}-{number}", app.name)));
            let spec = &spec;
            let barrier = &barrier;
            scope.spawn(move || {
                barrier.wait();
                agent.start_task(spec).unwrap();
            });
        }
    });

    let filter = format!("label=raptor.app={}", app.name);
    let networks = docker(&["network", "ls", "--quiet", "--filter", &filter]);
    assert_eq!(networks.lines().count(), 1, "{networks}");
}
