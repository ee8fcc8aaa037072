//! TODO

pub mod target;
