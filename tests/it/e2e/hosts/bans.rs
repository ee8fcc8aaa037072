//! Tests that failed logins, as detected by a real fail2ban and sshd, lead to cluster-wide bans.

use std::fs;

use serde_json::{Value, json};

use crate::e2e::hosts::{Site, WORK_LIMIT, configure, wait_for_agreement};
use crate::support::container::{Container, Sudo};
use crate::support::wait::wait_until;

const SSH: &str = "ssh -o BatchMode=yes -o StrictHostKeyChecking=no -o ConnectTimeout=60";

/// An app that sends one word to each client that connects.
const COMPOSE: &str = "services:
  greeter:
    provider:
      type: process
      options: {command: perl server.pl $$PORT, files: [server.pl]}
    ports: ['7000:7000']
";
const SERVER: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
my $server = IO::Socket::INET->new(Listen => 128, LocalPort => $ARGV[0], ReuseAddr => 1) or die $!;
while (my $client = $server->accept) { print $client "hello\n" }
"#;

/// Waits until `visitor` gets a response from the port, or, if `is_allowed` is false, until its
/// attempt times out.
fn wait_for_access(visitor: &Container, host: &str, port: u16, is_allowed: bool) {
    let probe = format!("exec 3<>/dev/tcp/{host}/{port} && read -r line <&3");
    wait_until(WORK_LIMIT, &format!("let in at {host}:{port}: {is_allowed}"), || {
        let output = visitor.try_input(&["timeout", "1", "bash", "-c", &probe], b"");
        // `timeout` exits with 124 if there was no response.
        let expected = if is_allowed { 0 } else { 124 };
        if output.status.code() == Some(expected) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Returns the bans on `host`, once the list has no warnings.
fn bans(host: &Container) -> Vec<Value> {
    wait_until(WORK_LIMIT, "a list without warnings", || {
        let list: Value = serde_json::from_str(&host.sh("raptor net ban ls -o json")).unwrap();
        if list["warnings"] == json!([]) {
            Ok(list["bans"].as_array().unwrap().clone())
        } else {
            Err(list)
        }
    })
}

/// Starts fail2ban, and waits until it is ready to pass an unban on to raptor.
///
/// fail2ban drops an unban that arrives before it has restored the ban, or before its action has
/// finished once. We can wait for the action only if a command triggers it, so this function bans
/// and unbans the address `unused`.
fn start_fail2ban(host: &Container, banned: &str, unused: &str) {
    host.sh("systemctl start fail2ban");
    wait_until(WORK_LIMIT, "the restored ban", || {
        let output = host.try_input(&["fail2ban-client", "get", "sshd", "banip"], b"");
        let is_restored = String::from_utf8_lossy(&output.stdout).trim() == banned;
        if is_restored { Ok(()) } else { Err(format!("{output:?}")) }
    });
    for verb in ["banip", "unbanip"] {
        host.sh(&format!("fail2ban-client set sshd {verb} {unused}"));
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn failed_logins_on_one_member_shut_the_visitor_out_of_the_other() {
    let site = Site::new();
    let variables = json!({"fail2ban": {"maxretry": 2, "bantime": "-1"}});
    configure(&site.sandbox, &json!({"provision": {"variables": variables}}));
    let network = &site.network;
    let key = &site.key;
    let privileges = ["--cap-add", "NET_ADMIN"];
    let guard = Container::start_systemd("guard", network, key);
    let other = Container::start_with("other", network, key, &privileges);
    let visitor = Container::start_with("visitor", network, key, &privileges);
    let guard_address = guard.address(network);
    let other_address = other.address(network);
    other.add_user("admin", Sudo::Free);
    site.slave(&[&format!("admin@{other_address}")]).success();
    // This sshd has no log, and sudo hides the connection. raptor must still notice the operator's
    // login.
    let refused = site.sandbox.raptor(["net", "ban", "add", &network.address(1)]).run();
    refused.status(1).stderr_contains("an operator logged in to other");
    site.slave(&["--server-type", "fail2ban", &site.destination(&guard)]).success();
    wait_for_agreement(&[&guard, &other], 2);
    let app = site.sandbox.path().join("app");
    fs::create_dir(&app).unwrap();
    fs::write(app.join("compose.yaml"), COMPOSE).unwrap();
    fs::write(app.join("server.pl"), SERVER).unwrap();
    let deploy = site.sandbox.raptor(["deploy", "--yes"]).arg(app.join("compose.yaml"));
    deploy.limit(WORK_LIMIT).success();
    wait_for_access(&visitor, &other_address, 7000, true);

    // A colleague logs in to one member with plain ssh. The other member must then decline to ban
    // the colleague's address.
    let colleague = network.address(200);
    visitor.copy(&key.secret, "/key");
    visitor.sh(&format!(
        "chown root /key; chmod 600 /key; ip address add {colleague}/24 dev eth0
         {SSH} -i /key -b {colleague} {guard_address} true"
    ));
    wait_until(WORK_LIMIT, "the refusal", || {
        let output =
            other.try_input(&["raptor", "net", "ban", "add", "--dry-run", &colleague], b"");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if stderr.contains("an operator logged in to guard") { Ok(()) } else { Err(stderr) }
    });
    // Another operator runs raptor on the member whose sshd has no log.
    let operator = network.address(201);
    visitor.sh(&format!(
        "ip address add {operator}/24 dev eth0; {SSH} -i /key -b {operator} {other_address} raptor members"
    ));
    let refused = site.sandbox.raptor(["net", "ban", "add", &operator]).run();
    refused.status(1).stderr_contains("an operator logged in to other");

    visitor.sh(&format!(
        "for user in eve mallory; do {SSH} -n $user@{guard_address} true || true; done"
    ));
    let banned = wait_until(WORK_LIMIT, "the ban", || bans(&other).pop().ok_or("none"));
    let address = visitor.address(network);
    assert_eq!(
        (&banned["address"], &banned["by"]),
        (&json!(address), &json!("fail2ban/sshd on guard"))
    );
    assert!(banned["left_ms"].as_u64().unwrap() > 29 * 24 * 3_600_000, "{banned}");
    for (host, port) in [(&other_address, 22), (&other_address, 7000), (&guard_address, 22)] {
        wait_for_access(&visitor, host, port, false);
    }
    visitor.sh(&format!("{SSH} -i /key -b {colleague} {other_address} true"));

    // Restarting fail2ban lifts no ban, and an unban in fail2ban lifts only the ban that fail2ban
    // added.
    guard.sh("systemctl stop fail2ban");
    assert_eq!(bans(&guard).len(), 1);
    start_fail2ban(&guard, &address, &network.address(202));
    guard.sh(&format!("raptor net ban add {address} --reason mine"));
    assert_eq!(bans(&guard).len(), 2);
    guard.sh(&format!("fail2ban-client set sshd unbanip {address}"));
    let reasons: Vec<Value> = bans(&guard).iter().map(|ban| ban["reason"].clone()).collect();
    assert_eq!(reasons, ["mine"]);
    guard.sh(&format!("raptor net ban rm {address}"));
    for port in [22, 7000] {
        wait_for_access(&visitor, &other_address, port, true);
    }
}
