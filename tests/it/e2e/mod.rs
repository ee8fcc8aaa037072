//! End-to-end tests: they run the built binary as a user does. `./runtests.sh` runs them; a plain `cargo
//! test` does not.
//!
//! The module of a test shows its requirements, so that `./runtests.sh` can skip it by name. `hosts` needs
//! Docker, `loopback` needs an sshd, `namespaces` needs root or user namespaces, `secrets` needs age, and
//! `browser` needs Chromium. The others need nothing.

mod artefacts;
mod backups;
mod browser;
mod chat;
mod ci;
pub(crate) mod configuration;
pub(crate) mod conflicting_writes;
mod copies;
mod copy;
mod crash;
pub(crate) mod diagnostics;
pub(crate) mod disaster_recovery;
pub(crate) mod dns;
mod doctor;
pub(crate) mod error_messages;
mod failover;
mod finding;
mod fleet;
mod hooks;
mod hosts;
mod install;
mod journal;
mod local;
mod loopback;
mod modules;
mod moto;
mod namespaces;
pub(crate) mod port_forwarding;
mod process_tasks;
pub(crate) mod removal;
mod ring;
mod samples;
mod secrets;
pub(crate) mod services;
mod terminal;
pub(crate) mod tickets;
mod trust;
mod ui;
mod volumes;

use serde_json::Value;

/// The content of a JSON string.
fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("no text: {value}")).to_owned()
}
