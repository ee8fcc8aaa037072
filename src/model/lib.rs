//! The plain data that the other crates share: names, ids, members, machines, services and tasks.
//!
//! It must not do I/O, read a clock or draw random numbers, and it uses no other crate of raptor.

pub mod action;
pub mod app;
pub mod certificate;
pub mod cluster;
pub mod data_note;
pub mod display;
pub mod event;
pub mod exposure;
pub mod facts;
pub mod field_path;
pub mod gateway;
pub mod hash_key;
pub mod hook;
pub mod identity;
pub mod image;
pub mod ipv4_range;
pub mod job;
pub mod json;
pub mod label;
pub mod lease;
pub mod machine;
pub mod manifest;
pub mod member;
pub mod name;
pub mod nested_mounts;
pub mod notification;
pub mod platform;
pub mod pool;
pub mod problem;
pub mod progress;
pub mod root_cause;
pub mod route_options;
pub mod scaling_rule;
pub mod schedule;
pub mod sealed;
pub mod secret;
pub mod service;
pub mod shell;
pub mod snapshot;
pub mod ssh;
pub mod task;
pub mod text_decoding;
pub mod time;
pub mod version;
pub mod volume_history;

pub use action::{Plan, PlanAction};
pub use app::{
    Acceptance, AppIntent, AppObservations, AppRecord, AppRecords, Attempt, AttemptFailure,
    DataOwnership, Deploy, Fingerprint, HostPathRecord, Revision, Stamp, StoredSpec, Takeover,
    UnnamedVolume,
};
pub use certificate::{CertificateRecord, CertificateRecords};
pub use cluster::{ClusterId, Genesis};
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
    CreationLease, Lifecycle, Machine, MachineAccess, MachineRecord, MachineRecords, MachineSpec,
    Need, Needs, RemovalMark, RequestId, Tombstone, Tombstones,
};
pub use member::{Member, MemberAttributes, Role, Status, is_mass_failure};
pub use name::Name;
pub use platform::Platform;
pub use problem::{
    Failure, Problem, ProblemKey, ProblemKind, Reason, Severity, Subject, SubjectKind,
};
pub use progress::{AnnotatedProgress, NoProgress, Progress};
pub use scaling_rule::{DEFAULT_RULE, FleetLimits, ScalingRule, ScalingRules, UNSELECTABLE_WORDS};
pub use schedule::Schedule;
pub use secret::{EncryptedValue, SecretExposure, SecretOwner, SecretRecord, SecretRecords};
pub use service::{AppSpec, ServiceSpec};
pub use ssh::{JumpHosts, SshDestination, SshDestinationError, SshKey};
pub use task::{
    Health, LogLine, LogQuery, LogStream, TaskExit, TaskId, TaskPhase, TaskSpec, TaskStatus,
};
pub use text_decoding::TextEncodingError;
pub use time::{Moment, Timestamp};
pub use version::{BUILD, PROTOCOL};
