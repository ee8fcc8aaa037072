//! Measures requests through the gateway on one core, and compares it with nginx, Caddy and no
//! proxy at all. The task behind the proxy and the load generator (`wrk`) share the other core.
//! Proxies that are not installed are skipped.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::convert::Infallible;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{fs, thread};

use hyper::Response;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use raptor_gateway::client::GatewayClient;
use raptor_model::gateway::RoutingTablePart;
use serde_json::json;
use support::process::Memory;
use support::{RAPTOR, run, until, verdict};

const LIMIT: Duration = Duration::from_secs(10);
const SECONDS: &str = "4s";
/// The number of rounds. The proxies take turns, because other load on the host varies.
const ROUNDS: usize = 3;

/// A proxy that forwards requests to the task, and its results.
struct Proxy {
    name: &'static str,
    address: SocketAddr,
    process: Option<Child>,
    idle: Option<Memory>,
    requests: Vec<f64>,
    latencies: Vec<f64>,
}

fn main() {
    let directory = tempfile::Builder::new().prefix("rb").tempdir_in("/tmp").unwrap();
    let task = start_task();
    let mut proxies = vec![Proxy::new("baseline: no proxy", task, None)];
    proxies.push(raptor(directory.path(), task));
    proxies.extend(nginx(directory.path(), task));
    proxies.extend(caddy(directory.path(), task));
    thread::sleep(Duration::from_secs(2));
    for proxy in &mut proxies {
        proxy.idle = proxy.process.as_ref().map(|process| Memory::of(process.id()));
    }
    for _ in 0..ROUNDS {
        for proxy in &mut proxies {
            let (requests, _) = wrk(proxy.address, 50);
            let (_, latency) = wrk(proxy.address, 1);
            proxy.requests.push(requests);
            proxy.latencies.push(latency);
        }
    }
    print(&proxies);
}

fn print(proxies: &[Proxy]) {
    println!(
        "{:<20} {:>10}  {:>14}  {:>9}  {:>10}",
        "", "requests/s", "added latency", "idle", "after"
    );
    let baseline = median(&proxies[0].latencies);
    let rate =
        |name| proxies.iter().find(|proxy| proxy.name == name).map(|proxy| median(&proxy.requests));
    for proxy in proxies {
        let added = median(&proxy.latencies) - baseline;
        let own = |memory: Memory| format!("{:.1} MB", memory.own);
        let idle = proxy.idle.map_or_default(own);
        let after = proxy.process.as_ref().map(|process| own(Memory::of(process.id())));
        let name = proxy.name;
        let requests = median(&proxy.requests);
        println!(
            "{name:<20} {requests:>10.0}  {added:>11.0} us  {idle:>9}  {:>10}",
            after.unwrap_or_default()
        );
    }
    let added = median(&proxies[1].latencies) - baseline;
    println!("{}", verdict(added < 150.0, "added latency 150 us"));
    println!("{}", verdict(proxies[1].idle.unwrap().own < 4.0, "idle 4 MB"));
    if let (Some(raptor), Some(caddy)) = (rate("raptor"), rate("caddy")) {
        println!("{} ({:.2} x)", verdict(raptor >= caddy, "requests of caddy"), raptor / caddy);
    }
}

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

impl Proxy {
    fn new(name: &'static str, address: SocketAddr, process: Option<Child>) -> Self {
        until(LIMIT, name, || TcpStream::connect(address).is_ok());
        Self { name, address, process, idle: None, requests: Vec::new(), latencies: Vec::new() }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // The measurement is over either way.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Starts a server on the second core that responds to every request with a short text.
fn start_task() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    listener.set_nonblocking(true).unwrap();
    run(Command::new("taskset").args(["-p", "2", &std::process::id().to_string()]));
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                stream.set_nodelay(true).unwrap();
                let service = service_fn(|_| async {
                    Ok::<_, Infallible>(Response::new("hello from the task\n".to_owned()))
                });
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
    });
    address
}

/// Prepares a command that runs on the first core and discards its output.
fn on_first_core(program: &Path) -> Command {
    let mut command = Command::new("taskset");
    command.args(["-c", "0"]).arg(program).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

fn free_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

fn raptor(directory: &Path, task: SocketAddr) -> Proxy {
    let home = directory.join("r");
    let process = on_first_core(&RAPTOR)
        .env("RAPTOR_HOME", &home)
        .args(["agent", "gateway"])
        .spawn()
        .unwrap();
    let part: RoutingTablePart = serde_json::from_value(json!({"cluster": "bench", "listeners": [{
        "name": "task", "address": "127.0.0.1", "protocol": "http", "routes": [{
            "service": "task", "backends": [{"task": "1", "address": task}]}]}]}))
    .unwrap();
    let client = GatewayClient::new(&home.join("gateway"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    until(LIMIT, "gateway", || runtime.block_on(client.status()).is_ok());
    let reports = runtime.block_on(client.put_part("bench", &part)).unwrap();
    Proxy::new("raptor", reports[0].address.unwrap(), Some(process))
}

fn nginx(directory: &Path, task: SocketAddr) -> Option<Proxy> {
    let program = find_in_path("nginx")?;
    let address = free_address();
    let file = directory.join("nginx.conf");
    let directory = directory.display();
    let text = format!(
        "daemon off; master_process off; pid {directory}/nginx.pid; error_log /dev/null;
         events {{ worker_connections 1024; }}
         http {{
             access_log off; client_body_temp_path {directory}; proxy_temp_path {directory};
             fastcgi_temp_path {directory}; uwsgi_temp_path {directory}; scgi_temp_path {directory};
             keepalive_requests 100000000;
             upstream task {{ server {task}; keepalive 64; keepalive_requests 100000000; }}
             server {{ listen {address}; location / {{
                 proxy_pass http://task; proxy_http_version 1.1; proxy_set_header Connection \"\";
                 proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
             }} }}
         }}"
    );
    fs::write(&file, text).unwrap();
    let process = on_first_core(&program).arg("-c").arg(&file).spawn().unwrap();
    Some(Proxy::new("nginx", address, Some(process)))
}

fn caddy(directory: &Path, task: SocketAddr) -> Option<Proxy> {
    let program = find_in_path("caddy")?;
    let address = free_address();
    let file = directory.join("Caddyfile");
    let text = format!(
        "{{\n admin off\n auto_https off\n}}\nhttp://:{} {{\n reverse_proxy {task}\n}}\n",
        address.port()
    );
    fs::write(&file, text).unwrap();
    let process = on_first_core(&program)
        .env("GOMAXPROCS", "1")
        .env("HOME", directory)
        .args(["run", "--adapter", "caddyfile", "--config"])
        .arg(&file)
        .spawn()
        .unwrap();
    Some(Proxy::new("caddy", address, Some(process)))
}

fn find_in_path(program: &str) -> Option<std::path::PathBuf> {
    let path = std::env::var_os("PATH")?;
    let found = std::env::split_paths(&path)
        .map(|directory| directory.join(program))
        .find(|file| file.is_file());
    if found.is_none() {
        println!("{program} is not installed");
    }
    found
}

/// Runs `wrk`. Returns the requests per second, and the median latency in microseconds.
fn wrk(address: SocketAddr, connections: u32) -> (f64, f64) {
    let connections = connections.to_string();
    let mut command = Command::new("taskset");
    command.args(["-c", "1", "wrk", "-t1", "-c", &connections, "-d", SECONDS, "--latency"]);
    let output = run(command.arg(format!("http://{address}/")));
    let text = String::from_utf8(output.stdout).unwrap();
    let value = |name: &str| {
        let line = text.lines().find_map(|line| line.trim().strip_prefix(name));
        line.unwrap_or_else(|| panic!("{text}")).trim().to_owned()
    };
    assert!(!text.contains("Socket errors") && !text.contains("Non-2xx"), "{text}");
    let latency = value("50%");
    let number = latency.trim_end_matches(char::is_alphabetic).parse::<f64>().unwrap();
    let latency = if latency.ends_with("us") { number } else { number * 1000.0 };
    (value("Requests/sec:").parse().unwrap(), latency)
}
