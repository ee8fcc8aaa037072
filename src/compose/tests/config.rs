//! Tests the merged configuration, and finding an app's name. Docker Compose reads [`PRINTED`] to
//! the same values as the original files.

use crate::tests::project::{DIRECTORY, Project};
use crate::{ReadRequest, find_app_name, read, to_yaml};

const FILE: &str = r#"include: [parts/more.yaml]
services:
  web:
    image: web:${TAG}
    command: [echo, "$$HOME", "", "", "no", "a: b\n"]
    environment: [A=1, UNSET, TAG]
    env_file: web.env
    cap_add: [NET_ADMIN]
    volumes: ["./a:/data"]
    depends_on: {tool: {condition: service_started, required: false}}
  tool: {image: tool, profiles: [tools], depends_on: [helper]}
  helper: {image: tool, profiles: [tools]}
"#;

const OVERRIDE: &str = "services:
  web:
    environment: {A: 2}
    cap_add: [NET_ADMIN]
    volumes: ['./b:/data']
    deploy: {replicas: 2}
";

const PRINTED: &str = r#"name: project
services:
  part:
    build:
      context: ./parts
      target: last
    volumes:
      - source: ../up
        target: /up
        type: bind
  web:
    cap_add:
      - NET_ADMIN
    command:
      - echo
      - "$$HOME"
      - ""
      - ""
      - "no"
      - "a: b\n"
    depends_on: {}
    deploy:
      replicas: 2
    environment:
      A: "2"
      B: "a$$b"
      TAG: "7"
      UNSET: null
    image: web:7
    volumes:
      - ./b:/data
"#;

fn project() -> Project {
    let part = "services: {part: {build: {target: last}, \
                volumes: [{type: bind, source: ../../up, target: /up}]}}";
    Project::new(&[
        ("compose.yaml", FILE),
        ("compose.override.yaml", OVERRIDE),
        ("parts/more.yaml", part),
        (".env", "TAG=7"),
        ("web.env", "B='a$b'"),
    ])
}

fn request(directory: &str) -> ReadRequest {
    ReadRequest { directory: format!("{DIRECTORY}{directory}"), ..ReadRequest::default() }
}

#[test]
fn printed_file_has_the_final_values_and_means_the_same() {
    let reading = project().read();
    assert_eq!(reading.errors, []);
    let printed = to_yaml(&reading.config);
    assert_eq!(printed, PRINTED);
    let again = Project::new(&[("compose.yaml", printed.as_str())]).read();
    assert_eq!((again.app, again.builds), (reading.app, reading.builds));
}

#[test]
fn naming_a_service_activates_its_profile() {
    let reading = read(&ReadRequest { services: vec!["tool".into()], ..request("") }, &project());
    assert_eq!(reading.errors, []);
    assert!(reading.app.services.contains_key("tool"));
}

#[test]
fn app_is_found_from_below_although_its_file_is_wrong() {
    let find =
        |text: &str| find_app_name(&request("/src"), &Project::new(&[("compose.yaml", text)]));
    assert_eq!(find("name: shop\nservices: [").as_deref(), Some("shop"));
    assert_eq!(find("services: {web: {imag: '${A:?}'}}").as_deref(), Some("project"));
    assert_eq!(find_app_name(&request(""), &Project::new(&[])), None);
}
