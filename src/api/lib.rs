//! The HTTP API of a raptor agent: its requests, responses and errors, and the client that sends
//! them.
//!
//! The command line and the agents use the same types and the same client. A good order to read
//! them in:
//!
//! - [`request`] has the table of all routes. Each route is a type that implements [`Request`],
//!   which names the type of its response. The modules [`apps`], [`snapshots`], [`images`],
//!   [`bans`] and others define the types of their features.
//! - [`ApiClient`] sends any request over a [`Transport`], and fails with a [`ClientError`].
//! - [`fields`] and [`app_fields`] are typed paths into the cluster's document. [`deploy`],
//!   [`jobs`] and [`volume_history`] use them to compute the changes that a [`WriteRequest`]
//!   carries.
//! - [`problems`], [`member_overview`] and [`mesh_view`] turn the cluster's state into what users
//!   see.
//!
//! This crate does not serve requests; `raptor-agent` does. Its only transport is a Unix socket.
//! The crates that depend on it add SSH and the streams between members.

pub mod app_fields;
pub mod apps;
pub mod bans;
pub mod blobs;
pub mod client;
pub mod compression;
mod controllers;
pub mod deploy;
pub mod error;
pub mod fields;
pub mod fleet;
pub mod images;
pub mod jobs;
pub mod member_overview;
pub mod mesh_view;
pub mod metrics;
mod migration;
pub mod notify;
pub mod one_off;
pub mod port_rules;
pub mod problems;
pub mod relayed_target;
pub mod request;
pub mod ring;
pub mod snapshots;
pub mod terminal_frame;
pub mod transport;
pub mod types;
pub mod usage;
pub mod volume_history;
pub mod watch;

use tokio::io::{AsyncRead, AsyncWrite};

pub use apps::{
    ANY_ADDRESS, AppReport, AppReports, AppState, AppStatus, BlockedPort, CertificateStatus,
    CommandRequest, FetchOrder, FetchReport, ForwardingFault, JobReport, LogRecord, LogsRequest,
    MemberReport, MemberTask, PlanRequest, RuntimeProblem, ServiceKind, ServiceReport, TaskAction,
    TaskCommand, TaskCounts, TaskReport, TaskStateSummary, UnpublishedPort, VolumeDriver,
    VolumeReport, VolumeRequest,
};
pub use client::{ApiClient, UpgradedStream};
pub use controllers::{ControllerRun, ControllerStatus};
pub use error::{AgentError, ClientError};
pub use images::{
    AppImage, CopyImage, ExportImage, FindImages, FindLayers, GetImageVolumes, ImageContent,
    ImageLayer, ImageReport, LayerReport, LoadReport, LocateImage, PinImage, PinnedImage,
    PrefetchImage, TagImage,
};
pub use mesh_view::{ClockReadings, LinkView, MemberDetails, MeshView, MeshViewInput, RouteView};
pub use metrics::{MetricFamily, MetricKind};
pub use request::Request;
pub use ring::{Hop, Lap, WatchRing};
pub use terminal_frame::{ClientFrame, FrameDecoder, ServerFrame, TerminalFrame};
pub use transport::{JsonLines, Transport};
pub use types::{
    API_VERSION, AdmitRequest, AgentStatus, BODY_SIZE_MAX, BootstrapInfo, BootstrapPeer,
    DocumentLogLine, EchoReply, EchoReport, EchoRequest, ExecEvent, ExecRequest, ExecStream,
    IssuedTicket, LinkStatus, MemberCount, ModuleHealth, SshInfo, TICKET_USES_MAX, TerminalRequest,
    TicketRequest, TicketRow, WriteRequest,
};
pub use watch::{GraphLink, MeshGraph, Presence, WatchRequest, WatchUpdate};

/// A two-way byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
