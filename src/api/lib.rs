//! The API of an agent: its types, and its client over a unix socket, here or through SSH.

pub mod apps;
pub mod certificates;
pub mod client;
pub mod error;
pub mod exec_events;
pub mod images;
pub mod member_overview;
pub mod mesh_view;
pub mod metrics;
pub mod terminal_frame;
pub mod types;

use tokio::io::{AsyncRead, AsyncWrite};

pub use apps::{
    ANY_ADDRESS, AppReport, AppState, AppStatus, CommandRequest, LogRecord, LogsRequest,
    MemberReport, MemberTask, PlanRequest, ReportedState, ServiceKind, ServiceReport, TaskAction,
    TaskCommand, TaskReport, VolumeDriver, VolumeReport, VolumeRequest,
};
pub use certificates::CertificateStatus;
pub use client::{ApiClient, ClientError, UpgradedStream};
pub use error::{AgentError, STOPPING};
pub use images::{
    AppImage, BringImage, ExportImage, FindImages, FindLayers, ImageContent, ImageLayer,
    ImageReport, LayerReport, LoadReport, PinImage, PinnedImage, PrefetchImage,
};
pub use mesh_view::{LinkView, MemberDetails, MeshView, MeshViewInput, RouteView, ViewTime};
pub use metrics::{MetricFamily, MetricKind};
pub use terminal_frame::{ClientFrame, FrameDecoder, ServerFrame, TerminalFrame};
pub use types::{
    API_VERSION, AdmitRequest, AgentStatus, ApiError, BODY_SIZE_MAX, BootstrapInfo, BootstrapPeer,
    DocumentChange, DocumentLogLine, EchoAnswer, EchoReport, EchoRequest, ExecEvent, ExecRequest,
    ExecStream, IssuedTicket, LinkStatus, MemberCount, SshInfo, TICKET_USES_MAX, TerminalRequest,
    TicketRequest, TicketRow, WriteRequest,
};

/// A two-way byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
