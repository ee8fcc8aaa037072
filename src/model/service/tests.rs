//! Tests of the revision hash, the update order and the detection of local data.

use super::*;

fn volume(name: &str) -> Mount {
    let source = MountSource::Volume { name: name.to_owned(), subpath: None };
    Mount { target: "/data".to_owned(), source, read_only: false, options: Vec::new() }
}

fn port(target: u16) -> PublishedPort {
    let protocol = PortProtocol::Tcp;
    PublishedPort {
        host_ip: None,
        published: Some(80),
        target,
        protocol,
        ..PublishedPort::default()
    }
}

#[test]
fn equal_content_gives_the_same_revision_and_survives_json() {
    let service = ServiceSpec { mounts: vec![volume("db")], ..ServiceSpec::default() };
    let app = AppSpec {
        name: "shop".into(),
        services: [("db".into(), service)].into(),
        ..AppSpec::default()
    };
    let json = app.to_canonical_json();
    assert_eq!(
        json,
        concat!(
            r#"{"name":"shop","services":{"db":{"mounts":[{"source":{"name":"db","type":"volume"},"#,
            r#""target":"/data"}],"runtime":{"image":"","type":"docker"}}}}"#
        )
    );
    let again: AppSpec = serde_json::from_str(&json).unwrap();
    assert_eq!(again, app);
    assert_eq!(app.revision().len(), 12);
    assert_eq!(again.revision(), app.revision());
    assert_ne!(AppSpec { name: "other".into(), ..again }.revision(), app.revision());
}

#[test]
fn new_tasks_start_first_unless_two_cannot_run_side_by_side() {
    let web = ServiceSpec { ports: vec![port(8000)], ..ServiceSpec::default() };
    assert_eq!(web.update_order(), UpdateOrder::StartFirst);
    let database = ServiceSpec { mounts: vec![volume("db")], ..web.clone() };
    assert_eq!(database.update_order(), UpdateOrder::StopFirst);
    let host = ServiceSpec { network_mode: NetworkMode::Host, ..web.clone() };
    assert_eq!(host.update_order(), UpdateOrder::StopFirst);

    let process = ServiceSpec { runtime: Runtime::Process, ..web };
    assert_eq!(process.update_order(), UpdateOrder::StopFirst);
    let command = Some(vec!["server".to_owned(), "--listen=127.0.0.1:$PORT".to_owned()]);
    let process = ServiceSpec { command, ..process };
    assert_eq!(process.update_order(), UpdateOrder::StartFirst);
    let update = UpdatePolicy { order: Some(UpdateOrder::StopFirst), ..UpdatePolicy::default() };
    assert_eq!(ServiceSpec { update, ..process }.update_order(), UpdateOrder::StopFirst);
}

#[test]
fn data_is_what_a_task_writes_to_the_machine() {
    let data = |path: &str, read_only| {
        let source = MountSource::HostPath { path: path.to_owned() };
        Mount { source, read_only, ..volume("x") }.is_local_data()
    };
    assert!(data("/srv/photos", false));
    assert!(!data("/srv/photos", true));
    assert!(!data("/var/run/docker.sock", false));
    assert!(volume("db").is_local_data());
    assert!(volume("").is_local_data());
}
