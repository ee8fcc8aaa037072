//! Tests `raptor deploy` and `raptor service` with tasks that are plain processes, which need
//! neither Docker nor root.

mod connections;
mod consent;
mod deploys_at_once;
mod hopeless_deploys;
mod jobs;
mod logs;
mod other_member;
mod readiness;
mod routes;
mod runtime_plugins;
mod sealing;
mod second_copy;
mod stopping;
mod theft;
mod unreachable;
mod upgrade;
mod workers;

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::e2e::text;
use crate::support::load::{Load, free_port, get};
use crate::support::process::MARK;
use crate::support::sandbox::Sandbox;
use crate::support::wait::{stays, wait_until};

const LIMIT: Duration = Duration::from_secs(60);

/// The number of clients that send requests concurrently during a rolling update.
const CONNECTIONS: usize = 50;

/// An HTTP server in Perl that responds to each request with `$WORD` and its process ID. It takes
/// the port as its argument. `/large` is a large download, and `/chat` upgrades to a connection
/// that echoes each line.
const SERVER: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = $SIG{CHLD} = 'IGNORE';
$| = 1;
my $server = IO::Socket::INET->new(Listen => 128, LocalAddr => $ENV{BIND} || '127.0.0.1',
    LocalPort => $ARGV[0], ReuseAddr => 1) or die $!;
print "$ENV{WORD} listens\n";
while (my $client = $server->accept) {
    my $request = <$client> // next;
    while (my $line = <$client>) { last if $line =~ /^\r?\n$/ }
    if ($request =~ m{^GET /(large|chat)}) {
        next if fork;
        if ($1 eq 'large') {
            print $client "HTTP/1.1 200 OK\r\nContent-Length: ", 64 << 20, "\r\n\r\n";
            print $client 'x' x (1 << 20) for 1 .. 64;
        } else {
            print $client "HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
            while (my $line = <$client>) { print $client $line }
        }
        exit;
    }
    my $body = "$ENV{WORD} $$";
    print $client "HTTP/1.1 200 OK\r\nContent-Length: ", length $body, "\r\nConnection: close\r\n\r\n$body";
    close $client;
}
"#;

/// A cluster of local members, and the project directory of an app named `shop`.
pub(super) struct Shop {
    pub(super) sandbox: Sandbox,
    /// The free port on which `web` is published.
    pub(super) port: u16,
}

impl Shop {
    pub(super) fn new(members: usize) -> Self {
        let sandbox = Sandbox::new();
        sandbox.spawn(members);
        Self::in_cluster(sandbox)
    }

    /// Creates a cluster of one member, whose agent has an environment variable that later commands
    /// do not have.
    pub(super) fn with_agent_variable(key: &str, value: &str) -> Self {
        let sandbox = Sandbox::new();
        sandbox.raptor(["spawn"]).env(key, value).success();
        sandbox.wait_for_alive(1);
        Self::in_cluster(sandbox)
    }

    fn in_cluster(sandbox: Sandbox) -> Self {
        fs::create_dir(sandbox.path().join("shop")).unwrap();
        let shop = Self { sandbox, port: free_port() };
        shop.write("server.pl", SERVER);
        shop
    }

    /// Writes a file to the project directory.
    pub(super) fn write(&self, name: &str, content: &str) {
        fs::write(self.sandbox.path().join("shop").join(name), content).unwrap();
    }

    /// Writes a Compose file with the service `web`, which responds with `word`. `more` is appended
    /// to the file, and can contain more keys of `web`, other services or top-level sections.
    pub(super) fn write_web(&self, word: &str, replicas: u32, more: &str) {
        let port = self.port;
        let text = format!(
            "services:
  web:
    provider:
      type: process
      options: {{command: perl server.pl $$PORT, files: [server.pl]}}
    environment: {{WORD: {word}, {MARK}: '${{{MARK}}}'}}
    ports: ['{port}:8000']
    deploy: {{replicas: {replicas}}}
    healthcheck: {{interval: 500ms, retries: 6}}
{more}"
        );
        self.write("compose.yaml", &text);
    }

    /// Adds `app_protocol: http` to the port of `web` in the Compose file.
    pub(super) fn declare_http(&self) {
        let text = fs::read_to_string(self.sandbox.path().join("shop/compose.yaml")).unwrap();
        let long = format!("{{published: {}, target: 8000, app_protocol: http}}", self.port);
        self.write("compose.yaml", &text.replace(&format!("'{}:8000'", self.port), &long));
    }

    pub(super) fn deploy(&self, arguments: &[&str]) -> crate::support::run::Invocation {
        let file = self.sandbox.path().join("shop/compose.yaml");
        self.sandbox.raptor(["deploy"]).arg(file).args(arguments)
    }

    /// Returns the row of the service `name` in `raptor services`.
    pub(super) fn service(&self, name: &str) -> Value {
        let rows = self.sandbox.raptor(["services", "-o", "json"]).success().stdout_json();
        let row = rows.as_array().unwrap().iter().find(|row| row["service"] == name).cloned();
        row.unwrap_or_else(|| panic!("no {name} in {rows}"))
    }

    /// Returns the IDs of the tasks of the service `name`.
    fn tasks(&self, name: &str) -> BTreeSet<String> {
        let service = self.service(name);
        service["tasks"].as_array().unwrap().iter().map(|task| text(&task["id"])).collect()
    }

    /// Returns the steps that `deploy --dry-run` prints, sorted, in the format of
    /// [`Self::performed`].
    fn planned(&self) -> Vec<String> {
        let plan = self.deploy(&["--dry-run", "-o", "json"]).success().stdout_json();
        let describe = |step: &Value| {
            let values = ["step", "service", "slot", "revision", "task"].map(|key| &step[key]);
            let words = values.into_iter().filter(|value| !value.is_null());
            words.map(|word| word.to_string().replace('"', "")).collect::<Vec<String>>().join(" ")
        };
        let mut steps: Vec<String> =
            plan["steps"].as_array().unwrap().iter().map(describe).collect();
        steps.sort_unstable();
        steps
    }

    /// Returns the steps that the coordinator has ordered, sorted. They come from the logs of all
    /// agents, because any member may be the coordinator.
    ///
    /// A step looks like `start web 1 REVISION`. It omits the member, because the member with the
    /// most free resources can change at any moment.
    fn performed(&self) -> Vec<String> {
        let members = self.sandbox.members();
        let logs = members.iter().map(|member| {
            let home = self.sandbox.machine(&text(&member["name"]));
            fs::read_to_string(home.join("agent/agent.log")).unwrap()
        });
        let log: String = logs.collect();
        let steps = log.lines().filter_map(|line| line.split_once(" step=")).map(|(_, step)| {
            let step = step.split(" node: ").next().unwrap().replace(['{', '}', '"', ','], " ");
            let words = step.split_whitespace().filter(|word| !word.ends_with(':'));
            words.collect::<Vec<&str>>().join(" ").to_lowercase()
        });
        let mut steps: Vec<String> = steps.collect();
        steps.sort_unstable();
        steps
    }

    /// Waits until exactly these steps were performed after `earlier`.
    fn wait_for_steps(&self, earlier: &[String], planned: &[String]) {
        let mut expected = [earlier, planned].concat();
        expected.sort_unstable();
        wait_until(LIMIT, "the steps of the dry run", || {
            let performed = self.performed();
            if performed == expected {
                Ok(())
            } else {
                Err(format!("{performed:#?}, not {expected:#?}"))
            }
        });
    }

    /// Waits until exactly `count` processes respond on the published port, and returns their
    /// process IDs.
    fn processes(&self, count: usize) -> BTreeSet<i32> {
        wait_until(LIMIT, &format!("{count} processes"), || {
            let bodies = (0..20 * count).filter_map(|_| get(self.port).ok());
            let found: BTreeSet<i32> =
                bodies.filter_map(|body| body.split(' ').next_back()?.parse().ok()).collect();
            if found.len() == count { Ok(found) } else { Err(format!("{found:?}")) }
        })
    }
}

const CLOCK: &str = "  clock:
    provider:
      type: process
      options: {command: 'sh -c \"while true; do echo tick; sleep 1; done\"'}
    environment: [RAPTOR_TEST_SANDBOX]
";

/// A smoke test for `cargo test`. The other tests in this module need Perl, but this one needs only
/// a shell.
#[test]
fn process_is_deployed_updated_and_removed() {
    let shop = Shop::new(2);
    shop.write("greet.sh", "echo \"$GREETING\"\nexec sleep 1000\n");

    for greeting in ["first revision", "second revision"] {
        let compose_file = format!(
            "services:
  greeter:
    provider: {{type: process, options: {{command: sh greet.sh, files: [greet.sh]}}}}
    environment: [GREETING={greeting}, {MARK}]
    deploy: {{replicas: 2}}
"
        );
        shop.write("compose.yaml", &compose_file);
        shop.deploy(&[]).success();

        assert_eq!(shop.service("greeter")["ready"], 2);
        wait_until(LIMIT, "the greeting of both replicas", || {
            let logs = shop.sandbox.raptor(["logs", "shop/greeter"]).success().stdout;
            if logs.matches(greeting).count() == 2 { Ok(()) } else { Err(logs) }
        });
    }

    shop.sandbox.raptor(["service", "rm", "shop", "--yes"]).success();
    let remaining = shop.sandbox.processes_with(&["sleep 1000"]);
    assert!(remaining.is_empty(), "{remaining:?}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn deployed_services_answer_and_a_second_deploy_changes_nothing() {
    let shop = Shop::new(2);
    shop.write_web("one", 2, CLOCK);
    let planned = shop.planned();
    assert_eq!(planned.iter().filter(|step| step.starts_with("start ")).count(), 3, "{planned:?}");
    shop.sandbox.raptor(["services", "-o", "json"]).success().stdout_is("[]\n");

    let done = shop.deploy(&["-o", "json"]).success().stdout_json();
    assert_eq!((&done["result"], &done["app"]), (&"deployed".into(), &"shop".into()));
    shop.wait_for_steps(&[], &planned);
    for (name, count) in [("web", 2), ("clock", 1)] {
        let service = shop.service(name);
        assert_eq!(
            (service["ready"].as_u64(), service["replicas"].as_u64()),
            (Some(count), Some(count))
        );
    }
    let processes = shop.processes(2);

    let again = shop.deploy(&["-o", "json"]).success().stdout_json();
    assert_eq!(again["result"], "already_deployed", "{again}");
    assert_eq!(shop.processes(2), processes);
    // Every member knows the app, and can fetch the logs from the member that runs the task.
    for member in ["local-1", "local-2"] {
        shop.sandbox.raptor_at(member, ["logs", "shop/clock"]).success().stdout_contains("tick");
    }
    shop.sandbox
        .raptor(["service", "exec", "shop/web", "--", "sh", "-c", "echo $WORD"])
        .success()
        .stdout_is("one\n");
    let mistyped = shop.sandbox.raptor(["service", "exec", "shop/web", "--", "bsah"]).run();
    mistyped.stderr_contains("cannot start bsah: it is not in PATH");
    shop.sandbox.raptor(["logs", "shop-web-1"]).run().status(1).stderr_contains("write shop/web");

    shop.sandbox.raptor(["service", "rm", "shop"]).success();
    assert!(get(shop.port).is_err());
    shop.sandbox.raptor(["destroy", "--all", "--yes"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn mistakes_in_the_file_are_named_all_at_once() {
    let sandbox = Sandbox::new();
    let file = sandbox.path().join("compose.yaml");
    let text = "services:
  a:
    imagee: x
  b:
    image: ${TAG:?is needed}
    env_file: none.env
";
    fs::write(&file, text).unwrap();
    let run = sandbox.raptor(["deploy"]).arg(&file).run().status(2);
    for part in
        ["compose.yaml:3: ", "imagee", "compose.yaml:5: ", "TAG", "compose.yaml:6: ", "none.env"]
    {
        assert!(run.stderr.contains(part), "{part}: {}", run.stderr);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn update_loses_no_request_and_a_rollback_brings_the_old_revision_back() {
    let shop = Shop::new(1);
    shop.write_web("one", 3, "");
    shop.deploy(&[]).success();
    let load = Load::start(shop.port, CONNECTIONS);
    shop.write_web("two", 3, "");
    let earlier = shop.performed();
    let planned = shop.planned();
    for (step, count) in [("start ", 3), ("drain ", 3), ("stop ", 3), ("accept ", 1)] {
        let found = planned.iter().filter(|planned| planned.starts_with(step)).count();
        assert_eq!(found, count, "{step}: {planned:?}");
    }
    shop.sandbox.raptor(["chat", "hands off"]).env("USER", "ann").success();
    shop.deploy(&[]).success().stdout_contains("deployed in").stderr_contains(": hands off\n");
    let after: BTreeSet<String> = (0..100).map(|_| get(shop.port).unwrap()).collect();
    assert!(after.iter().all(|body| body.starts_with("two ")), "{after:?}");
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new(), "of {} requests", report.requests);
    shop.wait_for_steps(&earlier, &planned);

    shop.sandbox.raptor(["service", "rollback", "shop"]).success();
    assert!(get(shop.port).unwrap().starts_with("one "));
    shop.sandbox.raptor(["service", "rollback", "shop"]).success();
    assert!(get(shop.port).unwrap().starts_with("two "));
    shop.sandbox.raptor(["service", "stop", "shop/web"]).success();
    let events = shop.sandbox.raptor(["events"]).success();
    let counts = [" deployed shop ", " rolled shop back to ", " stopped shop/web\n"];
    assert_eq!(counts.map(|part| events.stdout.matches(part).count()), [2, 2, 1], "{events:?}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn revision_that_fails_is_rolled_back_while_the_old_one_serves_requests() {
    let shop = Shop::new(1);
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    let load = Load::start(shop.port, 2);
    shop.write("server.pl", "print \"no such table\\n\"; exit 3;\n");
    let failed = shop.deploy(&[]).run().status(1);
    assert!(failed.stderr.contains("no such table"), "{failed:?}");
    assert!(failed.stderr.contains("exited 3"), "{failed:?}");
    // This revision keeps running, but never listens on its port.
    shop.write("server.pl", "sleep 1000;\n");
    let late = shop.deploy(&["-o", "json"]).run().status(1).stdout_json();
    assert_eq!(late["result"], "rolled_back", "{late}");
    let inspect = shop.sandbox.raptor(["service", "inspect", "shop/web"]).success();
    inspect.stdout_contains("port 8000 does not accept connections");
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new());
    assert!(report.bodies.iter().all(|body| body.starts_with("one ")), "{:?}", report.bodies);
    // A deploy does not wait for the tasks that it has told to stop.
    wait_until(LIMIT, "the failed task to stop", || {
        let tasks = shop.tasks("web");
        if tasks.len() == 1 { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
    shop.sandbox.raptor(["status"]).success().stdout_contains("warning: the last deploy of shop");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn killed_task_comes_back_as_its_restart_policy_says() {
    let shop = Shop::new(1);
    let jobs = "  never:
    provider: {type: process, options: {command: sleep 1000}}
    environment: [RAPTOR_TEST_SANDBOX]
    restart: 'no'
  done:
    provider: {type: process, options: {command: 'true'}}
    restart: on-failure
";
    shop.write_web("one", 1, jobs);
    shop.deploy(&[]).success();
    let kill = |pid: i32| kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    let old = shop.processes(1);
    kill(*old.first().unwrap());
    wait_until(Duration::from_secs(5), "another process", || {
        let new = shop.processes(1);
        if new == old { Err("the old one") } else { Ok(()) }
    });
    let sleeper = shop.sandbox.processes_with(&["sleep 1000"]);
    let sleeper = sleeper.iter().find(|process| process.command_line == "sleep 1000").unwrap();
    kill(sleeper.pid);
    wait_until(LIMIT, "the task to exit", || {
        let service = shop.service("never");
        if service["tasks"][0]["state"] == "ended" { Ok(()) } else { Err(service.to_string()) }
    });
    stays(Duration::from_secs(2), "both stay ended", || {
        let states = ["never", "done"].map(|name| text(&shop.service(name)["tasks"][0]["state"]));
        if states == ["ended", "ended"] { Ok(()) } else { Err(format!("{states:?}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn service_is_scaled_restarted_and_stopped_by_hand() {
    let shop = Shop::new(1);
    shop.write_web("one", 1, "");
    let file = shop.sandbox.path().join("shop/compose.yaml");
    let content = fs::read_to_string(&file).unwrap().replace("    deploy: {replicas: 1}\n", "");
    fs::write(&file, content).unwrap();
    shop.deploy(&[]).success();
    let service = |words: &[&str]| shop.sandbox.raptor(["service"]).args(words).success();
    service(&["scale", "shop/web=3", "--dry-run"]).stdout_is("scale shop/web to 3 tasks\n");
    service(&["move", "shop/web", "local-1", "--dry-run"]).stdout_is("move shop/web to local-1\n");
    let drain = shop.sandbox.raptor(["drain", "local-1", "--dry-run"]).run().status(1);
    drain.stdout_is(
        "drain local-1\ncannot move shop/web: no member on another machine is reachable\n",
    );
    service(&["scale", "shop/web=3"]);
    let three = shop.processes(3);
    // The Compose file does not set `replicas`, so a deploy keeps the manually set number.
    shop.deploy(&["-o", "json"]).success().stdout_contains("already_deployed");
    let load = Load::start(shop.port, 2);
    service(&["restart", "web"]);
    assert!(shop.processes(3).is_disjoint(&three));
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new());
    service(&["stop", "shop"]);
    assert!(shop.tasks("web").is_empty());
    service(&["start", "shop/web"]);
    assert_eq!(shop.processes(3).len(), 3);
}
