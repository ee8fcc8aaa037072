//! The agent: the daemon that runs on every member of a raptor cluster.
//!
//! # A tour
//!
//! [`daemon::start`] locks raptor's home directory, loads the document and opens the sockets.
//! [`daemon::StartedAgent::run`] then runs three kinds of work until the agent stops:
//!
//! - **The event loop** ([`node`]) has its own thread. It owns the mesh socket, the membership and
//!   the document. After a write has reached the disk, the loop publishes a new immutable view of
//!   the cluster.
//! - **Controllers** make reality match that view. Each controller selects a part of the view, and
//!   the driver in [`cluster`] runs the controller whenever that part changes.
//!   `blobs/artefact_fetcher.rs` is a short example.
//! - **Request handlers** ([`server`]) serve the API, to local users on a unix socket and to other
//!   members over the mesh. [`peers`] is the client side of requests between members.
//!
//! The other top-level modules are one feature each:
//!
//! | Purpose | Modules |
//! |---|---|
//! | Running apps | `scheduler` places tasks, [`tasks`] runs them, `blobs` fetches their images and files |
//! | Data | [`volumes`], `backups`, [`secrets`] |
//! | Networking | [`net`] (interface and DNS), [`ingress`] (routes and certificates), [`bans`], `ring` |
//! | Machines | `fleet` creates and destroys machines, [`upgrade`] replaces the agent's binary |
//! | Observability | `journal`, `alerts`, `usage`, [`monitors`] |
//! | The operating system | [`host`] (which the simulation replaces), [`process`], `hooks` |
//!
//! # Rules
//!
//! `ARCHITECTURE.md` shows which features may import which. The agent must not block its event
//! loop, print for users, or make decisions that the planner can make without I/O.

mod alerts;
mod backups;
pub mod bans;
mod blobs;
pub mod cluster;
pub mod daemon;
mod fleet;
mod hooks;
pub mod host;
pub mod ingress;
mod journal;
pub mod monitors;
pub mod net;
pub mod node;
pub mod peers;
pub mod process;
mod ring;
mod scheduler;
pub mod secrets;
pub mod server;
pub mod tasks;
pub mod upgrade;
mod usage;
pub mod volumes;
