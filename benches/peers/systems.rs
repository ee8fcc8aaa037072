//! How each system forms a cluster and deploys the service. All keep their defaults, and check health every
//! second. Swarm and Nomad are set up as their own manuals say, without raptor.

use std::time::Duration;

use serde_json::json;

use crate::support::user::User;
use crate::support::{in_parallel, run, until};
use crate::world::World;

#[derive(Debug, Clone, Copy)]
pub enum System {
    Raptor,
    Swarm,
    Nomad,
}

impl System {
    pub const ALL: [Self; 3] = [Self::Raptor, Self::Swarm, Self::Nomad];

    /// Returns when all three hosts are members that could lead.
    pub fn form(self, world: &World) {
        let addresses = &world.hosts.addresses;
        match self {
            Self::Raptor => {
                let bare = json!({"default_server_type": "bare", "server_types": {"bare": {"modules": []}}});
                let user = User::with_config(&bare).leaving_its_machines();
                let mut slave = user.raptor(&["slave", "-i"]);
                run(slave
                    .arg(world.hosts.key())
                    .args(addresses.iter().map(|it| format!("root@{it}"))));
            }
            Self::Swarm => {
                let init =
                    "docker swarm init >/dev/null && docker swarm join-token --quiet manager";
                let join =
                    format!("docker swarm join --token {} {}", world.sh(0, init), addresses[0]);
                in_parallel(&[1, 2], |host| drop(world.sh(*host, &join)));
            }
            Self::Nomad => {
                in_parallel(&[0, 1, 2], |host| {
                    let config = json!({
                        "data_dir": "/var/lib/nomad", "bind_addr": "0.0.0.0", "disable_update_check": true,
                        "advertise": {"http": addresses[*host], "rpc": addresses[*host], "serf": addresses[*host]},
                        "server": {"enabled": true, "bootstrap_expect": 3,
                            "server_join": {"retry_join": addresses, "retry_interval": "1s"}},
                        "client": {"enabled": true, "servers": addresses, "network_interface": "eth0",
                            "options": {"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean"}},
                    });
                    let start =
                        "setsid nomad agent -config /nomad.json >/nomad.log 2>&1 </dev/null &";
                    world.sh(*host, &format!("echo '{config}' >/nomad.json; {start}"));
                });
                let count =
                    "curl -s 127.0.0.1:4646/v1/nodes | grep -o '\"Status\":\"ready\"' | wc -l";
                until(Duration::from_secs(120), "three nodes", || world.sh(0, count) == "3");
            }
        }
    }

    /// The script that deploys or updates the service.
    pub fn deploy(self, word: &str, replicas: u32) -> String {
        let mut web = json!({
            "image": "web:1", "command": ["/busybox", "sh", "/serve"], "environment": {"WORD": word},
            "healthcheck": {"test": ["CMD", "/busybox", "wget", "-qO-", "http://127.0.0.1:8000"], "interval": "1s"},
            "ports": ["8080:8000"], "deploy": {"replicas": replicas},
        });
        let (file, command) = match self {
            Self::Raptor => (
                json!({"name": "bench", "services": {"web": web}}),
                "raptor deploy --yes compose.yaml",
            ),
            Self::Swarm => {
                // Its ingress network needs IPVS, which not every kernel has.
                web["ports"] = json!([{"published": 8080, "target": 8000, "mode": "host"}]);
                web["deploy"]["endpoint_mode"] = "dnsrr".into();
                let command = "docker stack deploy --detach=false --resolve-image never -c compose.yaml bench";
                (json!({"version": "3.9", "services": {"web": web}}), command)
            }
            Self::Nomad => {
                let job =
                    NOMAD_JOB.replace("REPLICAS", &replicas.to_string()).replace("VALUE", word);
                return format!("echo '{job}' | nomad job run -");
            }
        };
        format!("mkdir -p /app && cd /app && echo '{file}' >compose.yaml && {command}")
    }
}

const NOMAD_JOB: &str = r#"job "bench" {
  group "web" {
    count = REPLICAS
    network {
      port "http" {
        static = 8080
        to = 8000
      }
    }
    service {
      provider = "nomad"
      port = "http"
      check {
        type = "http"
        path = "/"
        interval = "1s"
        timeout = "1s"
      }
    }
    task "web" {
      driver = "docker"
      env { WORD = "VALUE" }
      config {
        image = "web:1"
        args = ["/busybox", "sh", "/serve"]
        ports = ["http"]
      }
    }
  }
}"#;
