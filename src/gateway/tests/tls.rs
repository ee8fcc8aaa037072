//! Tests HTTPS: certificate selection by name, renewal, and the responses on port 80.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raptor_model::gateway::{GatewayTls, PrivateKeyPem, Protocol, TlsCertificate};
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::tests::fixture::{Browser, Fixture, TIMEOUT, Task, part, run, until};

const GET: &str = "GET /x?y HTTP/1.1\r\nhost: Shop.org\r\n\r\n";

fn certificate(host: &str) -> TlsCertificate {
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(vec![host.to_owned()]).unwrap();
    let chain = params.self_signed(&key).unwrap().pem();
    TlsCertificate { chain, key: PrivateKeyPem::new(key.serialize_pem()) }
}

/// Returns two free ports. Both are bound at the same time, so that they differ.
async fn free_ports() -> [u16; 2] {
    let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    [listen().await, listen().await].map(|listener| listener.local_addr().unwrap().port())
}

/// Returns TLS settings for `shop.org` on port 443, and for `www.shop.org` on port 8443.
async fn tls(certificate: Option<&TlsCertificate>) -> GatewayTls {
    let certificates = certificate.map(|certificate| ("shop.org".to_owned(), certificate.clone()));
    let ports = free_ports().await;
    GatewayTls {
        hosts: [("shop.org".to_owned(), 443), ("www.shop.org".to_owned(), 8443)].into(),
        certificates: certificates.into_iter().collect(),
        acme_thumbprint: Some("thumb".to_owned()),
        http_port: ports[0],
        https_port: ports[1],
    }
}

/// Connects to `host` and trusts only this certificate.
async fn connect(
    address: SocketAddr,
    host: &'static str,
    trusted: &TlsCertificate,
    protocol: &[u8],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(trusted.chain.as_bytes()).unwrap()).unwrap();
    let provider = raptor_sys::http::crypto_provider();
    let config = ClientConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions().unwrap();
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    let stream = TcpStream::connect(address).await?;
    let connector = TlsConnector::from(Arc::new(config));
    timeout(TIMEOUT, connector.connect(ServerName::try_from(host).unwrap(), stream)).await?
}

async fn ask(stream: &mut TlsStream<TcpStream>) -> String {
    stream.write_all(GET.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"https") {
        response.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
    }
    String::from_utf8(response).unwrap()
}

/// Starts a task that responds with the scheme that the client has used.
async fn task() -> Task {
    Task::http("1", |request: Request<Incoming>| async move {
        let scheme = request.headers()["x-forwarded-proto"].to_str().unwrap().to_owned();
        Response::new(scheme)
    })
    .await
}

#[tokio::test]
async fn renewed_certificate_is_for_new_connections_and_ends_no_open_one() {
    let gateway = Fixture::start().await;
    let task = task().await;
    let address = gateway.publish(Protocol::Https, &[task.ready()]).await;
    let old = certificate("shop.org");
    let new = certificate("shop.org");
    let mut settings = tls(Some(&old)).await;
    gateway.client.put_tls("member", &settings).await.unwrap();
    let mut open = connect(address, "shop.org", &old, b"http/1.1").await.unwrap();
    assert!(ask(&mut open).await.starts_with("HTTP/1.1 200"));

    settings.certificates.insert("shop.org".to_owned(), new.clone());
    gateway.client.put_tls("member", &settings).await.unwrap();
    assert!(ask(&mut open).await.starts_with("HTTP/1.1 200"));
    assert!(connect(address, "shop.org", &old, b"http/1.1").await.is_err());
    connect(address, "shop.org", &new, b"http/1.1").await.unwrap();
    // A host without a certificate has a self-signed one, which nobody trusts.
    let error = connect(address, "www.shop.org", &new, b"http/1.1").await.unwrap_err();
    assert!(error.to_string().contains("invalid peer certificate"), "{error}");
}

#[tokio::test]
async fn http2_and_websockets_work_over_tls() {
    let gateway = Fixture::start().await;
    let task = task().await;
    let address = gateway.publish(Protocol::Https, &[task.ready()]).await;
    let certificate = certificate("shop.org");
    gateway.client.put_tls("member", &tls(Some(&certificate)).await).await.unwrap();
    let stream = connect(address, "shop.org", &certificate, b"h2").await.unwrap();
    let (mut sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let request = Request::get("https://shop.org/").body(String::new()).unwrap();
    assert_eq!(sender.send_request(request).await.unwrap().status(), 200);

    // This task accepts an upgrade, and then echoes every byte.
    let echo = Task::new("2", |mut stream| async move {
        let mut byte = [0];
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            stream.read_exact(&mut byte).await.unwrap();
            head.push(byte[0]);
        }
        let response = "HTTP/1.1 101 x\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
        stream.write_all(response.as_bytes()).await.unwrap();
        let (mut read, mut write) = stream.split();
        let _ = tokio::io::copy(&mut read, &mut write).await;
    });
    let echo = echo.await;
    gateway.publish(Protocol::Https, &[echo.ready()]).await;
    let mut stream = connect(address, "shop.org", &certificate, b"http/1.1").await.unwrap();
    let request =
        "GET / HTTP/1.1\r\nhost: shop.org\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
    stream.write_all(format!("{request}echo").as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"echo") {
        response.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
    }
    assert!(response.starts_with(b"HTTP/1.1 101"));
}

/// Sends a plain HTTP request. Returns the status, followed by the `location` of a redirect or else
/// the body.
async fn ask_plainly(port: u16, host: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let location = head.lines().find_map(|line| line.strip_prefix("Location: "));
    format!("{} {}", &head[9..12], location.unwrap_or(body.trim_end()))
}

#[tokio::test]
async fn port_80_responds_to_challenges_and_redirects_to_https() {
    let gateway = Fixture::start().await;
    let settings = tls(None).await;
    let reports = gateway.client.put_tls("member", &settings).await.unwrap();
    let ports: Vec<u16> = reports.iter().map(|report| report.address.unwrap().port()).collect();
    assert_eq!(ports, [settings.http_port, settings.https_port]);
    let port = settings.http_port;
    let challenge = "/.well-known/acme-challenge/token";
    for (host, path, expected) in [
        ("shop.org", challenge, "200 token.thumb"),
        ("other.org", challenge, "404 no service is published at this address"),
        ("Shop.org:80", "/a?b=c", "308 https://shop.org/a?b=c"),
        ("www.shop.org", "/", "308 https://www.shop.org:8443/"),
        ("other.org", "/", "404 no service is published at this address"),
    ] {
        assert_eq!(ask_plainly(port, host, path).await, expected);
    }

    // A service that is published at port 80 gets its requests, but no challenge.
    let task = task().await;
    let mut published = part(Protocol::Http, Some(80), &[task.ready()]);
    published.listeners[0].address = Ipv6Addr::UNSPECIFIED.into();
    let reports = gateway.put("member", published).await;
    assert_eq!(reports[0].address.unwrap().port(), port, "port 80 is another one here");
    let address: SocketAddr = ([127, 0, 0, 1], port).into();
    assert_eq!(Browser::new(address).ask(GET).await.unwrap(), (200, "http".to_owned()));
    assert_eq!(ask_plainly(port, "shop.org", challenge).await, "200 token.thumb");

    gateway.client.put_tls("member", &GatewayTls::default()).await.unwrap();
    until(async || TcpStream::connect(("127.0.0.1", settings.https_port)).await.is_err()).await;
}

#[tokio::test]
async fn newer_gateway_takes_over_the_certificates_and_no_disk_has_a_key() {
    let gateway = Fixture::start().await;
    let certificate = certificate("shop.org");
    gateway.client.put_tls("member", &tls(Some(&certificate)).await).await.unwrap();
    let task = task().await;
    let address = gateway.publish(Protocol::Https, &[task.ready()]).await;
    let mut open = connect(address, "shop.org", &certificate, b"http/1.1").await.unwrap();
    ask(&mut open).await;
    let newer = run(gateway.directory.path());
    // The status lists the backend twice once the newer gateway responds and includes its
    // predecessor.
    until(async || gateway.client.status().await.unwrap().backends.len() == 2).await;
    connect(address, "shop.org", &certificate, b"http/1.1").await.unwrap();
    ask(&mut open).await;
    newer.abort();
    let mut files = 0;
    for entry in std::fs::read_dir(gateway.directory.path()).unwrap() {
        if let Ok(content) = std::fs::read_to_string(entry.unwrap().path()) {
            files += usize::from(content.contains("shop.org"));
            assert!(!content.contains("PRIVATE KEY"), "{content}");
        }
    }
    assert_eq!(files, 1, "the table on disk has the hosts");
}
