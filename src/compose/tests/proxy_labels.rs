//! Tests that the advice for Traefik and Caddy labels is equivalent, or says what it drops.

use crate::tests::project::accept;

/// Returns the advice for a service with these labels, in which `R.` and `S.` stand for the prefixes
/// of Traefik's routers and services. The image is not the proxy, despite its name.
fn advice(labels: &[&str]) -> String {
    let labels = serde_json::json!(labels).to_string();
    let labels =
        labels.replace("R.", "traefik.http.routers.").replace("S.", "traefik.http.services.");
    let reading =
        accept(&format!("services: {{web: {{image: traefik/whoami, labels: {labels}}}}}"));
    assert_eq!(reading.warnings.len(), 1, "{labels}");
    reading.warnings[0].advice.clone()
}

#[test]
fn equivalent_routes_are_offered_as_a_replacement() {
    for (labels, routes) in [
        (
            [
                "traefik.enable=true",
                "R.a.rule=Host(`a.org`) && PathPrefix(`/x`)",
                "R.a.entryPoints=websecure",
                "R.a.tls.certresolver=le",
                "S.a.loadbalancer.server.port=8000",
            ]
            .as_slice(),
            r#"["a.org/x:8000/https"]"#,
        ),
        (
            &[
                "R.a.rule=Host(`a.org`) || Host(`b.org`)",
                "R.a.service=web",
                "R.admin.rule=Host(`admin.a.org`)",
                "R.admin.service=adm",
                "S.adm.loadbalancer.server.port=9000",
                "S.web.loadbalancer.server.port=80",
            ],
            r#"["a.org:80/https", "admin.a.org:9000/https", "b.org:80/https"]"#,
        ),
        (
            &[
                "caddy_0=a.org, http://b.org",
                "caddy_0.reverse_proxy={{upstreams 8000}}",
                "caddy_1=admin.a.org",
                "caddy_1.reverse_proxy={{upstreams 9000}}",
            ],
            r#"["a.org:8000/https", "admin.a.org:9000/https", "b.org:8000/http"]"#,
        ),
    ] {
        assert_eq!(advice(labels), format!("Use this instead: x-ports: {routes}"));
        accept(&format!("services: {{web: {{image: x, x-ports: {routes}}}}}"));
    }
}

#[test]
fn every_label_that_is_not_carried_over_is_named() {
    let traefik = ["R.a.rule=Host(`a.org`)", "S.a.loadbalancer.server.port=80"];
    let caddy = ["caddy=a.org", "caddy.reverse_proxy={{upstreams 80}}"];
    for ([site, port], label) in [
        (traefik, "R.a.middlewares=auth@file"),
        (traefik, "traefik.http.middlewares.auth.basicAuth.users=u:hunter2"),
        (traefik, "R.a.rule=Host(`a.org`) && ClientIP(`10.0.0.0/8`)"),
        (traefik, "R.a.rule=Host(`a.org`) && !PathPrefix(`/admin`)"),
        (traefik, "R.a.rule=Host(`a.org`) || Host(`b.org`) && Method(`GET`)"),
        (traefik, "R.a.entrypoints=vpn"),
        (traefik, "R.a.tls.options=mtls@file"),
        (traefik, "R.a.service=api@internal"),
        (traefik, "traefik.tcp.routers.db.rule=HostSNI(`*`)"),
        (caddy, "caddy.basic_auth.u=hunter2"),
        (caddy, "caddy.reverse_proxy=/api/* {{upstreams 80}}"),
        (caddy, "caddy=a.org:8443"),
    ] {
        let advice = advice(&[site, port, label]);
        let key = label.split_once('=').unwrap().0.replace("R.", "traefik.http.routers.");
        assert!(
            advice.contains(&format!("`{key}`")) && advice.contains("`basic_auth`"),
            "{advice}"
        );
        assert!(!advice.contains("instead") && !advice.contains("hunter2"), "{advice}");
    }
}

#[test]
fn port_of_one_router_is_never_guessed_from_another() {
    let advice = advice(&[
        "R.a.rule=Host(`a.org`)",
        "S.adm.loadbalancer.server.port=9000",
        "S.web.loadbalancer.server.port=80",
    ]);
    assert!(advice.ends_with(r#"["a.org:PORT/https"]"#), "{advice}");
}
