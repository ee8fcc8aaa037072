//! Tests what the schema test cannot: the exact effect of a key, and options that are embedded in
//! strings.

use raptor_model::ServiceSpec;
use raptor_model::service::{MountSource, RestartCondition};

use crate::tests::project::{Project, accept};

fn web(settings: &str) -> (ServiceSpec, Vec<String>) {
    let mut reading = accept(&format!("services: {{web: {{image: x, {settings}}}}}"));
    let warnings = reading.warnings.iter().map(|warning| warning.reason.clone()).collect();
    (reading.app.services.remove("web").unwrap(), warnings)
}

#[test]
fn options_of_mounts_are_kept() {
    let (service, _) = web("tmpfs: ['/run:exec,size=50%,mode=755'], volumes: [
        {type: bind, source: /a, target: /a, bind: {create_host_path: false, recursive: disabled}},
        {type: bind, source: /b, target: /b, bind: {}},
        {type: volume, target: /c, volume: {labels: {a: b}}}]");
    let options: Vec<String> = service.mounts.iter().map(|mount| mount.options.join(" ")).collect();
    assert_eq!(
        options,
        ["nocreate bind-recursive=disabled", "", "volume-label=a=b", "exec size=50%"]
    );
    assert_eq!(service.mounts[3].source, MountSource::Tmpfs { size_bytes: 0, mode: 0o755 });
}

#[test]
fn seccomp_profile_travels_and_a_missing_one_is_refused() {
    let text =
        "services: {web: {image: x, security_opt: ['seccomp:./p.json', seccomp=unconfined]}}";
    let reading = Project::new(&[("compose.yaml", text), ("p.json", "{\n  \"a\": 1\n}\n")]).read();
    assert_eq!(
        reading.app.services["web"].engine_options,
        ["--security-opt=seccomp={\"a\": 1}", "--security-opt=seccomp=unconfined"]
    );
    let errors = Project::new(&[("compose.yaml", text)]).read().errors;
    assert_eq!(errors[0].reason, "the file ./p.json does not exist");
}

#[test]
fn first_container_has_composes_name_unless_the_file_names_it() {
    assert!(web("").0.aliases.contains("project-web-1"));
    assert_eq!(web("container_name: www").0.aliases, ["www".to_owned()].into());
}

#[test]
fn any_published_port_shows_readiness_and_else_any_exposed_one() {
    let ports = |settings: &str| web(settings).0.readiness_ports();
    assert_eq!(ports("ports: ['8443:443', '53:53/udp', '8080:80'], expose: [1]"), [443, 80]);
    assert_eq!(ports("ports: ['53:53/udp'], expose: [2, 1]"), [1, 2]);
}

#[test]
fn restart_settings_that_the_engine_lacks_get_warnings() {
    assert_eq!(web("").0.restart.condition, RestartCondition::Unset);
    let policy =
        "deploy: {restart_policy: {condition: any, max_attempts: 3, delay: 1s, window: 1m}}";
    let (service, warnings) = web(policy);
    assert_eq!((service.restart.max_attempts, warnings.len()), (None, 3), "{warnings:?}");
    let process = "provider: {type: process, options: {command: a}}";
    let reading = accept(&format!("services: {{web: {{{process}, {policy}}}}}"));
    assert_eq!(reading.warnings, []);
    assert_eq!(reading.app.services["web"].restart.max_attempts, Some(3));
}

#[test]
fn process_names_what_only_containers_have() {
    let (_, warnings) = web("provider: {type: process, options: {command: a}},
        pre_stop: [{command: b, user: ann}], deploy: {resources: {limits: {pids: 5}}}");
    let expected =
        ["`image` is ignored for a process", "a process ignores --pids-limit=5 --user=ann"];
    assert_eq!(warnings, expected);
}

#[test]
fn defaults_and_unused_networks_get_no_warning() {
    let text = "\
services:
  web: {image: x, networks: [a], ports: [{target: 80, mode: ingress}], deploy: {mode: replicated}}
  tool: {image: x, profiles: [tools], cpu_count: 1}
networks: {a: {driver: bridge, enable_ipv6: false, external: false}, b: {driver: macvlan}}
";
    assert_eq!(accept(text).warnings, []);
}

#[test]
fn what_commands_all_members_gets_a_warning() {
    for (settings, expected) in [
        ("privileged: true", 1),
        ("pre_stop: [{command: a, privileged: true}]", 1),
        ("volumes: ['/:/host:ro']", 1),
        ("volumes: ['/var/run/:/run']", 1),
        ("volumes: ['/var/lib/raptor:/a']", 1),
        ("volumes: ['/var/lib:/a:rshared']", 1),
        ("volumes: ['/var:/a', '/var/lib/docker:/b']", 2),
        (
            "privileged: false, volumes: ['/var/log:/a', '/var/lib/raptor/volumes:/b', '/run/udev:/c']",
            0,
        ),
    ] {
        let (_, warnings) = web(settings);
        let found = warnings.iter().filter(|warning| warning.ends_with("control all members"));
        assert_eq!(found.count(), expected, "{settings}: {warnings:?}");
    }
    let hidden = "/var/lib/raptor looks empty in a container's mount of /var";
    assert_eq!(web("volumes: ['/var:/a']").1[0], hidden);
    let volume = "volumes: {a: {driver_opts: {type: none, o: bind, device: /var/lib/raptor/}}}";
    let reading = accept(&format!("services: {{web: {{image: x, volumes: ['a:/a']}}}}\n{volume}"));
    assert!(
        reading.warnings.iter().any(|warning| warning.reason.starts_with("the agent's socket"))
    );
}

#[test]
fn process_finds_its_files_by_the_names_in_its_file() {
    let text = "\
services:
  web:
    provider: {type: process, options: {command: a}}
    configs: [c, {source: c, target: ./etc/conf}]
    tmpfs: scratch
    secrets: [shared_key, {source: shared_key, target: token}]
configs: {c: {content: x}}
secrets: {shared_key: {external: true}}
";
    let web = &accept(text).app.services["web"];
    let targets: Vec<&str> = web.mounts.iter().map(|mount| mount.target.as_str()).collect();
    assert_eq!(targets, ["scratch", "c", "etc/conf"]);
    assert_eq!(
        web.secret_files().map(|(name, _)| name).collect::<Vec<_>>(),
        ["shared_key", "token"]
    );
}

#[test]
fn process_keeps_its_user_and_hears_of_paths_that_nobody_may_not_write() {
    let process = "provider: {type: process, options: {command: a}}, volumes: ['/srv/a:a']";
    let (service, warnings) = web(&format!("{process}, user: 'ann:staff'"));
    assert_eq!((service.user(), warnings.len()), (Some("ann:staff"), 1), "{warnings:?}");
    let (service, warnings) = web(process);
    assert!(
        service.drops_root && warnings.concat().contains("runs as a generated user"),
        "{warnings:?}"
    );
}

#[test]
fn build_may_use_the_image_of_another_service() {
    let read = |base: &str| {
        let web = "web: {build: {additional_contexts: {x: 'service:base'}}}";
        Project::new(&[("compose.yaml", &format!("services: {{{web}, base: {base}}}"))]).read()
    };

    let reading = read("{build: ./base, profiles: [build]}");
    assert_eq!(reading.errors, []);
    assert_eq!(reading.builds["web"].base_services().collect::<Vec<_>>(), ["base"]);
    assert!(reading.base_builds["base"].context.ends_with("/base"));

    let reason = |base: &str| read(base).errors[0].reason.clone();
    assert_eq!(reason("{image: x}"), "`service:base` names no service that has `build`");
    assert_eq!(
        reason("{build: {additional_contexts: {y: 'service:web'}}}"),
        "the builds of base, web depend on each other"
    );
}
