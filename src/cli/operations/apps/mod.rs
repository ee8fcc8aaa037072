//! Apps: what `deploy`, `run` and `service` have in common.

pub mod attempt;
pub mod build;
pub mod follow;
pub mod images;
pub mod project_files;
pub mod target;

pub use attempt::{app_path, deploy_changes, person, records};
pub use build::build_images;
pub use follow::{DeployOutcome, DeployResult, follow};
pub use images::{LocalImage, pin_images, push_image};
pub use project_files::Project;
pub use target::ServiceSelector;
