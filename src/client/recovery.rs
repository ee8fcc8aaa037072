//! TODO

pub mod survivors;
pub mod theft;
