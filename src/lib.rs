//! The command line of raptor: arguments in, one value out, printed in one place.
//!
//! It is the only crate that prints or asks a person. It must not hold logic that an agent needs too; that
//! belongs to the crates below it (`ARCHITECTURE.md`).

pub mod cli;

// These dependencies only select a version or features: see `Cargo.toml`.
use hashbrown as _;
use idna_adapter as _;
use num_traits as _;
use regex_automata as _;
use regex_syntax as _;
use zerocopy as _;
