//! `raptor artefact`: manages files that are replicated to every member.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use raptor_client::settings::artefacts::{self, AddPlan, ArtefactRow, NewArtefact};
use raptor_client::settings::source::ConfigSource;
use raptor_model::Name;
use raptor_model::display::format_bytes as readable;
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, ReportText, Table};

/// Manage files that are replicated to all members
///
/// Every member gets a copy of each artefact, including members that join later. Members fetch
/// missing files from each other and verify their SHA-256 checksums.
///
/// If an artefact is a raptor binary or a release archive, `raptor slave` and `raptor spawn`
/// install it on machines with the matching CPU architecture.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor artefact add ./raptor-aarch64-linux.tar.gz    Provide raptor for ARM machines
  raptor artefact add --seal vault ./customers.db      Store an encrypted file as `customers`
  raptor artefact ls                                   List the artefacts
  raptor artefact get customers /srv/customers.db      Download an artefact
  raptor artefact rm customers                         Delete it from all members")]
pub enum ArtefactCommand {
    /// Upload a file and replicate it to all members
    #[command(after_long_help = "Examples:
  raptor artefact add ./raptor-aarch64-linux.tar.gz    Provide raptor for ARM machines
  raptor artefact add --seal vault ./customers.db      Store an encrypted file as `customers`")]
    Add(ArtefactAddArguments),
    /// List the artefacts
    #[command(after_long_help = "Examples:
  raptor artefact ls
  raptor artefact ls -o json")]
    Ls,
    /// Download an artefact to a file
    #[command(after_long_help = "Examples:
  raptor artefact get customers /srv/customers.db")]
    Get {
        /// Name of the artefact
        name: Name,
        /// Path of the file to write
        file: PathBuf,
    },
    /// Remove an artefact from all members
    #[command(after_long_help = "Examples:
  raptor artefact rm customers")]
    Rm {
        /// Name of the artefact
        name: Name,
    },
}

#[derive(Debug, Args)]
pub struct ArtefactAddArguments {
    /// File to upload, or `-` to read standard input
    pub file: PathBuf,

    /// Name of the artefact
    /// [default: the file name up to its first dot, or `raptor-ARCHITECTURE` for a raptor binary]
    #[arg(long)]
    pub name: Option<Name>,

    /// Reject the file unless it is a raptor binary for this CPU architecture, such as `aarch64` or
    /// `armv7`
    #[arg(long, value_name = "ARCHITECTURE", conflicts_with = "seal")]
    pub target: Option<String>,

    /// Encrypt the file with this cluster secret.
    ///
    /// raptor creates the secret if it does not exist. Only members that may read the secret can
    /// decrypt the file.
    #[arg(long, value_name = "SECRET")]
    pub seal: Option<Name>,
}

impl Report for Vec<ArtefactRow> {
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Artefact", "Size", "Target", "Version", "Sealed", "Sha256"]);
        for row in self {
            table.push([
                row.name.clone(),
                readable(row.bytes),
                row.target.clone().unwrap_or_default(),
                row.version.clone().unwrap_or_default(),
                row.sealed_with.clone().unwrap_or_default(),
                format!("{:.12}", row.sha256),
            ]);
        }
        text.push(table.render());
    }
}

impl Report for AddPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("copy {} to all members as {}", self.file.display(), self.artefact));
    }
}

#[derive(Debug, Serialize)]
struct ArtefactFetched {
    artefact: Name,
    bytes: usize,
    file: PathBuf,
}

impl Report for ArtefactFetched {
    fn text(&self, _: &mut ReportText) {}
}

pub async fn run(globals: &GlobalOptions, command: ArtefactCommand) -> CommandResult<'_> {
    let source = ConfigSource::open(globals).await?;
    Ok(match command {
        ArtefactCommand::Add(ArtefactAddArguments { file, name, target, seal }) => {
            artefacts::add(globals, source, NewArtefact { file, name, target, seal })?.into()
        }
        ArtefactCommand::Ls => artefacts::list(globals, &source)?.into(),
        ArtefactCommand::Get { name, file } => {
            let bytes = artefacts::download_to_file(globals, &source, &name, &file).await?;
            ArtefactFetched { artefact: name, bytes, file }.into()
        }
        ArtefactCommand::Rm { name } => artefacts::remove(globals, source, &name)?.into(),
    })
}
