//! Tests scripts of the bundled modules for systems and services that the test hosts cannot
//! provide. Shell functions replace the programs of those systems.

use std::fs;
use std::process::{Command, Output};

use tempfile::TempDir;

use crate::provision::script::MODULE_SHELL_FUNCTIONS;

/// The root directory of a machine.
struct Root(TempDir);

impl Root {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn read(&self, path: &str) -> Option<String> {
        fs::read_to_string(self.0.path().join(path)).ok()
    }

    /// Runs the file `script` of a bundled module after the shell code `setup`.
    fn run(&self, setup: &str, script: &str) -> Output {
        let script = format!("{}/../../provisioning/{script}", env!("CARGO_MANIFEST_DIR"));
        Command::new("sh")
            .args(["-euc", &format!("{MODULE_SHELL_FUNCTIONS}\n{setup}\n. \"$0\""), &script])
            .env("RAPTOR_ROOT", self.0.path())
            .env("RAPTOR_TOOLS", self.0.path().join("tools"))
            .output()
            .unwrap()
    }

    /// The same as [`Self::run`], for a script that must succeed. Returns its standard output.
    #[track_caller]
    fn succeed(&self, setup: &str, script: &str) -> String {
        let output = self.run(setup, script);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

#[test]
fn firewall_keeps_every_port_open_on_which_ssh_is_served() {
    let open_ports = |sshd: &str, socket: &str| {
        let setup = format!(
            "ssh_ports= tcp_ports= udp_ports= RAPTOR_INTERFACE=r0 RAPTOR_MESH_PORT=1
             SSH_CONNECTION='192.0.2.1 50000 192.0.2.2 22'
             sshd() {{ printf '{sshd}'; }}
             systemctl() {{ [ -n '{socket}' ] && {{ [ $1 != show ] || printf '{socket}'; }}; }}"
        );
        let rules = Root::new().succeed(&setup, "firewall/rules.sh");
        let (_, rest) = rules.split_once("tcp dport { ").unwrap();
        rest.split_once(" }").unwrap().0.to_owned()
    };

    assert_eq!(open_ports("port 22\\nport 2222\\ngatewayports no\\n", ""), "22, 2222");
    assert_eq!(open_ports("Port 22\\nPort 2222\\nMaxStartups 10:30:100\\n", ""), "22, 2222");
    assert_eq!(open_ports("port 22\\nlistenaddress [::]:2200\\n", ""), "22, 2200");
    let socket = "Listen=0.0.0.0:2201 (Stream)\\nListen=[::]:2202 (Stream)\\n";
    assert_eq!(open_ports("port 22\\n", socket), "22, 2201, 2202");
}

#[test]
fn hardening_works_if_sshd_reads_its_configuration_from_usr() {
    const INCLUDE: &str = "Include /etc/ssh/sshd_config.d/*.conf\n";
    let main_file_after = |shipped: &str| {
        let root = Root::new();
        root.write("etc/ssh/sshd_config.d/10-raptor.conf", "");
        root.write("usr/etc/ssh/sshd_config", shipped);
        // The test must not reach the sshd of this machine.
        let setup = "mkdir() { :; }; sshd() { :; }; systemctl() { :; }; pkill() { :; }";
        root.succeed(setup, "hardening/ssh.apply.sh");
        root.read("etc/ssh/sshd_config")
    };

    assert_eq!(main_file_after(INCLUDE), None);
    assert_eq!(main_file_after("UsePAM yes\n"), Some(format!("{INCLUDE}UsePAM yes\n")));
}

/// Replaces `curl` with a function that serves the files below `web` in the root directory.
const CURL: &str = r#"curl() {
    output=/dev/stdout
    while [ $# -gt 1 ]; do [ "$1" != --output ] || output=$2; shift; done
    if [ "$output" = /dev/stdout ]; then cat "$RAPTOR_ROOT/web/${1#https://}"
    else cp "$RAPTOR_ROOT/web/${1#https://}" "$output"; fi
}"#;

/// Publishes a release of Consul as its vendor does. Each archive contains only its own name.
fn publish_consul(root: &Root, release: &str) {
    let directory = format!("web/releases.hashicorp.com/consul/{release}");
    let mut sums = Vec::new();
    for platform in ["darwin_amd64", "linux_amd64", "linux_armelv5", "linux_armhfv6"] {
        let name = format!("consul_{release}_{platform}.zip");
        root.write(&format!("{directory}/{name}"), &name);
        let sum = raptor_sys::files::sha256(name.as_bytes()).unwrap();
        sums.push(format!("{sum}  {name}\n"));
    }
    root.write(&format!("{directory}/consul_{release}_SHA256SUMS"), &sums.concat());
}

fn install_consul(root: &Root, release: &str, architecture: &str) -> Output {
    let setup = format!(
        r#"{CURL}
        release={release} url= sha256=
        mkdir -p "$RAPTOR_ROOT/usr/local/bin"
        has() {{ [ "$1" = unzip ] || [ -e "$RAPTOR_ROOT/usr/local/bin/$1" ]; }}
        unzip() {{ cp "$3" "$6/$4"; }}
        uname() {{ echo {architecture}; }}
        id() {{ :; }}
        consul() {{ :; }}"#
    );
    root.run(&setup, "consul/install.sh")
}

#[test]
fn consul_comes_from_hashicorp_and_is_checked_against_its_checksum() {
    let root = Root::new();
    let installed = || root.read("usr/local/bin/consul");
    publish_consul(&root, "1.0.0");
    publish_consul(&root, "2.0.0");

    assert!(install_consul(&root, "1.0.0", "armv7l").status.success());
    assert_eq!(installed().unwrap(), "consul_1.0.0_linux_armhfv6.zip");
    assert!(install_consul(&root, "2.0.0", "x86_64").status.success());
    assert_eq!(installed().unwrap(), "consul_2.0.0_linux_amd64.zip");

    root.write("web/releases.hashicorp.com/consul/1.0.0/consul_1.0.0_linux_amd64.zip", "forged");
    for (release, architecture, message) in [
        ("1.0.0", "x86_64", "the SHA-256 of"),
        ("1.0.0", "riscv64", "has no build for riscv64"),
        ("3.0.0", "x86_64", "check the variable release"),
    ] {
        let output = install_consul(&root, release, architecture);
        assert!(!output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    }

    // An unchanged release needs no network.
    fs::remove_dir_all(root.0.path().join("web")).unwrap();
    assert!(install_consul(&root, "2.0.0", "x86_64").status.success());
    assert_eq!(installed().unwrap(), "consul_2.0.0_linux_amd64.zip");
}

#[test]
fn existing_consul_is_kept_and_its_package_source_is_removed() {
    let root = Root::new();
    let leftovers =
        ["etc/apt/sources.list.d/raptor-consul.sources", "etc/apt/preferences.d/raptor-consul"];
    for file in leftovers {
        root.write(file, "bullseye");
    }
    root.write("usr/local/bin/consul", "old");

    assert!(install_consul(&root, "1.0.0", "x86_64").status.success());

    assert_eq!(root.read("usr/local/bin/consul").unwrap(), "old");
    assert_eq!(leftovers.map(|file| root.read(file)), [None, None]);
}

#[test]
fn docker_comes_from_a_source_that_the_rpm_distribution_has() {
    const REPOSITORY: &str = "etc/yum.repos.d/docker-ce.repo";
    let install = |os_release: &str, dnf: &str| {
        let root = Root::new();
        root.write("etc/os-release", os_release);
        root.write("etc/yum.repos.d/own.repo", "");
        for family in ["rhel", "centos"] {
            root.write(&format!("web/download.docker.com/linux/{family}/docker-ce.repo"), family);
        }
        let setup = format!("{CURL}\nhas() {{ [ $1 = dnf ]; }}; dnf() {{ shift 3; {dnf}; }}");
        let output = root.run(&setup, "docker/packages.apply.sh");
        assert_eq!(output.status.success(), dnf != "false", "{output:?}");
        (String::from_utf8(output.stdout).unwrap(), root.read(REPOSITORY))
    };

    let rocky = "ID=rocky\nID_LIKE='rhel centos fedora'";
    for (os_release, packages, repository) in [
        ("ID=fedora", "moby-engine docker-cli\n", None),
        ("ID=amzn\nID_LIKE=fedora", "docker\n", None),
        ("ID=rhel\nID_LIKE=fedora", "docker-ce docker-ce-cli\n", Some("rhel")),
        (rocky, "docker-ce docker-ce-cli\n", Some("rhel")),
        ("ID=centos\nID_LIKE='rhel fedora'", "docker-ce docker-ce-cli\n", Some("centos")),
    ] {
        let expected = (packages.to_owned(), repository.map(str::to_owned));
        assert_eq!(install(os_release, "echo \"$@\""), expected, "{os_release}");
    }
    assert_eq!(install(rocky, "false").1, None);
}
