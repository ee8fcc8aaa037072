//! Follows the guide "Run beside nginx or Caddy" on a member whose ports 80 and 443 belong to one of
//! those servers. The configuration comes from the guide itself.

use std::fs;
use std::path::{Path, PathBuf};

use rcgen::{CertificateParams, KeyPair};
use rustix::process::Signal;

use crate::support::markdown::{Block, Page};
use crate::support::namespace::Pair;
use crate::support::process::MARK;
use crate::support::run::{Invocation, Running};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// The address of a visitor from the internet, and that of a visitor in the member's LAN.
const PUBLIC: &str = "203.0.113.9";
const PRIVATE: &str = "10.99.0.1";

const HTTP_ROUTE: &str = "plain.example.org:8000/http";
const ALL_ROUTES: &str = "plain.example.org:8000/http, shop.example.org:8000/https, \
                          nas.test:8000/https, lan.test:8000/http";

/// A server that responds with the scheme and the first address in the forwarding headers.
const TASK: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
my $server = IO::Socket::INET->new(Listen => 9, LocalAddr => '127.0.0.1', LocalPort => $ARGV[0],
    ReuseAddr => 1) or die $!;
while (my $client = $server->accept) {
    my ($scheme, $address);
    while (my $line = <$client>) {
        $scheme = $1 if $line =~ /^x-forwarded-proto: (\w+)/i;
        $address //= $1 if $line =~ /^x-forwarded-for: ([\d.]+)/i;
        last if $line =~ /^\r?\n$/;
    }
    print $client "HTTP/1.0 200 OK\r\n\r\napp: $scheme $address";
    close $client;
}
"#;

/// Returns the guide's code blocks in this language.
fn guide(language: &str) -> Vec<String> {
    let page = Page::read(Path::new("docs/guides/existing-web-server.md"));
    let blocks = page.blocks.into_iter().filter_map(|block| match block {
        Block::Code(code) if code.language == language => Some(code.text),
        _ => None,
    });
    blocks.collect()
}

/// Two members. The right one has the web server, and the visitors come from the left one.
struct Site {
    sandbox: Sandbox,
    pair: Pair,
    home: PathBuf,
}

impl Site {
    fn new() -> Self {
        let sandbox = Sandbox::new();
        let pair = Pair::new(&sandbox);
        pair.left.ip(&sandbox, &format!("address add {PUBLIC}/32 dev lo"));
        pair.right.ip(&sandbox, &format!("route add {PUBLIC} via {PRIVATE}"));
        let home = sandbox.path().join("right");
        fs::create_dir(&home).unwrap();

        let key = KeyPair::generate().unwrap();
        let parameters = CertificateParams::new(["old.example.com".to_owned()]).unwrap();
        let site = Self { sandbox, pair, home };
        site.write("old.pem", &parameters.self_signed(&key).unwrap().pem());
        site.write("old.key", &key.serialize_pem());
        site
    }

    fn path(&self, name: &str) -> String {
        self.sandbox.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Starts the members with the guide's ports. Only `shop.example.org` has a DNS record.
    fn start_members(&self) {
        self.start_members_with(&guide("json")[0]);
    }

    /// Starts the members. `settings` is the configuration file of the right one.
    fn start_members_with(&self, settings: &str) {
        let raptor = env!("CARGO_BIN_EXE_raptor");
        self.pair.left.enter(&self.sandbox, raptor).args(["spawn", "--name", "left"]).success();
        let ticket = self.sandbox.raptor(["ticket", "create"]).success().stdout;

        // With DNS, the agent would change `resolv.conf`.
        let settings = settings.replacen('{', r#"{"dns": {"enabled": "off"}, "#, 1);
        fs::write(self.home.join("mutable_config.json"), settings).unwrap();
        self.write("hosts", &format!("{} shop.example.org\n", self.pair.right.address));
        let script = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
        let join = self.pair.right.enter(&self.sandbox, "unshare").args(["-m", "sh", "-c", script]);
        let join = join.args([&self.path("hosts"), raptor, "--home"]).arg(&self.home);
        join.args(["join", "-"]).stdin(ticket).success();

        self.sandbox.wait_for_alive(2);
        let members = self.sandbox.raptor(["members", "--home"]).arg(&self.home).success();
        assert!(!members.stderr.contains("pending edits"), "{members:?}");
        self.sandbox.raptor(["config", "set", "certificates.issuer", "internal"]).success();
    }

    /// Runs the guide's `raptor` commands in its shell block with this index.
    fn run_commands(&self, index: usize) {
        for line in guide("sh")[index].lines().filter_map(|line| line.strip_prefix("raptor ")) {
            self.sandbox.raptor(line.split(' ').map(|word| word.trim_matches('\''))).success();
        }
    }

    fn deploy(&self, routes: &str) -> Invocation {
        self.write("server.pl", TASK);
        let text = format!(
            "name: shop
services:
  web:
    provider:
      type: process
      options: {{command: perl server.pl $$PORT, files: [server.pl]}}
    environment: {{{MARK}: '${{{MARK}}}'}}
    x-ports: [{routes}]
"
        );
        self.write("compose.yaml", &text);
        self.sandbox.raptor(["deploy", &self.path("compose.yaml")])
    }

    /// Waits until `raptor services` lists exactly these URLs.
    fn wait_for_urls(&self, expected: &[&str]) {
        wait_until(CONVERGENCE_LIMIT, &format!("{expected:?}"), || {
            let rows = self.sandbox.raptor(["services", "-o", "json"]).success().stdout_json();
            if rows[0]["published"] == serde_json::json!(expected) { Ok(()) } else { Err(rows) }
        });
    }

    /// Waits until a request for `url` from the address `from` prints `expected`. The request claims
    /// to come from another address.
    fn visit(&self, from: &str, url: &str, root: &str, expected: &str) {
        wait_until(CONVERGENCE_LIMIT, &format!("{url} from {from}: {expected}"), || {
            let curl = self.pair.left.enter(&self.sandbox, "curl");
            let curl = curl.args(["-sS", "--interface", from, "-w", " %{http_code}"]);
            let curl = curl.args(["--connect-to", &format!("::{}:", self.pair.right.address)]);
            let run = curl.args(["-H", "X-Forwarded-For: 10.1.2.3", "--cacert", root, url]).run();
            if run.stdout.ends_with(expected) { Ok(()) } else { Err(format!("{run:?}")) }
        });
    }

    /// Checks that raptor shows only URLs that work while the web server does not forward to it.
    fn check_before_forwarding(&self) {
        // Without a host name, each member's own address goes with its port.
        let own = format!("http://{}:8080", self.pair.right.address);
        let deployed = self.deploy("8000/http").success().stdout_contains(&own);
        assert_eq!(deployed.stdout.matches(":8080").count(), 1, "{deployed:?}");

        // Without a DNS record, no port is known to be right for the member that a visitor reaches.
        self.deploy(HTTP_ROUTE).success().stderr_contains("requests for plain.example.org are not");
        self.wait_for_urls(&[]);
        self.visit(PRIVATE, "http://plain.example.org:8080", &self.path("old.pem"), "200");

        // The first deploy of a route already waits for the member's check.
        for _ in ["new", "unchanged"] {
            let deployed = self.deploy(ALL_ROUTES).success().stderr_contains("not forwarded");
            assert!(!deployed.stdout.contains("https://shop.example.org\n"), "{deployed:?}");
        }
        self.wait_for_urls(&["https://shop.example.org:8443"]);
        self.sandbox.raptor(["status"]).run().status(1).stdout_contains("beside nginx or Caddy");
    }

    /// Waits until `raptor status` does or does not report that requests are not forwarded.
    fn wait_for_problem(&self, is_expected: bool) {
        wait_until(CONVERGENCE_LIMIT, &format!("a problem in the status: {is_expected}"), || {
            let status = self.sandbox.raptor(["status"]).run().stdout;
            if status.contains("not forwarded") == is_expected { Ok(()) } else { Err(status) }
        });
    }

    /// Checks the apps, whose certificates must come from `root`, and the old site.
    fn check_with_forwarding(&self, root: &str) {
        self.wait_for_urls(&[
            "http://plain.example.org",
            "https://shop.example.org",
            "https://nas.test",
            "http://lan.test",
        ]);
        let status = self.sandbox.raptor(["status"]).run().stdout;
        assert!(!status.contains("not forwarded"), "{status}");

        self.visit(PUBLIC, "https://shop.example.org", root, &format!("app: https {PUBLIC} 200"));
        self.visit(PUBLIC, "http://shop.example.org", root, " 308");
        self.visit(PUBLIC, "http://plain.example.org", root, &format!("app: http {PUBLIC} 200"));
        for private in ["https://nas.test", "http://lan.test"] {
            self.visit(PRIVATE, private, root, &format!("{PRIVATE} 200"));
            self.visit(PUBLIC, private, root, " 404");
        }
        let old = self.path("old.pem");
        self.visit(PUBLIC, "https://old.example.com", &old, &format!("old: {PUBLIC} 200"));
    }

    /// Starts nginx with the old site on `listen`, and more text inside and after the `http` block.
    fn start_nginx(&self, listen: &str, inside: &str, after: &str) -> Running {
        let text = format!(
            "load_module /usr/lib/nginx/modules/ngx_stream_module.so;
daemon off; master_process off; user root root; pid nginx.pid; error_log stderr;
events {{}}
http {{
  access_log off;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp;
  scgi_temp_path tmp;
  server {{
    listen 80; {listen}
    server_name old.example.com; ssl_certificate old.pem; ssl_certificate_key old.key;
    return 200 'old: $remote_addr';
  }}
  {inside}
}}
{after}"
        );
        self.write("nginx.conf", &text);
        let nginx = self.pair.right.enter(&self.sandbox, "/usr/sbin/nginx");
        nginx.args(["-p", &self.path(""), "-c", "nginx.conf"]).start()
    }

    /// Starts Caddy with the old site after `text`, which begins with the global options.
    fn start_caddy(&self, text: &str) -> Running {
        // Caddy's own authority stands in for Let's Encrypt.
        let text = text.replacen('{', "{\nadmin off\nlocal_certs\nskip_install_trust", 1);
        let files = format!("{} {}", self.path("old.pem"), self.path("old.key"));
        let old = format!("old.example.com {{\ntls {files}\nrespond \"old: {{remote_host}}\"\n}}");
        self.write("Caddyfile", &format!("{text}\n{old}\n"));
        let caddy = self.pair.right.enter(&self.sandbox, "caddy");
        caddy.args(["run", "--config", &self.path("Caddyfile")]).start()
    }

    fn wait_for_old_site(&self) {
        self.visit(PRIVATE, "https://old.example.com", &self.path("old.pem"), " 200");
    }
}

fn stop(server: Running) {
    server.signal(Signal::TERM);
    server.finish(CONVERGENCE_LIMIT);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn nginx_forwards_all_apps_and_keeps_its_site() {
    let site = Site::new();
    let nginx = site.start_nginx("listen 443 ssl;", "", "");
    site.wait_for_old_site();
    site.start_members();
    site.run_commands(0);
    site.check_before_forwarding();

    stop(nginx);
    site.run_commands(1);
    let [listen, stream, server] = guide("nginx").try_into().unwrap();
    let _nginx = site.start_nginx(&listen, &server, &stream);
    let root = wait_until(CONVERGENCE_LIMIT, "the cluster's authority", || {
        let run = site.sandbox.raptor(["service", "certificates", "--root"]).run();
        if run.stdout.is_empty() { Err(run.stderr) } else { Ok(run.stdout) }
    });
    site.write("root.pem", &root);
    site.check_with_forwarding(&site.path("root.pem"));

    site.sandbox.raptor(["config", "set", "gateway.proxy_protocol_ports", "[]"]).success();
    site.wait_for_problem(true);
    site.sandbox.raptor(["status"]).run().stdout_contains("proxy_protocol_ports");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn nginx_that_hangs_stops_or_forwards_wrongly_is_a_problem() {
    let site = Site::new();
    let [.., server] = &guide("nginx")[..] else { panic!("the guide has no blocks for nginx") };
    let nginx = site.start_nginx("listen 443 ssl;", server, "");
    site.wait_for_old_site();
    site.start_members();
    site.run_commands(0);
    site.deploy(HTTP_ROUTE).success().stdout_contains("http://plain.example.org\n");

    nginx.signal(Signal::STOP);
    site.wait_for_problem(true);
    nginx.signal(Signal::CONT);
    site.wait_for_problem(false);
    stop(nginx);
    site.wait_for_problem(true);

    // Each server gets a new route, whose first check the deploy waits for.
    let forward = "proxy_set_header Host $host; proxy_pass http://127.0.0.1:8080";
    for (name, listen, location, is_forwarded) in [
        ("https", "80", "location / { return 301 https://$host$request_uri; }".to_owned(), false),
        ("loopback", "127.0.0.1:80", format!("location / {{ {forward}; }}"), false),
        ("stripped", "80", format!("location /api {{ {forward}/; }}"), false),
        ("slash", "80", format!("location /api/ {{ {forward}; }}"), true),
    ] {
        let server = format!("server {{ listen {listen} default_server; {location} }}");
        let nginx = site.start_nginx("listen 443 ssl;", &server, "");
        site.wait_for_old_site();

        let route = format!("{name}.example.org/api");
        let deployed = site.deploy(&format!("{route}:8000/http")).success();
        assert_eq!(
            deployed.stdout.contains(&format!("http://{route}\n")),
            is_forwarded,
            "{deployed:?}"
        );
        assert_eq!(deployed.stderr.contains("not forwarded"), !is_forwarded, "{deployed:?}");
        stop(nginx);
    }

    // A login may belong to the app or to another site.
    let login = "server { listen 80 default_server; return 401; }";
    let _nginx = site.start_nginx("listen 443 ssl;", login, "");
    site.wait_for_old_site();
    let deployed = site.deploy("login.example.org:8000/http").success();
    assert!(!deployed.stdout.contains("http://login.example.org\n"), "{deployed:?}");
    deployed.stderr_contains("asks for a login");
    let status = site.sandbox.raptor(["status"]).run().stdout;
    let is_warning =
        |line: &str| line.starts_with("warning: ") && line.contains("asks for a login");
    assert!(status.lines().any(is_warning), "{status}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn nginx_keeps_the_ports_of_a_member_without_routes() {
    let site = Site::new();
    let _nginx = site.start_nginx("listen 443 ssl;", "", "");
    site.wait_for_old_site();
    site.start_members_with(r#"{"certificates": {}}"#);

    site.deploy("{route: 'nas.test:8000/https', x-machines: [left]}").success();
    site.wait_for_urls(&["https://nas.test"]);
    wait_until(CONVERGENCE_LIMIT, "a status without problems", || {
        let status = site.sandbox.raptor(["status"]).run().stdout;
        if status.contains("no problems") { Ok(()) } else { Err(status) }
    });

    // The URL follows a change of the ports without another deploy.
    site.sandbox.raptor(["config", "set", "certificates.https_port", "8444"]).success();
    site.wait_for_urls(&["https://nas.test:8444"]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn caddy_forwards_all_apps_and_keeps_its_site() {
    let site = Site::new();
    let caddy = site.start_caddy("{\nauto_https disable_redirects\n}\nhttp:// {\nrespond old\n}");
    site.wait_for_old_site();
    site.start_members();
    site.run_commands(0);
    site.check_before_forwarding();

    stop(caddy);
    let _caddy = site.start_caddy(&guide("caddyfile")[0]);
    let root = site.path("home/.local/share/caddy/pki/authorities/local/root.crt");
    site.check_with_forwarding(&root);
    // A stranger's name gets no certificate, so curl reports no status.
    site.visit(PUBLIC, "https://unknown.example.org", &root, " 000");
}
