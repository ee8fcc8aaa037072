//! The operating system on which the command line runs.

/// An operating system that raptor runs on. It is a runtime value, so that tests on Linux can cover
/// the behaviour on macOS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Platform {
    /// Linux, which can run every command and be a member.
    Linux,
    /// macOS, which can run every command but is never a member.
    MacOs,
}

impl Platform {
    /// The platform that this binary was built for.
    pub const CURRENT: Self = if cfg!(target_os = "linux") { Self::Linux } else { Self::MacOs };

    /// Returns the compute type that works on this platform without an account or any settings.
    pub const fn default_compute_type(self) -> &'static str {
        match self {
            Self::Linux => "local",
            Self::MacOs => "docker",
        }
    }
}
