//! Operates a cluster from any host: finds an agent, plans changes, and performs them.
//!
//! The command line and its web page are built on this crate. Operations take a [`session::Session`] and return
//! data. The crate parses no arguments and never touches a terminal: messages, progress and questions go
//! through [`ui::Ui`].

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
