//! Tests route selection, the options of a route, and its access log.

use std::net::SocketAddr;

use hyper::body::Incoming;
use hyper::{Request, Response};
use raptor_model::gateway::{ProtectedPath, Protocol, Route, RoutingTablePart};
use raptor_model::route_options::{BasicAuth, RouteOptions};
use raptor_sys::log_files::file_path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::access_log;
use crate::tests::fixture::{Browser, Fixture, TIMEOUT, Task, part, until};

/// Starts a task that responds with the target and the headers that it received.
async fn mirror() -> Task {
    Task::http("1", |request: Request<Incoming>| async move {
        Response::new(format!("{} {:?}", request.uri(), request.headers()))
    })
    .await
}

fn routes(task: &Task, routes: &[(&str, RouteOptions)]) -> RoutingTablePart {
    let mut part = part(Protocol::Http, None, &[task.ready()]);
    let first = part.listeners[0].routes.remove(0);
    for (path, options) in routes {
        let path = (*path).to_owned();
        let options = options.clone();
        part.listeners[0].routes.push(Route { path, options, ..first.clone() });
    }
    part
}

async fn publish(gateway: &Fixture, owner: &str, part: RoutingTablePart) -> SocketAddr {
    gateway.put(owner, part).await[0].address.unwrap()
}

/// Sends a request, and returns the whole response from the status code on.
async fn ask_whole(address: SocketAddr, target: &str, headers: &str) -> String {
    let mut stream = TcpSocket::new_v4().unwrap().connect(address).await.unwrap();
    let request =
        format!("GET {target} HTTP/1.1\r\nhost: a:81\r\nconnection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    response.split_off("HTTP/1.1 ".len())
}

/// Sends a request, and returns the target that the task received, or the status code of a
/// rejection.
async fn ask(address: SocketAddr, target: &str, headers: &str) -> String {
    let response = ask_whole(address, target, headers).await;
    let text = if response.starts_with("200") {
        response.split_once("\r\n\r\n").unwrap().1
    } else {
        &response
    };
    text.split(' ').next().unwrap().to_owned()
}

/// Returns options that require basic authentication, and accept `ann:secret`.
fn with_password() -> RouteOptions {
    let mut auth = BasicAuth { salt: "salt".to_owned(), ..BasicAuth::default() };
    auth.digests = vec![auth.hash_login(b"ann:secret"), auth.hash_login(b"bob:other")];
    RouteOptions { basic_auth: Some(auth), ..RouteOptions::default() }
}

const ANN: &str = "authorization: Basic YW5uOnNlY3JldA==\r\n";

#[tokio::test]
async fn no_spelling_leaves_a_published_path() {
    let gateway = Fixture::start().await;
    let task = mirror().await;
    let address =
        publish(&gateway, "a", routes(&task, &[("/public", RouteOptions::default())])).await;
    for (target, expected) in [
        ("/public/../admin", "404"),
        ("/public/%2e%2E/admin", "404"),
        ("/public//../admin", "404"),
        ("/public%2f..%2fadmin", "404"),
        ("/public/..%2fadmin", "400"),
        ("/public/x%2F%2e%2e%2F..%2Fadmin", "400"),
        ("/public/..\\admin", "400"),
        ("/public/..%5cadmin", "400"),
        ("/public/..;/admin", "400"),
        ("/public/..%3bx/admin", "400"),
        ("/admin/../public/./x?a=/../b", "/public/x?a=/../b"),
        ("//%70ublic/x", "/public/x"),
        ("/public/Group%2Fname;v=1/https://x", "/public/Group%2Fname;v=1/https://x"),
    ] {
        assert_eq!(ask(address, target, "").await, expected, "{target}");
    }
    // If no route depends on the path, the path is forwarded unchanged.
    publish(&gateway, "a", routes(&task, &[("/", RouteOptions::default())])).await;
    assert_eq!(ask(address, "//a/../..%2fb", "").await, "//a/../..%2fb");
}

#[tokio::test]
async fn no_spelling_gets_round_a_password() {
    let gateway = Fixture::start().await;
    let task = mirror().await;
    let open = RouteOptions::default;
    let all = [("/", open()), ("/admin", with_password()), ("/admin/pub", open())];
    let address = publish(&gateway, "a", routes(&task, &all)).await;
    for (target, headers, expected) in [
        ("/", "", "/"),
        ("/admin", ANN, "/admin"),
        ("/admin", "", "401"),
        ("/admin", "authorization: Basic YW5uOm90aGVy\r\n", "401"),
        ("/admin", &format!("authorization: Basic Ym9iOg==\r\n{ANN}"), "401"),
        ("//admin", "", "401"),
        ("/%61dmin/x", "", "401"),
        ("/x/../admin", "", "401"),
        ("/ADMIN", "", "400"),
        ("/admin;x/y", "", "400"),
        ("/admin%2fy", "", "400"),
        ("/%2fadmin", "", "400"),
        ("/;x/admin", "", "400"),
        ("/admin/pub/X.", "", "/admin/pub/X."),
        ("/ADMIN/pub.", "", "400"),
        ("/admin%2fPUB", "", "400"),
    ] {
        assert_eq!(ask(address, target, headers).await, expected, "{target} {headers}");
    }
    assert!(ask_whole(address, "/admin", "").await.contains("Www-Authenticate: Basic realm="));
    // A member on this host that does not know of the password yet must not open the route.
    publish(&gateway, "0", routes(&task, &[("/admin", RouteOptions::default())])).await;
    assert_eq!(ask(address, "/admin", "").await, "401");
    let unreadable = RouteOptions { basic_auth: Some(BasicAuth::default()), ..with_password() };
    publish(&gateway, "a", routes(&task, &[("/admin", unreadable)])).await;
    assert_eq!(ask(address, "/admin", ANN).await, "503");
}

#[tokio::test]
async fn open_route_does_not_lead_around_the_restrictions_of_another() {
    let gateway = Fixture::start().await;
    let task = mirror().await;
    let strip = RouteOptions { strip_prefix: true, ..RouteOptions::default() };
    let allow = vec!["192.0.2.0/24".parse().unwrap()];
    let protected_paths = vec![
        ProtectedPath { path: "/admin".to_owned(), options: with_password() },
        ProtectedPath { path: "/lan".to_owned(), options: RouteOptions { allow, ..strip.clone() } },
    ];

    for (prefix, options) in [("/pub", strip), ("", RouteOptions::default())] {
        let mut part = routes(&task, &[(&format!("{prefix}/"), options)]);
        part.listeners[0].routes[0].protected_paths.clone_from(&protected_paths);
        let address = publish(&gateway, "a", part).await;
        for (path, headers, expected) in [
            ("/shop", "", "/shop"),
            ("/admin/", "", "401"),
            ("/admin/", ANN, "/admin/"),
            ("/ADMIN;x", "", "401"),
            ("//host/admin", "", "401"),
            ("/x/../admin", "", "401"),
            ("/lan", ANN, "403"),
        ] {
            let target = format!("{prefix}{path}");
            assert_eq!(ask(address, &target, headers).await, expected, "{target}");
        }
    }
}

#[tokio::test]
async fn allow_list_sees_the_nearest_address_that_is_no_trusted_proxy() {
    let gateway = Fixture::start().await;
    let task = mirror().await;
    let allow = ["192.0.2.0/24", "127.0.0.1"].map(|range| range.parse().unwrap()).into();
    let mut part = routes(&task, &[("/", RouteOptions { allow, ..RouteOptions::default() })]);
    part.trusted_proxies = ["10.0.0.0/8", "127.0.0.1"].map(|range| range.parse().unwrap()).into();
    let address = publish(&gateway, "a", part).await;
    assert_eq!(ask(address, "/", "").await, "/");
    for (chain, expected) in [
        ("192.0.2.1", "/"),
        ("6.6.6.6, 192.0.2.1:4711, 10.1.1.1", "/"),
        ("192.0.2.1, 6.6.6.6", "403"),
        ("192.0.2.1\r\nx-forwarded-for: 6.6.6.6", "403"),
        ("192.0.2.1, unknown", "403"),
    ] {
        let header = format!("x-forwarded-for: {chain}\r\n");
        assert_eq!(ask(address, "/", &header).await, expected, "{chain}");
    }
}

#[tokio::test]
async fn loopback_is_a_trusted_proxy_only_while_it_is_listed() {
    let gateway = Fixture::start().await;
    let task = mirror().await;
    let allow = vec!["192.0.2.0/24".parse().unwrap()];
    let unlisted = routes(&task, &[("/", RouteOptions { allow, ..RouteOptions::default() })]);
    let trusted_proxies = vec!["127.0.0.1".parse().unwrap()];
    let listed = RoutingTablePart { trusted_proxies, ..unlisted.clone() };

    // All requests use one connection.
    let mut proxy = Browser::new(publish(&gateway, "a", unlisted.clone()).await);
    for (part, expected) in [(unlisted.clone(), 403), (listed, 200), (unlisted, 403)] {
        publish(&gateway, "a", part).await;
        let request = "GET / HTTP/1.1\r\nhost: a\r\nx-forwarded-for: 192.0.2.1\r\n\r\n";
        assert_eq!(proxy.ask(request).await.unwrap().0, expected);
    }
}

#[tokio::test]
async fn prefix_is_stripped_and_another_host_redirected() {
    let gateway = Fixture::start().await;
    let task = mirror().await;
    let strip = RouteOptions { strip_prefix: true, ..RouteOptions::default() };
    let redirect = RouteOptions { redirect_to: Some("b".to_owned()), ..RouteOptions::default() };
    let address = publish(&gateway, "a", routes(&task, &[("/api/", strip), ("/", redirect)])).await;
    for (target, expected) in [("/api", "/"), ("/api?x", "/?x"), ("/%61pi/a%2fb/?x", "/a%2fb/?x")] {
        assert_eq!(ask(address, target, "").await, expected);
    }
    assert!(ask_whole(address, "/api/x", "").await.contains(r#""x-forwarded-prefix": "/api""#));
    let response = ask_whole(address, "/x?y", "").await;
    assert!(
        response.starts_with("308") && response.contains("Location: http://b:81/x?y\r"),
        "{response}"
    );
}

#[tokio::test]
async fn access_log_has_each_request_once_and_no_control_character() {
    let gateway = Fixture::start().await;
    let task = mirror().await;
    let both = [("/", RouteOptions::default()), ("/admin", with_password())];
    let address = publish(&gateway, "a", routes(&task, &both)).await;
    publish(&gateway, "b", routes(&task, &both)).await;
    ask(address, "/x?\u{9b}2J", "x-forwarded-for: 192.0.2.1\r\n").await;
    ask(address, "/admin", "").await;
    let directory =
        |owner| access_log::service_log_directory(gateway.directory.path(), owner, "shop/web");
    let read = || std::fs::read_to_string(file_path(&directory("a"), 1)).unwrap_or_default();
    until(async || read().lines().count() == 2).await;
    let log = read();
    assert!(log.contains(r" out 127.0.0.1 GET a:81 /x?\xc2\x9b2J 200 "), "{log}");
    assert!(
        log.contains(" GET a:81 /admin 401 ") && log.ends_with("a password are required\n"),
        "{log}"
    );
    assert!(!directory("b").exists());
}
