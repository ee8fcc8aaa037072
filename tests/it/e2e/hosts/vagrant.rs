//! Tests machines that Vagrant creates with its `docker` provider, which needs no hypervisor.

use std::fs;

use rustix::fs::{FlockOperation, flock};
use serde_json::{Value, json};

use crate::e2e::hosts::consul::image_with_consul;
use crate::e2e::hosts::{WORK_LIMIT, configure, names};
use crate::support::docker::{LABEL, docker, image, run_name, try_docker};
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// A user whose Vagrant creates containers.
struct Site {
    sandbox: Sandbox,
    /// An image that was built for this test.
    image: Option<String>,
}

impl Site {
    /// Creates a site with the default settings, whose machines use the image of the compute type
    /// `docker`.
    fn new() -> Self {
        let site = Self { sandbox: Sandbox::new(), image: None };
        site.configure(json!({}), &[]);
        site.sandbox.destroys_on_drop();
        site
    }

    /// Creates a site with an image that is built for Vagrant and starts its own SSH server.
    fn with_own_image() -> Self {
        let sandbox = Sandbox::new();
        // On its first run Vagrant writes its well-known key, which it needs to log in to new
        // machines.
        sandbox.program("vagrant").args(["global-status"]).limit(WORK_LIMIT).success();
        let key = sandbox.path().join("home/.vagrant.d/insecure_private_key");
        let public = sandbox.program("ssh-keygen").args(["-y", "-f"]).arg(key).success().stdout;
        // The label keeps Docker from giving two tests the same image, which the first test to
        // finish would remove. The sshd settings of the test image are deleted, because Vagrant's
        // own SSH library lacks the algorithms that they allow.
        let dockerfile = format!(
            "FROM {}\nLABEL vagrant.image={}\nRUN useradd --create-home --shell /bin/bash vagrant \
             && rm -f /etc/ssh/sshd_config.d/90-tests.conf \
             && mkdir -p /run/sshd /home/vagrant/.ssh && ssh-keygen -q -A \
             && echo 'vagrant ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/vagrant \
             && echo '{}' >/home/vagrant/.ssh/authorized_keys \
             && chown -R vagrant: /home/vagrant/.ssh && chmod -R go= /home/vagrant/.ssh\n\
             CMD {}\n",
            image(),
            sandbox.path().display(),
            public.trim(),
            json!(["/usr/sbin/sshd", "-D", "-e"]),
        );
        let context = sandbox.path().join("image");
        fs::create_dir(&context).unwrap();
        fs::write(context.join("Dockerfile"), dockerfile).unwrap();
        let image = docker(&["build", "--quiet", context.to_str().unwrap()]);
        let settings = json!({"image": image, "has_ssh": true});
        let site = Self { sandbox, image: Some(image) };
        site.configure(settings, &[]);
        site.sandbox.destroys_on_drop();
        site
    }

    /// Configures the compute type `vagrant` and labels its containers. The provider is explicit,
    /// because the host may have a hypervisor that Vagrant would prefer.
    fn configure(&self, mut settings: Value, more: &[&str]) {
        let label = format!("{LABEL}={}", run_name());
        let site_label = self.site_label();
        let mut arguments = vec!["--label", &label, "--label", &site_label];
        arguments.extend(more);
        settings["create_args"] = json!(arguments);
        let vagrant = json!({"provider": "docker", "provider_settings": settings});
        configure(&self.sandbox, &json!({"compute_types": {"vagrant": vagrant}}));
    }

    /// Runs a command that creates machines, while holding a lock that all Vagrant tests share.
    /// Vagrant chooses a free port some time before Docker binds it, and only knows the ports that
    /// were chosen in the same Vagrant home.
    fn spawn(&self, command: &[&str]) {
        let lock = fs::File::create(std::env::temp_dir().join("raptor-test-vagrant.lock")).unwrap();
        flock(&lock, FlockOperation::LockExclusive).unwrap();
        // These machines are containers instead of VMs, so Docker inside them needs privileges.
        self.sandbox.raptor(command).arg("--allow-privileged").limit(WORK_LIMIT).success();
    }

    /// Returns the label that identifies this site's containers.
    fn site_label(&self) -> String {
        format!("vagrant.home={}", self.sandbox.path().display())
    }

    fn containers(&self) -> String {
        docker(&["ps", "--all", "--quiet", "--filter", &format!("label={}", self.site_label())])
    }

    /// Returns the number of machine directories.
    fn directories(&self) -> usize {
        let entries =
            fs::read_dir(self.sandbox.home().join("vagrant")).into_iter().flatten().flatten();
        // Names with a leading dot are Vagrant's own directories.
        let is_machine = |entry: &fs::DirEntry| {
            entry.path().is_dir() && !entry.file_name().to_string_lossy().starts_with('.')
        };
        entries.filter(is_machine).count()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let _given_back =
            self.sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).run();
        if let Some(image) = &self.image {
            let _in_use = try_docker(&["rmi", image]);
        }
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn vagrant_machines_are_created_joined_and_destroyed() {
    let site = Site::new();
    let sandbox = &site.sandbox;
    let checked = sandbox.raptor(["compute", "check", "vagrant"]).success();
    checked.stdout_contains("vagrant: Vagrant ").stdout_contains(", provider docker\n");
    site.spawn(&["spawn", "--compute-type", "vagrant", "--count", "2"]);
    let members = sandbox.wait_for_alive(2);
    assert_eq!(names(&members), ["vagrant-1", "vagrant-2"]);
    assert_eq!((site.containers().lines().count(), site.directories()), (2, 2));
    let ran = sandbox.raptor(["exec", "--", "cat", "/etc/os-release"]).success();
    ran.stdout_contains("2 / 2 node(s) completed / acknowledged\n");
    let interface = ["exec", "--", "ip", "link", "show", "raptor0"];
    wait_until(WORK_LIMIT, "both have an interface", || {
        let run = sandbox.raptor(interface).run();
        if run.stdout.matches("raptor0:").count() == 2 { Ok(()) } else { Err(format!("{run:?}")) }
    });
    // Each machine has its own host key, known from the start.
    let mut keys = Vec::new();
    for name in ["vagrant-1", "vagrant-2"] {
        let output = sandbox.raptor(["ssh", name, "--info-only"]).success();
        output.stdout_contains("StrictHostKeyChecking=yes");
        let read = ["ssh", name, "--", "cat /etc/ssh/ssh_host_ed25519_key.pub"];
        keys.push(sandbox.raptor(read).success().stdout);
    }
    assert_ne!(keys[0], keys[1]);

    sandbox.raptor(["destroy", "vagrant-2", "--yes"]).limit(WORK_LIMIT).success();
    sandbox.wait_for_alive(1);
    assert_eq!((site.containers().lines().count(), site.directories()), (1, 1));
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    assert_eq!((site.containers(), site.directories()), (String::new(), 0));
    sandbox.wait_for_silence();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn vagrant_machine_creates_docker_machines_inside_itself() {
    let site = Site::new();
    let sandbox = &site.sandbox;
    // There is no registry, so the command sends the test image to the machine's engine.
    let spawn = ["spawn", "--compute-type", "vagrant", "--server-type", "docker", "--keep", "3"];
    site.spawn(&spawn);
    let members = sandbox.wait_for_alive(3);
    let outer = site.containers();
    let again = sandbox.raptor(spawn).arg("--dry-run").success();
    again.stdout_is("add rule default: keep 3 machines, new ones on docker (--keep was given)\n");
    let mut types: Vec<&str> =
        members.iter().filter_map(|member| member["compute_type"].as_str()).collect();
    types.sort_unstable();
    assert_eq!(types, ["docker", "docker", "vagrant"], "{members:?}");
    let inside = docker(&["exec", &outer, "docker", "ps", "--quiet"]);
    assert_eq!(inside.lines().count(), 2, "{inside}");
    let ran = sandbox.raptor(["exec", "cat /etc/*release"]).success();
    let ran = ran.stdout_contains("3 / 3 node(s) completed / acknowledged\n");
    assert_eq!(ran.stdout.matches("PRETTY_NAME=").count(), 3, "{ran:?}");
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    assert_eq!((site.containers(), site.directories()), (String::new(), 0));
}

/// Runs the commands that `docs/guides/modules.md` shows for Consul. Only the provider and the base image
/// are configured.
#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn documented_session_gives_three_consul_servers_in_one_vagrant_machine() {
    let mut site = Site::new();
    let file = site.sandbox.home().join("mutable_config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let base_image = format!("{}-consul", image());
    docker(&["tag", &image_with_consul(""), &base_image]);
    config["compute_types"]["docker"] = json!({"base_image": base_image});
    fs::write(file, json!({"compute_types": config["compute_types"]}).to_string()).unwrap();

    let page =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/guides/modules.md")).unwrap();
    let (_, section) = page.split_once("## Run Consul").unwrap();
    let lines: Vec<&str> =
        section.lines().filter_map(|line| line.strip_prefix("$ raptor ")).collect();
    let [spawn, members, consul_exec, destroy] = lines[..] else { panic!("{lines:?}") };

    site.spawn(&spawn.split(' ').collect::<Vec<_>>());
    site.image = Some(docker(&["inspect", "--format", "{{.Image}}", &site.containers()]));
    let run = |line: &str| {
        let script = format!("{} {line}", env!("CARGO_BIN_EXE_raptor"));
        site.sandbox.program("sh").args(["-c", &script]).limit(WORK_LIMIT).success()
    };
    assert_eq!(run(members).stdout.matches(" alive ").count(), 3);
    let output = run(consul_exec).stdout_contains("3 / 3 node(s) completed / acknowledged");
    assert_eq!(output.stdout.matches("PRETTY_NAME=").count(), 3, "{output:?}");
    run("status");

    // The inner machines have installed no package, and a second run would create nothing.
    run("exec --on compute_type=docker -- test ! -e /var/log/dpkg.log").stdout_contains("2 / 2");
    assert_eq!(run(&format!("{spawn} --dry-run")).stdout.lines().count(), 1);

    run(destroy);
    assert_eq!(site.containers(), "");
}

/// Vagrant logs in and runs raptor's scripts, as it does in a virtual machine.
#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machine_from_an_own_image_gets_keys_and_its_lifetime_from_vagrant() {
    let site = Site::with_own_image();
    site.spawn(&["spawn", "--compute-type", "vagrant", "--ttl", "1h"]);
    let processes = docker(&["top", &site.containers()]);
    assert!(processes.contains("sh /etc/raptor-expire"), "{processes}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn vagrant_errors_are_reported_and_leave_no_machine() {
    let site = Site::new();
    let sandbox = &site.sandbox;
    let failed = || {
        let run = sandbox.raptor(["spawn", "--compute-type", "vagrant"]).limit(WORK_LIMIT).run();
        assert_eq!((site.containers(), site.directories()), (String::new(), 0));
        run.status(1)
    };
    let setting = "compute_types.vagrant.provider_settings.image";
    sandbox.raptor(["config", "set", setting, "raptor-test-no-such-image:0"]).success();
    let run = failed();
    let run = run.stderr_contains("could not get its image").stderr_contains(setting);
    run.stderr_contains("raptor-test-no-such-image");
    // raptor does not wait for a container that has exited.
    site.configure(json!({}), &["--tmpfs", "/etc/ssh:ro"]);
    failed()
        .stderr_contains("could not boot it: it stopped while booting")
        .stderr_contains(setting);
    let check = ["compute", "check", "vagrant"];
    let run = sandbox.raptor(check).env("DOCKER_HOST", "unix:///nowhere").run().status(1);
    run.stderr_contains("could not find a usable provider")
        .stderr_contains("start the Docker engine");
    let unknown = json!({"driver": "vagrant", "box": "x", "provider": "no_such_provider"});
    configure(sandbox, &json!({"compute_types": {"vagrant": unknown}}));
    let run = sandbox.raptor(["spawn", "--compute-type", "vagrant"]).limit(WORK_LIMIT).run();
    run.status(1).stderr_contains("no_such_provider");
    assert_eq!(site.directories(), 0);
}

/// `configure` writes everything that a user has to set.
#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn wrong_vagrant_setting_is_reported_by_name() {
    let sandbox = Sandbox::new();
    let refused = |settings: Value, expected: &str| {
        configure(&sandbox, &json!({"compute_types": {"vagrant": settings}}));
        let run = sandbox.raptor(["compute", "check", "vagrant"]).run().status(1);
        run.stderr_contains(expected);
    };
    refused(json!({"driver": "vagrant", "boxx": "a"}), "did you mean \"box\"?");
    refused(json!({"driver": "vagrant", "provider": "--help"}), "is not a valid provider name");
    let run = sandbox.raptor(["config", "set", "compute_types.vagrant.provder", "docker"]).run();
    run.status(1).stderr_contains("did you mean \"provider\"?");
}
