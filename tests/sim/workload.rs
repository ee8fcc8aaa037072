//! Defines the apps of the simulation, and the commands that operators run on them.

use raptor_model::{ServiceSpec, TaskSpec};
use serde_json::{Value, json};

use crate::cloud::COMPUTE_TYPE;

use crate::history::{parse_number, reject};

/// The service that every app has.
pub const SERVER: &str = "main";
/// The job of [`App::Shop`].
pub const JOB: &str = "migrate";
/// The name of the secret that operators set.
pub const SECRET: &str = "token";
/// The member that must not be able to read [`SECRET`].
pub const OUTSIDER: &str = "m2";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum App {
    /// Two replicas without data.
    Web,
    /// A server that waits for a migration.
    Shop,
    /// A server that may only run on `m1`.
    Tool,
    /// A server with a volume, which only an operator recovers.
    Db,
    /// A server with a volume that fails over.
    Queue,
}

impl App {
    pub const ALL: [Self; 5] = [Self::Web, Self::Shop, Self::Tool, Self::Db, Self::Queue];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|app| app.name() == name)
    }

    pub fn parse(name: &str) -> Self {
        Self::named(name).unwrap_or_else(|| reject(format!("unknown app: {name}")))
    }

    pub fn of(task: &TaskSpec) -> Self {
        Self::parse(task.id.app())
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Web => "web",
            Self::Shop => "shop",
            Self::Tool => "tool",
            Self::Db => "db",
            Self::Queue => "queue",
        }
    }

    pub fn has_volume(self) -> bool {
        matches!(self, Self::Db | Self::Queue)
    }

    pub fn volume(self) -> String {
        format!("{}_data", self.name())
    }

    pub fn default_replicas(self) -> usize {
        if self == Self::Web { 2 } else { 1 }
    }

    /// Returns the Compose file. Its tasks get `version` as an environment variable.
    pub fn compose_file(self, version: &str, crashes: bool) -> Value {
        let service = |command: &[&str]| {
            let provider = json!({"type": "process", "options": {"command": command}});
            json!({"provider": provider, "environment": {"VERSION": version}})
        };
        let mut file = json!({"name": self.name()});
        let mut server = service(if crashes { &["false"] } else { &["serve"] });
        server["ports"] = json!([format!("{}:80", 8000 + self as u16)]);
        server["environment"]["LISTEN"] = json!("$$PORT");
        server["restart"] = json!("always");
        server["deploy"]["replicas"] = json!(self.default_replicas());

        if self == Self::Shop {
            file["services"][JOB] = service(&["sleep", "8"]);
            server["depends_on"][JOB]["condition"] = json!("service_completed_successfully");
        }
        if self == Self::Tool {
            server["x-machines"] = json!(["m1"]);
        }
        if self.has_volume() {
            let failover = if self == Self::Queue { "20s" } else { "manual" };
            file["volumes"]["data"]["x-raptor"] = json!({"every": "10s", "failover": failover});
            server["volumes"] = json!(["data:data"]);
        }

        file["services"][SERVER] = server;
        file
    }
}

pub fn version_of(task: &TaskSpec) -> &str {
    task.environment.get("VERSION").map_or("", String::as_str)
}

pub fn crashes(service: &ServiceSpec) -> bool {
    service.command.iter().flatten().eq(["false"])
}

/// Applies a JSON merge patch (RFC 7396).
pub fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else { return target.clone_from(patch) };
    for (key, value) in fields {
        match target.as_object_mut() {
            Some(target) if value.is_null() => drop(target.remove(key)),
            _ => merge(&mut target[key], value),
        }
    }
}

/// The ways to take a member out of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    Evict,
    ForceEvict,
    Destroy,
}

/// A command of raptor. Machines are identified by their index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Deploys an app. Each deploy of a history must have its own version.
    Deploy {
        app: App,
        version: String,
        crashes: bool,
        /// A patch that [`merge`] applies to the Compose file.
        patch: Option<Value>,
    },
    Scale {
        app: App,
        replicas: usize,
    },
    Stop(App),
    Start(App),
    Restart(App),
    Rollback(App),
    Remove(App),
    Move {
        app: App,
        target: usize,
    },
    Recover(App),
    Drain(usize),
    Undrain(usize),
    Evict(usize, Removal),
    /// Sets the number of members that a rule maintains.
    Resize(usize),
    Spawn,
    Prune,
    SetSecret {
        value: String,
    },
    ReplaceRecoveryKey,
    SetConfig {
        key: String,
    },
    Status,
    /// Sends exactly one request to this member, so that no retry can hide a failure.
    Reach(usize),
    /// Any other command that changes nothing.
    Query(String),
    /// Any other command. The invariants expect nothing of such a command.
    Other(String),
}

impl Operation {
    pub fn parse(words: &[&str], find: &dyn Fn(&str) -> usize) -> Self {
        match *words {
            [verb @ ("deploy" | "deploy-crashing"), app, version, ref patch @ ..] => Self::Deploy {
                app: App::parse(app),
                version: version.to_owned(),
                crashes: verb != "deploy",
                patch: (!patch.is_empty())
                    .then(|| patch.join(" ").parse().expect("the patch must be JSON")),
            },
            ["scale", app, count] => {
                Self::Scale { app: App::parse(app), replicas: parse_number(count) }
            }
            ["stop", app] => Self::Stop(App::parse(app)),
            ["start", app] => Self::Start(App::parse(app)),
            ["restart", app] => Self::Restart(App::parse(app)),
            ["rollback", app] => Self::Rollback(App::parse(app)),
            ["remove", app] => Self::Remove(App::parse(app)),
            ["move", app, target] => Self::Move { app: App::parse(app), target: find(target) },
            ["recover", app] => Self::Recover(App::parse(app)),
            ["drain", machine] => Self::Drain(find(machine)),
            ["undrain", machine] => Self::Undrain(find(machine)),
            ["evict", machine] => Self::Evict(find(machine), Removal::Evict),
            ["force-evict", machine] => Self::Evict(find(machine), Removal::ForceEvict),
            ["destroy", machine] => Self::Evict(find(machine), Removal::Destroy),
            ["resize", count] => Self::Resize(parse_number(count)),
            ["spawn"] => Self::Spawn,
            ["prune"] => Self::Prune,
            ["set-secret", value] => Self::SetSecret { value: value.to_owned() },
            ["replace-recovery-key"] => Self::ReplaceRecoveryKey,
            ["set-config", key] => Self::SetConfig { key: key.to_owned() },
            ["status"] => Self::Status,
            ["reach", machine] => Self::Reach(find(machine)),
            ["query", ref arguments @ ..] => Self::Query(arguments.join(" ")),
            ["raptor", ref arguments @ ..] => Self::Other(arguments.join(" ")),
            _ => reject("unknown operation"),
        }
    }

    /// Returns the arguments of `raptor`, with machines in braces. A deploy also needs its file.
    pub fn arguments(&self) -> String {
        let server = |app: &App| format!("{}/{SERVER}", app.name());
        let member = |index: &usize| format!("{{m{}}}", index + 1);
        match self {
            Self::Deploy { app, .. } => {
                format!("deploy --app {} --allow-missing-data --allow-no-snapshot", app.name())
            }
            Self::Scale { app, replicas } => format!("service scale {}={replicas}", server(app)),
            Self::Stop(app) => format!("service stop {}", server(app)),
            Self::Start(app) => format!("service start {}", server(app)),
            Self::Restart(app) => format!("service restart {}", server(app)),
            Self::Rollback(app) => format!("service rollback {} --allow-no-snapshot", app.name()),
            Self::Remove(app) => format!("service rm {} --allow-no-snapshot", app.name()),
            Self::Move { app, target } => {
                format!("service move {} {}", server(app), member(target))
            }
            Self::Recover(app) => format!("volume recover {}", app.volume()),
            Self::Drain(machine) => format!("drain {}", member(machine)),
            Self::Undrain(machine) => format!("drain {} --undo", member(machine)),
            Self::Evict(machine, Removal::Evict) => format!("evict {}", member(machine)),
            Self::Evict(machine, Removal::ForceEvict) => {
                format!("evict --force {}", member(machine))
            }
            Self::Evict(machine, Removal::Destroy) => format!("destroy {}", member(machine)),
            Self::Resize(count) => format!("scale {count} --compute-type {COMPUTE_TYPE}"),
            Self::Spawn => format!("spawn --compute-type {COMPUTE_TYPE}"),
            Self::Prune => "prune".to_owned(),
            Self::SetSecret { .. } => format!("secret set {SECRET} --select name!={OUTSIDER}"),
            Self::ReplaceRecoveryKey => "secret recovery --new".to_owned(),
            Self::SetConfig { key } => format!("config set user.{key} true"),
            Self::Status => "status -o json".to_owned(),
            Self::Reach(machine) => format!("net links --node {}", member(machine)),
            Self::Query(arguments) | Self::Other(arguments) => arguments.clone(),
        }
    }

    /// Returns the app that the command names.
    pub fn app(&self) -> Option<App> {
        match *self {
            Self::Deploy { app, .. }
            | Self::Scale { app, .. }
            | Self::Move { app, .. }
            | Self::Stop(app)
            | Self::Start(app)
            | Self::Restart(app)
            | Self::Rollback(app)
            | Self::Remove(app)
            | Self::Recover(app) => Some(app),
            _ => None,
        }
    }

    /// Whether the command may start or stop tasks of `app`.
    pub fn affects(&self, app: App) -> bool {
        self.app() == Some(app)
            || matches!(
                self,
                Self::Drain(_) | Self::Undrain(_) | Self::Evict(..) | Self::Prune | Self::Other(_)
            )
    }
}
