//! Tests that read whole Compose projects from memory.

mod compose_values;
mod config;
mod keys;
mod kinds;
mod limits;
mod project;
mod project_paths;
mod proxy_labels;
mod published;
mod rejections;
mod schema;
