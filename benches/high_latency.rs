//! Measures `slave` of ten hosts with a round-trip time of 50 ms. The baseline is ten plain
//! connections that copy the same binary. The aim is at most 1.3 times the baseline's duration, and
//! 1.2 times its CPU time on the client.
//!
//! Ansible and pyinfra are measured too if they are installed. They copy the binary and run three
//! commands. Ansible needs python3 in the hosts' image.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use support::hosts::Hosts;
use support::user::User;
use support::{Aim, RAPTOR, Samples, in_parallel, print, print_beside, run, time};

const COUNT: usize = 3;
const MACHINES: usize = 10;

/// The delay in each direction.
const DELAY: Duration = Duration::from_millis(25);

/// The most chunks that may be in transit. Further chunks wait.
const PIECES_MAX: usize = 256;

/// The duration of each run, and the CPU time that it took on the client.
struct Timings {
    wall: Vec<Duration>,
    cpu: Vec<Duration>,
}

impl Timings {
    fn new() -> Self {
        Self { wall: Vec::new(), cpu: Vec::new() }
    }

    fn add(&mut self, work: impl FnOnce()) {
        let before = cpu_time_of_children();
        self.wall.push(time(work));
        self.cpu.push(cpu_time_of_children().saturating_sub(before));
    }

    fn print(self, name: &str) {
        print(name, &Samples::from(self.wall));
        print("  its processor time", &Samples::from(self.cpu));
    }
}

fn main() {
    let mut baseline = Timings::new();
    let mut raptor = Timings::new();
    let mut ansible = Timings::new();
    let mut pyinfra = Timings::new();
    for _ in 0..COUNT {
        let mut hosts = Hosts::prepare();
        hosts.boot(MACHINES);
        let ports: Vec<u16> = hosts.addresses.iter().map(|address| relay(address)).collect();
        baseline.add(|| in_parallel(&ports, |port| copy(&hosts, *port)));
        raptor.add(|| slave(&hosts, &ports));
        if is_installed("ansible-playbook") {
            ansible.add(|| run_ansible(&hosts, &ports));
        }
        if is_installed("pyinfra") {
            pyinfra.add(|| run_pyinfra(&hosts, &ports));
        }
    }
    let bare = "10 bare connections that copy";
    let wall = Samples::from(baseline.wall);
    let cpu = Samples::from(baseline.cpu);
    print_beside("slave of 10, 50 ms", &Samples::from(raptor.wall), (bare, &wall), Aim::Ratio(1.3));
    let used = Samples::from(raptor.cpu);
    print_beside("  its processor time", &used, (bare, &cpu), Aim::Ratio(1.2));
    for (name, timings) in [("ansible", ansible), ("pyinfra", pyinfra)] {
        if timings.wall.is_empty() {
            println!("{name:<36} is not installed");
        } else {
            timings.print(name);
        }
    }
}

/// Returns the user and system time of all finished child processes and their children
/// (`proc_pid_stat(5)`).
fn cpu_time_of_children() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    let fields = stat.rsplit_once(") ").unwrap().1;
    let ticks = |index: usize| -> u64 { fields.split(' ').nth(index).unwrap().parse().unwrap() };
    // Fields 16 and 17 of the line, in hundredths of a second on Linux.
    Duration::from_millis((ticks(13) + ticks(14)) * 10)
}

fn is_installed(program: &str) -> bool {
    let mut command = Command::new(program);
    command.arg("--version").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Opens a local port that forwards to the sshd at `address` with the delay. Its threads run until
/// the benchmark exits.
fn relay(address: &str) -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let address = address.to_owned();
    thread::spawn(move || {
        while let Ok((near, _)) = listener.accept() {
            // Opening a connection takes one round trip.
            let address = address.clone();
            thread::spawn(move || {
                thread::sleep(DELAY * 2);
                let Ok(far) = TcpStream::connect((address.as_str(), 22)) else { return };
                near.set_nodelay(true).unwrap();
                far.set_nodelay(true).unwrap();
                carry(near.try_clone().unwrap(), far.try_clone().unwrap());
                carry(far, near);
            });
        }
    });
    port
}

/// Forwards what it reads from `from` to `to`, with the delay.
fn carry(mut from: TcpStream, to: TcpStream) {
    let (sender, receiver): (SyncSender<(Instant, Vec<u8>)>, _) = sync_channel(PIECES_MAX);
    thread::spawn(move || deliver(&receiver, to));
    thread::spawn(move || {
        let mut piece = vec![0; 64 * 1024];
        // A read of zero bytes is the end of the stream, which is delayed too.
        while let Ok(length) = from.read(&mut piece) {
            let sent = sender.send((Instant::now() + DELAY, piece[..length].to_vec()));
            if length == 0 || sent.is_err() {
                break;
            }
        }
    });
}

fn deliver(pieces: &Receiver<(Instant, Vec<u8>)>, mut to: TcpStream) {
    while let Ok((due, piece)) = pieces.recv() {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        if piece.is_empty() || to.write_all(&piece).is_err() {
            break;
        }
    }
    // The connection may already be closed.
    let _ = to.shutdown(Shutdown::Write);
}

/// Copies the binary to a host over a single SSH connection.
fn copy(hosts: &Hosts, port: u16) {
    let command = hosts.ssh("127.0.0.1", "cat >/tmp/copy && chmod 755 /tmp/copy");
    let mut with_port = Command::new("ssh");
    with_port.arg("-p").arg(port.to_string()).args(command.get_args());
    let status = with_port.stdin(File::open(&*RAPTOR).unwrap()).stdout(Stdio::null()).status();
    assert!(status.is_ok_and(|status| status.success()), "copy through {port}");
}

fn slave(hosts: &Hosts, ports: &[u16]) {
    // A server type without modules, so that no package mirror affects the result.
    let config = serde_json::json!({
        "ssh": {"identity_file": hosts.key()},
        "server_types": {"bare": {"modules": []}},
    });
    let user = User::with_config(&config);
    let mut command = user.raptor(&["slave", "--server-type", "bare"]);
    command.args(["--concurrent", &ports.len().to_string()]);
    command.args(ports.iter().map(|port| format!("root@127.0.0.1:{port}")));
    run(&mut command);
    // The machines disappear with their containers. Destroying them is not measured.
    std::mem::forget(user);
}

fn run_ansible(hosts: &Hosts, ports: &[u16]) {
    let directory = tempfile::tempdir().unwrap();
    let lines = ports.iter().map(|port| {
        format!(
            "host-{port} ansible_host=127.0.0.1 ansible_port={port} ansible_user=root \
             ansible_python_interpreter=/usr/bin/python3\n"
        )
    });
    let inventory = directory.path().join("inventory");
    fs::write(&inventory, lines.collect::<String>()).unwrap();
    let playbook = directory.path().join("playbook.yml");
    let text = format!(
        "- hosts: all\n  gather_facts: false\n  tasks:\n  - copy: {{src: {:?}, dest: /tmp/ansible, \
         mode: '0755'}}\n  - command: /bin/true\n  - command: /bin/true\n  - command: /bin/true\n",
        RAPTOR.display().to_string()
    );
    fs::write(&playbook, text).unwrap();
    let mut command = Command::new("ansible-playbook");
    command.env("HOME", directory.path()).env("ANSIBLE_HOST_KEY_CHECKING", "False");
    command.env("ANSIBLE_PIPELINING", "True").env("LC_ALL", "C.UTF-8");
    command.args(["--forks", &ports.len().to_string(), "--private-key"]).arg(hosts.key());
    run(command.arg("-i").arg(&inventory).arg(&playbook));
}

fn run_pyinfra(hosts: &Hosts, ports: &[u16]) {
    let directory = tempfile::tempdir().unwrap();
    let key = hosts.key().display().to_string();
    let hosts = ports.iter().map(|port| {
        format!(
            "(\"host-{port}\", {{\"ssh_hostname\": \"127.0.0.1\", \"ssh_port\": {port}, \"ssh_user\": \
             \"root\", \"ssh_key\": {key:?}, \"ssh_strict_host_key_checking\": \"off\", \
             \"ssh_known_hosts_file\": \"/dev/null\"}}),\n"
        )
    });
    let inventory = format!("hosts = [\n{}]\n", hosts.collect::<String>());
    fs::write(directory.path().join("inventory.py"), inventory).unwrap();
    let operations = format!(
        "from pyinfra.operations import files, server\n\
         files.put(src={:?}, dest=\"/tmp/pyinfra\", mode=\"755\")\n\
         for number in range(3):\n    server.shell(name=str(number), commands=[\"/bin/true\"])\n",
        RAPTOR.display().to_string()
    );
    fs::write(directory.path().join("deploy.py"), operations).unwrap();
    let mut command = Command::new("pyinfra");
    command.env("HOME", directory.path()).env("LC_ALL", "C.UTF-8").current_dir(directory.path());
    run(command.args(["-y", "inventory.py", "deploy.py"]));
}
