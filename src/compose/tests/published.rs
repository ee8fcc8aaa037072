//! Tests constructs from published Compose files. The expected values were recorded from
//! `docker-compose config`.

use raptor_model::ServiceSpec;
use raptor_model::service::{MountSource, RestartCondition};

use crate::tests::project::{Project, accept, read_text};
use crate::{ParsedProject, ReadRequest, read};

fn service(text: &str) -> ServiceSpec {
    accept(&format!("services: {{web: {text}}}")).app.services.remove("web").unwrap()
}

fn texts(findings: &[super::super::Finding]) -> Vec<String> {
    findings.iter().map(ToString::to_string).collect()
}

fn read_in(project: &Project, directory: &str, variables: &[(&str, &str)]) -> ParsedProject {
    let variables = variables.iter();
    let variables =
        variables.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    read(
        &ReadRequest { directory: directory.to_owned(), variables, ..ReadRequest::default() },
        project,
    )
}

#[test]
fn findings_about_the_whole_app_name_its_compose_file() {
    let nothing =
        "docker-compose.yml: there are no services in the file. Add them below `services:`";
    for text in ["", "# nothing", "services: {}", "services:", "volumes: {a: }"] {
        let project = Project::new(&[("docker-compose.yml", text), (".env", "A=1")]);
        assert_eq!(texts(&project.read().errors), [nothing], "{text:?}");
    }
    let inactive = read_text("services: {a: {image: x, profiles: [debug]}}").errors;
    assert!(inactive[0].to_string().contains("--profile NAME"), "{inactive:?}");
}

#[test]
fn app_is_called_as_its_directory() {
    for (directory, name) in [
        ("My App", "myapp"),
        ("app.v2", "appv2"),
        ("_x-Y_", "x-y_"),
        ("Ünï 1", "n1"),
        ("123", "123"),
    ] {
        let path = format!("{directory}/compose.yaml");
        let project = Project::new(&[(&path, "services: {a: {image: x}}")]);
        let reading = read_in(&project, &format!("/project/{directory}"), &[]);
        assert_eq!((reading.app.name.as_str(), reading.errors.len()), (name, 0), "{directory}");
    }
}

#[test]
fn files_are_found_in_directories_above_and_by_variables() {
    let compose = "services: {a: {image: 'x:${TAG}', volumes: ['./b:/b']}}";
    let project = Project::new(&[
        ("compose.yaml", compose),
        ("compose.override.yaml", "services: {a: {user: ann}}"),
        (".env", "TAG=1"),
        ("deep/er/.env", "TAG=2\nCOMPOSE_FILE=../other/base.yaml"),
        ("deep/other/base.yaml", "name: base\nservices: {a: {image: 'y:${TAG}-${MORE}'}}"),
        ("deep/other/.env", "TAG=3\nMORE=4"),
    ]);
    let above = read_in(&project, "/project/deep", &[]);
    assert_eq!(texts(&above.errors), [""; 0]);
    let json = above.app.to_canonical_json();
    assert!(
        json.contains("x:1") && json.contains("--user=ann") && json.contains("\"./b\""),
        "{json}"
    );
    assert_eq!(above.app.name, "project");
    let listed = read_in(&project, "/project/deep/er", &[]).app.to_canonical_json();
    assert!(listed.contains("y:2-4") && listed.contains("\"base\""), "{listed}");
    let variable =
        [("COMPOSE_FILE", "deep/other/base.yaml"), ("COMPOSE_ENV_FILES", "deep/er/.env")];
    let named = read_in(&project, "/project", &variable).app.to_canonical_json();
    assert!(named.contains("\"base\""), "{named}");
}

#[test]
fn loose_values_mean_what_compose_makes_of_them() {
    let web = service(
        "{image: x, restart: '', platform: '', working_dir: '', user: 0, ports: ['0:80', '81:81/'],
          devices: ['/dev/a:/dev/x', '/dev/b:/dev/x'], volumes: ['/srv:/srv:ro,rslave'],
          environment: {DAY: 2024-01-02, TEXT: \"a\nb\"},
          deploy: {restart_policy: {condition: always}}}",
    );
    assert_eq!(web.restart.condition, RestartCondition::Always);
    assert_eq!(web.engine_options, ["--device=/dev/b:/dev/x", "--user=0"]);
    let ports: Vec<_> = web.ports.iter().map(|port| (port.published, port.target)).collect();
    assert_eq!(ports, [(None, 80), (Some(81), 81)]);
    assert_eq!(web.environment["DAY"], "2024-01-02 00:00:00 +0000 UTC");
    assert_eq!(web.environment["TEXT"], "a b");
}

#[test]
fn mounts_of_another_service_are_taken_over() {
    let text = "\
services:
  db: {image: x, volumes: ['data:/data', '/srv:/srv']}
  backup: {image: y, volumes_from: ['db:ro'], volumes: ['/other:/srv']}
volumes: {data: }
";
    let backup = accept(text).app.services.remove("backup").unwrap();
    let mounts = backup.mounts.iter().map(|mount| (mount.target.as_str(), mount.read_only));
    assert_eq!(mounts.collect::<Vec<_>>(), [("/data", true), ("/srv", false)]);
    let MountSource::HostPath { path } = &backup.mounts[1].source else { panic!() };
    assert_eq!(path, "/other");
}

#[test]
fn service_can_use_the_network_of_another() {
    let text = "\
services:
  vpn: {image: x, container_name: tunnel, ports: ['80:80']}
  one: {image: y, network_mode: 'service:vpn', expose: [81]}
  two: {image: y, network_mode: 'container:tunnel', depends_on: [vpn]}
";
    let services = accept(text).app.services;
    for name in ["one", "two"] {
        let service = &services[name];
        assert_eq!(service.network_of.as_deref(), Some("vpn"));
        assert!(service.depends_on["vpn"].restart && service.networks.is_empty());
        assert!(service.expose.is_empty());
    }
}

#[test]
fn warnings_are_only_about_what_differs() {
    let proxy = "\
services:
  proxy: {image: 'traefik:v3', volumes: ['./data.db:/data:ro']}
  web: {image: x, labels: {traefik.enable: 'true'}}
";
    assert_eq!(texts(&accept(proxy).warnings), [""; 0]);
}

#[test]
fn what_cannot_work_is_refused_with_advice() {
    for (text, reason) in [
        (
            "{image: x, container_name: a}, b: {image: x, container_name: a}",
            "the same `container_name`",
        ),
        ("{image: x, volumes: [{type: image, source: y, target: /y}]}", "type `image`"),
        ("{extends: {service: a, file: 'https://a.org/compose.yaml'}}", "not a local file"),
        (
            "{build: {context: ., secrets: [token]}}",
            "the secret token has no value on this computer",
        ),
        ("{image: x}, _b: {image: x}", "begin with a letter or digit"),
        ("{image: x}, b: {image: x, network_mode: 'service:a', ports: [80]}", "Move `ports` to a"),
        ("{image: x, network_mode: 'container:other'}", "not a service of this app"),
    ] {
        let found = texts(&read_text(&format!("services: {{a: {text}}}")).errors);
        assert!(found.len() == 1 && found[0].contains(reason), "{text}: {found:?}");
    }
}
