//! End-to-end tests, which run the built binary as a user does.
//!
//! A few smoke tests run under a plain `cargo test`. All others are marked `#[ignore]`:
//! `./runtests.sh` runs those in `tests/promises.txt`, and `./runtests.sh --all` runs every one.
//! `tests/support/requirements.sh` lists what each module needs.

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
mod notify;
mod pending_edits;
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

/// Returns the content of a JSON string. Panics if `value` has another type.
fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("no text: {value}")).to_owned()
}
