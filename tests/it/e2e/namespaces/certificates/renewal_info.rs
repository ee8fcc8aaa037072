//! Tests renewal information (RFC 9773). Debian's pebble has none, so a stub adds it to pebble's
//! directory.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::thread;

use raptor_sys::http::crypto_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::json;

use super::{HOST, Internet, SERVERS, address};
use crate::e2e::text;
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

/// Starts the stub, which wants every certificate renewed at once. Returns its directory's URL.
fn start_stub(internet: &Internet) -> String {
    let files = internet.sandbox.path().join("pebble");
    let certificate = CertificateDer::from_pem_file(files.join("cert.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_file(files.join("key.pem")).unwrap();
    let tls = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key);
    let tls = Arc::new(tls.unwrap());

    let bind = || TcpListener::bind((address(SERVERS), 0)).unwrap();
    let listener = internet.shape.space(SERVERS).inside(bind);
    let stub = format!("https://{}", listener.local_addr().unwrap());
    let pebble = format!("https://{}:14000", address(SERVERS));
    let directory = json!({
        "newNonce": format!("{pebble}/nonce-plz"), "newAccount": format!("{pebble}/sign-me-up"),
        "newOrder": format!("{pebble}/order-plz"), "renewalInfo": format!("{stub}/info"),
    });
    let window = json!({"start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z"});
    let info = json!({"suggestedWindow": window});

    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let connection = ServerConnection::new(Arc::clone(&tls)).unwrap();
            let mut stream = StreamOwned::new(connection, socket);
            let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let body = if head.starts_with("GET /info/") { &info } else { &directory }.to_string();
            let length = body.len();
            let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}");
            let _ = write!(stream, "{head}\r\n\r\n{body}").and_then(|()| stream.flush());
        }
    });
    format!("{stub}/dir")
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn issuer_can_bring_a_renewal_forward() {
    let internet = Internet::new();
    let directory = json!(start_stub(&internet)).to_string();
    internet.raptor_at(0, &["config", "set", "certificates.directory", &directory]).success();
    internet.set_dns(HOST, Some(1));
    internet.deploy(&[HOST]);
    let first = internet.wait_for_certificate(HOST);

    // The certificate is valid for years, and a new certificate is kept for an hour.
    wait_until(CONVERGENCE_LIMIT, "a renewal within the hour", || {
        let renews_at = text(&internet.certificates(2)[0]["renews_at"]);
        let time = humantime::parse_rfc3339(&renews_at).unwrap();
        let wait = time.duration_since(std::time::SystemTime::now()).unwrap();
        if wait.as_secs() <= 3600 { Ok(()) } else { Err(renews_at) }
    });
    assert_eq!(internet.orders(), 1);

    // pebble does not accept an order that names the certificate which it replaces.
    internet.raptor_at(1, &["service", "certificates", "--renew", HOST]).success();
    wait_until(CONVERGENCE_LIMIT, "a renewed certificate", || {
        if internet.wait_for_certificate(HOST) == first { Err("the old one") } else { Ok(()) }
    });
}
