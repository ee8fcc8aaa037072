//! Large files that members download from each other: artefacts, project files and images.

pub(crate) mod artefact_fetcher;
pub(crate) mod fetch;
pub(crate) mod images;
pub(crate) mod project_fetcher;
