//! Defines how each system forms a cluster and deploys the service. All keep their defaults, and
//! check health every second. Swarm and Nomad are set up as their own manuals say, without raptor.

use std::time::Duration;

use serde_json::{Map, Value, json};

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

    /// Forms the cluster, and returns when all three hosts are members that could lead it.
    pub fn form(self, world: &World) {
        let addresses = &world.hosts.addresses;
        match self {
            Self::Raptor => {
                let bare = json!({"default_server_type": "bare", "server_types": {"bare": {"modules": []}}});
                let user = User::with_config(&bare).leaving_its_machines();
                let mut slave = user.raptor(&["slave", "-i"]);
                run(slave
                    .arg(world.hosts.key())
                    .args(addresses.iter().map(|address| format!("root@{address}"))));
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

    /// Returns the script that deploys or updates `app`.
    pub fn deploy(self, app: App) -> String {
        let (file, command) = match self {
            Self::Raptor => (
                json!({"name": "bench", "services": compose_services(app)}),
                "raptor deploy --yes app.json",
            ),
            Self::Swarm => (
                json!({"version": "3.9", "services": swarm_services(app)}),
                // Unless it detaches, the command verifies one service after the other, for 5 s
                // each.
                if app.idle_services > 0 {
                    "docker stack deploy --detach=true --resolve-image never -c app.json bench"
                } else {
                    "docker stack deploy --detach=false --resolve-image never -c app.json bench"
                },
            ),
            Self::Nomad => (nomad_job(app), "nomad job run -json app.json"),
        };
        format!("mkdir -p /app && cd /app && echo '{file}' >app.json && {command}")
    }
}

/// The service `web`, and other services that never change.
#[derive(Debug, Clone, Copy)]
pub struct App {
    /// The text that `web` responds with. Changing it makes a new version.
    pub word: &'static str,
    pub replicas: u32,
    /// Whether `web` has a published port and a health check. Without them, new tasks start before
    /// the old tasks stop.
    pub is_published: bool,
    pub idle_services: u32,
}

impl App {
    pub fn web(word: &'static str, replicas: u32) -> Self {
        Self { word, replicas, is_published: true, idle_services: 0 }
    }
}

const COMMAND: [&str; 3] = ["/busybox", "sh", "/serve"];

const SECOND_IN_NANOSECONDS: u64 = 1_000_000_000;

fn compose_services(app: App) -> Map<String, Value> {
    let mut web = json!({
        "image": "web:1", "command": COMMAND, "environment": {"WORD": app.word},
        "deploy": {"replicas": app.replicas},
    });
    if app.is_published {
        let test = ["CMD", "/busybox", "wget", "-qO-", "http://127.0.0.1:8000"];
        web["healthcheck"] = json!({"test": test, "interval": "1s"});
        web["ports"] = json!(["8080:8000"]);
    } else {
        web["deploy"]["update_config"] = json!({"order": "start-first"});
    }

    let mut services = Map::from_iter([("web".to_owned(), web)]);
    for number in 0..app.idle_services {
        services.insert(format!("idle{number}"), json!({"image": "web:1", "command": COMMAND}));
    }
    services
}

/// Swarm's ingress network and virtual addresses need IPVS, which not every kernel has.
fn swarm_services(app: App) -> Map<String, Value> {
    let mut services = compose_services(app);
    if app.is_published {
        services["web"]["ports"] = json!([{"published": 8080, "target": 8000, "mode": "host"}]);
    }
    for service in services.values_mut() {
        service["deploy"]["endpoint_mode"] = "dnsrr".into();
    }
    services
}

fn nomad_job(app: App) -> Value {
    let group = |name: &str| {
        let config = json!({"image": "web:1", "args": COMMAND});
        let resources = json!({"CPU": 20, "MemoryMB": 32});
        let task =
            json!({"Name": name, "Driver": "docker", "Config": config, "Resources": resources});
        json!({"Name": name, "Tasks": [task]})
    };

    let mut web = group("web");
    web["Count"] = json!(app.replicas);
    web["Tasks"][0]["Env"] = json!({"WORD": app.word});
    if app.is_published {
        let check = json!({
            "Type": "http", "Path": "/",
            "Interval": SECOND_IN_NANOSECONDS, "Timeout": SECOND_IN_NANOSECONDS,
        });
        web["Networks"] =
            json!([{"ReservedPorts": [{"Label": "http", "Value": 8080, "To": 8000}]}]);
        web["Services"] = json!([{"Provider": "nomad", "PortLabel": "http", "Checks": [check]}]);
        web["Tasks"][0]["Config"]["ports"] = json!(["http"]);
    } else {
        // Only a canary starts before an old task stops.
        web["Update"] = json!({"Canary": 1, "AutoPromote": true});
    }

    let mut groups = vec![web];
    groups.extend((0..app.idle_services).map(|number| group(&format!("idle{number}"))));
    json!({"Job": {"ID": "bench", "Type": "service", "TaskGroups": groups}})
}
