//! How to set up machines: options that `spawn` and `slave` share.

use clap::Args;
use raptor_model::{Label, Labels};

/// How to set up machines.
#[derive(Debug, Args)]
pub struct MachineOptions {
    /// Server type [default: default_server_type]
    #[arg(long, value_name = "TYPE")]
    pub server_type: Option<String>,

    /// Label for each machine; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<Label>,

    /// Do not install the modules of the server type
    #[arg(long)]
    pub no_provision: bool,

    /// Do not add the machines to the cluster
    #[arg(long)]
    pub no_join: bool,
}

impl MachineOptions {
    /// The labels by key. If a key is repeated, the last value counts.
    pub fn labels(&self) -> Labels {
        self.labels.iter().map(|label| (label.key.clone(), label.value.clone())).collect()
    }
}
