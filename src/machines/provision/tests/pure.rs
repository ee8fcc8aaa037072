//! Tests the parts of provisioning that do no I/O.

use std::time::Duration;

use raptor_model::Timestamp;
use raptor_sys::clock::wall_clock;

use crate::provision::ModuleInput;
use crate::provision::install::release_name;
use crate::provision::probe::{
    HostFacts, HostProblem, Requirements, RootAccess, check_requirements, parse,
};
use crate::provision::script::{ScriptBuilder, applicable_steps, parse as parse_report};
use crate::provision::service::{InitSystem, Service, service};
use crate::provision::tests::world::{requirements, step, suitable_probe_output};
use crate::ssh::InstallPaths;

fn probe(change: impl Fn(String) -> String) -> HostFacts {
    parse(change(suitable_probe_output()).as_bytes()).unwrap()
}

fn check(facts: &HostFacts, needed: &Requirements) -> Result<Vec<HostProblem>, Vec<HostProblem>> {
    check_requirements(facts, needed, &(wall_clock()..wall_clock()))
}

#[test]
fn probe_output_after_a_login_greeting_is_parsed() {
    let probe = probe(|output| output);
    assert_eq!((probe.hostname.as_str(), probe.privilege), ("Box.lan", RootAccess::Root));
    assert_eq!((probe.init, probe.free_bytes), (InitSystem::Systemd, Some(1_024_000_000)));
    assert!(!probe.has_home && probe.agent.is_none());
    assert!(parse(suitable_probe_output().replace("end=1", "").as_bytes()).is_err());
}

#[test]
fn slow_probe_is_explained_by_an_unresolvable_hostname() {
    let [short, long] = [1, 10].map(Duration::from_secs);
    let nameless = probe(|output| output);
    assert_eq!(nameless.slow_sudo_hint(short), None);
    let hint = nameless.slow_sudo_hint(long).unwrap();
    assert!(hint.contains("10 s") && hint.ends_with("the machine's name, Box.lan"), "{hint}");
    let named = probe(|output| output.replace("user=", "names_itself=1\nuser="));
    assert_eq!(named.slow_sudo_hint(long), None);
}

#[test]
fn arbitrary_probe_output_never_panics() {
    bolero::check!().with_iterations(2000).with_type::<Vec<u8>>().for_each(|bytes| {
        let framed = [b"raptor_probe=1\n", bytes.as_slice(), b"\nend=1\n"].concat();
        let _probe = parse(&framed).map(|probe| check(&probe, &requirements()));
        let _report = parse_report(&[b"@raptor fail ", bytes.as_slice()].concat());
    });
}

#[test]
fn preflight_check_reports_why_a_machine_is_unsuitable() {
    for (from, to, reason) in [
        ("privilege=root", "privilege=none", "root is not root and there is no sudo"),
        ("privilege=root", "privilege=password", "sudo asks root for a password"),
        ("kernel=Linux", "kernel=Darwin", "Darwin is not supported"),
        ("free_kib=1000000", "free_kib=0", "0 MiB are free, 1 MiB are needed"),
        ("init=systemd", "state_free_kib=2048", "2 MiB are free in /var/lib, 8 MiB are needed"),
        ("init=systemd", "noexec=1", "binaries cannot be run from /usr/local/lib"),
        (
            "init=systemd",
            "read_only=/var/lib/raptor",
            "/var/lib/raptor is on a read-only file system",
        ),
        (
            "init=systemd",
            "agent={\"cluster_id\":\"other\"}",
            "it is a member of another cluster (other)",
        ),
    ] {
        let problems = check(&probe(|output| output.replace(from, to)), &requirements());
        let reasons: Vec<String> = problems.unwrap_err().iter().map(ToString::to_string).collect();
        assert_eq!(reasons, [reason]);
    }
    let mut forced = requirements();
    forced.force = true;
    let other = probe(|output| output.replace("init=systemd", "agent={\"cluster_id\":\"other\"}"));
    assert!(check(&other, &forced).is_ok());
}

#[test]
fn clock_skew_causes_a_warning_and_then_an_error() {
    // The login takes 100 seconds, which is not skew.
    let at = |clock_s: u64| {
        let mut probe = probe(|output| output);
        probe.clock_s = Some(clock_s);
        let probed = Timestamp::from_millis(1_000_000)..Timestamp::from_millis(1_100_000);
        check_requirements(&probe, &requirements(), &probed)
    };
    for clock_s in [990, 1000, 1099, 1110] {
        assert_eq!(at(clock_s), Ok(vec![]), "{clock_s}");
    }
    for clock_s in [955, 1145] {
        assert_eq!(at(clock_s), Ok(vec![HostProblem::ClockSkew { skew_s: 45, is_fatal: false }]));
    }
    assert!(at(930).is_err() && at(1170).is_err());
}

#[test]
fn steps_are_chosen_by_system_and_stamped_by_content() {
    let mut module = ModuleInput { name: "m".to_owned(), ..ModuleInput::default() };
    module.steps = vec![step("all", "a"), step("deb", "b"), step("alpine", "c")];
    module.steps[1].when = vec!["fedora".to_owned(), "debian".to_owned()];
    module.steps[2].when = vec!["alpine".to_owned()];
    let probe = probe(|output| output);
    let before = applicable_steps(&[module.clone()], &probe).unwrap();
    let titles: Vec<String> =
        before.iter().map(crate::provision::script::ProvisionStep::title).collect();
    assert_eq!(titles, ["m/all", "m/deb"]);
    module.steps[0].apply = Some("changed".to_owned());
    let after = applicable_steps(&[module.clone()], &probe).unwrap();
    assert_ne!(before[0].stamp, after[0].stamp);
    assert_eq!(before[1].stamp, after[1].stamp);
    module.files.push(("f".to_owned(), b"x".to_vec()));
    assert_ne!(applicable_steps(&[module], &probe).unwrap()[1].stamp, after[1].stamp);
}

#[test]
fn module_file_paths_outside_the_module_are_rejected() {
    for path in ["../up", "/etc/passwd", "a//b", "", "."] {
        let mut module = ModuleInput { name: "m".to_owned(), ..ModuleInput::default() };
        module.steps = vec![step("all", "a")];
        module.files = vec![(path.to_owned(), Vec::new())];
        let steps = applicable_steps(&[module.clone()], &probe(|output| output)).unwrap();
        let mut builder = ScriptBuilder::new(&InstallPaths::default());
        assert!(builder.add_steps(&[module], &steps, 0).is_err(), "{path}");
    }
}

#[test]
fn each_init_system_gets_its_own_service_file() {
    let real = InstallPaths::default();
    let first = |init, layout: &InstallPaths| service(init, layout).files[0].path.clone();
    assert_eq!(first(InitSystem::Systemd, &real), "/etc/systemd/system/raptor.service");
    assert_eq!(first(InitSystem::OpenRc, &real), "/etc/init.d/raptor");
    assert_eq!(first(InitSystem::Runit, &real), "/etc/sv/raptor/run");
    assert_eq!(first(InitSystem::Other, &real), "/usr/local/lib/raptor/boot");
    assert_eq!(
        first(InitSystem::Systemd, &InstallPaths::below("/x/")),
        "/x/usr/local/lib/raptor/boot"
    );
}

#[test]
fn service_scripts_have_valid_shell_syntax() {
    let layout = InstallPaths::default();
    for init in [InitSystem::Systemd, InitSystem::OpenRc, InitSystem::Runit, InitSystem::Other] {
        let service = service(init, &layout);
        let Service { files, prepare, start, while_waiting, diagnose, stop, revive, remove } =
            service;
        let scripts = files.into_iter().map(|file| file.text);
        let scripts = scripts.filter(|text| text.starts_with("#!"));
        for script in scripts.chain([prepare, start, while_waiting, diagnose, stop, revive, remove])
        {
            let mut shell = std::process::Command::new("sh");
            let outcome = shell.args(["-n", "-c", &script]).output().unwrap();
            assert!(outcome.status.success(), "{script}: {outcome:?}");
        }
    }
    let openrc = &service(InitSystem::OpenRc, &layout).files[0];
    assert_eq!(openrc.mode, 0o755);
    // An evicted machine must not restart. Only raptor's own supervisor respects that.
    assert!(openrc.text.contains("agent supervise\"\n"), "{}", openrc.text);
    // Some systems lack this service, and `need` would then prevent the agent's start.
    assert!(!openrc.text.contains("need"), "{}", openrc.text);
}

#[test]
fn release_name_has_a_version_a_short_hash_and_no_slashes() {
    assert_eq!(release_name("0.1.0", "0123456789"), "0.1.0-01234567");
    assert_eq!(release_name("../x", "ab"), ".._x-ab");
}
