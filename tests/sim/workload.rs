//! The apps of the simulation, and what operators do with them.

use raptor_model::TaskSpec;
use serde_json::{Value, json};

/// The service that every app has.
pub const SERVER: &str = "main";
/// The job of [`App::Shop`].
pub const JOB: &str = "migrate";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum App {
    /// Two replicas without data.
    Web,
    /// A server that waits for a migration.
    Shop,
    /// A server with a volume, which only an operator recovers.
    Db,
    /// A server with a volume that fails over.
    Queue,
}

impl App {
    pub const ALL: [Self; 4] = [Self::Web, Self::Shop, Self::Db, Self::Queue];

    pub fn parse(name: &str) -> Self {
        Self::ALL
            .into_iter()
            .find(|app| app.name() == name)
            .unwrap_or_else(|| panic!("unknown app: {name}"))
    }

    pub fn of(task: &TaskSpec) -> Self {
        Self::parse(task.id.app())
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Web => "web",
            Self::Shop => "shop",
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
    &task.environment["VERSION"]
}

/// A command of raptor. Machines are identified by their index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Each deploy of a history must have a version of its own.
    Deploy {
        app: App,
        version: String,
        crashes: bool,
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
    Evict(usize),
    SetConfig {
        key: String,
    },
    Status,
    /// Any other arguments. The invariants expect nothing of such a command.
    Other(String),
}

impl Operation {
    pub fn parse(words: &[&str], find: &dyn Fn(&str) -> usize) -> Self {
        match *words {
            [verb @ ("deploy" | "deploy-crashing"), app, version] => Self::Deploy {
                app: App::parse(app),
                version: version.to_owned(),
                crashes: verb != "deploy",
            },
            ["scale", app, count] => {
                Self::Scale { app: App::parse(app), replicas: count.parse().unwrap() }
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
            ["evict", machine] => Self::Evict(find(machine)),
            ["set-config", key] => Self::SetConfig { key: key.to_owned() },
            ["status"] => Self::Status,
            ["raptor", ref arguments @ ..] => Self::Other(arguments.join(" ")),
            _ => panic!("unknown operation: {}", words.join(" ")),
        }
    }

    /// Returns the arguments of `raptor`. A deploy also needs its file.
    pub fn arguments(&self) -> String {
        let server = |app: &App| format!("{}/{SERVER}", app.name());
        let member = |index: &usize| format!("m{}", index + 1);
        match self {
            Self::Deploy { app, .. } => format!("deploy --app {}", app.name()),
            Self::Scale { app, replicas } => format!("service scale {}={replicas}", server(app)),
            Self::Stop(app) => format!("service stop {}", server(app)),
            Self::Start(app) => format!("service start {}", server(app)),
            Self::Restart(app) => format!("service restart {}", server(app)),
            Self::Rollback(app) => format!("service rollback {}", app.name()),
            Self::Remove(app) => format!("service rm {}", app.name()),
            Self::Move { app, target } => {
                format!("service move {} {}", server(app), member(target))
            }
            Self::Recover(app) => format!("volume recover {}", app.volume()),
            Self::Drain(machine) => format!("drain {}", member(machine)),
            Self::Undrain(machine) => format!("drain {} --undo", member(machine)),
            Self::Evict(machine) => format!("evict {}", member(machine)),
            Self::SetConfig { key } => format!("config set user.{key} true"),
            Self::Status => "status -o json".to_owned(),
            Self::Other(arguments) => arguments.clone(),
        }
    }

    /// The app that the command names.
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
            || matches!(self, Self::Drain(_) | Self::Undrain(_) | Self::Evict(_) | Self::Other(_))
    }
}
