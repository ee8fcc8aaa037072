//! Tests the arguments of `docker create`.

use raptor_model::identity::testing::key;
use raptor_model::service::{Healthcheck, PortProtocol, PublishedPort, Runtime, VolumeSpec};

use super::*;
use crate::fixtures;

fn spec() -> TaskSpec {
    let mut spec = fixtures::spec("shop.web.1.4", &["serve", "-v"]);
    spec.service.runtime = Runtime::default();
    spec
}

fn node() -> NodeId {
    key(3).node_id()
}

fn arguments(spec: &TaskSpec) -> ContainerArguments {
    container_create_arguments(
        spec,
        "web:1",
        &node(),
        &ReadinessCheck::default(),
        EngineProfile::default(),
    )
    .unwrap()
}

fn has(spec: &TaskSpec, argument: &str) -> bool {
    arguments(spec).arguments.iter().any(|word| word == argument)
}

#[test]
fn container_gets_name_labels_network_and_command() {
    let mut spec = spec();
    let port = PublishedPort {
        host_ip: None,
        published: Some(80),
        target: 8000,
        protocol: PortProtocol::Tcp,
        ..PublishedPort::default()
    };
    spec.service.ports = vec![port];
    spec.service.aliases = ["www".to_owned()].into();
    let words = arguments(&spec).arguments;
    let name = format!("--name=shop.web.1.4-{}", node().short());
    let network = format!("--network=shop_default_{}", &spec.cluster.to_string()[..8]);
    for word in [
        &name,
        &network,
        "--label=raptor.task=shop.web.1.4",
        "--label=raptor.revision=9f3c1a",
        "--network-alias=web",
        "--network-alias=www",
        "--expose=8000",
        "--restart=on-failure",
        "--log-driver=local",
    ] {
        assert!(words.iter().any(|found| found == word), "{word} in {words:?}");
    }
    assert!(words.ends_with(&["--", "web:1", "serve", "-v"].map(str::to_owned)), "{words:?}");
    assert!(!words.iter().any(|word| word.starts_with("--publish") || word.starts_with("-p")));
}

#[test]
fn values_of_variables_are_never_on_the_command_line() {
    let mut spec = spec();
    let long = "x".repeat(70_000);
    let values = [("A", "hunter2"), ("B", "two\nlines"), ("C", ""), ("D", &long), ("#E", "e")];
    spec.environment =
        values.map(|(name, value)| (name.to_owned(), value.to_owned())).into_iter().collect();
    let found = arguments(&spec);
    let words = found.arguments.join(" ");
    assert!(!words.contains("hunter2") && !words.contains("lines") && !words.contains("xxx"));
    assert_eq!(found.environment_file, "A=hunter2\nC=\n");
    let others: Vec<&str> = found.environment.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(others, ["#E", "B", "D"]);
    assert!(words.contains("--env=B"));
}

#[test]
fn values_of_labels_are_in_a_file() {
    let mut spec = spec();
    let labels = [("auth", "u:hunter2"), ("empty", ""), ("text", "two\nlines")];
    spec.service.labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let mut found = arguments(&spec);
    let file = found.write_label_file().unwrap().unwrap();

    assert_eq!(std::fs::read_to_string(file.path()).unwrap(), "auth=u:hunter2\nempty=\n");
    assert_eq!(found.arguments[0], format!("--label-file={}", file.path().display()));
    assert!(!found.arguments.join(" ").contains("hunter2"));
    assert!(has(&spec, "--label=text=two\nlines"));
}

#[test]
fn restart_policy_is_docker_s() {
    let policy = |condition, max_attempts| {
        restart(&RestartPolicy { condition, max_attempts, ..RestartPolicy::default() })
    };
    assert_eq!(policy(RestartCondition::Never, None), "no");
    assert_eq!(policy(RestartCondition::OnFailure, Some(3)), "on-failure:3");
    assert_eq!(policy(RestartCondition::Always, None), "unless-stopped");
}

#[test]
fn mounts_survive_commas_and_quotes_in_their_paths() {
    let mut spec = spec();
    let mount = |source| Mount {
        target: "/data".to_owned(),
        source,
        read_only: true,
        options: vec!["rslave".to_owned()],
    };
    spec.service.mounts = vec![mount(MountSource::HostPath { path: "/a,b\"c".to_owned() })];
    assert!(has(
        &spec,
        "--mount=type=bind,\"source=/a,b\"\"c\",target=/data,readonly,bind-propagation=rslave"
    ));
    let mut labelled = mount(MountSource::HostPath { path: "/srv".to_owned() });
    labelled.options = vec!["Z".to_owned()];
    spec.service.mounts = vec![labelled];
    assert!(has(&spec, "--volume=/srv:/data:Z,ro"));
}

#[test]
fn colon_in_a_path_never_separates_the_fields_of_a_mount() {
    let argument = |source, target: &str, options: &[&str], is_podman| {
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let mount = Mount { target: target.to_owned(), source, read_only: false, options };
        mount_argument(&spec(), &mount, EngineProfile { is_podman, ..EngineProfile::default() })
    };
    let host = |path: &str| MountSource::HostPath { path: path.to_owned() };
    let volume = MountSource::Volume { name: "db".to_owned(), subpath: None };

    for rejected in [
        argument(host("/a:/b"), "/data", &["z"], false),
        argument(host("/a"), "/data:rw", &["z"], false),
        argument(MountSource::Tmpfs { size_bytes: 0, mode: 0 }, "/a:suid", &["exec"], false),
        argument(volume, "/a:b", &["nocopy"], true),
    ] {
        assert!(rejected.unwrap_err().to_string().contains("cannot have the colon"));
    }
    assert_eq!(
        argument(host("/a:b"), "/c:d", &[], false).unwrap(),
        "--mount=type=bind,source=/a:b,target=/c:d"
    );
}

#[test]
fn volume_is_named_as_compose_names_it() {
    let mut spec = spec();
    let source = MountSource::Volume { name: "db".to_owned(), subpath: None };
    let mount = Mount { target: "/data".to_owned(), source, read_only: false, options: Vec::new() };
    spec.service.mounts = vec![mount];
    let source = |spec: &TaskSpec| {
        let words = arguments(spec).arguments;
        let mount = words.iter().find(|word| word.starts_with("--mount")).unwrap();
        mount.split(',').nth(1).unwrap().to_owned()
    };
    assert_eq!(source(&spec), "source=shop_db");
    let external = VolumeSpec { external: true, ..VolumeSpec::default() };
    spec.volumes.insert("db".to_owned(), external);
    assert_eq!(source(&spec), "source=db");
    let named = VolumeSpec { name: Some("data".to_owned()), ..VolumeSpec::default() };
    spec.volumes.insert("db".to_owned(), named);
    assert_eq!(source(&spec), "source=data");
}

#[test]
fn first_word_of_the_entrypoint_is_an_option_and_the_rest_begins_the_command() {
    let mut spec = spec();
    spec.service.entrypoint = Some(["/bin/sh", "-c"].map(str::to_owned).to_vec());
    let words = arguments(&spec).arguments;
    let end = ["--entrypoint=/bin/sh", "--", "web:1", "-c", "serve", "-v"].map(str::to_owned);
    assert!(words.ends_with(&end), "{words:?}");
    spec.service.entrypoint = Some(Vec::new());
    assert!(has(&spec, "--entrypoint="));
}

#[test]
fn health_check_of_the_image_holds_unless_the_service_has_one() {
    let mut spec = spec();
    let test = HealthTest::Shell("check".to_owned());
    let image = Healthcheck { test, retries: Some(5), ..Healthcheck::default() };
    spec.service.healthcheck.interval_ms = Some(2000);
    let found = readiness_check(&spec, Some(&image)).check;
    assert_eq!((found.test, found.retries), (image.test.clone(), Some(5)));
    assert_eq!(found.interval_ms, Some(2000));
    spec.service.healthcheck.test = HealthTest::Disabled;
    assert_eq!(readiness_check(&spec, Some(&image)).check.test, HealthTest::Disabled);
}

#[test]
fn options_of_mounts_reach_the_engine() {
    let mut spec = spec();
    let mount = |source, options: &[&str]| Mount {
        target: "/a".to_owned(),
        source,
        read_only: false,
        options: options.iter().map(|option| (*option).to_owned()).collect(),
    };
    let host = || MountSource::HostPath { path: "/srv".to_owned() };
    spec.service.mounts = vec![
        mount(MountSource::Tmpfs { size_bytes: 4096, mode: 0o700 }, &["exec", "uid=5"]),
        mount(host(), &["nocreate", "bind-recursive=disabled"]),
        mount(host(), &["z", "nocreate"]),
    ];
    assert!(has(&spec, "--tmpfs=/a:exec,uid=5,size=4096,mode=700"));
    assert!(has(&spec, "--mount=type=bind,source=/srv,target=/a,bind-recursive=disabled"));
    assert!(has(&spec, "--volume=/srv:/a:z"));
}

#[test]
fn podman_gets_only_options_that_it_implements() {
    let mut spec = spec();
    let source = MountSource::Volume { name: "db".to_owned(), subpath: None };
    let mount = Mount { target: "/data".to_owned(), source, read_only: false, options: Vec::new() };
    spec.service.mounts = vec![mount];
    let podman = EngineProfile {
        is_podman: true,
        systemd_stops_containers: true,
        ..EngineProfile::default()
    };

    let words =
        container_create_arguments(&spec, "web:1", &node(), &ReadinessCheck::default(), podman)
            .unwrap()
            .arguments;
    for expected in [
        "--cgroup-parent=raptor_tasks.slice",
        "--log-driver=json-file",
        "--mount=type=volume,target=/data,source=shop_db",
    ] {
        assert!(words.iter().any(|word| word == expected), "{words:?}");
    }
    assert_eq!(volume_requests(&spec)[0]["Labels"]["raptor.volume"], "db");
}

#[test]
fn selinux_label_goes_on_raptors_copies_but_not_on_host_paths() {
    let mut spec = spec();
    spec.carried.insert("/a".to_owned(), "/copy".into());
    let engine = EngineProfile { uses_selinux: true, ..EngineProfile::default() };
    let argument = |target: &str, source| {
        let mount =
            Mount { target: target.to_owned(), source, read_only: true, options: Vec::new() };
        mount_argument(&spec, &mount, engine).unwrap()
    };

    let copy =
        MountSource::Project { path: "./a".to_owned(), digest: String::new(), is_written: false };
    assert_eq!(argument("/a", copy), "--volume=/copy:/a:z,ro");
    let host_path = MountSource::HostPath { path: "/etc".to_owned() };
    assert_eq!(argument("/b", host_path), "--mount=type=bind,source=/etc,target=/b,readonly");
}
