//! Apps: what `deploy`, `run`, `service` and `drain` have in common.

pub mod deploy;
pub mod images;
pub mod project_files;
pub mod target;
pub mod wait;

pub use images::{LocalImage, build_images, pin_images, push_image};
pub use project_files::Project;
pub use target::ServiceSelector;
pub use wait::{CHANGE_TIMEOUT, Waited, follow, wait_until};

/// Who makes a change, as `USER@COMPUTER`.
pub fn person() -> String {
    let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
    let user = user.unwrap_or_else(|_| "somebody".to_owned());
    format!("{user}@{}", rustix::system::uname().nodename().to_string_lossy())
}
