//! Tests certificates from an independent ACME server: pebble, the test server of Let's Encrypt.

mod renewal_info;

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raptor_sys::http::crypto_provider;
use rcgen::{CertificateParams, KeyPair};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme, Stream};
use serde_json::{Value, json};

use crate::support::namespace::Shape;
use crate::support::process::MARK;
use crate::support::run::{Invocation, Running};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::{check_duration, wait_until};

const HOST: &str = "shop.example.org";

/// The index of the namespace with the ACME server and the DNS server. The members use the
/// namespaces before it, so this is also the number of members.
const SERVERS: usize = 3;

/// A server that responds to each request with the scheme that the client used.
const TASK: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
my $server = IO::Socket::INET->new(Listen => 9, LocalAddr => '127.0.0.1', LocalPort => $ARGV[0],
    ReuseAddr => 1) or die $!;
while (my $client = $server->accept) {
    my $scheme = '';
    while (my $line = <$client>) {
        $scheme = $1 if $line =~ /^x-forwarded-proto: (\w+)/i;
        last if $line =~ /^\r?\n$/;
    }
    print $client "HTTP/1.1 200 OK\r\nContent-Length: ", length $scheme, "\r\n\r\n$scheme";
    close $client;
}
"#;

/// Returns the address at which all other namespaces can reach the namespace `index`.
fn address(index: usize) -> String {
    format!("10.98.0.{}", index + 1)
}

/// Three members, each on its own simulated host, and the ACME and DNS servers.
struct Internet {
    sandbox: Sandbox,
    shape: Shape,
    homes: Vec<PathBuf>,
    servers: Vec<Running>,
}

impl Internet {
    fn new() -> Self {
        let sandbox = Sandbox::new();
        let pairs: Vec<(usize, usize)> = (0..=SERVERS)
            .flat_map(|one| (one + 1..=SERVERS).map(move |other| (one, other)))
            .collect();
        let shape = Shape::new(&sandbox, SERVERS + 1, &pairs);
        for index in 0..=SERVERS {
            shape.space(index).ip(&sandbox, &format!("address add {}/32 dev lo", address(index)));
        }
        for (number, (one, other)) in pairs.iter().enumerate() {
            for (from, to, host) in [(one, other, 2), (other, one, 1)] {
                let via = format!("10.99.{}.{host}", number + 1);
                let route = format!("route add {} via {via} src {}", address(*to), address(*from));
                shape.space(*from).ip(&sandbox, &route);
            }
        }
        let mut internet = Self { sandbox, shape, homes: Vec::new(), servers: Vec::new() };
        let root = internet.start_servers();
        internet.start_members(&root);
        internet
    }

    /// Returns a command that runs in a namespace and resolves names with the test's DNS server.
    fn enter(&self, index: usize, program: &str) -> Invocation {
        let file = self.sandbox.path().join(format!("resolv-{index}.conf"));
        fs::write(&file, format!("nameserver {}\n", address(SERVERS))).unwrap();
        let script = "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
        let enter = self.shape.space(index).enter(&self.sandbox, "unshare");
        enter.args(["-m", "sh", "-c", script]).arg(file).arg(program)
    }

    /// Starts pebble and its DNS server. Returns the root certificate of pebble's own address.
    fn start_servers(&mut self) -> String {
        let directory = self.sandbox.path().join("pebble");
        fs::create_dir(&directory).unwrap();
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec![address(SERVERS)]).unwrap();
        let root = params.self_signed(&key).unwrap().pem();
        let [certificate, private] = ["cert.pem", "key.pem"].map(|name| directory.join(name));
        fs::write(&certificate, &root).unwrap();
        fs::write(&private, key.serialize_pem()).unwrap();
        let settings = json!({"pebble": {
            "listenAddress": format!("{}:14000", address(SERVERS)),
            "managementListenAddress": format!("{}:15000", address(SERVERS)),
            "certificate": certificate, "privateKey": private, "httpPort": 80, "tlsPort": 443,
        }});
        let file = directory.join("config.json");
        fs::write(&file, settings.to_string()).unwrap();
        let dns = self.shape.space(SERVERS).enter(&self.sandbox, "pebble-challtestsrv");
        let dns = dns.args(["-dns01", ":53", "-http01", "", "-https01", "", "-tlsalpn01", ""]);
        let dns = dns.args(["-management", ":8055", "-defaultIPv4", "", "-defaultIPv6", ""]);
        let pebble = self.shape.space(SERVERS).enter(&self.sandbox, "pebble");
        let pebble = pebble.arg("-config").arg(file).args(["-strict", "-dnsserver"]);
        // Disable pebble's random delays, which would hide delays in raptor.
        let pebble = pebble.arg("127.0.0.1:53").env("PEBBLE_VA_NOSLEEP", "1");
        // pebble rejects this percentage of valid nonces, and three rejections in a row fail an
        // order. The default is 5.
        let pebble = pebble.env("PEBBLE_WFE_NONCEREJECT", "1");
        self.servers = vec![dns.start(), pebble.start()];
        for port in [8055, 14000] {
            wait_until(CONVERGENCE_LIMIT, &format!("a server at {port}"), || {
                let server = (address(SERVERS), port);
                self.shape
                    .space(SERVERS)
                    .inside(|| TcpStream::connect((server.0.as_str(), server.1)).map(drop))
            });
        }
        root
    }

    fn start_members(&mut self, root: &str) {
        let raptor = env!("CARGO_BIN_EXE_raptor");
        self.enter(0, raptor).args(["spawn", "--name", "m0"]).success();
        self.homes.push(self.sandbox.machine("m0"));
        for index in 1..SERVERS {
            let ticket = self.raptor_at(0, &["ticket", "create"]).success().stdout;
            let home = self.sandbox.path().join(format!("m{index}"));
            fs::create_dir(&home).unwrap();
            // Disable DNS, or the agent would change `resolv.conf`.
            fs::write(home.join("mutable_config.json"), "{\"dns\": {\"enabled\": \"off\"}}")
                .unwrap();
            let join = self.enter(index, raptor).arg("--home").arg(&home).args(["join", "-"]);
            join.stdin(ticket).success();
            self.homes.push(home);
        }
        for index in 0..SERVERS {
            wait_until(CONVERGENCE_LIMIT, "all members alive", || {
                let run = self.raptor_at(index, &["members"]).run();
                let alive = run.stdout.matches(" alive ").count();
                if alive == SERVERS { Ok(()) } else { Err(format!("{run:?}")) }
            });
        }
        let settings = json!({
            "directory": format!("https://{}:14000/dir", address(SERVERS)),
            "directory_root": root, "contact": "me@example.org",
        });
        self.raptor_at(0, &["config", "set", "certificates", &settings.to_string()]).success();
    }

    fn raptor_at(&self, index: usize, arguments: &[&str]) -> Invocation {
        self.sandbox.raptor(["--home", self.homes[index].to_str().unwrap()]).args(arguments)
    }

    /// Points the DNS record of `host` to a member, or deletes the record.
    fn set_dns(&self, host: &str, member: Option<usize>) {
        let (path, body) = match member {
            Some(index) => {
                ("add-a", json!({"host": format!("{host}."), "addresses": [address(index)]}))
            }
            None => ("clear-a", json!({"host": format!("{host}.")})),
        };
        let body = body.to_string();
        let response = self.shape.space(SERVERS).inside(|| {
            let mut stream = TcpStream::connect("127.0.0.1:8055").unwrap();
            let length = body.len();
            write!(stream, "POST /{path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}")
                .unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            response
        });
        assert!(response.contains(" 200 "), "{response}");
    }

    /// Deploys a service that is published under these host names.
    fn deploy(&self, hosts: &[&str]) {
        let directory = self.sandbox.path().join("shop");
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("server.pl"), TASK).unwrap();
        let ports: Vec<String> = hosts.iter().map(|host| format!("'{host}:8000/https'")).collect();
        let text = format!(
            "services:
  web:
    provider:
      type: process
      options: {{command: perl server.pl $$PORT, files: [server.pl]}}
    environment: {{{MARK}: '${{{MARK}}}'}}
    x-ports: [{}]
",
            ports.join(", ")
        );
        let file = directory.join("compose.yaml");
        fs::write(&file, text).unwrap();
        self.raptor_at(0, &["deploy"]).arg(file).success();
    }

    /// Sends an HTTPS request for `host` to a member. Returns the member's certificate and the
    /// response.
    fn visit(&self, member: usize, host: &str) -> Result<(Vec<u8>, String), String> {
        self.shape.space(SERVERS).inside(|| visit(&address(member), host))
    }

    fn certificates(&self, member: usize) -> Vec<Value> {
        let run = self.raptor_at(member, &["service", "certificates", "-o", "json"]).success();
        run.stdout_json().as_array().unwrap().clone()
    }

    /// Waits until all members present the same certificate from pebble.
    fn wait_for_certificate(&self, host: &str) -> Vec<u8> {
        wait_until(CONVERGENCE_LIMIT, &format!("one certificate for {host}"), || {
            let is_there = self.certificates(0).iter().any(|certificate| {
                certificate["host"] == host && certificate["expires_at"].is_string()
            });
            let shown: Result<BTreeSet<Vec<u8>>, String> =
                (0..SERVERS).map(|member| Ok(self.visit(member, host)?.0)).collect();
            let mut shown = shown?;
            match shown.pop_first() {
                Some(certificate) if is_there && shown.is_empty() => Ok(certificate),
                _ => Err(format!("{} others, {:?}", shown.len(), self.certificates(0))),
            }
        })
    }

    /// Counts the certificate orders in the members' logs.
    fn orders(&self) -> usize {
        let logs =
            self.homes.iter().map(|home| fs::read_to_string(home.join("agent/agent.log")).unwrap());
        logs.map(|log| log.matches("a new certificate").count()).sum()
    }
}

fn visit(address: &str, host: &str) -> Result<(Vec<u8>, String), String> {
    let failed = |error: std::io::Error| error.to_string();
    let provider = crypto_provider();
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider)))
        .with_no_client_auth();
    let name = ServerName::try_from(host.to_owned()).unwrap();
    let mut connection = ClientConnection::new(Arc::new(config), name).unwrap();
    let mut socket = TcpStream::connect((address, 443)).map_err(failed)?;
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut stream = Stream::new(&mut connection, &mut socket);
    write!(stream, "GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")
        .map_err(failed)?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map_err(failed)?;
    let certificate = connection.peer_certificates().unwrap()[0].to_vec();
    Ok((certificate, response))
}

/// A verifier that accepts any certificate, because the test compares the certificates itself.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn one_member_orders_a_certificate_that_all_members_show() {
    let internet = Internet::new();
    let hosts = ["a.example.org", "b.example.org", "c.example.org"];
    // Point each host name to a different member, so that each member receives a challenge.
    for (member, host) in hosts.iter().enumerate() {
        internet.set_dns(host, Some(member));
    }
    for count in 1..=hosts.len() {
        let begun = Instant::now();
        internet.deploy(&hosts[..count]);
        internet.wait_for_certificate(hosts[count - 1]);
        check_duration("getting the certificate", begun.elapsed(), Duration::from_secs(10));
        assert_eq!(internet.orders(), count);
    }
    let (_, response) = internet.visit(0, hosts[0]).unwrap();
    assert!(response.starts_with("HTTP/1.1 404"), "a local member stays on loopback: {response}");
    let (_, response) = internet.visit(1, hosts[0]).unwrap();
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("https"), "{response}");

    let before = internet.wait_for_certificate(hosts[0]);
    internet.raptor_at(1, &["service", "certificates", "--renew", hosts[0]]).success();
    wait_until(CONVERGENCE_LIMIT, "a renewed certificate", || {
        if internet.wait_for_certificate(hosts[0]) == before { Err("the old one") } else { Ok(()) }
    });
    assert_eq!(internet.orders(), hosts.len() + 1);
    // The keys are encrypted on the disks of members and gateways.
    for entry in walkdir::WalkDir::new(internet.sandbox.path()) {
        let path = entry.unwrap().into_path();
        let is_own = !path.is_file() || path.starts_with(internet.sandbox.path().join("pebble"));
        let content = if is_own { Vec::new() } else { fs::read(&path).unwrap_or_default() };
        let key = b"BEGIN PRIVATE KEY";
        // Binaries contain this string too, so skip them.
        let has_key = !content.starts_with(b"\x7fELF")
            && content.windows(key.len()).any(|window| window == key);
        assert!(!has_key, "{}", path.display());
    }

    // After a theft the account is closed, and all certificates are replaced.
    let account = || internet.raptor_at(0, &["secret", "get", "acme-account"]).run().stdout;
    let stolen = account();
    let before = internet.visit(1, hosts[1]).unwrap().0;
    internet.set_dns(hosts[2], None);
    internet.set_dns(hosts[2], Some(1));
    let thief =
        internet.raptor_at(2, &["status", "-o", "json"]).run().stdout_json()["node"].clone();
    internet.raptor_at(1, &["evict", "--stolen", thief.as_str().unwrap(), "--yes"]).success();
    wait_until(CONVERGENCE_LIMIT, "no stolen key", || {
        let status = internet.raptor_at(1, &["status"]).run().stdout;
        let is_replaced =
            !status.contains("knows the secret") && internet.visit(1, hosts[1])?.0 != before;
        if is_replaced { Ok(()) } else { Err(status) }
    });
    assert_ne!(account(), stolen);
    let logs =
        internet.homes.iter().map(|home| fs::read_to_string(home.join("agent/agent.log")).unwrap());
    assert_eq!(
        logs.map(|log| log.matches("the stolen ACME account is closed").count()).sum::<usize>(),
        1
    );
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn missing_dns_record_is_reported_before_the_server_is_asked() {
    let internet = Internet::new();
    internet.deploy(&[HOST]);
    let note = |expected: &str| {
        wait_until(CONVERGENCE_LIMIT, expected, || {
            let rows = internet.raptor_at(2, &["services", "-o", "json"]).success().stdout_json();
            let note = rows[0]["note"].as_str().unwrap_or_default().to_owned();
            if note.contains(expected) { Ok(()) } else { Err(note) }
        });
    };
    note("has no DNS record");
    let wait_for_output = |member: usize, arguments: &[&str], expected: &str| {
        wait_until(CONVERGENCE_LIMIT, expected, || {
            let run = internet.raptor_at(member, arguments).run();
            let is_there = run.stdout.contains(expected);
            if is_there { Ok(()) } else { Err(format!("{run:?}")) }
        });
    };
    wait_for_output(1, &["status"], "has no DNS record");
    let (_, response) = internet.visit(1, HOST).unwrap();
    assert!(
        response.starts_with("HTTP/1.1 200"),
        "a self-signed certificate is better than none: {response}"
    );
    // Point the record to an address without a gateway: that of the ACME and DNS servers.
    internet.set_dns(HOST, Some(SERVERS));
    note("port 80 is unreachable");
    assert_eq!(internet.orders(), 0);

    internet.set_dns(HOST, None);
    internet.set_dns(HOST, Some(1));
    internet.wait_for_certificate(HOST);
    internet.raptor_at(0, &["config", "set", "certificates.issuer", "\"internal\""]).success();
    wait_until(CONVERGENCE_LIMIT, "a certificate of the cluster's own authority", || {
        let issuer = internet.certificates(0)[0]["issuer"].as_str().unwrap_or_default().to_owned();
        if issuer.starts_with("internal") { Ok(()) } else { Err(issuer) }
    });
    wait_for_output(2, &["service", "certificates", "--root"], "-----BEGIN CERTIFICATE-----");
}
