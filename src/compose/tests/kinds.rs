//! Tests how Compose keys become fields of the app.

use raptor_model::ServiceSpec;
use raptor_model::service::{
    ConstraintSubject, HealthTest, MountSource, PortProtocol, Replicas, RestartCondition, Runtime,
    UpdateOrder,
};

use crate::tests::project::{Project, accept};

fn service(text: &str) -> ServiceSpec {
    let text = format!("services: {{web: {text}}}\nvolumes: {{data: }}");
    accept(&text).app.services.remove("web").unwrap()
}

#[test]
fn keys_that_are_passed_on_become_flags_in_a_fixed_order() {
    let web = service(
        "{image: x, user: 1000, shm_size: 128m, cap_add: [NET_ADMIN], init: true, tty: false,
          ulimits: {nofile: {soft: 1, hard: 2}, nproc: 5}, extra_hosts: ['a=::1', 'b:1.2.3.4'],
          logging: {driver: local, options: {max-size: 10m}}, sysctls: {net.core.somaxconn: 1024},
          devices: ['/dev/dri:/dev/dri'], working_dir: /app, mem_limit: 1g,
          deploy: {resources: {limits: {memory: 512M}, reservations: {memory: 256M, cpus: '0.5'}}}}",
    );
    assert_eq!(
        web.engine_options,
        [
            "--cap-add=NET_ADMIN",
            "--device=/dev/dri:/dev/dri",
            "--add-host=a:::1",
            "--add-host=b:1.2.3.4",
            "--init",
            "--shm-size=134217728",
            "--sysctl=net.core.somaxconn=1024",
            "--ulimit=nofile=1:2",
            "--ulimit=nproc=5",
            "--user=1000",
            "--workdir=/app",
            "--log-driver=local",
            "--log-opt=max-size=10m",
            "--memory=536870912",
            "--memory-reservation=268435456",
        ]
    );
    assert_eq!(web.reserved_memory_bytes, 256 << 20);
}

#[test]
fn files_beside_the_compose_file_travel_and_data_becomes_a_volume() {
    let text = "\
services:
  web:
    image: x
    volumes: ['./nginx.conf:/etc/nginx.conf:ro', './site:/site:ro', './data:/data', './old:/old']
    configs: [{source: inline, target: /etc/inline, mode: 0440}]
    secrets: [token, {source: db_password, target: db}]
configs:
  inline: {content: hello}
secrets:
  token: {file: token.txt}
  db_password: {external: true}
";
    let project = Project::new(&[
        ("compose.yaml", text),
        ("nginx.conf", "a"),
        ("site/index.html", "b"),
        ("site/img/logo.svg", "c"),
        ("old/photo", "d"),
        ("token.txt", "geheim"),
    ]);
    let reading = project.read();
    assert_eq!(reading.errors, []);
    let web = &reading.app.services["web"];
    let source =
        |target: &str| &web.mounts.iter().find(|mount| mount.target == target).unwrap().source;
    let in_project = |path: &str, is_written| MountSource::Project {
        path: path.to_owned(),
        digest: String::new(),
        is_written,
    };
    assert_eq!(*source("/etc/nginx.conf"), in_project("./nginx.conf", false));
    assert_eq!(*source("/site"), in_project("./site", false));
    assert_eq!(*source("/data"), in_project("./data", true));
    assert_eq!(*source("/old"), in_project("./old", true));
    let inline =
        MountSource::Inline { text: "hello".to_owned(), mode: 0o440, uid: None, gid: None };
    assert_eq!(*source("/etc/inline"), inline);

    assert_eq!(reading.secrets.len(), 1);
    assert_eq!(reading.secrets[0].name, "project-token");
    assert_eq!(*reading.secrets[0].value, "geheim");
    assert!(!format!("{reading:?}").contains("geheim"));
    assert_eq!(web.secrets[0].target, "/run/secrets/token");
    assert_eq!((web.secrets[1].secret.as_str(), web.secrets[1].mode), ("db-password", 0o444));
    assert_eq!(web.secrets[1].target, "/run/secrets/db");
    assert_eq!(web.update_order(), UpdateOrder::StopFirst);
}

#[test]
fn processes_carry_their_files_and_take_any_port() {
    let text = "\
services:
  web:
    provider:
      type: process
      options:
        command: python3 server.py --port $$PORT
        env: [MODE=fast]
        files: [server.py, './public:www']
    ports: ['8080:8000']
    deploy: {replicas: 3}
";
    let files = [("compose.yaml", text), ("server.py", "x"), ("public/a", "y")];
    let reading = Project::new(&files).read();
    assert_eq!((&reading.errors[..], &reading.warnings[..]), (&[][..], &[][..]));
    let web = &reading.app.services["web"];
    assert_eq!(web.runtime, Runtime::Process);
    assert_eq!(web.command.as_ref().unwrap()[3], "$PORT");
    assert_eq!(web.environment["MODE"], "fast");
    let targets: Vec<&str> = web.mounts.iter().map(|mount| mount.target.as_str()).collect();
    assert_eq!(targets, ["server.py", "www"]);
    assert_eq!((web.replicas, web.update_order()), (Replicas::Count(3), UpdateOrder::StartFirst));
}

#[test]
fn hash_key_is_read_and_survives_the_revision() {
    for (settings, key) in [
        ("", None),
        ("balance: hash", Some("path")),
        ("balance: hash, hash_key: uri", Some("uri")),
        ("balance: hash, hash_key: client", Some("client")),
        ("balance: hash, hash_key: header:X-User", Some("header:x-user")),
        ("balance: hash, hash_key: cookie:SID", Some("cookie:SID")),
    ] {
        let web =
            service(&format!("{{image: x, x-ports: ['a.org:80'], x-raptor: {{{settings}}}}}"));
        let json = serde_json::to_value(&web).unwrap();
        assert_eq!(json.get("hash_key").map(|key| key.as_str().unwrap()), key);
        assert_eq!(serde_json::from_value::<ServiceSpec>(json).unwrap(), web);
    }
}

#[test]
fn placement_restart_routes_and_schedules_are_read() {
    let web = service(
        "{image: x, restart: 'on-failure:3', x-machines: a, x-ports: ['a.org:80/https', '53:53/udp@host'],
          x-raptor: {schedule: '0 3 * * *', exclusive: true, health: 'http:/up'},
          deploy: {mode: global, update_config: {order: start-first, parallelism: 2},
            placement: {constraints: [node.labels.zone == home, node.arch != x86_64]}}}",
    );
    assert_eq!(web.restart.condition, RestartCondition::OnFailure);
    assert_eq!(web.restart.max_attempts, Some(3));
    assert_eq!(web.replicas, Replicas::Global);
    assert_eq!(web.update.order, Some(UpdateOrder::StartFirst));
    assert_eq!(web.update_order(), UpdateOrder::StopFirst, "it is exclusive");
    let [zone, architecture] = &web.placement.constraints[..] else { panic!() };
    assert_eq!(zone.subject, ConstraintSubject::Label("zone".to_owned()));
    assert_eq!((architecture.negated, architecture.value.as_str()), (true, "amd64"));
    assert!(web.placement.members.contains("a"));
    assert!(web.ports[0].http.as_ref().is_some_and(|http| http.https && http.host == "a.org"));
    assert_eq!((web.ports[1].published, web.ports[1].protocol), (Some(53), PortProtocol::Udp));
    assert_eq!(web.healthcheck.test, HealthTest::Http("/up".to_owned()));
    assert_eq!(web.schedule.unwrap().cron, "0 3 * * *");
}

#[test]
fn plain_json_of_one_service_is_an_app() {
    let reading = accept(
        r#"{"name": "echoes", "provider": "docker", "restart": "on_error", "params": {
            "image": "alpine:edge", "args": "/bin/sh -c \"while true; do echo ciao; sleep 5; done\""}}"#,
    );
    let echoes = &reading.app.services["echoes"];
    let words = ["/bin/sh", "-c", "while true; do echo ciao; sleep 5; done"];
    assert_eq!(echoes.command.as_ref().unwrap(), &words);
    assert_eq!(reading.app.name, "echoes");
    let reading = accept("{'name': 'a', 'provider': 'bash', 'params': {'command': 'sleep 5; ls'}}");
    let command = reading.app.services["a"].command.as_ref().unwrap();
    assert_eq!(command, &["/bin/sh", "-c", "sleep 5; ls"]);
}

#[test]
fn brackets_may_close_at_the_column_of_their_key() {
    let text = "\
services:
  web:
    image: x
    command: [
    a,
      \"b\",
    ]
    environment: {
  A: 1
}
    user: root
";
    let web = &accept(text).app.services["web"];
    assert_eq!(web.command.as_ref().unwrap(), &["a", "b"]);
    assert_eq!(web.environment["A"], "1");
    assert_eq!(web.engine_options, ["--user=root"]);
}

#[test]
fn mode_can_declare_a_job() {
    for (mode, is_job, is_global) in [
        ("replicated", false, false),
        ("replicated-job", true, false),
        ("global", false, true),
        ("global-job", true, true),
    ] {
        let web = service(&format!("{{image: x, deploy: {{mode: {mode}}}}}"));
        assert_eq!(web.is_job, is_job, "{mode}");
        assert_eq!(web.replicas == raptor_model::service::Replicas::Global, is_global, "{mode}");
    }
}

#[test]
fn settings_that_endanger_data_get_a_warning() {
    let text = "services:
  db: {image: x, volumes: [/srv/db:/db, /cache], deploy: {update_config: {order: start-first}}}";
    let warnings = format!("{:?}", Project::new(&[("compose.yaml", text)]).read().warnings);
    assert!(warnings.contains("two tasks of db write"), "{warnings}");
}

#[test]
fn only_app_protocol_http_makes_a_port_http() {
    let web = service(
        "{image: x, ports: [{target: 80, host_ip: 127.0.0.1, app_protocol: HTTP},
                            {target: 443, app_protocol: https}]}",
    );
    assert!(
        web.ports[0]
            .http
            .as_ref()
            .is_some_and(|http| http.host.is_empty() && http.options.is_exact_port)
    );
    assert!(web.ports[0].published.is_none() && web.ports[0].host_ip.is_some());
    assert_eq!(web.ports[1].http, None);
}

#[test]
fn long_form_of_a_route_has_options_and_its_secrets_go_to_no_task() {
    let text = "\
services:
  web:
    image: x
    ports: ['8080:80']
    x-ports:
      - {route: 'www.a.org/api:80', certificate: pem, basic_auth: users, allow: 10.0.0.0/8,
         strip_prefix: true, redirect_www: true}
secrets: {pem: {external: true}, users: {file: users}}
";
    let reading = Project::new(&[("compose.yaml", text), ("users", "ann:hunter2")]).read();
    assert_eq!(reading.errors, []);
    let web = &reading.app.services["web"];
    let [route, redirect] = web.http_routes().collect::<Vec<_>>()[..] else { panic!("{web:?}") };
    assert!(route.options.strip_prefix && route.options.allow.len() == 1 && web.secrets.is_empty());
    assert_eq!((redirect.host.as_str(), &redirect.certificate), ("a.org", &route.certificate));
    assert_eq!(redirect.options.redirect_to.as_deref(), Some("www.a.org"));
    assert_eq!(reading.app.secrets(), ["pem", &reading.secrets[0].name].into());
    assert!(!reading.app.to_canonical_json().contains("hunter2"));
    assert!(
        reading
            .warnings
            .iter()
            .any(|warning| warning.to_string().contains("also published without"))
    );
}

#[test]
fn open_route_that_strips_its_path_warns_beside_a_restricted_one() {
    for (options, warns) in [
        ("strip_prefix: true", true),
        ("strip_prefix: false", false),
        ("strip_prefix: true, allow: 10.0.0.0/8", false),
    ] {
        let routes = format!(
            "[{{route: 'a.org/int:80', allow: 10.0.0.0/8}}, {{route: 'a.org/pub:80', {options}}}]"
        );
        let reading = accept(&format!("services:\n  web:\n    image: x\n    x-ports: {routes}\n"));
        let mut warnings = reading.warnings.iter().map(ToString::to_string);
        assert_eq!(
            warnings.any(|warning| warning.contains("also published without")),
            warns,
            "{options}"
        );
    }
}

#[test]
fn whatever_limits_a_port_under_compose_limits_it_here() {
    let ports = |lines: &str| {
        let networks = "networks: {back: {internal: true}}";
        let file = format!("{networks}\nservices:\n  web:\n    image: x\n{lines}");
        let reading = accept(&file);
        (serde_json::json!(reading.app.services["web"].ports), reading.warnings.len())
    };
    for (lines, expected, warnings) in [
        ("    ports: ['0.0.0.0::80']", r#"[{"host_ip":"0.0.0.0","target":80}]"#, 0),
        ("    ports: ['0.0.0.0::80', '[::]::80']", r#"[{"target":80}]"#, 0),
        (
            "    ports: [{target: 80, mode: host}]",
            r#"[{"limits":{"is_host_mode":true},"target":80}]"#,
            0,
        ),
        (
            "    ports: [{target: 80, host_ip: 203.0.113.5, x-scope: private}]",
            r#"[{"host_ip":"203.0.113.5","limits":{"scope":"private"},"target":80}]"#,
            1,
        ),
        ("    ports: ['80']\n    networks: [back]", "[]", 1),
        ("    ports: ['80']\n    networks: [back, default]", r#"[{"target":80}]"#, 0),
    ] {
        assert_eq!(ports(lines), (serde_json::from_str(expected).unwrap(), warnings), "{lines}");
    }
}

#[test]
fn limit_of_a_port_that_would_have_no_effect_is_refused() {
    for limit in ["x-scope: lan", "x-machines: []", "x-machine: [a]", "mode: local"] {
        let file = format!("services: {{web: {{image: x, ports: [{{target: 80, {limit}}}]}}}}");
        assert_eq!(crate::tests::project::read_text(&file).errors.len(), 1, "{limit}");
    }
}
