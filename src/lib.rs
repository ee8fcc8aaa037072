//! The command line of raptor: arguments in, one value out, printed in one place.
//!
//! It is the only crate that prints or asks a person. It must not hold logic that an agent needs too; that
//! belongs to the crates below it (`ARCHITECTURE.md`).

pub mod cli;

/// Only its version matters: see `Cargo.toml`.
use idna_adapter as _;
