//! Tests the options of `x-ports`, `app_protocol: http` and the access log with `curl`.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};

use rcgen::{CertificateParams, KeyPair};
use serde_json::json;

use crate::e2e::services::{LIMIT, Shop};
use crate::support::load::free_port;
use crate::support::wait::wait_until;

/// Writes a certificate and its key for these hosts.
pub(super) fn write_certificate(shop: &Shop, hosts: &[&str]) {
    let key = KeyPair::generate().unwrap();
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let certificate = CertificateParams::new(hosts).unwrap().self_signed(&key).unwrap();
    shop.write("cert.pem", &certificate.pem());
    shop.write("key.pem", &key.serialize_pem());
}

/// Writes a Compose file with an HTTPS route that has these additional options.
fn write_route(shop: &Shop, options: &str) {
    let more = format!(
        "    x-ports:
      - {{route: 'shop.test:8000/https', certificate: cert, certificate_key: key, {options}}}
secrets: {{cert: {{file: cert.pem}}, key: {{file: key.pem}}, users: {{file: users}}}}
"
    );
    shop.write_web("hello", 1, &more);
    let text = fs::read_to_string(shop.sandbox.path().join("shop/compose.yaml")).unwrap();
    let port = shop.port;
    let long_syntax = format!("{{target: 8000, published: {port}, app_protocol: http}}");
    shop.write("compose.yaml", &text.replace(&format!("'{port}:8000'"), &long_syntax));
}

/// Waits until the output of `curl` contains `expected`. `curl` is given the certificate from
/// [`write_certificate`] as its CA.
pub(super) fn wait_for_curl(shop: &Shop, arguments: &[&str], expected: &str) {
    wait_until(LIMIT, expected, || {
        let curl = shop.sandbox.program("curl").args(["-sSi", "--noproxy", "*", "--cacert"]);
        let run = curl.arg(shop.sandbox.path().join("shop/cert.pem")).args(arguments).run();
        if run.stdout.contains(expected) { Ok(()) } else { Err(format!("{run:?}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn certificate_does_not_overwrite_a_secret_with_its_name() {
    let shop = Shop::new(1);
    let raptor = |words: &[&str]| shop.sandbox.raptor(words);
    let ports = json!({"http_port": free_port(), "https_port": free_port(), "issuer": "internal"});
    raptor(&["config", "set", "certificates", &ports.to_string()]).success();
    raptor(&["secret", "set", "tls-shop-test"]).stdin("mine").success();
    let wait_for_field = |field: &str| {
        wait_until(LIMIT, field, || {
            let rows = raptor(&["service", "certificates", "-o", "json"]).run().stdout_json();
            rows[0][field].as_str().map(str::to_owned).ok_or(rows)
        })
    };

    shop.write_web("hello", 1, "    x-ports: ['shop.test:8000/https']\n");
    shop.deploy(&[]).success();
    let error = wait_for_field("error");
    assert!(error.contains("`raptor secret rm tls-shop-test`"), "{error}");
    raptor(&["secret", "get", "tls-shop-test"]).success().stdout_is("mine");

    raptor(&["secret", "rm", "tls-shop-test"]).success();
    wait_for_field("expires_at");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn old_certificate_is_served_until_the_new_one_has_its_key() {
    let shop = Shop::new(1);
    let raptor = |words: &[&str]| shop.sandbox.raptor(words);
    let https = free_port();
    let ports = json!({"http_port": free_port(), "https_port": https, "issuer": "internal"});
    raptor(&["config", "set", "certificates", &ports.to_string()]).success();
    let read =
        |name: &str| fs::read_to_string(shop.sandbox.path().join("shop").join(name)).unwrap();
    let store = |name: &str, pem: &str| raptor(&["secret", "set", name]).stdin(pem).success();
    let connect_to = format!("::127.0.0.1:{https}");
    let wait_for_site =
        || wait_for_curl(&shop, &["--connect-to", &connect_to, "https://shop.test/"], "hello");

    write_certificate(&shop, &["shop.test"]);
    let old = read("cert.pem");
    store("cert", &old);
    store("key", &read("key.pem"));
    let route =
        "    x-ports: [{route: 'shop.test:8000/https', certificate: cert, certificate_key: key}]
secrets: {cert: {external: true}, key: {external: true}}
";
    shop.write_web("hello", 1, route);
    shop.deploy(&[]).success();
    wait_for_site();

    write_certificate(&shop, &["shop.test"]);
    let new = read("cert.pem");
    store("cert", &new);
    wait_until(LIMIT, "the problem with the certificate", || {
        let status = raptor(&["status"]).run().stdout;
        if status.contains("keeps its last valid certificate") { Ok(()) } else { Err(status) }
    });
    shop.write("cert.pem", &old);
    wait_for_site();

    store("key", &read("key.pem"));
    shop.write("cert.pem", &new);
    wait_for_site();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn destroying_local_members_closes_their_https_port() {
    let shop = Shop::new(1);
    let https = free_port();
    let ports = json!({"http_port": free_port(), "https_port": https, "issuer": "internal"});
    shop.sandbox.raptor(["config", "set", "certificates", &ports.to_string()]).success();
    shop.write_web("hello", 1, "    x-ports: ['shop.test:8000/https']\n");
    shop.deploy(&[]).success();

    let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, https));
    wait_until(LIMIT, "the HTTPS port to open", connect);

    shop.sandbox.raptor(["destroy", "--all", "--yes"]).success();
    wait_until(LIMIT, "the HTTPS port to close", || match connect() {
        Ok(_) => Err("it is still open"),
        Err(_) => Ok(()),
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn no_host_port_or_prefix_leads_around_a_password() {
    let shop = Shop::new(2);
    shop.write_web("hello", 1, "");
    shop.deploy(&[]).success();

    let http = free_port();
    write_certificate(&shop, &["unused.test"]);
    shop.write("users", "ann:secret\n");
    let routes = format!(
        "    x-ports:
      - {{route: 'shop.test/admin:{http}:8000/http', basic_auth: users}}
      - {{route: 'shop.test/pub:{http}:8000/http', strip_prefix: true}}
      - other.test:{http}:8000/http
secrets: {{users: {{file: users}}}}
"
    );
    shop.write_web("hello", 1, &routes);
    shop.deploy(&[]).success();

    for (host, port, prefix) in
        [("shop.test", http, "/pub"), ("other.test", http, ""), ("localhost", shop.port, "")]
    {
        let host = format!("Host: {host}");
        let url = |path: &str| format!("http://127.0.0.1:{port}{prefix}{path}");
        wait_for_curl(&shop, &["-H", &host, &url("/")], "hello");
        wait_for_curl(&shop, &["-H", &host, &url("/admin/")], "a password");
        wait_for_curl(&shop, &["-H", &host, "-u", "ann:secret", &url("/admin/")], "hello");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn options_of_a_route_hold_and_change_without_a_restart() {
    let shop = Shop::new(2);
    let raptor = |words: &[&str]| shop.sandbox.raptor(words).success();
    let http = free_port();
    let https = free_port();
    let ports = json!({"http_port": http, "https_port": https, "issuer": "internal"});
    raptor(&["config", "set", "certificates", &ports.to_string()]);
    raptor(&["config", "set", "gateway.trusted_proxies", r#"["10.0.0.0/8", "127.0.0.1"]"#]);
    write_certificate(&shop, &["shop.test"]);
    shop.write("users", "ann:first-password\n");
    write_route(&shop, "basic_auth: users, redirect_www: true");
    let refused = shop.deploy(&[]).run();
    assert!(
        refused.stderr.contains("the certificate for www.shop.test cannot be used"),
        "{refused:?}"
    );

    write_certificate(&shop, &["shop.test", "www.shop.test"]);
    write_route(&shop, "basic_auth: users");
    shop.deploy(&[]).success();
    let connect_to = format!("::127.0.0.1:{https}");
    let url = "https://shop.test/a";
    wait_for_curl(&shop, &["--connect-to", &connect_to, url], "a password");
    wait_for_curl(&shop, &["--connect-to", &connect_to, "-u", "ann:first-password", url], "hello");
    let certificates = raptor(&["service", "certificates", "-o", "json"]).stdout_json();
    assert!(certificates[0]["issuer"] == "own" && certificates[0]["expires_at"].is_string());

    let tasks = shop.tasks("web");
    shop.write("users", "ann:second-password\n");
    write_route(&shop, "basic_auth: users, redirect_www: true, allow: [127.0.0.1]");
    shop.deploy(&[]).success();
    assert_eq!(shop.tasks("web"), tasks);
    wait_for_curl(
        &shop,
        &["--connect-to", &connect_to, "-u", "ann:first-password", url],
        "a password",
    );
    wait_for_curl(&shop, &["--connect-to", &connect_to, "-u", "ann:second-password", url], "hello");
    wait_for_curl(&shop, &["--connect-to", &connect_to, "https://www.shop.test/a"], url);
    let forwarded = "X-Forwarded-For: 192.0.2.1, 10.1.1.1";
    wait_for_curl(&shop, &["--connect-to", &connect_to, "-H", forwarded, url], "not allowed");

    // The entry in `ports` leads to the same server, so it has the same restrictions.
    let plain = |path: &str| format!("http://127.0.0.1:{}{path}", shop.port);
    wait_for_curl(&shop, &[&plain("/")], "a password");
    write_route(&shop, "");
    shop.deploy(&[]).success();
    wait_for_curl(&shop, &[&plain("/")], "hello");

    wait_for_curl(&shop, &["-H", forwarded, &plain("/once")], "hello");
    let log = wait_until(LIMIT, "the request in the access log", || {
        let log = raptor(&["logs", "--access", "shop/web"]).stdout;
        if log.contains(" /once 200 ") { Ok(log) } else { Err(log) }
    });
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("/once")).collect();
    assert!(lines.len() == 1 && lines[0].contains(" 192.0.2.1 GET "), "{log}");
    let mut following = shop.sandbox.raptor(["logs", "--access", "-f", "-n", "1", "shop"]).start();
    assert!(following.lines(1)[0].contains("/once"));
    wait_for_curl(&shop, &[&plain("/later")], "hello");
    assert!(following.lines(2)[1].contains("/later"));

    let own_log = fs::read_to_string(shop.sandbox.home().join("gateway/gateway.log")).unwrap();
    assert!(own_log.contains("the gateway is running"), "{own_log}");

    for entry in walkdir::WalkDir::new(shop.sandbox.path()) {
        let path = entry.unwrap().into_path();
        if path.is_file() && !path.starts_with(shop.sandbox.path().join("shop")) {
            let content = fs::read(&path).unwrap_or_default();
            let text = String::from_utf8_lossy(if content.starts_with(b"\x7fELF") {
                &[]
            } else {
                &content
            });
            assert!(!text.contains("d-password") && !text.contains("PRIVATE KEY-"), "{path:?}");
        }
    }
    assert!(!raptor(&["secret", "ls"]).stdout.contains("shop-test"), "a certificate was ordered");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn unusable_logins_never_replace_valid_ones_and_are_a_problem() {
    let shop = Shop::new(1);
    let http = free_port();
    write_certificate(&shop, &["shop.test"]);
    let secret = |verb: &str| shop.sandbox.raptor(["secret", verb, "staff", "--yes"]);
    let url = format!("http://127.0.0.1:{http}/");
    let log_in =
        |login| wait_for_curl(&shop, &["-H", "Host: shop.test", "-u", login, &url], "hello");
    let route = format!(
        "    x-ports: [{{route: 'shop.test:{http}:8000/http', basic_auth: staff}}]
secrets: {{staff: {{external: true}}}}
"
    );
    secret("set").stdin("ann:first\n").success();
    shop.write_web("hello", 1, &route);
    shop.deploy(&[]).success();

    secret("rotate").stdin("second\n").run().status(1).stderr_contains("not USER:PASSWORD");
    log_in("ann:first");

    let utf16 = "\u{feff}ann:second\r\n".encode_utf16().flat_map(u16::to_le_bytes);
    secret("rotate").stdin(utf16.collect::<Vec<u8>>()).success();
    log_in("ann:second");

    secret("rm").success();
    let status = shop.sandbox.raptor(["status"]).run().status(1);
    status.stdout_contains("the secret staff cannot be used for basic_auth");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn selector_that_keeps_the_logins_from_a_publishing_member_is_a_problem() {
    let shop = Shop::new(2);
    let set_logins = |selector: &str| {
        let set = shop.sandbox.raptor(["secret", "set", "staff", "--yes", "--select", selector]);
        set.stdin("ann:first\n").success();
    };
    let route = format!(
        "    x-ports: [{{route: 'shop.test:{}:8000/http', basic_auth: staff}}]
secrets: {{staff: {{external: true}}}}
",
        free_port()
    );
    set_logins("compute_type=local");
    shop.write_web("hello", 1, &route);
    shop.deploy(&[]).success();

    set_logins("name=local-1");
    let status = shop.sandbox.raptor(["status"]).run().status(1);
    status.stdout_contains("shop rejects all visitors on local-2");

    set_logins("compute_type=local");
    shop.sandbox.raptor(["status"]).success();
}
