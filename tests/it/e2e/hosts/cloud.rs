//! Tests each cloud provider's driver against a stub of the provider's API, which starts containers
//! as its machines.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::cloud::faults::{Fault, Weather};
use crate::cloud::{ACCESS_KEY_ID, Boot, Dialect, Stub, TOKEN};
use crate::e2e::hosts::crash_recovery::{kill_spawn_at, made, wait_until_settled};
use crate::e2e::hosts::{WORK_LIMIT, configure, names};
use crate::support::container::SYSTEMD_RIGHTS;
use crate::support::docker::{LABEL, docker, image, image_with, run_name, try_docker};
use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// Does what cloud-init does with raptor's user data, and installs a `cloud-init` that reports
/// success.
const BOOT: &str = "umask 077
mkdir -p /run/sshd /root/.ssh
printf '%s\\n' \"$AUTHORIZED_KEYS\" >/root/.ssh/authorized_keys
rm -f /etc/ssh/ssh_host_*
printf '%s' \"$HOST_KEY\" >/etc/ssh/ssh_host_ed25519_key
printf '%s' \"$MARKER\" >/etc/raptor-machine.json
umask 022
printf '#!/bin/sh\\necho \"$@\" >>/cloud-init.log\\nexit 2\\n' >/usr/bin/cloud-init
chmod 0755 /usr/bin/cloud-init
/usr/sbin/sshd -D -e -o HostKey=/etc/ssh/ssh_host_ed25519_key &
wait";

/// A boot script that generates its own host key, so that the machine looks like an impostor.
const IMPOSTOR: &str = "mkdir -p /run/sshd
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
/usr/sbin/sshd -D -e -o HostKey=/etc/ssh/ssh_host_ed25519_key &
wait";

/// Provides the user data to a real cloud-init as a `NoCloud` seed. systemd starts it, as on a real
/// machine. The vendor data turns on a firewall that admits only SSH, as Vultr's images have.
const REAL_CLOUD_INIT: &str = "seed=/var/lib/cloud/seed/nocloud
mkdir -p \"$seed\"
printf '%s' \"$USER_DATA\" >\"$seed/user-data\"
printf 'instance-id: %s\\n' \"$INSTANCE\" >\"$seed/meta-data\"
printf '#!/bin/sh\\nufw allow 22/tcp && ufw --force enable\\n' >\"$seed/vendor-data\"
unset USER_DATA
exec /sbin/init";

/// The tests' image with ufw and with Debian's cloud-init, which only looks for a seed.
const DOCKERFILE: &str = "RUN apt-get -qq update \\
 && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends cloud-init ufw \\
 && rm -rf /var/lib/apt/lists/* /etc/ssh/ssh_host_* \\
 && printf 'datasource_list: [NoCloud, None]\\nnetwork: {config: disabled}\\n' \\
    >/etc/cloud/cloud.cfg.d/90-test.cfg
";

/// Containers that stand in for cloud machines.
struct Containers {
    script: &'static str,
    image: String,
    rights: &'static [&'static str],
    made: Mutex<BTreeMap<u64, String>>,
}

impl Containers {
    fn new(script: &'static str) -> Arc<Self> {
        Arc::new(Self { script, image: image(), rights: &[], made: Mutex::default() })
    }

    /// Creates machines that run the real cloud-init.
    fn with_cloud_init() -> Arc<Self> {
        let image = image_with(DOCKERFILE);
        Arc::new(Self {
            script: REAL_CLOUD_INIT,
            image,
            rights: &SYSTEMD_RIGHTS,
            made: Mutex::default(),
        })
    }

    fn ids(&self) -> Vec<String> {
        self.made.lock().unwrap().values().cloned().collect()
    }
}

impl Boot for Containers {
    fn boot(&self, number: u64, user_data: &str) -> IpAddr {
        let config = user_data.strip_prefix("#cloud-config\n").unwrap();
        let config: Value = serde_json::from_str(config).unwrap();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let keys = config["ssh_authorized_keys"].as_array().unwrap();
        let keys: Vec<String> = keys.iter().map(text).collect();
        let variables = [
            format!("AUTHORIZED_KEYS={}", keys.join("\n")),
            format!("HOST_KEY={}", text(&config["ssh_keys"]["ed25519_private"])),
            format!("MARKER={}", text(&config["write_files"][0]["content"])),
            format!("USER_DATA={user_data}"),
            format!("INSTANCE={number}"),
        ];
        let label = format!("{LABEL}={}", run_name());
        let host = text(&config["hostname"]);
        let mut arguments = vec!["run", "--detach", "--hostname", &host, "--label", &label];
        arguments.extend(variables.iter().flat_map(|variable| ["--env", variable]));
        arguments.extend(self.rights);
        arguments.extend([self.image.as_str(), "/bin/sh", "-c", self.script]);
        let id = docker(&arguments);
        self.made.lock().unwrap().insert(number, id.clone());
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        docker(&["inspect", "-f", format, &id]).parse().unwrap()
    }

    fn end(&self, number: u64) {
        if let Some(id) = self.made.lock().unwrap().remove(&number) {
            docker(&["rm", "--force", "--volumes", &id]);
        }
    }
}

impl Drop for Containers {
    fn drop(&mut self) {
        for id in self.made.lock().unwrap().values() {
            let _gone_meanwhile = try_docker(&["rm", "--force", "--volumes", id]);
        }
    }
}

/// A user with a provider's token, and the provider's stub.
struct CloudAccount {
    // Fields are dropped in this order, and the sandbox may still have to destroy machines at the
    // stub.
    sandbox: Sandbox,
    stub: Stub,
    containers: Arc<Containers>,
    _runtime: Runtime,
    driver: &'static str,
}

impl CloudAccount {
    fn new(driver: &'static str, dialect: Dialect, script: &'static str, boot_ms: u64) -> Self {
        Self::with_containers(driver, dialect, Containers::new(script), boot_ms)
    }

    fn with_containers(
        driver: &'static str,
        dialect: Dialect,
        containers: Arc<Containers>,
        boot_ms: u64,
    ) -> Self {
        let runtime = Runtime::new().unwrap();
        let boot: Arc<dyn Boot> = Arc::clone(&containers) as Arc<dyn Boot>;
        let stub = runtime.block_on(Stub::start_with(dialect, Weather::fair(), Some(boot)));
        let sandbox = Sandbox::new();
        let token = sandbox.path().join("token");
        let text = match dialect {
            Dialect::Ec2 => format!("{ACCESS_KEY_ID} {TOKEN}\n"),
            _ => TOKEN.to_owned(),
        };
        std::fs::write(&token, text).unwrap();
        std::fs::set_permissions(&token, std::fs::Permissions::from_mode(0o600)).unwrap();
        let settings = json!({
            "driver": driver, "api": stub.api(), "token_file": token, "region": "eu-1",
            "size": "small", "image": "7", "boot_timeout_ms": boot_ms,
        });
        configure(&sandbox, &json!({"compute_types": {driver: settings}}));
        sandbox.destroys_on_drop();
        Self { sandbox, stub, containers, _runtime: runtime, driver }
    }

    fn spawn(&self, count: usize) -> Invocation {
        let count = count.to_string();
        let arguments = ["spawn", "--compute-type", self.driver, "--count", &count];
        self.sandbox.raptor(arguments).limit(WORK_LIMIT)
    }

    fn assert_nothing_left(&self) {
        assert_eq!(self.stub.rented("raptor-"), 0);
        wait_until(Duration::from_secs(30), "no container left", || {
            let ids = self.containers.ids();
            if ids.is_empty() { Ok(()) } else { Err(format!("{ids:?}")) }
        });
        assert_eq!(self.stub.world().groups.len(), 0);
        let violations = self.stub.world().violations.clone();
        assert!(violations.is_empty(), "{violations:#?}");
    }
}

/// Creates `count` machines, uses them, and destroys them.
fn check_lifecycle(driver: &'static str, dialect: Dialect, count: usize) {
    let account = CloudAccount::new(driver, dialect, BOOT, 60_000);
    let sandbox = &account.sandbox;
    let available = sandbox.raptor(["compute", "check", driver]).success();
    available.stdout_contains(&format!("{driver}: "));
    sandbox.raptor(["compute", "catalog", driver]).success().stdout_contains("PER MONTH");
    account.spawn(count).success();
    let members = sandbox.wait_for_alive(count);
    let expected: Vec<String> = (1..=count).map(|number| format!("{driver}-{number}")).collect();
    assert_eq!(names(&members), expected);
    // The host key is known from the start, so no unknown key is accepted.
    for name in &expected {
        let run = sandbox.raptor(["ssh", name, "--", "cat /etc/raptor-machine.json"]).success();
        assert!(!run.stderr.contains("Permanently added"), "{run:?}");
        let marker: Value = serde_json::from_str(&run.stdout).unwrap();
        assert_eq!(marker["version"], 1);
        let output = sandbox.raptor(["ssh", name, "--info-only"]).success();
        output.stdout_contains("StrictHostKeyChecking=yes");
        let asked = sandbox.raptor(["ssh", name, "--", "cat /cloud-init.log"]).success();
        asked.stdout_is("status --wait\n");
    }
    let known = std::fs::read_to_string(sandbox.home().join("known_hosts")).unwrap();
    for id in account.containers.ids() {
        // The keys in the user data are not valid any more.
        let script = "umask 077; printf %s \"$HOST_KEY\" >/tmp/k; ssh-keygen -y -f /tmp/k; \
                      cat /etc/ssh/ssh_host_ed25519_key.pub";
        let output = docker(&["exec", &id, "sh", "-c", script]);
        let keys: Vec<&str> = output.lines().filter_map(|line| line.split(' ').nth(1)).collect();
        assert_eq!(keys.len(), 2, "{output}");
        assert!(known.contains(keys[1]) && !known.contains(keys[0]), "{output} in {known}");
    }
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    account.assert_nothing_left();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn digitalocean_droplets_are_created_joined_and_destroyed() {
    check_lifecycle("digitalocean", Dialect::DigitalOcean, 2);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ec2_instances_are_created_joined_and_destroyed() {
    check_lifecycle("ec2", Dialect::Ec2, 1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn hetzner_servers_are_created_joined_and_destroyed() {
    check_lifecycle("hetzner", Dialect::Hetzner, 1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn linode_instances_are_created_joined_and_destroyed() {
    check_lifecycle("linode", Dialect::Linode, 1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn vultr_instances_are_created_joined_and_destroyed() {
    check_lifecycle("vultr", Dialect::Vultr, 1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cloud_init_sets_up_a_machine_from_our_user_data() {
    let containers = Containers::with_cloud_init();
    let account = CloudAccount::with_containers("hetzner", Dialect::Hetzner, containers, 60_000);
    let sandbox = &account.sandbox;
    account.spawn(1).success();
    sandbox.wait_for_alive(1);
    let read = |command: &str| {
        let run = sandbox.raptor(["ssh", "hetzner-1", "--", command]).success();
        // The host key was in the user data, so no unknown key is accepted.
        assert!(!run.stderr.contains("Permanently added"), "{run:?}");
        run.stdout
    };
    // Status 2 means success with warnings, because a container has no disks.
    let status = read("cloud-init status --long --format json; [ $? != 1 ]");
    let status: Value = serde_json::from_str(&status).unwrap();
    assert_eq!(status["status"], "done", "{status}");
    assert_eq!(status["datasource"], "nocloud", "{status}");
    assert_eq!(status["errors"], json!([]), "{status}");
    assert_eq!(read("hostname"), "hetzner-1\n");
    let marker: Value = serde_json::from_str(&read("cat /etc/raptor-machine.json")).unwrap();
    assert_eq!(marker["version"], 1);
    // The machine has only the host key that it was given.
    assert_eq!(read("ls /etc/ssh/ssh_host_*_key"), "/etc/ssh/ssh_host_ed25519_key\n");
    assert!(read("sshd -T").to_lowercase().contains("passwordauthentication no"));
    // At Hetzner, the image is a snapshot, whose firewall stays on.
    let firewall = read("ufw status");
    for part in ["Status: active", "4863/udp", "on raptor0"] {
        assert!(firewall.contains(part), "{firewall}");
    }
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    account.assert_nothing_left();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn firewall_of_a_stock_image_blocks_neither_the_mesh_nor_other_ports() {
    let containers = Containers::with_cloud_init();
    let account = CloudAccount::with_containers("vultr", Dialect::Vultr, containers, 120_000);
    account.spawn(2).success();
    account.sandbox.wait_for_alive(2);
    let rules = account.sandbox.raptor(["ssh", "vultr-1", "--", "ufw show added"]).success();
    rules.stdout_contains("ufw allow 22/tcp");

    // Nothing listens on this port. A firewall would drop the attempt instead of refusing it.
    let address = account.stub.world().servers[0].address.unwrap();
    let attempt = TcpStream::connect_timeout(&(address, 8080).into(), Duration::from_secs(10));
    assert_eq!(attempt.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    account.sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    account.assert_nothing_left();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn server_that_appears_after_its_spawn_has_failed_is_named_and_can_be_destroyed() {
    let account = CloudAccount::new("vultr", Dialect::Vultr, BOOT, 60_000);
    account.stub.world().create_faults.push_back(Fault::BrokenAfter);
    account.stub.world().list_delay = Duration::from_secs(3600);
    let run = account.spawn(1).run().status(1);
    let name = account.stub.world().servers[0].name.clone();
    run.stderr_contains(&name).stderr_contains("raptor destroy vultr-1");
    assert_eq!(account.stub.rented("raptor-"), 1);

    account.stub.world().servers[0].listed_at = Instant::now();
    account.stub.world().locked_deletions = 7;
    account.sandbox.raptor(["destroy", "vultr-1", "--yes"]).limit(WORK_LIMIT).success();
    account.assert_nothing_left();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cloud_machine_joins_or_is_destroyed_after_its_spawn_was_killed() {
    let account = CloudAccount::new("hetzner", Dialect::Hetzner, BOOT, 60_000);
    let sandbox = &account.sandbox;
    sandbox.spawn(1);
    // Interrupt while the request is being sent, when the machine exists, and just before it
    // becomes a member.
    for step in ["creating machine (hetzner)", "logging in", "agent init"] {
        kill_spawn_at(sandbox, "hetzner", step);
        let rented = || account.stub.rented("raptor-");
        wait_until_settled(sandbox, step, || {
            let there = (0..rented()).map(|_| "made alive".to_owned()).collect();
            (there, made(sandbox))
        });
        if rented() > 0 {
            sandbox.raptor(["destroy", "made", "--yes"]).limit(WORK_LIMIT).success();
        }
        account.assert_nothing_left();
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cloud_machine_with_a_wrong_host_key_is_refused_and_destroyed() {
    // The container must start within this boot timeout, or raptor never tries to log in.
    let account = CloudAccount::new("digitalocean", Dialect::DigitalOcean, IMPOSTOR, 20_000);
    let run = account.spawn(1).run();
    assert_ne!(run.code(), 0, "{run:?}");
    assert!(run.stderr.contains("log in"), "{run:?}");
    account.assert_nothing_left();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn revoked_cloud_token_is_reported_and_leaves_no_machine() {
    let account = CloudAccount::new("hetzner", Dialect::Hetzner, BOOT, 10_000);
    account.stub.world().is_revoked = true;
    let run = account.spawn(1).run();
    assert_ne!(run.code(), 0, "{run:?}");
    assert!(run.stderr.contains("does not accept the token"), "{run:?}");
    assert!(!run.stderr.contains(TOKEN) && !run.stdout.contains(TOKEN), "{run:?}");
    account.stub.world().is_revoked = false;
    account.assert_nothing_left();
}
