//! Operates a raptor cluster from any host: finds an agent, plans changes, and performs them.
//!
//! The command line and the web UI are built on this crate. It parses no arguments and never
//! touches a terminal.
//!
//! # How an operation works
//!
//! 1. The caller creates a [`Session`](session::Session), which has the home directory, the
//!    selected cluster and options such as `--dry-run`. Messages, progress and prompts go through
//!    the session's [`Ui`](ui::Ui), which the caller implements.
//! 2. [`connect::agent::open`] finds an agent of that cluster, on this host or over SSH.
//! 3. An operation that only reads returns data for the caller to render. An operation that changes
//!    something usually returns a [`PlannedChange`](change::PlannedChange): a plan to show, and a
//!    future that performs it. A dry run drops the future.
//! 4. A failure is a [`CommandError`](error::CommandError), with a message, a hint and an exit
//!    status.
//!
//! # Where to find things
//!
//! | Topic | Modules |
//! |---|---|
//! | Deploying and scaling apps | [`apps`], [`certificates`] |
//! | Volumes and their snapshots | [`volumes`] |
//! | Adding, upgrading and removing machines | [`machines`], [`tickets`], [`upgrade`] |
//! | Loading and changing settings | [`configuration`], [`settings`], [`secrets`], [`notify`] |
//! | Commands and files on members | [`exec`], [`ssh`], [`copy`], [`remote_program`] |
//! | Monitoring and troubleshooting | [`status`], [`usage`], [`journal`], [`doctor`], [`network`] |
//! | Cluster backups and stolen members | [`recovery`] |
//! | Interacting with the user | [`ui`], [`confirm`], [`interrupt`], [`display`], [`input_file`] |

pub mod apps;
pub mod certificates;
pub mod change;
pub mod configuration;
pub mod confirm;
pub mod connect;
pub mod copy;
pub mod display;
pub mod doctor;
pub mod error;
pub mod exec;
pub mod file_ownership;
pub mod input_file;
pub mod interrupt;
pub mod journal;
pub mod machines;
pub mod network;
pub mod notify;
pub mod recovery;
pub mod remote_program;
pub mod secrets;
pub mod session;
pub mod settings;
pub mod ssh;
pub mod status;
#[doc(hidden)]
#[allow(clippy::unwrap_used)]
pub mod testing;
pub mod tickets;
pub mod transfer;
pub mod ui;
pub mod upgrade;
pub mod usage;
pub mod volumes;
