//! Tests of the client against scripted servers on the loopback interface.

use std::fs;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Instant;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use reqwest::Method;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::sleep;

use super::*;

const SILENCE: Duration = Duration::from_secs(1);

fn options(variables: &[(&str, &str)]) -> Options {
    Options {
        retry: RetryPolicy { backoff: Duration::from_millis(1), ..RetryPolicy::default() },
        environment: variables.iter().copied().collect(),
        ..Options::default()
    }
}

fn impatient_client() -> Client {
    Client::new(Options { silence_timeout: SILENCE, ..options(&[]) }).unwrap()
}

async fn get(variables: &[(&str, &str)], url: &str) -> Result<Response, Error> {
    let client = Client::new(options(variables)).unwrap();
    client.send(|| client.request(Method::GET, url)).await
}

async fn read_head(stream: &mut BufReader<impl AsyncRead + Unpin>) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
    head
}

/// Sends an empty response. `head` is the status, optionally followed by headers.
async fn respond(stream: &mut (impl AsyncWrite + Unpin), head: &str) {
    let text = format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    stream.write_all(text.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
}

/// Starts a server that passes each connection to `handle`. Its receive buffer is small and fixed,
/// so that an upload waits on the client's side, as it does on a slow link.
fn serve<F: Future<Output = ()> + Send + 'static>(
    handle: impl Fn(BufReader<TcpStream>) -> F + Send + 'static,
) -> SocketAddr {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(16 * 1024).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let listener = socket.listen(16).unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(handle(BufReader::new(stream)));
        }
    });
    address
}

/// Starts a server that sends `responses` in turn, and repeats the last. An empty response closes
/// the connection. Returns its URL and the heads of the requests.
fn scripted(responses: &'static [&'static str]) -> (String, Arc<Mutex<Vec<String>>>) {
    let heads = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&heads);
    let address = serve(move |mut stream| {
        let seen = Arc::clone(&seen);
        async move {
            let head = read_head(&mut stream).await;
            let index = seen.lock().unwrap().len().min(responses.len() - 1);
            seen.lock().unwrap().push(head);
            if !responses[index].is_empty() {
                respond(&mut stream, responses[index]).await;
            }
        }
    });
    (format!("http://{address}"), heads)
}

#[tokio::test]
async fn only_what_is_safe_to_repeat_is_retried() {
    let cases: [(Method, &'static [&'static str], u16, usize); 6] = [
        (Method::PUT, &["503 Busy", "", "500 Oops", "201 Created"], 201, 4),
        (Method::GET, &["502 Bad Gateway"], 502, 5),
        (Method::GET, &["403 Forbidden", "200 OK"], 403, 1),
        (Method::GET, &["503 Busy\r\nretry-after: 3600", "200 OK"], 503, 1),
        (Method::POST, &["500 Oops", "200 OK"], 500, 1),
        (Method::POST, &["429 Slow Down", "200 OK"], 200, 2),
    ];
    let client = Client::new(options(&[])).unwrap();
    for (method, responses, status, attempts) in cases {
        let (url, heads) = scripted(responses);
        let response = client.send(|| client.request(method.clone(), &url)).await.unwrap();
        let outcome = (response.status.as_u16(), heads.lock().unwrap().len());
        assert_eq!(outcome, (status, attempts), "{method} {responses:?}");
    }

    let (url, heads) = scripted(&["", "200 OK"]);
    let error = client.send(|| client.request(Method::POST, &url)).await.unwrap_err();
    assert!(!error.is_unsent() && heads.lock().unwrap().len() == 1, "{error}");
}

#[tokio::test]
async fn retry_waits_as_long_as_the_server_asks() {
    let (url, _) = scripted(&["503 Busy\r\nretry-after: 1", "200 OK"]);
    let started = Instant::now();

    assert_eq!(get(&[], &url).await.unwrap().status, 200);
    assert!(started.elapsed() >= Duration::from_secs(1));
}

/// The whole body fits into the kernel's send queue, so only that queue shows the progress.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn slow_upload_and_download_outlast_the_timeout() {
    const PART: usize = 16 * 1024;
    const PARTS: usize = 30;
    let address = serve(|mut stream| async move {
        let head = read_head(&mut stream).await;
        assert!(head.contains(&format!("content-length: {}\r\n", PART * PARTS)), "{head}");
        for _ in 0..PARTS {
            stream.read_exact(&mut vec![0; PART]).await.unwrap();
            sleep(SILENCE / 10).await;
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 15\r\n\r\n").await.unwrap();
        for _ in 0..15 {
            sleep(SILENCE / 10).await;
            stream.write_all(b"x").await.unwrap();
        }
    });

    let client = impatient_client();
    let request = client.request(Method::PUT, format!("http://{address}"));
    let response = client.send_once(request.body(vec![0; PART * PARTS])).await.unwrap();
    assert_eq!(response.body.len(), 15);
}

#[tokio::test]
async fn silence_ends_a_request_at_every_stage() {
    let address = serve(|mut stream| async move {
        if read_head(&mut stream).await.starts_with("GET /body") {
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nx").await.unwrap();
        }
        std::future::pending::<()>().await;
    });
    let client = impatient_client();
    let request = |method, path| client.request(method, format!("http://{address}/{path}"));

    let results = tokio::join!(
        client.send_once(request(Method::GET, "head")),
        client.send_once(request(Method::GET, "body")),
        client.send_once(request(Method::PUT, "upload").body(vec![0; 16 << 20])),
    );
    for result in [results.0, results.1, results.2] {
        assert_eq!(result.unwrap_err(), Error::Silence(SILENCE));
    }
}

#[tokio::test]
async fn silent_request_gets_one_more_attempt() {
    let attempts = Mutex::new(0);
    let silent = || async {
        *attempts.lock().unwrap() += 1;
        Err(Error::Silence(SILENCE))
    };

    assert!(impatient_client().retry(true, silent).await.is_err());
    assert_eq!(*attempts.lock().unwrap(), 2);
}

#[tokio::test]
async fn proxy_gets_the_request_and_its_login_but_no_loopback_traffic() {
    let (proxy, proxied) = scripted(&["200 OK"]);
    let proxy = proxy.replace("://", "://me:p%40ss@");
    let (local, direct) = scripted(&["200 OK"]);

    for url in ["http://far.test/x", &local] {
        assert_eq!(get(&[("http_proxy", &proxy)], url).await.unwrap().status, 200);
    }

    let proxied = proxied.lock().unwrap().concat();
    assert!(proxied.starts_with("GET http://far.test/x "), "{proxied}");
    assert!(proxied.contains("proxy-authorization: Basic bWU6cEBzcw=="), "{proxied}");
    assert_eq!(proxied.matches("GET ").count(), 1);
    assert!(!direct.lock().unwrap()[0].contains("proxy-authorization"));
}

#[tokio::test]
async fn failing_proxy_is_named_without_its_password() {
    let (refusing, _) = scripted(&["407 Proxy Authentication Required"]);
    for proxy in ["127.0.0.1:0", refusing.trim_start_matches("http://")] {
        for url in ["http://far.test/token", "https://far.test/token"] {
            let value = format!("http://me:secret@{proxy}");
            let error = get(&[("all_proxy", &value)], url).await.unwrap_err();

            let message = error.to_string();
            assert!(error.is_unsent(), "{message}");
            assert!(
                message.starts_with(&format!("cannot connect through the proxy {proxy}: ")),
                "{message}"
            );
            assert!(message.ends_with("in all_proxy, or add far.test to no_proxy"), "{message}");
            assert!(!message.contains("secret") && !message.contains("token"), "{message}");
        }
    }
}

async fn serve_tls(certificate: &rcgen::Certificate, key: &KeyPair) -> u16 {
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into());
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else { continue };
            let mut stream = BufReader::new(stream);
            read_head(&mut stream).await;
            respond(&mut stream, "200 OK").await;
        }
    });
    port
}

fn authority_parameters(name: &str) -> CertificateParams {
    let mut parameters = CertificateParams::new([name.to_owned()]).unwrap();
    parameters.distinguished_name.push(rcgen::DnType::CommonName, name);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters
}

#[tokio::test]
async fn private_authority_is_trusted_once_a_variable_names_it() {
    let authority =
        CertifiedIssuer::self_signed(authority_parameters("ca"), KeyPair::generate().unwrap());
    let authority = authority.unwrap();
    let key = KeyPair::generate().unwrap();
    let parameters = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let port = serve_tls(&parameters.signed_by(&key, &authority).unwrap(), &key).await;
    let url = format!("https://127.0.0.1:{port}");
    let temporary = tempfile::tempdir().unwrap();
    let directory = temporary.path().to_str().unwrap();
    let file = format!("{directory}/ca.pem");

    assert_eq!(get(&[], &url).await.unwrap_err(), Error::Untrusted { host: "127.0.0.1".into() });
    let error = get(&[("SSL_CERT_FILE", &file)], &url).await.unwrap_err().to_string();
    assert!(error.starts_with("cannot use SSL_CERT_FILE") && error.contains(&file), "{error}");

    fs::write(&file, authority.pem()).unwrap();
    assert_eq!(get(&[("SSL_CERT_FILE", &file)], &url).await.unwrap().status, 200);
    assert_eq!(get(&[("SSL_CERT_DIR", directory)], &url).await.unwrap().status, 200);
}

/// `openssl req -x509` marks its certificates as authorities, and curl accepts them from a server.
#[tokio::test]
async fn self_signed_certificate_needs_trust_and_the_right_name_and_date() {
    for (name, last_year, is_trusted, expected) in [
        ("127.0.0.1", 4000, true, "200 OK"),
        ("127.0.0.1", 4000, false, "is not from a trusted authority"),
        ("other.test", 4000, true, "use a name that the certificate lists"),
        ("127.0.0.1", 2001, true, "renew the certificate"),
    ] {
        let key = KeyPair::generate().unwrap();
        let mut parameters = authority_parameters(name);
        parameters.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        let certificate = parameters.self_signed(&key).unwrap();
        let url = format!("https://127.0.0.1:{}", serve_tls(&certificate, &key).await);

        let extra_roots = if is_trusted { certificate.pem() } else { String::new() };
        let client = Client::new(Options { extra_roots, ..options(&[]) }).unwrap();
        let outcome = match client.send_once(client.request(Method::GET, url)).await {
            Ok(response) => response.status.to_string(),
            Err(error) => error.to_string(),
        };
        assert!(outcome.contains(expected), "{name} {last_year}: {outcome}");
    }
}
