//! Compares `raptor top` with `docker stats` and `free`, and tests `examples/monitoring` with a
//! real Prometheus.

use std::fs;
use std::time::Duration;

use serde_json::Value;

use crate::e2e::hosts::services::Containers;
use crate::e2e::hosts::text;
use crate::e2e::terminal::on_a_terminal;
use crate::source::root;
use crate::support::docker::{LABEL, docker, image, run_name, try_docker};
use crate::support::load::free_port;
use crate::support::process::MARK;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

const LIMIT: Duration = Duration::from_secs(90);

const MIB: f64 = 1024.0 * 1024.0;

/// Holds 40 MiB, writes 8 MiB to the disk, and then uses all the CPU time that it gets.
const BUSY: &str = r#"use Fcntl;
my $memory = "x"; $memory x= 40 << 20;
sysopen my $file, "/tmp/file", O_WRONLY | O_CREAT | O_SYNC or die $!;
syswrite $file, $memory, 8 << 20;
1 while 1;
"#;

/// Outgrows its memory limit once, when the test creates `/tmp/grow`.
const HOG: &str = r#"select undef, undef, undef, 0.1 until unlink "/tmp/grow";
my $memory = "x"; $memory x= 1 << 30;
"#;

/// Holds 50 MiB in a child process.
const TOOL: &str =
    r#"if (fork) { wait } else { my $memory = "x"; $memory x= 50 << 20; sleep 1000 }"#;

/// Sends 2 MB to the address in its argument.
const SENDER: &str = r#"use IO::Socket::INET;
my $socket = IO::Socket::INET->new(PeerAddr => "$ARGV[0]:9", Proto => "udp") or die $!;
$socket->send("x" x 1000) for 1 .. 2000;
"#;

fn deploy_workloads(app: &Containers) {
    let file = format!(
        "name: {name}
x-common: &common {{image: {image}, labels: {{{LABEL}: {run}}}, stop_grace_period: 0s, restart: always}}
services:
  busy:
    <<: *common
    command: perl /busy.pl
    volumes: ['./busy.pl:/busy.pl:ro']
    cpus: 0.25
    mem_limit: 128m
  hog:
    <<: *common
    command: perl /hog.pl
    volumes: ['./hog.pl:/hog.pl:ro']
    mem_limit: 32m
  tool:
    provider: {{type: process, options: {{command: perl tool.pl, files: [tool.pl]}}}}
    environment: [{MARK}]
",
        name = app.name,
        image = image(),
        run = run_name(),
    );

    app.shop.write("compose.yaml", &file);
    app.shop.write("busy.pl", BUSY);
    app.shop.write("hog.pl", HOG);
    app.shop.write("tool.pl", TOOL);
    app.shop.deploy(&[]).success();
}

fn container_of(app: &Containers, service: &str) -> String {
    let filter = format!("name={}.{service}.", app.name);
    app.list(&["ps", "--filter", &filter]).remove(0)
}

fn top(sandbox: &Sandbox, arguments: &[&str]) -> Value {
    sandbox.raptor(["top", "-o", "json"]).args(arguments).success().stdout_json()
}

/// Returns the element of `rows` that belongs to `service`, or `null`.
fn row_of<'a>(rows: &'a Value, service: &str) -> &'a Value {
    let mut rows = rows.as_array().unwrap().iter();
    rows.find(|row| row["service"] == service).unwrap_or(&Value::Null)
}

/// Checks that `measured` is within 10 percent of `reference`.
fn compare(what: &str, measured: &Value, reference: f64) -> Result<(), String> {
    let comparison = format!("{what}: raptor has {measured}, and the reference is {reference}");
    println!("{comparison}");

    match measured.as_f64() {
        Some(measured) if (measured - reference).abs() <= 0.1 * reference => Ok(()),
        _ => Err(comparison),
    }
}

/// One sample of `docker stats`.
struct DockerStats {
    cpu_percent: f64,
    memory_bytes: f64,
    sent_bytes: f64,
    written_bytes: f64,
}

impl DockerStats {
    fn of(container: &str) -> Self {
        let format = "{{.CPUPerc}} / {{.MemUsage}} / {{.NetIO}} / {{.BlockIO}}";
        let line = docker(&["stats", "--no-stream", "--format", format, container]);
        let values: Vec<f64> = line.split(" / ").map(parse_quantity).collect();

        let [cpu_percent, memory_bytes, _, _, sent_bytes, _, written_bytes] = values[..] else {
            panic!("{line}");
        };
        Self { cpu_percent, memory_bytes, sent_bytes, written_bytes }
    }
}

/// Parses a value such as `25.3MiB` or `12.5%`.
fn parse_quantity(quantity: &str) -> f64 {
    let number = quantity.trim_end_matches(|letter: char| !letter.is_ascii_digit());
    let factor = match &quantity[number.len()..] {
        "%" | "B" => 1.0,
        "kB" => 1e3,
        "MB" => 1e6,
        "KiB" => 1024.0,
        "MiB" => MIB,
        unit => panic!("unexpected unit {unit}"),
    };
    number.parse::<f64>().unwrap() * factor
}

/// Returns the value of the metric `name` for the service `busy`, or `null`.
fn metric_of_busy(sandbox: &Sandbox, name: &str) -> Value {
    let metrics = sandbox.raptor_at("local-1", ["agent", "metrics"]).success().stdout;
    let mut lines = metrics.lines().filter(|line| line.starts_with(name));
    let line = lines.find(|line| line.contains("service=\"busy\""));
    line.map_or(Value::Null, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn top_agrees_with_docker_stats_and_free_and_a_task_says_that_it_lacked_memory() {
    let app = Containers::new("top");
    deploy_workloads(&app);

    compare_with_docker_stats(&app);
    compare_with_free(&app.shop.sandbox);
    check_process_and_history(&app);
    check_out_of_memory(&app);

    let mut live = on_a_terminal(&app.shop.sandbox, "top").env("TERM", "xterm").start();
    wait_until(LIMIT, "the second frame of the live view", || {
        if live.printed("\n\x1b[H\x1b[J") { Ok(()) } else { Err("at most one frame") }
    });

    let unknown = app.shop.sandbox.raptor(["top", "local-7"]).run();
    unknown.status(1).stderr_contains("did you mean \"local-1\"");
}

fn compare_with_docker_stats(app: &Containers) {
    let sandbox = &app.shop.sandbox;
    let busy = container_of(app, "busy");
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let receiver = docker(&["inspect", "--format", format, &container_of(app, "hog")]);
    docker(&["exec", &busy, "perl", "-e", SENDER, &receiver]);

    // The two tools measure one after the other, so they agree only once the container's load is
    // steady.
    let (task, stats) = wait_until(LIMIT, "a steady load", || {
        let stats = DockerStats::of(&busy);
        let task = row_of(&top(sandbox, &[&app.name])["tasks"], "busy").clone();
        compare("CPU", &task["cpu_percent"], stats.cpu_percent)?;
        compare("memory", &task["memory_bytes"], stats.memory_bytes)?;
        Ok::<_, String>((task, stats))
    });
    assert_eq!(task["cpu_limit_percent"], 25.0);
    assert_eq!(task["memory_limit_bytes"], 128 << 20);

    // `docker stats` shows totals, which raptor has only in its metrics.
    let sent = metric_of_busy(sandbox, "raptor_task_network_sent_bytes_total");
    assert!(stats.sent_bytes > 1e5, "{}", stats.sent_bytes);
    compare("sent", &sent, stats.sent_bytes).unwrap();

    // With cgroup v1, the kernel may count no disk traffic. Docker then shows zero, and raptor
    // shows nothing.
    let written = metric_of_busy(sandbox, "raptor_task_disk_written_bytes_total");
    if stats.written_bytes > 0.0 || !written.is_null() {
        compare("written", &written, stats.written_bytes).unwrap();
    }
}

fn compare_with_free(sandbox: &Sandbox) {
    // Inside a container, `free` shows the whole host, of which the member uses only a part.
    // Only a host sees the kernel's threads.
    let is_container = !fs::read_to_string("/proc/2/comm").is_ok_and(|name| name == "kthreadd\n");

    wait_until(LIMIT, "steady memory usage", || {
        let member = top(sandbox, &["local-1"])["members"][0].clone();
        let output = sandbox.program("free").arg("--bytes").success().stdout;
        let words = output.lines().nth(1).unwrap().split_whitespace();
        let columns: Vec<f64> = words.skip(1).map(|word| word.parse().unwrap()).collect();
        let [total, .., available] = columns[..] else { panic!("{output}") };

        if is_container {
            println!("inside a container, `free` is only an upper bound");
            assert!(member["memory_bytes"].as_f64().unwrap() < total, "{member}");
            return Ok(());
        }
        compare("total memory", &member["memory_limit_bytes"], total)?;
        compare("used memory", &member["memory_bytes"], total - available)
    });
}

fn check_process_and_history(app: &Containers) {
    let history = wait_until(LIMIT, "the history of the process", || {
        let history = top(&app.shop.sandbox, &["--since", "1h"]);
        if row_of(&history["services"], "tool").is_null() { Err(history) } else { Ok(history) }
    });
    assert!(history["members"][0]["memory_bytes"][0].is_u64(), "{history}");

    let usage = top(&app.shop.sandbox, &[]);
    let tool = row_of(&usage["tasks"], "tool");
    let memory_mib = tool["memory_bytes"].as_f64().unwrap() / MIB;
    assert!((50.0..70.0).contains(&memory_mib), "{tool}");
    assert!(tool["cpu_percent"].is_f64() && tool["network_sent_bytes_per_s"].is_null(), "{tool}");
}

fn check_out_of_memory(app: &Containers) {
    const REASON: &str = "killed for lack of memory (limit 32 MiB)";

    // The kernel may kill this command together with the container.
    let _ = try_docker(&["exec", &container_of(app, "hog"), "touch", "/tmp/grow"]);

    for command in [&["service", "tasks", &app.name][..], &["ps"], &["status"]] {
        wait_until(LIMIT, &format!("the reason in {command:?}"), || {
            let output = app.shop.sandbox.raptor(command).run().stdout;
            if output.contains(REASON) { Ok(()) } else { Err(output) }
        });
    }
}

/// A deployment of `examples/monitoring` that uses free ports and the host's Prometheus binary.
struct Monitoring {
    app: Containers,
    /// This field is dropped after `app`, whose container uses the volume.
    _volume: Volume,
    metrics_port: u16,
    web_port: u16,
}

/// A Docker volume that is removed at the end of the test.
struct Volume(String);

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = try_docker(&["volume", "rm", &self.0]);
    }
}

impl Monitoring {
    fn deploy() -> Self {
        let app = Containers::new("monitoring");
        let volume = Volume(format!("{}_data", app.name));
        let this = Self { app, _volume: volume, metrics_port: free_port(), web_port: free_port() };
        let shop = &this.app.shop;

        for name in ["compose.yaml", "prometheus.yml", "alerts.yml"] {
            let text = fs::read_to_string(root().join("examples/monitoring").join(name)).unwrap();
            let text = text
                .replace(":9863", &format!(":{}", this.metrics_port))
                .replace(":9090", &format!(":{}", this.web_port))
                .replace("interval: 15s", "interval: 2s");
            shop.write(name, &text);
        }
        let local_image = format!(
            "name: {}
services:
  prometheus:
    image: {}
    entrypoint: [/usr/bin/prometheus]
    labels: {{{LABEL}: {}}}
    volumes: ['/usr/bin/prometheus:/usr/bin/prometheus:ro']
",
            this.app.name,
            image(),
            run_name()
        );
        shop.write("local-image.yaml", &local_image);

        let port = this.metrics_port.to_string();
        shop.sandbox.raptor(["config", "set", "metrics.port", &port]).success();
        shop.deploy(&[]).arg(shop.sandbox.path().join("shop/local-image.yaml")).success();
        this
    }

    /// Waits until the instant query `query` has a series for exactly the members `expected`.
    fn wait_for(&self, query: &str, expected: &[&str]) {
        let url = format!("http://127.0.0.1:{}/api/v1/query", self.web_port);
        let parameter = format!("query={query}");

        wait_until(LIMIT, query, || {
            let body = self.curl(&["--data-urlencode", &parameter, &url])?;
            let response: Value = serde_json::from_str(&body).unwrap();
            let series = response["data"]["result"].as_array().unwrap();

            let mut members: Vec<String> =
                series.iter().map(|series| text(&series["metric"]["instance"])).collect();
            members.sort();
            if members == expected { Ok(()) } else { Err(body) }
        });
    }

    /// Returns the body of a successful response, or else the error message.
    fn curl(&self, arguments: &[&str]) -> Result<String, String> {
        let curl = self.app.shop.sandbox.program("curl").args(["-fsS", "--noproxy", "*"]);
        let run = curl.args(arguments).run();
        if run.code() == 0 { Ok(run.stdout) } else { Err(run.stderr) }
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn prometheus_of_the_example_scrapes_all_members_and_alerts_when_one_dies() {
    let monitoring = Monitoring::deploy();
    let sandbox = &monitoring.app.shop.sandbox;
    let promtool = |arguments: &[&str]| {
        sandbox.program("promtool").args(arguments).current_dir(root().join("examples/monitoring"))
    };
    promtool(&["check", "config", "prometheus.yml"]).success();
    promtool(&["test", "rules", "alerts.test.yml"]).success();

    // A member that joins later is scraped too, even if it is a worker.
    sandbox.raptor(["spawn", "--role", "worker", "--name", "vps"]).success();
    let both = ["local-1", "vps"];
    monitoring.wait_for("raptor_member_memory_bytes / raptor_member_memory_limit_bytes", &both);
    monitoring.wait_for("raptor_member_disk_free_bytes / raptor_member_disk_size_bytes", &both);
    monitoring.wait_for("raptor_task_memory_bytes / raptor_task_memory_limit_bytes", &["local-1"]);
    monitoring.wait_for("raptor_task_restarts_total", &["local-1"]);

    let agent = format!("http://127.0.0.1:{}", monitoring.metrics_port);
    let metrics = monitoring.curl(&[&format!("{agent}/members/local-1/metrics")]).unwrap();
    promtool(&["check", "metrics"]).stdin(metrics).success();

    let targets = format!("{agent}/targets");
    assert!(monitoring.curl(&[&format!("{agent}/v1/document")]).unwrap_err().contains("404"));
    assert!(monitoring.curl(&["-H", "Host: evil.test", &targets]).unwrap_err().contains("403"));

    assert_eq!(top(sandbox, &[])["members"].as_array().unwrap().len(), 2);
    sandbox.kill_machine("vps");
    monitoring.wait_for("ALERTS{alertname='MemberUnreachable'}", &["vps"]);
    sandbox.wait_for_status("local-1", "vps", "failed");
    for arguments in [&["top", "-o", "json"][..], &["top", "-o", "json", "--since", "1h"]] {
        let partial =
            sandbox.raptor(arguments).run().status(3).stderr_contains("vps").stdout_json();
        assert_eq!(partial["members"][0]["node"], "local-1");
        assert_eq!(partial["unreachable"][0]["node"], "vps");
    }

    sandbox.raptor(["config", "unset", "metrics.port"]).success();
    wait_until(LIMIT, "the closed port", || match monitoring.curl(&[&targets]) {
        Ok(body) => Err(body),
        Err(_) => Ok(()),
    });
}
