//! Follows the tutorial and the READMEs in `examples/` on SSH hosts that have a Docker engine each.
//!
//! The tests use no registry, so they build replacements for the public images from Debian's
//! packages.

use serde_json::json;

use crate::e2e::hosts::images::{PACKAGES, allow_containers};
use crate::e2e::hosts::{Site, configure};
use crate::support::container::{Container, NESTING_RIGHTS};
use crate::support::docker::{docker, image, image_with, try_docker};
use crate::support::walkthrough::Walkthrough;

/// Replaces `nginx:stable`. The image has only nginx, curl and a shell, because raptor copies it to
/// each host.
const NGINX: &str = r#"RUN apt-get -qq update && apt-get -qq install -y --no-install-recommends nginx \
 && mkdir -p /small/usr/lib /small/usr/lib64 /small/usr/bin /small/usr/share/nginx/html /small/etc/nginx \
      /small/run /small/var/lib/nginx /small/var/log/nginx \
 && ln -s usr/bin usr/lib usr/lib64 /small \
 && tools='/usr/sbin/nginx /usr/bin/curl /usr/bin/sh' && cp -L $tools /small/usr/bin \
 && libraries=$(ldd $tools | grep -o ' /[^ ]*\|/lib64/[^ ]*' | sed 's,^ *,,; s,^/lib,/usr/lib,' | sort -u) \
 && cp -L --parents $libraries /etc/passwd /etc/group /etc/nsswitch.conf /small \
 && echo 'daemon off; events {} http { server { listen 80; root /usr/share/nginx/html; } }' \
      >/small/etc/nginx/nginx.conf
FROM scratch
COPY --from=0 /small /
CMD ["nginx"]
"#;

/// Replaces `postgres:17`. Its script does what the entrypoint of the official image does for the
/// example.
const POSTGRES: &str = r#"RUN apt-get -qq update \
 && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends postgresql \
 && ln -s /usr/lib/postgresql/*/bin/* /usr/local/bin/ && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/* \
 && install -d -o postgres -m 700 /var/lib/postgresql/data
ENV PGDATA=/var/lib/postgresql/data
USER postgres
STOPSIGNAL SIGINT
CMD set -e; if [ ! -e $PGDATA/PG_VERSION ]; then \
      echo "$POSTGRES_PASSWORD" >/tmp/password; initdb --no-sync -E UTF8 --pwfile=/tmp/password; \
      echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf; \
    fi; exec postgres -c 'listen_addresses=*'
"#;

/// The tools that the module `swarm` would install.
const SWARM_TOOLS: &str =
    "RUN apt-get -qq update && apt-get -qq install -y --no-install-recommends nftables jq\n";

/// The hosts `web-1`, `web-2` and so on. The documentation shows them with the addresses
/// 203.0.113.11, 203.0.113.12 and so on.
struct Servers {
    hosts: Vec<Container>,
    site: Site,
}

impl Servers {
    fn start(count: u8, extra_packages: &str) -> Self {
        let site = Site::new();
        configure(&site.sandbox, &json!({"ssh": {"identity_file": site.key.secret}}));
        let image = image_with(&format!("{PACKAGES}{extra_packages}"));

        let mut hosts = Vec::new();
        for number in 1..=count {
            // A fixed address survives a reboot.
            let address = site.network.address(10 + number);
            let mut options = NESTING_RIGHTS.to_vec();
            options.extend(["--device", "/dev/net/tun", "--ip", &address]);

            let name = format!("web-{number}");
            let host = Container::start_from(&image, &name, &site.network, &site.key, &options);
            allow_containers(&host);
            hosts.push(host);
        }
        Self { hosts, site }
    }

    /// Makes `walkthrough` use the addresses of these hosts.
    fn apply_addresses(&self, walkthrough: &mut Walkthrough<'_>) {
        for (host, last_byte) in self.hosts.iter().zip(11..) {
            let shown = format!("203.0.113.{last_byte}");
            walkthrough.replace(&shown, &host.address(&self.site.network));
        }
    }
}

/// Builds an image from `steps`, and returns a tag for it that cannot collide with the developer's
/// own images.
fn tagged_image(name: &str, steps: &str) -> String {
    let tag = format!("{}-{name}", image());
    docker(&["tag", &image_with(steps), &tag]);
    tag
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn tutorial_serves_https_while_a_server_is_dead() {
    let servers = Servers::start(3, "");
    let mut walkthrough = Walkthrough::new(&servers.site.sandbox, "docs/tutorial.md");
    servers.apply_addresses(&mut walkthrough);
    walkthrough.replace("nginx:stable", &tagged_image("nginx", NGINX));

    let victim = &servers.hosts[2];
    walkthrough.follow(|action| match action {
        "does not run this block." => {}
        "kills web-3 instead of running this block." => victim.kill(),
        "boots web-3." => {
            victim.boot();
            allow_containers(victim);
            // The host has no init system.
            victim.sh("rm -rf /run/docker /run/containerd; /usr/local/lib/raptor/boot");
        }
        _ => panic!("unknown action: {action}"),
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn postgres_example_stores_an_entry_and_restores_it() {
    let servers = Servers::start(2, "");
    let mut walkthrough = Walkthrough::of_example(&servers.site.sandbox, "postgres");
    servers.apply_addresses(&mut walkthrough);
    walkthrough.replace("postgres:17", &tagged_image("postgres", POSTGRES));
    walkthrough.replace("debian:trixie-slim", &image());
    // The images that `deploy` builds on this host are named after the app.
    let app = format!("guestbook{}", std::process::id());
    walkthrough.replace("guestbook", &app);

    walkthrough.follow(|action| panic!("unknown action: {action}"));

    for service in ["web", "migrate"] {
        try_docker(&["image", "rm", "--no-prune", &format!("{app}-{service}")]).unwrap();
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn home_lab_example_replaces_a_member_with_the_spare_host() {
    let servers = Servers::start(3, "");
    let mut walkthrough = Walkthrough::of_example(&servers.site.sandbox, "home-lab");
    servers.apply_addresses(&mut walkthrough);
    walkthrough.replace("nginx:stable", &tagged_image("nginx", NGINX));

    walkthrough.follow(|action| match action {
        "kills web-2." => servers.hosts[1].kill(),
        _ => panic!("unknown action: {action}"),
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn swarm_example_keeps_the_volume() {
    let servers = Servers::start(3, SWARM_TOOLS);
    let mut walkthrough = Walkthrough::of_example(&servers.site.sandbox, "swarm");
    servers.apply_addresses(&mut walkthrough);
    let image = tagged_image("nginx", NGINX);
    walkthrough.replace("nginx:stable", &image);

    walkthrough.follow(|action| match action {
        "tags the image on web-1, because its servers cannot reach a registry." => {
            // raptor has copied the image to the server, but under a tag of its own.
            let id = docker(&["image", "inspect", "--format", "{{.Id}}", &image]);
            servers.hosts[0].sh(&format!("docker tag {} {image}", id.trim()));
        }
        _ => panic!("unknown action: {action}"),
    });
}
