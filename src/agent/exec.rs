//! Programs that run for others: processes, terminals, hooks.

pub mod hooks;
pub mod process;
pub mod terminal;

pub use hooks::{HookOutcome, HookRun};
pub use process::{CONFINED, ProcessEvent};
pub(crate) use process::{is_installed, is_systemd_unit};
