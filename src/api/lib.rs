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
//! - [`mesh_view`] turns the state of the mesh into what users see.
//!
//! This crate does not serve requests, which `raptor-agent` does, and has no rules, which are in
//! `raptor-planner`. Its only transport is a Unix socket. The crates that depend on it add SSH and
//! the streams between members.

pub mod apps;
pub mod bans;
pub mod blobs;
pub mod client;
pub mod compression;
mod controllers;
pub mod error;
mod find_member;
pub mod fleet;
pub mod images;
pub mod mesh_view;
pub mod metrics;
mod migration;
pub mod notify;
pub mod one_off;
pub mod relayed_target;
pub mod request;
pub mod ring;
pub mod snapshots;
pub mod terminal_frame;
pub mod transport;
pub mod types;
pub mod usage;
mod volumes;
pub mod watch;

use tokio::io::{AsyncRead, AsyncWrite};

pub use apps::{
    CertificateStatus, CommandRequest, LogRecord, LogsRequest, PlanCopies, PlanRequest, TaskCommand,
};
pub use client::{AGENT_OUTAGE_MAX, ApiClient, UpgradedStream};
pub use controllers::{ControllerRun, ControllerStatus};
pub use error::{AgentError, ClientError};
pub use find_member::find_member;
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
pub use volumes::{VolumeDriver, VolumeReport, VolumeRequest};
pub use watch::{GraphLink, MeshGraph, Presence, WatchRequest, WatchUpdate};

/// A two-way byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
