//! Tests the `vagrant` driver against a shell script. `tests/it/e2e/hosts/vagrant.rs` tests with
//! the real Vagrant.

use std::future::ready;
use std::os::unix::fs::PermissionsExt;

use raptor_model::MachineAccess;
use raptor_sys::error::SystemError;
use raptor_sys::retry::retry_until;
use raptor_sys::testing::write_script;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::*;
use crate::compute::conformance::{self, fresh_cluster, fresh_spec};

/// A script that imitates Vagrant with files instead of machines. Like Vagrant, it locks a machine
/// until it exits.
const SCRIPT: &str = r#"#!/bin/sh
set -eu
case $1 in
--version) echo 'Vagrant 9.9.9' ;;
plugin) echo '1,,plugin-name,vagrant-none' ;;
box)
    [ ! -e "$(dirname "$0")/real-boxes" ] || exec vagrant "$@"
    printf '1,,box-%s\n' name,it provider,none version,0
    ;;
up)
    grep -q authorized_keys vagrant.json
    exec 9>busy
    flock -n 9 || {
        echo '1,,error-exit,Vagrant::Errors::MachineActionLockedError,busy'
        exit 1
    }
    : >../../booting
    echo '1,it,ui,info,==> booting'
    tries=0
    while [ -e ../../slow ] && [ $tries -lt 1000 ]; do sleep 0.02; tries=$((tries + 1)); done
    [ ! -e ../../broken ] || { echo 'no hypervisor' >&2; exit 1; }
    mkdir -p .vagrant/machines/it/none
    : >booted
    : >.vagrant/machines/it/none/id
    key=AAAAC3NzaC1lZDI1NTE5AAAAIJ1v0ZZ0S5K3cV0q5yHc0m2Yp0q3V7i3v9V1l2s3t4u5
    echo "1,it,ui,info,    it: raptor-host-key ssh-ed25519 $key"
    ;;
ssh-config)
    [ -e booted ]
    printf 'Host it\n  HostName 127.0.0.1\n  User ann\n  Port %s\n' "$(cat ../../port)"
    ;;
destroy)
    exec 9>busy
    flock -n 9 || { echo '1,,error-exit,Vagrant::Errors::MachineActionLockedError,busy'; exit 1; }
    [ ! -e ../../broken ] || { echo 'no such provider'; exit 1; }
    rm -rf booted .vagrant
    ;;
esac
"#;

pub(super) struct Fixture {
    directory: tempfile::TempDir,
}

impl Fixture {
    /// Creates the fake Vagrant, and starts a fake sshd on a local port that all machines share.
    pub(super) async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let script = directory.path().join("vagrant-script");
        write_script(&script, SCRIPT);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        fs::write(directory.path().join("port"), port.to_string()).unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _gone = stream.write_all(b"SSH-2.0-test\r\n").await;
            }
        });
        Self { directory }
    }

    fn vagrant(&self) -> VagrantDriver {
        self.with(json!({"provider": "none", "box": "it"}))
    }

    pub(super) fn with(&self, settings: Value) -> VagrantDriver {
        let mut settings: VagrantSettings = serde_json::from_value(settings).unwrap();
        settings.program = self.file("vagrant-script").display().to_string();
        settings.check().unwrap();
        let driver = VagrantDriver::new("vagrant", settings, &self.file("vagrant"));
        VagrantDriver { users_home: Some(self.file("vagrant.d")), ..driver }
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn machines(&self) -> usize {
        let entries = fs::read_dir(self.file("vagrant")).into_iter().flatten().flatten();
        // A directory whose name begins with a dot is Vagrant's home directory, not a machine.
        let is_machine = |entry: &fs::DirEntry| {
            entry.path().is_dir() && !entry.file_name().to_string_lossy().starts_with('.')
        };
        entries.filter(is_machine).count()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn driver_passes_the_conformance_tests() {
    let fixture = Fixture::new().await;
    conformance::assert_conforms(&fixture.vagrant(), Duration::from_millis(40)).await;
    assert_eq!(fixture.machines(), 0);
    let available = fixture.vagrant().check().await.unwrap();
    assert_eq!(available.summary, "Vagrant 9.9.9, provider none");
    assert_eq!(fixture.vagrant().title().await, "vagrant, provider none");
}

#[tokio::test]
async fn check_fails_without_the_plug_in_or_a_box_and_names_the_remedy() {
    let fixture = Fixture::new().await;
    for (settings, remedy) in [
        (json!({"provider": "lxc", "box": "it"}), "`vagrant plugin install vagrant-lxc`"),
        (json!({"provider": "none"}), "`raptor config set compute_types.vagrant.box NAME`"),
    ] {
        let error = fixture.with(settings).check().await.unwrap_err();
        assert_eq!(error.to_string(), "vagrant: could not find a usable provider");
        assert!(error.hint().contains(remedy), "{}", error.hint());
    }
    let boxed = VagrantSettings { box_name: Some("it".to_owned()), ..VagrantSettings::default() };
    assert_eq!(boxed.check_for("lab", DOCKER).unwrap_err().to_string(), "docker takes no box");
}

#[tokio::test]
async fn vagrant_reports_the_host_key_and_login_keys_cannot_inject_code() {
    let fixture = Fixture::new().await;
    let key = "ssh-ed25519 AAAA #{`touch /tmp/x`} \"me\"".to_owned();
    let spec =
        MachineSpec { authorized_keys: vec![key.clone()], ..fresh_spec("web-1", fresh_cluster()) };
    let machine = fixture.vagrant().create(&spec).await.unwrap();
    let Some(MachineAccess::Ssh { destination, host_keys, .. }) = &machine.access else { panic!() };
    assert_eq!((destination.user.as_deref(), host_keys.len()), (Some("ann"), 1));
    let directory = Path::new(&machine.id);
    let data = fs::read_to_string(directory.join("vagrant.json")).unwrap();
    let data: serde_json::Value = serde_json::from_str(&data).unwrap();
    assert_eq!(data["authorized_keys"], json!([key]));
    let program = fs::read_to_string(directory.join("Vagrantfile")).unwrap();
    assert!(!program.contains("touch"), "{program}");
    let mode = fs::metadata(directory).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, 0o700);
}

#[tokio::test]
async fn vagrant_boot_continues_after_a_timeout_until_the_machine_is_destroyed() {
    let fixture = Fixture::new().await;
    fs::write(fixture.file("slow"), "").unwrap();
    let vagrant = fixture.vagrant();
    let spec = fresh_spec("web-1", fresh_cluster());
    let cut_off = tokio::time::timeout(Duration::from_millis(500), vagrant.create(&spec)).await;
    assert!(cut_off.is_err());
    let boots = || ready(fixture.file("booting").exists().then_some(()));
    retry_until(Duration::from_secs(20), Duration::from_millis(10), boots).await.unwrap();
    let found = vagrant.find(spec.request_id).await.unwrap().unwrap();
    assert!(!found.running && found.access.is_none(), "{found:?}");
    assert_eq!(vagrant.running_processes(spec.request_id).len(), 1);
    vagrant.destroy(&found).await.unwrap();
    assert_eq!(vagrant.running_processes(spec.request_id).len(), 0);
    assert_eq!((vagrant.find(spec.request_id).await.unwrap(), fixture.machines()), (None, 0));
}

#[tokio::test]
async fn failed_vagrant_boot_shows_the_error_and_the_machine_can_be_destroyed() {
    let fixture = Fixture::new().await;
    fs::write(fixture.file("broken"), "").unwrap();
    let vagrant = fixture.vagrant();
    let spec = fresh_spec("web-1", fresh_cluster());
    let error = vagrant.create(&spec).await.unwrap_err();
    assert_eq!(error.to_string(), "vagrant: machine web-1: could not boot it");
    assert!(
        error.cause.to_string().ends_with("status 1: ==> booting\nno hypervisor"),
        "{}",
        error.cause
    );
    assert!(error.hint().starts_with("check compute_types.vagrant.box "), "{}", error.hint());
    let found = vagrant.find(spec.request_id).await.unwrap().unwrap();
    vagrant.destroy(&found).await.unwrap();
    assert_eq!(fixture.machines(), 0);
    let missing = VagrantSettings {
        program: "no-such-vagrant".to_owned(),
        box_name: Some("it".to_owned()),
        ..VagrantSettings::default()
    };
    let missing = VagrantDriver::new("vagrant", missing, &fixture.file("vagrant"));
    let error = missing.check().await.unwrap_err();
    assert!(
        matches!(*error.cause, ComputeCause::System(SystemError::ProgramMissing { .. })),
        "{error:?}"
    );
}

#[test]
fn invalid_vagrant_settings_are_refused() {
    let refused = |value: Value| {
        let settings: VagrantSettings = serde_json::from_value(value).unwrap();
        match settings.check() {
            Err(ComputeCause::Settings { path, .. }) => path,
            other => format!("{other:?}"),
        }
    };
    assert_eq!(refused(json!({"box": "debian/bookworm64"})), "Ok(())");
    let docker = json!({"provider": "docker", "provider_settings": {"image": "x"}});
    assert_eq!(refused(docker), "Ok(())");
    assert_eq!(refused(json!({})), "Ok(())");
    assert_eq!(refused(json!({"box": "a", "provider": "--help"})), "provider");
    assert_eq!(refused(json!({"box": "a", "cpus": 2})), "Ok(())");
    let arguments = json!({"provider_settings": {"create_args": "--init"}});
    assert_eq!(refused(arguments), "provider_settings.create_args");
    let method = json!({"provider": "docker", "provider_settings": {"x; exit": 1}});
    assert_eq!(refused(method), "provider_settings");
    assert_eq!(refused(json!({"program": ""})), "program");
}
