//! Large files that members download from each other: artefacts, project files and images.

pub mod artefact_fetcher;
pub mod images;
pub mod project_fetcher;
