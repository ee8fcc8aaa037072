//! Tests errors and warnings, and that hostile files cause no panic or unbounded memory use.

use std::fmt::Write as _;

use proptest::prelude::*;

use crate::tests::project::{DIRECTORY, Project, accept, read_text};
use crate::{ReadRequest, read};

fn rejections(text: &str) -> Vec<String> {
    read_text(text).errors.iter().map(ToString::to_string).collect()
}

#[test]
fn copy_settings_that_would_have_no_effect_are_refused() {
    let file = |volume: &str| {
        format!("services: {{db: {{image: x, volumes: ['db:/db']}}}}\nvolumes: {{db: {volume}}}")
    };
    for (volume, expected) in [
        ("{x-raptor: {every: 9s}}", "between 10s and"),
        ("{x-raptor: {failover: off}}", "must be `manual` or a duration"),
        ("{failover: 2m}", "Move it to the `x-raptor` of a volume"),
        ("{x-raptor: {failover: 19s}}", "between 20s and"),
        ("{x-raptor: {failover: 2m, copies: 0}}", "needs a copy"),
        ("{x-raptor: {failover: manual}}}\nx-raptor: {volumes: {failover: 2m}", "the same for all"),
        ("{external: true}}\nx-raptor: {volumes: {failover: 2m}", "cannot move db,"),
        ("{name: 'a; reboot'}", "invalid name"),
        ("{x-raptor: {copys: 1}}", "Did you mean `copies`"),
        ("{external: true, x-raptor: {copies: 1}}", "external or has a driver"),
    ] {
        let found = rejections(&file(volume));
        assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
    }
    let sound = file("{x-raptor: {copies: 2, every: 10s, failover: manual}}");
    let policies = read_text(&(sound + "\nx-raptor: {volumes: {pause: 3s}}")).app.copy_policies;
    assert_eq!((policies["db"].copies, policies["db"].every_ms), (Some(2), Some(10_000)));
    assert_eq!(policies[""].pause_ms, Some(3000));
    let fails_over = file("{x-raptor: {failover: 2m}}");
    assert_eq!(read_text(&fails_over).app.copy_policies["db"].failover_ms, Some(120_000));
    let global = fails_over.replace("image: x", "image: x, deploy: {mode: global}");
    assert!(rejections(&global)[0].contains("only global services"));
}

#[test]
fn bind_mount_has_its_own_copy_settings_and_fails_over_unless_it_is_not_copied() {
    let file = |kind: &str, source: &str, settings: &str| {
        let mount = format!("{{type: {kind}, source: {source}, target: /a, x-raptor: {settings}}}");
        format!(
            "services: {{db: {{image: x, volumes: [{mount}]}}}}\nvolumes: {{db: }}\n\
             x-raptor: {{volumes: {{failover: 2m}}}}"
        )
    };

    let policies = read_text(&file("bind", "/srv/a/", "{copies: 2}")).app.copy_policies;
    assert_eq!(policies["/srv/a"].copies, Some(2));
    for (text, expected) in [
        (file("bind", "/srv/a", "{copies: 0}"), "cannot move /srv/a,"),
        (file("bind", "/srv/a", "{failover: 2m}"), "fails over together"),
        (file("volume", "db", "{copies: 2}"), "only a bind mount"),
    ] {
        let found = rejections(&text);
        assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
    }
}

#[test]
fn mounts_that_a_process_cannot_have_are_refused() {
    for (mounts, reason) in
        [("'db:/db'", "working directory"), ("'db:a/b', 'db:a'", "put it beside a")]
    {
        let process = "provider: {type: process, options: {command: a}}";
        let found = rejections(&format!(
            "services: {{db: {{{process}, volumes: [{mounts}]}}}}\nvolumes: {{db: }}"
        ));
        assert!(found.len() == 1 && found[0].contains(reason), "{found:?}");
    }
}

#[test]
fn all_reasons_are_named_at_once_with_their_lines() {
    let text = "\
services:
  web:
    imagee: web
    image: web:${VERSION:?which one}
    env_file: gone.env
  db:
    image: db
    restart: sometimes
    depends_on: [web, cache]
    volumes: [data:/data]
    volumes_from: ['container:x']
";
    assert_eq!(
        rejections(text),
        [
            "compose.yaml:3: unknown key `imagee`. Did you mean `image`?",
            "compose.yaml:4: the variable VERSION needs a value: which one. Set it in `.env`, or: \
             raptor deploy --set VERSION=...",
            "compose.yaml:5: the file gone.env does not exist. Create it, or write `{path: ..., required: false}`",
            "compose.yaml:8: unknown `restart: sometimes`. Use `no`, `on-failure`, `always` or \
             `unless-stopped`",
            "compose.yaml:9: db needs cache, which does not exist. Add that service, or remove the dependency",
            "compose.yaml:10: the volume data is not declared. Add it below `volumes:` at the top level",
            "compose.yaml:11: `volumes_from: container:x` is not a service of this app. Name the same \
             volumes in both services",
        ]
    );
}

#[test]
fn typing_mistakes_get_advice() {
    let misspelt = rejections("services: {db: {image: x}, web: {image: x, depends_on: [dbb]}}");
    assert!(misspelt[0].ends_with("Did you mean `db`?"), "{misspelt:?}");

    let tabs = rejections("services:\n\tweb:\n");
    assert!(tabs[0].contains("spaces, not tabs"), "{tabs:?}");

    let warnings = read_text("services: {web: {image: x, command: serve $PORT}}").warnings;
    assert!(warnings[0].to_string().contains("write `$$PORT`"), "{warnings:?}");

    for (key, advice) in [
        ("x-ports: ['https://a.org:80']", "a route is not a URL"),
        ("replicas: 3", "Move it below `deploy`"),
        ("cpus: 500m", "a number of CPUs"),
        ("deploy: {resources: {limits: {cpus: 500m}}}", "a number of CPUs"),
        ("deploy: {placement: {constraints: [node.hostname = a]}}", "Write `==` or `!=`"),
    ] {
        let errors = read_text(&format!("services: {{web: {{image: x, {key}}}}}")).errors;
        let message = format!("{}. {}", errors[0].reason, errors[0].advice);
        assert!(message.contains(advice), "{key}: {message}");
    }
}

#[test]
fn names_that_would_break_a_hosts_file_are_rejected() {
    for key in [
        "container_name: \"NAME\"",
        "hostname: \"NAME\"",
        "domainname: \"NAME\"",
        "networks: {default: {aliases: [\"NAME\"]}}",
        "links: [\"db:NAME\"]",
        "extra_hosts: [\"NAME=10.0.0.1\"]",
    ] {
        let file = |name| {
            let key = key.replace("NAME", name);
            format!("services: {{db: {{image: x}}, web: {{image: x, {key}}}}}")
        };
        accept(&file("Web_1.example-org"));
        for name in ["a\\n10.0.0.6\\tbank", "a#b"] {
            let found = rejections(&file(name));
            assert!(
                found.len() == 1 && found[0].contains("not a valid host name"),
                "{key}: {found:?}"
            );
        }
    }

    let single = rejections(r#"{"name": "a b", "provider": "docker", "params": {"image": "x"}}"#);
    assert!(single[0].contains("not a valid service name"), "{single:?}");
}

#[test]
fn values_that_docker_would_read_as_options_are_rejected() {
    accept("services: {web: {image: '[::1]:5000/a/b_c-d:1.2@sha256:0f'}}");
    let bind = |option| {
        format!("image: x, volumes: [{{type: bind, source: /a, target: /a, bind: {{{option}}}}}]")
    };
    for (keys, reason) in [
        ("image: --privileged".to_owned(), "not a valid image"),
        ("image: a b".to_owned(), "not a valid image"),
        ("image: x, pre_start: [{image: -v/:/host}]".to_owned(), "not a valid image"),
        (bind("propagation: source=/etc"), "expected one of `shared`"),
        (bind("selinux: 'z,rw'"), "expected one of `z`"),
    ] {
        let found = rejections(&format!("services: {{web: {{{keys}}}}}"));
        assert!(found.len() == 1 && found[0].contains(reason), "{keys}: {found:?}");
    }
}

#[test]
fn constraint_that_would_not_constrain_is_rejected() {
    for (constraint, reason) in [
        ("node.label.zone == home", "cannot test `node.label.zone`"),
        ("engine.labels.x == y", "cannot test `engine.labels.x`"),
        ("node.labels. != a", "cannot test `node.labels.`"),
        ("node.labels.zone != \"home\"", "without quotes"),
        ("node.labels.zone !== home", "cannot test `node.labels.zone !`"),
    ] {
        let deploy = format!("{{placement: {{constraints: ['{constraint}']}}}}");
        let found = rejections(&format!("services: {{web: {{image: x, deploy: {deploy}}}}}"));
        assert!(found.len() == 1 && found[0].contains(reason), "{constraint}: {found:?}");
    }
}

#[test]
fn volumes_from_that_would_lack_data_is_rejected() {
    let file = |backup: &str| {
        format!(
            "services:
  db: {{image: x, volumes: ['/srv:/srv']}}
  cache: {{image: x, volumes: [/cache]}}
  peer: {{image: x, volumes_from: [db]}}
  backup: {{image: x, {backup}}}"
        )
    };
    for (backup, reason) in [
        ("volumes_from: [cache]", "the unnamed volume at /cache"),
        ("volumes_from: [peer]", "what peer has from db"),
    ] {
        let found = rejections(&file(backup));
        assert!(found.len() == 1 && found[0].contains(reason), "{found:?}");
    }

    let reading = accept(&file("volumes_from: [cache, db, peer], tmpfs: /cache"));
    assert_eq!(reading.app.services["backup"].volumes_from.len(), 3);
}

#[test]
fn invalid_line_of_an_environment_file_is_not_quoted() {
    let files =
        [("compose.yaml", "services: {web: {image: x}}"), (".env", "A=1\nPASSWORD hunter2\n")];
    let error = Project::new(&files).read().errors[0].to_string();
    assert!(error.starts_with(".env:2:") && !error.contains("hunter2"), "{error}");
}

#[test]
fn profile_that_no_service_has_gets_a_warning() {
    let text = "services: {web: {image: x}, shell: {image: x, profiles: [debug]}}";
    let advice_for = |profile: &str| -> Vec<String> {
        let request = ReadRequest {
            directory: DIRECTORY.to_owned(),
            profiles: [profile.to_owned()].into(),
            ..ReadRequest::default()
        };
        let reading = read(&request, &Project::new(&[("compose.yaml", text)]));
        reading.warnings.into_iter().map(|warning| warning.advice).collect()
    };

    assert_eq!(advice_for("debgu"), ["Did you mean `debug`?"]);
    assert!(advice_for("debug").is_empty() && advice_for("*").is_empty());

    assert_eq!(accept(text).inactive, ["shell".into()].into());

    let files = [("compose.yaml", text), (".env", "COMPOSE_PROFILES=debgu")];
    assert_eq!(Project::new(&files).read().warnings[0].advice, "Did you mean `debug`?");
}

#[test]
fn empty_cpu_limit_is_no_limit() {
    for key in ["cpus: ''", "deploy: {resources: {limits: {cpus: ''}}}"] {
        let found = rejections(&format!("services: {{web: {{image: x, {key}}}}}"));
        assert!(found.is_empty(), "{key}: {found:?}");
    }
}

#[test]
fn misspelt_extension_keys_get_a_warning() {
    for (text, meant) in [
        ("services: {web: {image: x, x-rapter: {schedule: '@daily'}}}", "x-raptor"),
        ("services: {web: {image: x, x-machine: [a]}}", "x-machines"),
        ("services: {web: {image: x, x-port: ['a.org:80']}}", "x-ports"),
        ("{services: {web: {image: x}}, x-Raptor: {}}", "x-raptor"),
        ("{services: {web: {image: x}}, volumes: {data: {x-ratpor: {}}}}", "x-raptor"),
    ] {
        let warnings = read_text(text).warnings;
        assert_eq!(warnings.len(), 1, "{text}");
        assert_eq!(warnings[0].advice, format!("Did you mean `{meant}`?"));
    }

    let anchors = "{x-port: 80, x-raptor-defaults: {}, services: {web: {image: x, x-hosts: []}}}";
    assert_eq!(read_text(anchors).warnings, []);
}

#[test]
fn files_that_are_no_compose_files_are_refused() {
    for (text, reason) in [
        ("", "no services"),
        ("hello", "not a Compose file"),
        ("- a\n- b", "not a Compose file"),
        ("a: [", "not valid YAML"),
        ("services:\n\tweb:\n", "not valid YAML"),
        ("services: {a: {image: x}, a: {image: y}}", "already on line 1"),
        ("services: {a: &a {image: x, x-b: *a}}", "contains it"),
        ("services: {a: {<<: text}}", "can only merge maps"),
        ("services: {a: {image: x, depends_on: [b]}, b: {image: x, depends_on: [a]}}", "itself"),
        ("services: {a: {extends: a}}", "extends itself"),
        ("include: [compose.yaml]", "includes itself"),
        ("services: {a: {image: x, network_mode: 'container:b'}}", "network_mode"),
        ("services: {a: {provider: {type: ../sh}}}", "unknown provider"),
        ("services: {a: {provider: {type: jail, options: {a=b: c}}}}", "invalid option"),
        ("services: {a: {provider: {type: jail, options: {a-b: c, a_b: d}}}}", "two options"),
    ] {
        let found = rejections(text);
        assert!(found.iter().any(|found| found.contains(reason)), "{text:?}: {found:?}");
    }
    let missing = Project::new(&[]).read().errors;
    let expected = "compose.yaml: there is no such file in this directory. Change to the app's directory, or name \
         the file: raptor deploy FILE";
    assert_eq!(missing[0].to_string(), expected);
}

#[test]
fn balance_that_would_have_no_effect_is_refused() {
    for (ports, settings, reason) in [
        ("ports: ['80:80']", "balance: hash", "only on the HTTP routes of `x-ports`"),
        ("x-ports: ['53:53/tcp']", "balance: hash", "only on the HTTP routes of `x-ports`"),
        ("x-ports: ['a.org:80']", "balance: random", "unknown `balance: random`"),
        ("x-ports: ['a.org:80']", "hash_key: client", "Add `balance: hash`"),
        ("x-ports: ['a.org:80']", "balance: hash, hash_key: query", "\"query\" is not a hash key"),
        ("x-ports: ['a.org:80']", "balance: hash, hash_key: 'header:'", "`header:NAME`"),
        ("x-ports: ['a.org:80']", "balance: hash, hash_key: 'cookie:a b'", "`cookie:NAME`"),
    ] {
        let found = rejections(&format!(
            "services: {{a: {{image: x, {ports}, x-raptor: {{{settings}}}}}}}"
        ));
        assert!(found.len() == 1 && found[0].contains(reason), "{settings}: {found:?}");
    }
}

#[test]
fn deep_nesting_and_repeated_aliases_are_refused() {
    assert!(rejections(&"[".repeat(100))[0].contains("deeper"));
    assert!(rejections(&"[".repeat(100_000))[0].contains("limit"));
    let mut bomb = "x-0: &a0 [a, a, a, a, a, a, a, a, a, a]\n".to_owned();
    for level in 1..20 {
        let aliases = vec![format!("*a{}", level - 1); 10].join(", ");
        writeln!(bomb, "x-{level}: &a{level} [{aliases}]").unwrap();
    }
    assert!(rejections(&bomb)[0].contains("100,000 values"), "{:?}", rejections(&bomb));
    let text = "a".repeat(100_000);
    let bomb = format!("x-a: &a {text}\nx-b: [{}]", vec!["*a"; 1000].join(", "));
    assert!(rejections(&bomb)[0].contains("aliases"), "{:?}", rejections(&bomb));
    // Each service copies a large one.
    let mut chain = format!("services:\n  a:\n    image: x\n    x-a: [{}]\n", "1, ".repeat(50_000));
    for number in 0..100 {
        writeln!(chain, "  s{number}: {{extends: a}}").unwrap();
    }
    assert!(rejections(&chain)[0].contains("1,000,000 values"), "{:?}", rejections(&chain));
}

#[test]
fn port_that_a_task_opens_itself_is_left_to_it_and_cannot_be_limited() {
    let file =
        |ports| format!("services: {{web: {{image: web, network_mode: host, ports: {ports}}}}}");
    let reading = accept(&file("['80:80', '8081:81']"));
    let web = &reading.app.services["web"];
    assert_eq!(web.ports.iter().map(|port| port.target).collect::<Vec<_>>(), [81]);
    assert!(web.expose.contains(&80));
    assert!(
        reading.warnings.iter().any(|warning| warning.to_string().contains("opens 80/tcp itself"))
    );
    for ports in ["['127.0.0.1:80:80']", "[{target: 80, published: 80, x-scope: mesh}]"] {
        assert!(
            rejections(&file(ports))[0].contains("cannot apply the port's settings"),
            "{ports}"
        );
    }
}

#[test]
fn what_works_differently_is_said() {
    let reading = accept(
        "\
services:
  web:
    image: web:${VERSION}
    labels:
      traefik.http.routers.web.rule: Host(`a.org`)
    network_mode: host
    volumes: [/var/run/docker.sock:/var/run/docker.sock]
    deploy: {placement: {constraints: [node.role == manager]}}
",
    );
    let warnings: Vec<String> = reading.warnings.iter().map(ToString::to_string).collect();
    assert_eq!(
        warnings,
        [
            "compose.yaml:3: the variable VERSION is not set, so it is empty. Set it in `.env`, or write \
             `$$VERSION` to pass `$VERSION` to the service unchanged",
            "compose.yaml:4: no proxy reads the labels `traefik.*` here. Use this instead: x-ports: \
             [\"a.org:PORT/https\"]",
            "compose.yaml:6: `network_mode: host`: the service opens its ports directly on the host",
            "compose.yaml:7: the Docker socket at /var/run/docker.sock lets the service become root on \
             its member, and thereby control all members. `:ro` does not prevent that",
            "compose.yaml:7: the Docker socket shows only the containers of its own machine. raptor's \
             containers lack their `container_name` and the labels `com.docker.compose.*`: find them by \
             the labels `raptor.app` and `raptor.service`",
        ]
    );
}

proptest! {
    #[test]
    fn arbitrary_files_never_panic(
        lines in prop::collection::vec(
            (
                "( ){0,6}(- ){0,1}",
                "services|a|image|ports|volumes|environment|extends|<<|x-a",
                "(: ){0,1}[&*!$a{}\\[\\]:,\"'|>0-9 -]{0,8}",
            ),
            0..12,
        )
    ) {
        let lines = lines.into_iter().map(|(indent, key, value)| format!("{indent}{key}{value}\n"));
        let _ = read_text(&lines.collect::<String>());
    }
}

#[test]
fn option_of_a_route_that_would_have_no_effect_is_refused() {
    for (entry, reason) in [
        ("{allow: [10.0.0.1]}", "has no `route`"),
        ("{route: '53:53/tcp', allow: [10.0.0.1]}", "only http and https have options"),
        ("{route: 'a.org:80', allow: []}", "`allow` is empty"),
        ("{route: 'a.org:80', allow: [office]}", "is not an address"),
        ("{route: 'a.org:80', alow: [10.0.0.1]}", "Did you mean `allow`"),
        ("{route: 'a.org:80', basic_auth: users}", "is not declared"),
        ("{route: 'a.org:80/http', certificate: pem}", "needs https"),
        ("{route: 'a.org:80', strip_prefix: true}", "needs a path"),
        ("{route: '80/http', redirect_www: true}", "needs a host name"),
        ("'a.org:80', {route: 'a.org:80', allow: [10.0.0.1]}", "the same host and path"),
        ("'a.org/x/../y:80'", "a path must not contain"),
    ] {
        let secrets = "secrets: {pem: {external: true}}";
        let found =
            rejections(&format!("services: {{a: {{image: x, x-ports: [{entry}]}}}}\n{secrets}"));
        assert!(found.len() == 1 && found[0].contains(reason), "{entry}: {found:?}");
    }
}
