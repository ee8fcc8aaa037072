//! Tests the HTTP server of `raptor ui` without a browser.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::source;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

const PAGE_ROUTES: [&str; 8] = [
    "GET /api/watch",
    "GET /api/routes",
    "GET /api/logs",
    "GET /api/snapshots",
    "GET /api/revisions",
    "GET /api/usage",
    "POST /api/simulate",
    "POST /api/action",
];

/// An HTTP client that sends the requests that the page would send.
#[derive(Clone)]
pub(super) struct Client {
    address: String,
    host: String,
    token: String,
}

impl Client {
    /// Returns a client for the server in `link` that is not logged in, and the link's secret.
    fn from_link(link: &str) -> (Self, &str) {
        let (address, secret) = link.strip_prefix("http://").unwrap().split_once("/#").unwrap();
        (Self { address: address.into(), host: address.into(), token: String::new() }, secret)
    }

    pub(super) fn log_in(link: &str) -> Self {
        let (client, secret) = Self::from_link(link);
        let token = text(&client.json("POST /login", &json!({"secret": secret}), 200)["token"]);
        Self { token, ..client }
    }

    /// Sends a request such as `GET /`, and returns the status and a reader for the body. The
    /// request uses HTTP/1.0, so that the body is not chunked.
    fn send(&self, request: &str, body: &Value) -> (u16, BufReader<TcpStream>) {
        let Self { address, host, token } = self;
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let length = body.len();
        let mut stream = TcpStream::connect(address).unwrap();
        let message = format!(
            "{request} HTTP/1.0\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        );
        stream.write_all(message.as_bytes()).unwrap();
        stream.set_read_timeout(Some(CONVERGENCE_LIMIT)).unwrap();
        let mut reader = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert!(reader.read_line(&mut head).unwrap() > 0, "{request}: {head}");
        }
        assert!(head.contains("content-security-policy: default-src 'none'"), "{request}: {head}");
        assert!(!head.contains("cookie") && !head.contains("access-control"), "{request}: {head}");
        (head[9..12].parse().unwrap(), reader)
    }

    /// Sends a request, asserts that the status is `expected`, and returns the parsed body.
    #[track_caller]
    pub(super) fn json(&self, request: &str, body: &Value, expected: u16) -> Value {
        let (status, mut reader) = self.send(request, body);
        assert!(expected == 200 || status != 200, "{request} {body} is not refused");
        let mut response = String::new();
        reader.read_to_string(&mut response).unwrap();
        assert_eq!(status, expected, "{request} {body}: {response}");
        serde_json::from_str(&response).unwrap()
    }

    /// Posts an action, asserts that the status is `expected`, and returns the message.
    #[track_caller]
    pub(super) fn act(&self, action: &Value, expected: u16) -> String {
        text(&self.json("POST /api/action", action, expected)["message"])
    }

    /// Returns `action` with its current plan, as a dialog sends it when the user confirms.
    pub(super) fn planned(&self, action: &Value) -> Value {
        let mut dry_run = action.clone();
        dry_run["dry_run"] = json!(true);

        let mut planned = action.clone();
        planned["plan"] = self.json("POST /api/action", &dry_run, 200);
        planned
    }

    /// Opens a stream of JSON lines, and collects the lines in the background.
    pub(super) fn follow(&self, path: &str) -> Tab {
        let (status, reader) = self.send(&format!("GET {path}"), &Value::Null);
        assert_eq!(status, 200, "{path}");
        let tab = Tab { stream: reader.get_ref().try_clone().unwrap(), lines: Arc::default() };
        let lines = Arc::clone(&tab.lines);
        std::thread::spawn(move || {
            let values = reader.lines().map_while(|line| serde_json::from_str(&line.ok()?).ok());
            for value in values {
                lines.lock().unwrap().push(value);
            }
        });
        tab
    }
}

/// An open stream and the lines that it has received, like those of a browser tab.
pub(super) struct Tab {
    stream: TcpStream,
    lines: Arc<Mutex<Vec<Value>>>,
}

impl Tab {
    fn all(&self, topic: &str) -> Vec<Value> {
        let lines = self.lines.lock().unwrap();
        lines.iter().filter(|line| line["type"] == topic).map(|line| line["data"].clone()).collect()
    }

    /// Waits until `is_wanted` accepts the latest value of `topic`, and returns that value.
    fn wait(&self, topic: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
        wait_until(CONVERGENCE_LIMIT, topic, || match self.all(topic).pop() {
            Some(latest) if is_wanted(&latest) => Ok(latest),
            latest => Err(format!("{latest:?}")),
        })
    }

    /// Waits until the server is connected to a member other than `other_than`, and returns its
    /// name.
    pub(super) fn wait_for_member(&self, other_than: &str) -> String {
        let is_other =
            |latest: &Value| latest["state"] == "connected" && latest["member"] != other_than;
        text(&self.wait("connection", is_other)["member"])
    }

    /// Waits for an event whose text begins with `start`, and returns the texts of all events.
    fn wait_for_event(&self, start: &str) -> Vec<String> {
        wait_until(CONVERGENCE_LIMIT, start, || {
            let batches = self.all("events");
            let events = batches.iter().flat_map(|batch| batch.as_array().unwrap());
            let texts: Vec<String> = events.map(|event| text(&event["text"])).collect();
            let is_there = texts.iter().any(|text| text.starts_with(start));
            if is_there { Ok(texts) } else { Err(texts.join("; ")) }
        })
    }
}

impl Drop for Tab {
    fn drop(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

/// Returns all routes of the agent's API, each in the form `METHOD PATH`.
fn agent_routes() -> Vec<String> {
    let table = fs::read_to_string(source::root().join("src/api/request.rs")).unwrap();
    let route = |line: &str| {
        let (method, rest) = line.trim().split_once(" \"/v1/")?;
        let path = rest.split('"').next()?.replace(['{', '}', '*'], "");
        Some(format!("{} /v1/{path}", method.trim()))
    };
    let routes: Vec<String> = table.lines().filter_map(route).collect();
    assert!(routes.len() > 50, "{routes:?}");
    routes
}

fn assert_closed_to_strangers(user: &Client) {
    let stranger = Client { token: "wrong".to_owned(), ..user.clone() };
    for route in PAGE_ROUTES {
        stranger.json(route, &Value::Null, 401);
    }
    for route in agent_routes().iter().map(String::as_str).chain(["GET /metrics"]) {
        user.json(route, &Value::Null, 404);
        user.json(&route.replace(" /", " /api/"), &Value::Null, 404);
    }
    user.json("GET /assets/../routes.rs", &Value::Null, 404);
    let at = |host: &str| Client { host: host.to_owned(), ..user.clone() };
    let refusal = at("evil.example").json("GET /", &Value::Null, 403);
    assert!(text(&refusal["message"]).contains(&user.address), "{refusal}");
    for host in ["localhost:1", "[::1]:2"] {
        assert_eq!(at(host).send("GET /assets/main.js", &Value::Null).0, 200);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn page_finds_a_cluster_outlives_its_members_and_serves_no_stranger() {
    let sandbox = Sandbox::new();
    let (mut ui, mut keys) = sandbox.raptor(["ui", "--port", "0"]).start_for_typing();
    let link = ui.lines(1).remove(0);
    Client::log_in(&link);
    let (visitor, secret) = Client::from_link(&link);
    visitor.json("POST /login", &json!({"secret": secret}), 401);
    keys.write_all(b"\n").unwrap();
    let user = Client::log_in(&ui.lines(2)[1]);
    let tab = user.follow("/api/watch");
    tab.wait("connection", |latest| latest["state"] == "no_cluster");
    // Open more idle connections than the server keeps. They must neither displace the tab nor
    // block later requests.
    let idle: Vec<_> = (0..300).map(|_| TcpStream::connect(&user.address).unwrap()).collect();
    assert_eq!(
        user.json("POST /api/simulate", &json!({"hosts": 9}), 200)["statistics"]["nodes"],
        9
    );
    user.json("POST /api/simulate", &json!({"hosts": 1_000_000}), 400);
    drop(idle);

    sandbox.spawn(3);
    let first = tab.wait_for_member("");
    assert_closed_to_strangers(&user);
    tab.wait("overview", |latest| latest["summary"] == "3 members are running.");
    tab.wait("graph", |latest| latest["links"].as_array().unwrap().len() == 3);
    tab.wait("presence", |latest| latest[0]["activity"] == "ui");
    user.follow("/api/watch?laps=true").wait("lap", |lap| lap["hops"][2].is_object());
    assert_eq!(user.json("GET /api/routes?from=local-2", &Value::Null, 200)["node"], "local-2");
    user.act(&json!({"action": "note", "text": "before"}), 200);
    for name in ["local-1", "local-2", "local-3"] {
        wait_until(CONVERGENCE_LIMIT, "the note", || {
            let events = sandbox.raptor_at(name, ["events"]).success().stdout;
            if events.contains("before") { Ok(()) } else { Err(events) }
        });
    }

    sandbox.kill_machine(&first);
    let second = tab.wait_for_member(&first);
    let is_named = |problem: &Value| {
        text(&problem["message"]).contains(&format!("{first} has been unreachable"))
    };
    tab.wait("overview", |latest| latest["problems"].as_array().unwrap().iter().any(is_named));
    tab.wait("graph", |latest| latest["links"].as_array().unwrap().len() == 1);
    let evict = |confirm: &str| json!({"action": "evict", "member": first, "confirm": confirm});
    assert!(user.act(&user.planned(&evict(&second)), 400).contains("to confirm"));
    assert!(user.act(&evict(&first), 400).contains("the plan has changed"));
    user.act(&user.planned(&evict(&first)), 200);
    tab.wait("members", |latest| latest.as_array().unwrap().len() == 2);

    // A stopped agent keeps its connection open, so only the missing heartbeats reveal the failure.
    sandbox.agent(&second, "run").unwrap().stop();
    tab.wait_for_member(&second);
    user.act(&json!({"action": "note", "text": "after"}), 200);
    let events = tab.wait_for_event("after");
    assert_eq!(events.iter().filter(|text| *text == "before").count(), 1, "{events:?}");

    ui.signal(Signal::INT);
    ui.finish(CONVERGENCE_LIMIT)
        .status(130)
        .stderr_contains(&format!("lost the connection to {first}"));
}

/// Waits for the file that `raptor ui` passes to the browser. Returns its path and the login link
/// in it.
fn browser_file(sandbox: &Sandbox) -> (PathBuf, String) {
    let link = |path: PathBuf| {
        let page = fs::read_to_string(&path).ok()?;
        let (link, _) = page.split("href=\"").nth(1)?.split_once('"')?;
        Some((path, link.to_owned()))
    };
    wait_until(CONVERGENCE_LIMIT, "the browser's file", || {
        let mut files = fs::read_dir(sandbox.path().join("run")).unwrap();
        files.find_map(|entry| link(entry.unwrap().path())).ok_or("none")
    })
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn actions_do_what_their_commands_do_unless_the_page_is_read_only() {
    let shop = Shop::new(1);
    for word in ["one", "two"] {
        shop.write("run.sh", &format!("echo {word}; exec sleep 600"));
        shop.write(
            "compose.yaml",
            "services:
  web:
    provider: {type: process, options: {command: sh run.sh, files: [run.sh]}}
    environment: {RAPTOR_TEST_SANDBOX: '${RAPTOR_TEST_SANDBOX}'}
",
        );
        shop.deploy(&[]).success();
    }
    let sandbox = &shop.sandbox;
    let scale = |replicas| json!({"action": "scale", "app": "shop", "service": "web", "replicas": replicas});

    // The command `true` stands in for the browser, and the test reads the file that the browser
    // would open.
    let mut reading =
        sandbox.raptor(["ui", "--port", "0", "--read-only"]).env("BROWSER", "true").start();
    let (file, link) = browser_file(sandbox);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    Client::log_in(&reading.lines(1)[0]);
    let reader = Client::log_in(&link);
    let tab = reader.follow("/api/watch?laps=true");
    tab.wait_for_member("");
    reader.act(&scale(0), 403);
    reader.act(&json!({"action": "note", "text": "no"}), 403);
    let log = reader.follow("/api/logs?app=shop&service=web");
    wait_until(CONVERGENCE_LIMIT, "the log", || {
        log.lines
            .lock()
            .unwrap()
            .iter()
            .any(|line| line["text"] == "two")
            .then_some(())
            .ok_or("none")
    });

    let mut writing = sandbox.raptor(["ui", "--port", "0", "--no-browser", "-o", "json"]).start();
    let user = Client::log_in(&text(&writing.lines(1)[0].parse::<Value>().unwrap()["url"]));
    user.follow("/api/watch").wait_for_member("");
    assert!(user.act(&scale(1_001), 400).contains("at most 1000"));
    user.act(&user.planned(&scale(2)), 200);
    tab.wait("apps", |latest| latest[0]["services"][0]["ready"] == 2);
    user.act(&user.planned(&json!({"action": "restart", "app": "shop", "service": "web"})), 200);

    // A colleague deploys while the dialog is open. The old plan must not undo that deploy.
    let rollback = json!({"action": "rollback", "app": "shop"});
    let outdated = user.planned(&rollback);
    shop.write("run.sh", "echo three; exec sleep 600");
    shop.deploy(&[]).success();
    assert!(user.act(&outdated, 400).contains("the plan has changed"));
    user.act(&user.planned(&rollback), 200);

    // Open log streams must not block the requests for graphs.
    let _logs = [(); 3].map(|()| user.follow("/api/logs?app=shop&service=web"));
    user.json("GET /api/usage?app=shop&since_s=60", &Value::Null, 200);

    for start in ["scaled shop/web to 2", "restarted shop/web", "started to roll shop back"] {
        tab.wait_for_event(start);
    }
    assert!(user.act(&json!({"action": "ping", "member": "local-1"}), 200).contains("4 of 4"));
    assert!(
        user.act(&json!({"action": "trace", "member": "local-1"}), 200).contains("is reachable")
    );
    let evict = json!({"action": "evict", "member": "local-1", "confirm": "local-1"});
    assert!(user.act(&evict, 400).contains("the last member"));
    for (action, is_paused) in [("pause", true), ("resume", false)] {
        user.act(&user.planned(&json!({"action": action})), 200);
        tab.wait("overview", |latest| latest["paused"] == is_paused);
    }
    assert_eq!(tab.all("lap"), [Value::Null; 0]);

    reading.signal(Signal::INT);
    reading.finish(CONVERGENCE_LIMIT).status(130);
    assert!(!file.exists());
}
