//! The plain data that all other crates of raptor share.
//!
//! This crate does no I/O, reads no clock and draws no random numbers: time and randomness are
//! passed in as arguments. It depends on no other crate of raptor.
//!
//! Many types are records of the **document**, the replicated JSON tree that describes a cluster.
//! Their documentation names their path in it, such as `apps.<app>`. A [`FieldChange`] changes the
//! value at one path.
//!
//! # Machines and members
//!
//! A **machine** is a server, a virtual machine or a container, from the moment it is requested
//! until it is destroyed. A machine whose agent has joined the cluster is a **member**.
//!
//! - [`Genesis`] identifies a cluster, and [`NodeId`], a public key, identifies a member.
//! - [`MachineRecord`] tracks a machine in the document, under its [`RequestId`].
//! - [`Facts`] are what a member reports about itself. [`Member`] is one row of `raptor members`.
//! - [`ScalingRule`] says how many members to keep running. [`Plan`] lists the machines to create
//!   or destroy.
//!
//! # Apps, services and tasks
//!
//! An **app** is a deployed Compose project. It consists of **services**, and a **task** is one
//! running replica of a service.
//!
//! - `raptor deploy` turns a Compose file into an [`AppSpec`], with a [`ServiceSpec`] for each
//!   service. The hash of an [`AppSpec`] is its [`Revision`].
//! - [`AppRecord`] holds the revisions of an app, and says which revision should run. It is derived
//!   from the [`StoredApp`] in the document.
//! - The **coordinator**, the one member that schedules all apps, decides where tasks run. A member
//!   gives its container or process runtime a [`TaskSpec`], and gets back a [`TaskStatus`].
//! - The **gateway**, a reverse proxy on each host, routes traffic to ready tasks. See [`gateway`].
//!
//! # Volumes and secrets
//!
//! Each volume has one **owner**, the member that stores it. Other members, its **standbys**, keep
//! snapshots.
//!
//! - [`volume_history`] records the owners, [`snapshot`] describes the snapshots, and [`lease`]
//!   makes automatic failover safe.
//! - [`SecretRecord`] is an encrypted secret with the members that can decrypt it.
//!
//! # Problems and events
//!
//! - [`Problem`] is one finding of `raptor status`.
//! - [`Event`] is one entry of the **journal**, the cluster's audit log.

pub mod action;
pub mod address_set;
mod admission;
pub mod app;
mod app_names;
pub mod certificate;
pub mod cluster;
mod data_key;
pub mod data_marker;
pub mod display;
pub mod event;
pub mod exposure;
pub mod facts;
pub mod field_path;
pub mod gateway;
pub mod hash_key;
pub mod hook;
pub mod host_directory;
pub mod identity;
pub mod image;
pub mod ipv4_range;
pub mod job;
pub mod json;
pub mod label;
pub mod lease;
pub mod limits;
pub mod machine;
pub mod manifest;
pub mod member;
pub mod migration;
pub mod name;
pub mod nested_mounts;
pub mod notification;
pub mod platform;
pub mod pool;
pub mod problem;
pub mod progress;
mod purpose;
pub mod records;
pub mod removal_order;
pub mod root_cause;
pub mod route_options;
pub mod scaling_rule;
pub mod schedule;
pub mod sealed;
pub mod secret;
pub mod sections;
pub mod service;
pub mod shell;
pub mod snapshot;
pub mod ssh;
pub mod task;
pub mod text_decoding;
pub mod time;
pub mod timeouts;
pub mod version;
pub mod volume_history;

pub use action::{Plan, PlanAction};
pub use admission::{MemberRecord, TicketRecord};
pub use app::{
    AppIntent, AppObservations, AppRecord, AppRecords, Attempt, AttemptFailure, DataOwnership,
    DeployRecord, Fingerprint, HostPathRecord, Revision, RevisionAcceptance, SchedulingStamp,
    StoredApp, StoredSpec, Takeover, UnnamedVolume,
};
pub use app_names::{AppName, ServiceName};
pub use certificate::{CertificateRecord, CertificateRecords};
pub use cluster::{ClusterId, Genesis};
pub use data_key::DataKey;
pub use event::{EVENT_SIZE_MAX, Event, EventDetail, EventKind, NewEvent};
pub use facts::{FACTS_SIZE_MAX, Facts, LinkMode, NatKind, SignedFacts};
pub use field_path::{DEPTH_MAX, FieldChange, FieldChangeError, FieldPath, KEY_LENGTH_MAX};
pub use hash_key::HashKey;
pub use hook::{Hook, HookEvent, Hooks};
pub use identity::{Challenge, IdentityError, NodeId, SecretKey, Signature, SigningDomain};
pub use image::ImageReference;
pub use ipv4_range::Ipv4Range;
pub use job::{JobRun, JobState, JobTrigger, RecordedRun, RecordedRuns};
pub use json::Json;
pub use label::{Label, Labels, Selectable, Selector};
pub use machine::{
    CreationClaim, Lifecycle, Machine, MachineAccess, MachineCapabilities, MachineCapability,
    MachineRecord, MachineRecords, MachineSpec, RemovalMark, RequestId, Tombstone, Tombstones,
};
pub use member::{Member, MemberAttributes, Role, Status, is_mass_failure};
pub use name::Name;
pub use platform::Platform;
pub use problem::{
    ErrorWithAdvice, Problem, ProblemKey, ProblemKind, Reason, Remedy, Severity, Subject,
    SubjectKind,
};
pub use progress::{AnnotatedProgress, NoProgress, Progress};
pub use purpose::Purpose;
pub use records::ClusterRecords;
pub use scaling_rule::{DEFAULT_RULE, FleetLimits, ScalingRule, ScalingRules, UNSELECTABLE_KEYS};
pub use schedule::Schedule;
pub use secret::{EncryptedValue, SecretExposure, SecretOwner, SecretRecord, SecretRecords};
pub use service::{AppSpec, ServiceSpec};
pub use ssh::{JumpHosts, SshDestination, SshDestinationError, SshKey};
pub use task::{
    Health, LogLine, LogQuery, LogStream, TaskExit, TaskId, TaskPhase, TaskSpec, TaskStatus,
};
pub use text_decoding::TextEncodingError;
pub use time::{Moment, Timestamp};
pub use version::{PROTOCOL, RELEASE_VERSION};
