//! TODO

pub mod artefact_fetcher;
pub mod images;
pub mod project_fetcher;
