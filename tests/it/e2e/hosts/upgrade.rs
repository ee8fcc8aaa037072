//! Tests `raptor upgrade` on installed members: a full member under systemd, and a worker under
//! raptor's own supervisor.

use std::fs;
use std::process::Command;

use crate::e2e::hosts::{CONVERGENCE_LIMIT, Site, WORK_LIMIT, traces, wait_for_agreement};
use crate::source;
use crate::support::binaries::NextBinary;
use crate::support::container::Container;
use crate::support::wait::wait_until;

const APP: &str = "services:
  echo:
    provider: {type: process, options: {command: 'perl echo.pl $$PORT', files: [echo.pl]}}
    ports: ['8080:8000']
    x-machines: [far]
";

const ECHO: &str = "use IO::Socket::INET; $SIG{CHLD} = 'IGNORE';
$server = IO::Socket::INET->new(Listen => 64, LocalPort => shift, ReuseAddr => 1);
while (1) { $client = $server->accept or next; fork or do { print $client $_ while <$client>; exit } }
";

/// A client that runs until `/stop` exists. In each round it uses one long-lived connection and one
/// new connection.
const CLIENT: &str = r#"use IO::Socket::INET; $| = 1; $SIG{PIPE} = 'IGNORE';
sub open_one { IO::Socket::INET->new('127.0.0.1:8080') }
sub ask {
    ($name, $socket, $began) = (@_, time);
    $is_answered = $socket && print($socket "hello\n") && <$socket> eq "hello\n";
    $waited = time - $began;
    print $is_answered ? "answered\n" : "lost $name connection after $waited s\n";
    $is_answered
}
$kept = open_one or print "cannot connect\n";
until (-e '/stop') {
    $kept = undef if $kept && !ask('the long-lived', $kept);
    ask('a new', open_one);
    select undef, undef, undef, 0.05;
}
print "ended\n";
"#;

/// Returns the distinct SHA-256 digests of the installed `raptor` command and of the running agent
/// processes.
fn binaries(host: &Container) -> String {
    host.sh(
        "for pid in $(pgrep -f 'agent (ru[n]|supervis[e])'); do set -- \"$@\" /proc/$pid/exe; done
        sha256sum /usr/local/bin/raptor \"$@\" | cut -d' ' -f1 | sort -u",
    )
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn installed_members_are_upgraded_without_losing_a_connection_between_them() {
    let site = Site::new();
    let privileges = ["--device", "/dev/net/tun", "--cap-add", "NET_ADMIN"];
    let near = Container::start_systemd_with("near", &site.network, &site.key, &privileges[..2]);
    let far = Container::start_with("far", &site.network, &site.key, &privileges);
    site.slave(&[&site.destination(&near)]).success();
    site.slave(&["--role", "worker", &site.destination(&far)]).success();
    wait_for_agreement(&[&near, &far], 2);
    for (name, text) in [("compose.yaml", APP), ("echo.pl", ECHO), ("client.pl", CLIENT)] {
        near.input(&["sh", "-c", &format!("mkdir -p /app && cat >/app/{name}")], text.as_bytes());
    }
    near.sh("raptor deploy --yes /app/compose.yaml");
    let task = || far.sh("pgrep -o -f 'perl ech[o]'");
    let before = task();
    let old = binaries(&near);
    near.sh("systemd-run --quiet --property=StandardOutput=file:/client.log perl /app/client.pl");
    let upgrade = |binary: &NextBinary| {
        site.sandbox.raptor(["upgrade", "--yes", "--to"]).arg(&binary.path).limit(WORK_LIMIT).run()
    };

    // The broken binary exits with status 78, after which systemd would not restart the agent.
    let broken = NextBinary::broken(site.sandbox.path(), "return 78;");
    upgrade(&broken).status(1).stderr_contains("has stopped at near: it rolled back");
    assert_eq!(binaries(&near), old);

    wait_for_agreement(&[&near, &far], 2);
    let next = NextBinary::healthy(site.sandbox.path());
    assert_eq!(upgrade(&next).success().stdout.matches("upgraded").count(), 2);
    assert_eq!(upgrade(&next).success().stdout.matches("unchanged").count(), 2);
    for host in [&near, &far] {
        assert_eq!(binaries(host).trim(), next.sha256, "on {}", host.name);
        assert_eq!(host.sh("ls /usr/local/lib/raptor/releases | wc -l").trim(), "2");
        host.sh("setpriv --reuid 77 --regid 77 --clear-groups raptor version");
    }
    near.sh("touch /stop");
    let seen = wait_until(CONVERGENCE_LIMIT, "the end of the client", || {
        let seen = near.sh("sort -u /client.log");
        if seen.contains("ended") { Ok(seen) } else { Err(seen) }
    });
    assert_eq!((seen.as_str(), task()), ("answered\nended\n", before));
    assert_eq!(near.sh("systemctl show --property=NRestarts --value raptor.service").trim(), "0");
    let status = site.sandbox.raptor(["status"]).run().stdout;
    assert!(!status.contains("upgrade"), "{status}");

    near.sh("cd /usr/local/lib/raptor && ln -s ../$(readlink current) releases/99.0.0-0 && ln -sfn releases/99.0.0-0 current");
    let older = site.slave(&[&site.destination(&near)]).run().status(1);
    older.stderr_contains("it has raptor 99.0.0, which is newer");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn dynamically_linked_binary_works_or_names_the_static_build() {
    const BUILD: &str = "cargo install --locked --path .";
    let site = Site::new();
    let binary = site.sandbox.path().join("raptor-dynamic");
    let build =
        Command::new(source::root().join("tests/support/dynamic-build.sh")).arg(&binary).status();
    assert!(build.unwrap().success());
    let raptor = |words: &[&str]| site.sandbox.program(&binary).args(words).limit(WORK_LIMIT);
    let slave = |host: &Container| {
        raptor(&["slave", &site.destination(host), "-i"]).arg(&site.key.secret).run()
    };

    let far = site.host("far");
    slave(&far).success();
    far.sh("ldd /usr/local/bin/raptor | grep libgcc_s");
    for (name, text) in [("compose.yaml", APP), ("echo.pl", ECHO)] {
        fs::write(site.sandbox.path().join(name), text).unwrap();
    }
    raptor(&["deploy", "--yes", "--app", "echo"]).current_dir(site.sandbox.path()).success();

    // `upgrade` sends the binary that it was run with.
    let mut bytes = fs::read(&binary).unwrap();
    bytes[15] ^= 1;
    fs::write(&binary, &bytes).unwrap();
    raptor(&["upgrade", "--yes"]).success().stdout_contains("upgraded");
    assert_eq!(
        binaries(&far).trim(),
        raptor_machines::config::artefact_directory::digest_of(&bytes)
    );

    let bare = site.host("bare");
    bare.sh("rm /usr/lib/*/libgcc_s.so.1");
    slave(&bare).status(1).stderr_contains("libgcc_s.so.1").stderr_contains(BUILD);
    assert_eq!(traces(&bare), "");

    site.slave(&[&site.destination(&bare)]).success();
    wait_for_agreement(&[&far, &bare], 2);
    raptor(&["upgrade", "--yes"]).run().status(1).stderr_contains(BUILD);
    wait_for_agreement(&[&far, &bare], 2);
}
