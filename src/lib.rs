//! The command line of raptor: parses the arguments, runs a command, and prints its result.
//!
//! This is the only crate that prints or prompts the user. Logic that an agent needs too belongs in
//! the lower crates (see `ARCHITECTURE.md`).

pub mod cli;

// These dependencies only select a version or features: see `Cargo.toml`.
use hashbrown as _;
use idna_adapter as _;
use num_traits as _;
use regex_automata as _;
use regex_syntax as _;
use zerocopy as _;
