//! Transfers large files between members: artefacts, project files and container images.

pub(crate) mod artefact_fetcher;
pub(crate) mod fetch;
pub(crate) mod images;
pub(crate) mod project_fetcher;
