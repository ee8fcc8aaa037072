//! The objects that a problem can be about, such as members, services and volumes.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

/// One object that a problem is about. In JSON it is `{"type": "service", "name": "shop/db"}`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Subject {
    /// The type of the object.
    #[serde(rename = "type")]
    pub kind: SubjectKind,
    /// The name by which commands refer to the object.
    #[serde(default)]
    pub name: String,
}

/// The type of a [`Subject`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubjectKind {
    /// A member, or the machine that runs it.
    Member,
    /// A deployed app.
    App,
    /// A service, named `APP/SERVICE`.
    Service,
    /// A volume of an app.
    Volume,
    /// A snapshot or a fork of volumes.
    Snapshot,
    /// A published port.
    Port,
    /// The host name of a certificate.
    Host,
    /// A network interface of the members among the subjects.
    Interface,
    /// A provisioning module.
    Module,
    /// A scaling rule.
    Rule,
    /// A compute type, with which machines are created.
    ComputeType,
    /// A place where backups are stored.
    BackupTarget,
    /// A destination of notifications.
    NotifyTarget,
    /// A secret of the cluster.
    Secret,
    /// A recovery key, which can decrypt all secrets and backups.
    RecoveryKey,
    /// A setting, named by its path in the configuration.
    Setting,
    /// A newer version uses a type that this version does not know.
    #[serde(other)]
    Unknown,
}

impl Subject {
    /// Creates a subject of any kind.
    pub fn new(kind: SubjectKind, name: impl Display) -> Self {
        Self { kind, name: name.to_string() }
    }

    /// Returns the subject for the member called `name`.
    pub fn member(name: impl Display) -> Self {
        Self::new(SubjectKind::Member, name)
    }

    /// Returns the subject for the app called `name`.
    pub fn app(name: impl Display) -> Self {
        Self::new(SubjectKind::App, name)
    }

    /// Returns the subject for a service, whose name is `APP/SERVICE`.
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

    /// Returns the subject for the volume called `name`.
    pub fn volume(name: impl Display) -> Self {
        Self::new(SubjectKind::Volume, name)
    }
}
