//! The things that a problem is about.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

/// One thing that a problem is about. In JSON it is `{"type": "service", "name": "shop/db"}`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Subject {
    #[serde(rename = "type")]
    pub kind: SubjectKind,
    /// The name by which commands select it.
    #[serde(default)]
    pub name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubjectKind {
    /// A member, or the machine that runs it.
    Member,
    App,
    /// Its name is `APP/SERVICE`.
    Service,
    Volume,
    Snapshot,
    Port,
    /// The host name of a certificate.
    Host,
    /// A network interface of the members among the subjects.
    Interface,
    Module,
    Rule,
    ComputeType,
    BackupTarget,
    NotifyTarget,
    Secret,
    RecoveryKey,
    /// Its name is a path in the configuration.
    Setting,
    /// A newer version uses a type that this version does not know.
    #[serde(other)]
    Unknown,
}

impl Subject {
    pub fn new(kind: SubjectKind, name: impl Display) -> Self {
        Self { kind, name: name.to_string() }
    }

    pub fn member(name: impl Display) -> Self {
        Self::new(SubjectKind::Member, name)
    }

    pub fn app(name: impl Display) -> Self {
        Self::new(SubjectKind::App, name)
    }

    pub fn service(app: &str, service: &str) -> Self {
        Self::new(SubjectKind::Service, format_args!("{app}/{service}"))
    }

    /// Returns the name of the app if this is an app or a service.
    pub fn app_name(&self) -> Option<&str> {
        match self.kind {
            SubjectKind::App | SubjectKind::Service => self.name.split('/').next(),
            _ => None,
        }
    }

    pub fn volume(name: impl Display) -> Self {
        Self::new(SubjectKind::Volume, name)
    }
}
