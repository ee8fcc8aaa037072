//! Tests that the system's resolver uses the agent, and that its settings are restored. Each test
//! has its own system files.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use rustix::process::Signal;
use serde_json::Value;

use crate::e2e::text;
use crate::support::run::{Invocation, Running};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

const ORIGINAL: &str = "# the network's own\nnameserver 192.0.2.1\noptions timeout:1\n";

/// A name server that resolves every query to 192.0.2.9.
const NAME_SERVER: &str = r#"use IO::Socket::INET;
$| = 1;
my $socket = IO::Socket::INET->new(Proto => 'udp', LocalAddr => '192.0.2.7:53') or die $!;
print "ready\n";
while (my $client = $socket->recv(my $query, 512)) {
    my ($id, $question) = unpack 'n x10 a*', $query;
    my $record = pack 'n3 N n C4', 0xc00c, 1, 1, 5, 4, 192, 0, 2, 9;
    $socket->send(pack('n6', $id, 0x8180, 1, 1, 0, 0) . $question . $record, 0, $client);
}
"#;

/// A simulated machine with its own network, mounts and processes. Its `/etc/resolv.conf` is a file
/// in the sandbox.
struct Machine {
    sandbox: Sandbox,
    holder: Running,
}

impl Machine {
    /// Creates the machine, and runs the shell script `prepare` in it.
    fn new(prepare: &str) -> Self {
        let sandbox = Sandbox::new();
        let file = sandbox.path().join("resolv.conf");
        fs::write(&file, ORIGINAL).unwrap();
        let script = format!(
            "mount --bind {} /etc/resolv.conf && ip link set lo up && {prepare} && \
             echo ready && exec tail -f /dev/null",
            file.display()
        );
        let kinds = ["-n", "-m", "-p", "--fork", "--kill-child", "--mount-proc", "sh", "-c"];
        let unshare = sandbox.program("unshare").args(kinds);
        let mut holder = unshare.arg(script).start();
        assert_eq!(holder.lines(1), ["ready"]);
        Self { sandbox, holder }
    }

    fn enter(&self, program: &str) -> Invocation {
        let target = self.holder.pid().to_string();
        let nsenter = self.sandbox.program("nsenter").args(["-t", &target]);
        // The `unshare` process is not itself in the new PID namespace. Only its children are.
        let processes = format!("--pid=/proc/{target}/ns/pid_for_children");
        nsenter.args([&processes, "-n", "-m", "--", program])
    }

    fn resolv_conf(&self) -> String {
        fs::read_to_string(self.sandbox.path().join("resolv.conf")).unwrap()
    }

    fn wait_for(&self, what: &str, is_expected: impl Fn(&str) -> bool) {
        wait_until(CONVERGENCE_LIMIT, what, || {
            let text = self.resolv_conf();
            if is_expected(&text) { Ok(()) } else { Err(text) }
        });
    }

    /// Changes the machine's configuration, and kills its agent so that it restarts.
    fn restart_with(&self, dns: &str) {
        let config =
            format!("{{\"mesh\": {{\"interface\": {{\"enabled\": \"on\"}}}}, \"dns\": {dns}}}");
        fs::write(self.home().join("mutable_config.json"), config).unwrap();
        let agent_status = || self.sandbox.raptor_at("ann", ["status", "-o", "json"]);
        let before = agent_status().run().stdout_json()["pid"].clone();
        self.sandbox.agent("ann", "run").unwrap().signal(Signal::KILL);
        wait_until(CONVERGENCE_LIMIT, "another agent that answers", || {
            let run = agent_status().run();
            let status: Value = serde_json::from_str(&run.stdout).unwrap_or_default();
            let is_another = status["pid"].is_number() && status["pid"] != before;
            if is_another { Ok(()) } else { Err(format!("{run:?}")) }
        });
    }

    fn home(&self) -> PathBuf {
        self.sandbox.machine("ann")
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn resolv_conf_lists_the_agent_and_is_restored_when_it_stops() {
    let machine = Machine::new("true");
    machine.enter(env!("CARGO_BIN_EXE_raptor")).args(["spawn", "--name", "ann"]).success();
    assert_eq!(machine.resolv_conf(), ORIGINAL, "no agent of a shared computer changes it");
    let wiring = "{\"enabled\": \"on\"}";
    machine.restart_with(wiring);
    let is_wired = |text: &str| text.contains("\nnameserver 127.0.0.153\n");
    machine.wait_for("a resolv.conf with the agent first", is_wired);
    let address = text(&machine.sandbox.members()[0]["address"]);
    // The machine's own name server can still start.
    let bind = "IO::Socket::INET->new(LocalPort => 53, Proto => $_) or die $! for qw(udp tcp)";
    machine.enter("perl").args(["-MIO::Socket::INET", "-e", bind]).success();
    // Use the C library's resolver, as most programs do.
    let found = machine.enter("getent").args(["ahostsv6", "ann.raptor"]).success();
    assert!(found.stdout.starts_with(&format!("{address} ")), "{found:?}");
    let found = machine.enter("getent").args(["hosts", &address]).success();
    assert!(found.stdout.contains(" ann.raptor"), "{found:?}");
    machine.enter("getent").args(["ahostsv6", "bob.raptor"]).run().status(2);

    // A killed agent cannot restore the file, so the next start does it.
    machine.restart_with("{\"enabled\": \"off\"}");
    machine.wait_for("the original", |text| text == ORIGINAL);
    machine.restart_with(wiring);
    machine.wait_for("the agent again", is_wired);
    machine.restart_with(wiring);
    machine.wait_for("the agent once more", is_wired);
    // A DHCP lease is renewed. The agent adds itself again, and at the end the file has the new
    // lease's content.
    let renewed = "search lan\nnameserver 192.0.2.7\n";
    fs::write(machine.sandbox.path().join("resolv.conf"), renewed).unwrap();
    machine
        .wait_for("the agent after the lease", |text| is_wired(text) && text.contains("192.0.2.7"));
    let remembered = machine.resolv_conf();
    let stop =
        machine.sandbox.raptor(["--home", machine.home().to_str().unwrap(), "agent", "stop"]);
    stop.success();
    assert_eq!(machine.resolv_conf(), renewed);
    assert!(!machine.home().join("agent/resolv.conf.original").exists());

    // A container keeps using the name servers that the file had when the container started.
    fs::write(machine.sandbox.path().join("resolv.conf"), remembered).unwrap();
    machine.enter("ip").args(["address", "add", "192.0.2.7/32", "dev", "lo"]).success();
    let mut server = machine.enter("perl").args(["-e", NAME_SERVER]).start();
    assert_eq!(server.lines(1), ["ready"]);
    let found = machine.enter("getent").args(["ahostsv4", "nas.home.test."]).success();
    assert!(found.stdout.starts_with("192.0.2.9 "), "{found:?}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn systemd_resolved_is_configured_at_start_and_reverted_at_stop() {
    // Simulate systemd-resolved with its socket and a `resolvectl` that records its arguments.
    let machine = Machine::new(
        "mount -t tmpfs none /run && mkdir -p /run/systemd/resolve && \
         cd /run/systemd/resolve && { perl -MIO::Socket::UNIX -e \
         'my $all = IO::Socket::UNIX->new(Local => shift, Listen => 9) or die; sleep 3600' \
         io.systemd.Resolve & } && until test -S io.systemd.Resolve; do sleep 0.1; done",
    );
    let directory = machine.sandbox.path().join("bin");
    fs::create_dir(&directory).unwrap();
    let log = machine.sandbox.path().join("calls");
    let program = directory.join("resolvectl");
    fs::write(&program, format!("#!/bin/sh\necho \"$*\" >> {}\n", log.display())).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", directory.display(), std::env::var("PATH").unwrap());
    let spawn = machine.enter(env!("CARGO_BIN_EXE_raptor")).env("PATH", path);
    spawn.args(["spawn", "--name", "ann"]).success();
    machine.restart_with("{\"enabled\": \"on\"}");
    let calls = || fs::read_to_string(&log).unwrap_or_default();
    let expected = "dns raptor0 127.0.0.153:53\n\
                    domain raptor0 ~raptor ~c.f.ip6.arpa\n\
                    default-route raptor0 no\n";
    wait_until(CONVERGENCE_LIMIT, "resolved is configured", || {
        if calls() == expected { Ok(()) } else { Err(calls()) }
    });
    let stop =
        machine.sandbox.raptor(["--home", machine.home().to_str().unwrap(), "agent", "stop"]);
    stop.success();
    assert_eq!(calls(), format!("{expected}revert raptor0\n"));
    assert_eq!(machine.resolv_conf(), ORIGINAL);
}
