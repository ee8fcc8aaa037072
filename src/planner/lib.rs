//! Decides what should happen next: which machines to create or destroy, where tasks run, how an update
//! proceeds, when a certificate is renewed. The same plans serve `--dry-run` and the agents.
//!
//! It must stay pure: state and time come in as arguments, and a plan comes out as data.

pub mod alerts;
pub mod certificates;
pub mod computers;
pub mod machines;
pub mod secret_recipients;
pub mod services;
pub mod upgrade;
pub mod workers;
