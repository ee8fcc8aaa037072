//! Tests the bundled modules that can be installed on test hosts, and a user's own module.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::json;

use crate::e2e::hosts::{Site, WORK_LIMIT, configure};
use crate::source;
use crate::support::container::{Container, NESTING_RIGHTS};
use crate::support::wait::wait_until;

/// How long to wait for a connection to a host that may drop it.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);

pub(super) fn accepts_connection(site: &Site, host: &Container, port: u16) -> bool {
    let address = SocketAddr::new(host.address(&site.network).parse().unwrap(), port);
    TcpStream::connect_timeout(&address, CONNECT_LIMIT).is_ok()
}

fn rules(host: &Container) -> String {
    host.sh("nft list table inet raptor 2>/dev/null || true")
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn bundled_modules_set_up_firewall_ssh_updates_and_monitoring() {
    let site = Site::new();
    let modules = ["headless", "firewall", "hardening", "unattended-upgrades", "monitoring"];
    let firewall = json!({"tcp_ports": ["8080"], "rollback_s": 60});
    let extra = json!({
        "server_types": {"guarded": {"modules": modules, "variables": {"firewall": firewall}}},
        "provision": {"variables": {"hardening": {"max_auth_tries": 3}}},
    });
    configure(&site.sandbox, &extra);
    // The cluster has copied the user's configuration file, so later changes must go to the
    // cluster's own configuration.
    let change = |firewall: serde_json::Value| {
        let path = "server_types.guarded.variables.firewall";
        site.sandbox.raptor(["config", "set", path, &firewall.to_string()]).success();
    };
    let tunnel = ["--device", "/dev/net/tun"];
    let host = Container::start_systemd_with("box", &site.network, &site.key, &tunnel);
    let slave = || site.slave(&["--server-type", "guarded", &site.destination(&host)]);
    slave().success().stderr_contains("reconnecting");
    site.sandbox.wait_for_alive(1);

    // The firewall allows only the configured ports, even after a reboot.
    host.sh("for port in 8080 8081; do
                 systemd-run --quiet python3 -m http.server --bind 0.0.0.0 \"$port\"
             done
             until [ \"$(ss -Hltn | grep -c ':808[01] ')\" = 2 ]; do sleep 0.1; done");
    assert!(
        accepts_connection(&site, &host, 22) && accepts_connection(&site, &host, 8080),
        "{}",
        rules(&host)
    );
    assert!(!accepts_connection(&site, &host, 8081), "{}", rules(&host));
    host.sh("systemctl is-enabled --quiet raptor-firewall.service
             nft delete table inet raptor; systemctl start raptor-firewall.service");
    assert!(!accepts_connection(&site, &host, 8081), "{}", rules(&host));

    // Check the effects of the other modules.
    let sshd = host.sh("sshd -T").to_lowercase();
    assert!(
        sshd.contains("passwordauthentication no") && sshd.contains("maxauthtries 3"),
        "{sshd}"
    );
    host.sh("systemctl is-enabled --quiet apt-daily-upgrade.timer
             apt-config dump | grep -q 'Unattended-Upgrade::Automatic-Reboot \"false\"'");
    let address =
        host.sh("raptor members -o json | sed -n 's/.*\"address\": *\"\\([^\"]*\\)\".*/\\1/p'");
    let exporter = format!("[{}]:9100", address.trim());
    wait_until(WORK_LIMIT, &exporter, || {
        let listening = host.sh("ss -Hltn 'sport = :9100'");
        if listening.contains(&exporter) { Ok(()) } else { Err(listening) }
    });

    // A second run skips all modules.
    let again = slave().success();
    assert!(!again.stderr.contains("reconnecting"), "{again:?}");

    // New rules block SSH, and the process that has set them is killed. The old rules come back
    // automatically.
    change(json!({"ssh_ports": ["2222"], "rollback_s": 10}));
    let locking = slave().start();
    wait_until(WORK_LIMIT, "the rules that lock us out", || {
        let rules = rules(&host);
        if rules.contains("dport 2222") { Ok(()) } else { Err(rules) }
    });
    drop(locking);
    wait_until(Duration::from_secs(30), "the rules before", || {
        let rules = rules(&host);
        if rules.contains("dport 22 ") && rules.contains("8080") { Ok(()) } else { Err(rules) }
    });
    // If the process survives, it restores the old rules at once and reports that.
    change(json!({"ssh_ports": ["2222"], "rollback_s": 600}));
    let refused = slave().run().status(1);
    refused.stderr_contains("reconnecting");
    assert!(rules(&host).contains("dport 22 "), "{}", rules(&host));
    assert!(accepts_connection(&site, &host, 22));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn docker_module_restarts_the_engine_without_an_init_system() {
    let site = Site::new();
    let host = Container::start_with("box", &site.network, &site.key, &NESTING_RIGHTS);
    host.sh("for place in /sys/fs/cgroup /sys/fs/cgroup/*; do
                 mount -o remount,bind,rw \"$place\" 2>/dev/null || true
             done");
    let example = source::root().join("examples/module");
    site.sandbox.raptor(["module", "install", "--yes"]).arg(example).success();
    let both = r#"{"modules": ["docker", "greeter"]}"#;
    site.sandbox.raptor(["config", "set", "server_types.both", both]).success();
    site.slave(&["--server-type", "both", &site.destination(&host)]).success();
    let greeting = "this is default. A price: ${not a variable}\n";
    assert_eq!(host.sh("cat /etc/motd"), format!("hello, {greeting}"));
    site.sandbox.wait_for_alive(1);
    let variable = ["config", "set", "provision.variables.greeter.greeting", "\"good day\""];
    site.sandbox.raptor(variable).success();
    let again = site.slave(&["--server-type", "both", &site.destination(&host)]).success();
    again.stderr_contains("greeter/place");
    assert_eq!(host.sh("cat /etc/motd"), format!("good day, {greeting}"));

    let running = "docker info --format '{{.LoggingDriver}} {{.LiveRestoreEnabled}}'";
    assert_eq!(host.sh(running), "json-file true\n");
    host.sh("pkill -9 dockerd");
    wait_until(WORK_LIMIT, "the engine again", || {
        let output = host.try_input(&["sh", "-c", running], b"");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });

    // The module updates its own configuration file, but never one that somebody has edited.
    let provision_with_log_size = |size: &str| {
        site.sandbox
            .raptor(["config", "set", "provision.variables.docker.log_size", size])
            .success();
        site.slave(&["--server-type", "both", &site.destination(&host)]).success()
    };
    provision_with_log_size("20mb");
    host.sh("grep 20mb /etc/docker/daemon.json");

    let edited = r#"{"data-root": "/srv/docker"}"#;
    host.input(&["tee", "/etc/docker/daemon.json"], edited.as_bytes());
    provision_with_log_size("30mb").stderr_contains("your /etc/docker/daemon.json was kept");
    assert_eq!(host.sh("cat /etc/docker/daemon.json"), edited);
}

/// A module whose packages have aliases. `awk` is a name that Debian's `mawk` provides.
const ALIASES: &str = r#"kind = "provisioning"
name = "aliases"

[[steps]]
name = "real"
packages = { apt-get = ["rpm"] }

[[steps]]
name = "deb"
packages = { apt-get = ["awk"] }

[[steps]]
name = "rpm"
check = { inline = "packages_there dnf alias && ! packages_there dnf missing" }
apply = { inline = """
printf 'Name: real\\nVersion: 1\\nRelease: 1\\nSummary: s\\nLicense: MIT\\nProvides: alias\\n' >/tmp/spec
printf '%%description\\n%%files\\n' >>/tmp/spec
rpmbuild --define '_rpmdir /tmp/built' -bb /tmp/spec
rpm --install /tmp/built/*/*.rpm
""" }
"#;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn packages_are_installed_despite_a_lock_a_lost_source_and_aliases() {
    let site = Site::new();
    let directory = site.sandbox.home().join("modules/provisioning/aliases");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("module.toml"), ALIASES).unwrap();
    let host = site.host("box");
    // This apt-get holds the lock until the file `release` appears.
    host.sh(r#"echo 'deb file:/nowhere gone main' >/etc/apt/sources.list.d/gone.list
        hold='touch /held; until [ -e /release ]; do sleep 0.1; done; false'
        apt-get remove -y -o "DPkg::Pre-Invoke::=$hold" curl </dev/null >/dev/null 2>&1 &"#);
    wait_until(WORK_LIMIT, "the lock", || {
        let is_held = host.try_input(&["test", "-e", "/held"], b"").status.success();
        if is_held { Ok(()) } else { Err("not yet") }
    });

    let arguments = ["--no-join", "--server-type", "aliases", &site.destination(&host)];
    let mut slave = site.slave(&arguments).start();
    slave.wait_for_stderr("aliases/real: apt-get is installing packages");
    host.sh("touch /release");

    slave.finish(WORK_LIMIT).success();
    assert_eq!(host.sh("rpm -q --queryformat '%{NAME}' real"), "real");
}
