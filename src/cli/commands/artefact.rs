//! `raptor artefact`

use std::path::PathBuf;

use clap::{Args, Subcommand};
use raptor_client::display::bytes as readable;
use raptor_client::settings::artefacts::{self, AddPlan, ArtefactRow, NewArtefact};
use raptor_client::settings::source::ConfigSource;
use raptor_model::Name;
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, Table, Text};

/// Store files on all members
///
/// Every member gets a copy, including members that join later. Members fetch missing files from each
/// other and check their SHA-256. If the file is raptor itself, or the archive of a release, `slave` and
/// `spawn` install it on machines with that processor.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor artefact add ./raptor-aarch64-linux.tar.gz
  raptor artefact add --seal vault ./customers.db
  raptor artefact ls
  raptor artefact get customers /srv/customers.db
  raptor artefact rm customers")]
pub enum ArtefactCommand {
    /// Copy a file to all members
    #[command(after_long_help = "Examples:
  raptor artefact add ./raptor-aarch64-linux.tar.gz
  raptor artefact add --seal vault ./customers.db")]
    Add(ArtefactAddArguments),
    /// List the artefacts
    #[command(after_long_help = "Examples:
  raptor artefact ls
  raptor artefact ls -o json")]
    Ls,
    /// Write an artefact to a file
    #[command(after_long_help = "Examples:
  raptor artefact get customers /srv/customers.db")]
    Get {
        /// Artefact
        name: Name,
        /// File to write
        file: PathBuf,
    },
    /// Remove an artefact from all members
    #[command(after_long_help = "Examples:
  raptor artefact rm customers")]
    Rm {
        /// Artefact
        name: Name,
    },
}

#[derive(Debug, Args)]
pub struct ArtefactAddArguments {
    /// File to add; `-` for standard input
    pub file: PathBuf,

    /// Name [default: the name of the file, or raptor-ARCHITECTURE]
    #[arg(long)]
    pub name: Option<Name>,

    /// Refuse the file unless it is raptor for this architecture, such as aarch64, arm64 or armv7
    #[arg(long, value_name = "ARCHITECTURE", conflicts_with = "seal")]
    pub target: Option<String>,

    /// Encrypt the file with this secret of the cluster, which is created if it is missing. Only members
    /// that may read the secret can read the file
    #[arg(long, value_name = "SECRET")]
    pub seal: Option<Name>,
}

impl Report for Vec<ArtefactRow> {
    fn text(&self, text: &mut Text) {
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
    fn text(&self, text: &mut Text) {
        text.line(format!("copy {} to all members as {}", self.file.display(), self.artefact));
    }
}

#[derive(Debug, Serialize)]
struct Fetched {
    artefact: Name,
    bytes: usize,
    file: PathBuf,
}

impl Report for Fetched {
    fn text(&self, _: &mut Text) {}
}

pub async fn run(globals: &GlobalOptions, command: ArtefactCommand) -> CommandResult<'_> {
    let source = ConfigSource::open(globals).await?;
    Ok(match command {
        ArtefactCommand::Add(ArtefactAddArguments { file, name, target, seal }) => {
            artefacts::add(globals, source, NewArtefact { file, name, target, seal })?.into()
        }
        ArtefactCommand::Ls => artefacts::list(globals, &source)?.into(),
        ArtefactCommand::Get { name, file } => {
            let bytes = artefacts::get(globals, &source, &name, &file).await?;
            Fetched { artefact: name, bytes, file }.into()
        }
        ArtefactCommand::Rm { name } => artefacts::remove(globals, source, &name)?.into(),
    })
}
