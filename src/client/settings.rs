//! Reads and changes the cluster's configuration for the user. [`crate::configuration`] loads it
//! for operations.

pub mod artefacts;
pub mod edit;
pub mod history;
pub mod hooks;
pub mod modules;
pub mod pending;
pub mod rules;
pub mod source;
pub mod value;
pub mod write;
