//! Tests a host that can reach other servers only through the proxy in `/etc/environment`, with and
//! without systemd.

use crate::e2e::hosts::images::PACKAGES;
use crate::e2e::hosts::{Site, WORK_LIMIT, wait_for_agreement};
use crate::support::container::{Container, NESTING_RIGHTS};
use crate::support::docker::image_with;
use crate::support::wait::wait_until;

/// Starts tinyproxy, and a web server that only tinyproxy knows, as `far.test`.
const PROXY: &str = r#"echo 127.0.0.1 far.test >>/etc/hosts
printf 'Port 3128\nTimeout 60\nLogLevel Connect\nLogFile "/proxy.log"\nBasicAuth bob sesame\n' >/proxy.conf
tinyproxy -c /proxy.conf </dev/null >/dev/null 2>&1
setsid perl -MIO::Socket::INET -e '$server = IO::Socket::INET->new(Listen => 9, LocalPort => 80);
    while ($client = $server->accept) {
        sysread $client, $_, 65536; print $client "HTTP/1.0 200 OK\r\n\r\n"; shutdown $client, 1;
        1 while sysread $client, $_, 65536;
    }' </dev/null >/dev/null 2>&1 &"#;

fn image() -> String {
    image_with(&format!(
        "{PACKAGES}\nRUN apt-get -qq update && apt-get -qq install -y tinyproxy-bin\n"
    ))
}

/// Checks that the agent and the engine use the proxy for other servers, and only for those.
fn check_proxy_use(host: &Container, proxy: &Container, round: &str) {
    wait_for_agreement(&[host], 1);
    wait_until(WORK_LIMIT, "the engine", || {
        let output = host.try_input(&["docker", "version"], b"");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    let try_sh = |script: &str| host.try_input(&["sh", "-c", script], b"");

    // `docker exec` does not read `/etc/environment`, so these commands have no proxy variables.
    host.sh(&format!("raptor notify add far http://far.test/{round}"));
    host.sh("raptor notify test far && raptor notify rm far");
    try_sh(&format!("docker pull far.test:5000/{round}; docker pull box.raptor:5000/own"));
    let bridge = host.sh("docker network inspect bridge -f '{{(index .IPAM.Config 0).Gateway}}'");
    for own in ["box.raptor", bridge.trim()] {
        host.sh(&format!("raptor notify add own http://{own}:9/own"));
        assert!(!try_sh("raptor notify test own").status.success());
        host.sh("raptor notify rm own");
    }

    let log = proxy.sh("cat /proxy.log; : >/proxy.log");
    assert!(log.contains(&format!("POST http://far.test/{round} ")), "{log}");
    assert!(log.contains("CONNECT far.test:5000"), "{log}");
    assert!(!log.contains(".raptor") && !log.contains("/own"), "{log}");

    let leaks = "find /etc /run /usr/local /var/log /var/lib/raptor -xdev -type f -perm -o=r \
                 -size -1000k ! -path /etc/environment -exec grep -l sesame {} +; \
                 { systemctl show docker raptor; docker info; } 2>&1 | grep sesame";
    assert_eq!(String::from_utf8_lossy(&try_sh(leaks).stdout), "");
}

fn check_before_and_after_a_reboot(site: &Site, host: &Container, boot: &str) {
    let proxy = Container::start_from(&image(), "proxy", &site.network, &site.key, &[]);
    proxy.sh(PROXY);
    let url = format!("http://bob:sesame@{}:3128", proxy.address(&site.network));
    let variables = format!("# Our proxy\nexport http_proxy=\"{url}\"\nhttps_proxy='{url}'\n");
    host.input(&["tee", "/etc/environment"], variables.as_bytes());

    site.slave(&["--server-type", "docker", &site.destination(host)]).success();
    check_proxy_use(host, &proxy, "first");

    host.kill();
    host.boot();
    host.sh(boot);
    check_proxy_use(host, &proxy, "second");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn agent_and_engine_use_the_proxy_under_systemd() {
    let site = Site::new();
    let host = Container::start_with_cgroup2(&image(), "box", &site.network, &site.key);
    check_before_and_after_a_reboot(&site, &host, "true");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn agent_and_engine_use_the_proxy_without_an_init_system() {
    let site = Site::new();
    let host = Container::start_from(&image(), "box", &site.network, &site.key, &NESTING_RIGHTS);
    check_before_and_after_a_reboot(
        &site,
        &host,
        "env -i PATH=/usr/bin:/bin /usr/local/lib/raptor/boot",
    );
}
