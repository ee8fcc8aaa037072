//! `raptor artefact`

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use raptor_api::WriteRequest;
use raptor_api::request::{GetArtefact, PutArtefact};
use raptor_api::transport::file_body;
use raptor_client::connect::agent::Connection;
use raptor_client::display::bytes as readable;
use raptor_client::error::{CommandError, ErrorKind};
use raptor_client::input_file::{InputFile, is_standard_input};
use raptor_client::transfer::Transfer;
use raptor_client::{configuration, journal, secrets};
use raptor_machines::config::artefact_store::digest_of;
use raptor_machines::config::{ARTEFACT_BYTES_MAX, Artefact, ArtefactStore, Home};
use raptor_machines::program::{self, Program};
use raptor_model::{BUILD, FieldChange, FieldPath, Name, SecretRecord};
use raptor_store::secrets::{AgeIdentity, age};
use raptor_sys::{clock, files};
use serde::Serialize;
use serde_json::json;
use tokio_util::io::InspectReader;
use zeroize::Zeroizing;

use crate::cli::commands::config::{ConfigSource, write};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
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

#[derive(Debug, Serialize)]
struct ArtefactRow {
    bytes: u64,
    name: String,
    sealed_with: Option<String>,
    sha256: String,
    target: Option<String>,
    version: Option<String>,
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

#[derive(Debug, Serialize)]
struct AddPlan {
    artefact: Name,
    file: PathBuf,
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
    let sources = ConfigSource::open(globals).await?;
    match command {
        ArtefactCommand::Add(arguments) => add(globals, sources, arguments),
        ArtefactCommand::Ls => {
            let mut rows = Vec::new();
            for (name, Artefact { sha256, bytes, target, version, sealed_with }) in
                artefacts(globals, &sources)?
            {
                rows.push(ArtefactRow { bytes, name, sealed_with, sha256, target, version });
            }
            Ok(rows.into())
        }
        ArtefactCommand::Get { name, file } => {
            let bytes = get(globals, &sources, &name, &file).await?;
            Ok(Fetched { artefact: name, bytes, file }.into())
        }
        ArtefactCommand::Rm { name } => {
            known(&artefacts(globals, &sources)?, &name)?;
            let change = FieldChange::Unset { path: path_of(&name) };
            write::with(globals, sources, vec![change], Some(format!("remove artefact {name}")))
        }
    }
}

fn path_of(name: &Name) -> FieldPath {
    FieldPath::root().join("artefacts").join(name.as_str())
}

fn artefacts(
    globals: &GlobalOptions,
    sources: &ConfigSource,
) -> Result<BTreeMap<String, Artefact>, CommandError> {
    Ok(configuration::as_written(globals, sources.document.as_ref())?.config.artefacts)
}

fn known<'a>(
    artefacts: &'a BTreeMap<String, Artefact>,
    name: &Name,
) -> Result<&'a Artefact, CommandError> {
    artefacts.get(name.as_str()).ok_or_else(|| {
        let names: Vec<&str> = artefacts.keys().map(String::as_str).collect();
        let hint = match names.as_slice() {
            [] => "`raptor artefact add FILE` adds one".to_owned(),
            names => format!("existing artefacts: {}", names.join(", ")),
        };
        CommandError::user(format!("there is no artefact {:?}", name.as_str())).with_hint(hint)
    })
}

fn add(
    globals: &GlobalOptions,
    sources: ConfigSource,
    arguments: ArtefactAddArguments,
) -> CommandResult<'_> {
    let ArtefactAddArguments { file, name, target, seal } = arguments;
    let bytes = files::read_bounded(InputFile::open(globals, &file)?.path(), ARTEFACT_BYTES_MAX)
        .map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    let (bytes, target, version) =
        if target.is_some() || (seal.is_none() && program::is_raptor(&bytes)) {
            let Program { bytes, architecture, version } =
                read_program(&file, bytes, target.as_deref())?;
            if version != BUILD {
                globals.note(&format!(
                    "this is raptor {version}: raptor {BUILD} will not install it on machines"
                ));
            }
            (bytes, Some(architecture.to_owned()), Some(version))
        } else {
            (bytes, None, None)
        };
    let name = match (name, &target) {
        (Some(name), _) => name,
        (None, Some(target)) => program::artefact_name(target),
        (None, None) if is_standard_input(&file) => {
            return Err(CommandError::usage("standard input has no name: add --name NAME"));
        }
        (None, None) => {
            Name::from_hostname(&file.file_name().unwrap_or_default().to_string_lossy())
        }
    };
    Ok(Outcome::change(AddPlan { artefact: name.clone(), file }, async move {
        let bytes = match &seal {
            Some(secret) => sealed(globals, &sources, secret, &bytes).await?,
            None => bytes,
        };
        let artefact = Artefact {
            sha256: digest_of(&bytes),
            bytes: bytes.len() as u64,
            target,
            version,
            sealed_with: seal.map(|secret| secret.to_string()),
        };
        match &sources.connection {
            Some(connection) => {
                let (request, transfer) =
                    (PutArtefact { digest: artefact.sha256.clone() }, Transfer::default());
                let body =
                    file_body(InspectReader::new(std::io::Cursor::new(bytes), transfer.counter()));
                let sending = connection.client.upload(&request, body);
                transfer
                    .show(globals, (name.as_str(), "sending"), Some(artefact.bytes), sending)
                    .await?;
            }
            // Members get a program when a machine needs it, and another file when it is added again.
            None => ArtefactStore::new(&Home::new(&globals.home))
                .keep(&bytes)
                .map(drop)
                .map_err(|error| CommandError::caused(ErrorKind::User, &error))?,
        }
        let note = format!("add artefact {name}");
        let change = FieldChange::Set { path: path_of(&name), value: json!(artefact) };
        write::with(globals, sources, vec![change], Some(note))
    }))
}

fn read_program(
    file: &Path,
    bytes: Vec<u8>,
    target: Option<&str>,
) -> Result<Program, CommandError> {
    Program::read(bytes, target).map_err(|why| {
        CommandError::user(format!("{}: {why}", file.display())).with_hint(
            "add raptor-ARCHITECTURE-linux.tar.gz of a release, or what `cargo build --release --target TARGET` \
             makes in raptor's source: that is static, unless RUSTFLAGS is set",
        )
    })
}

/// Encrypts `bytes` with the key in the secret, which is created if it is missing.
async fn sealed(
    globals: &GlobalOptions,
    sources: &ConfigSource,
    name: &Name,
    bytes: &[u8],
) -> Result<Vec<u8>, CommandError> {
    let failed = |error: &dyn std::error::Error| CommandError::caused(ErrorKind::User, error);
    let (Some(connection), Some(document)) = (&sources.connection, &sources.document) else {
        return Err(CommandError::user("there is no cluster to store a secret in"));
    };
    let draw = || clock::random::<32>().map(Zeroizing::new).map_err(|error| failed(&error));
    let identity = if secrets::records(document).contains_key(name) {
        key(globals, connection, document, name.as_str()).await?
    } else {
        let identity = AgeIdentity::from_seed(&*draw()?);
        let record =
            SecretRecord { note: "encrypts artefacts".to_owned(), ..SecretRecord::default() };
        let text = || Ok(identity.to_text());
        let change = secrets::sealed(globals, connection, document, name, record, text).await?;
        let note = format!("set secret {name}");
        let request = WriteRequest { note, changes: vec![change] };
        journal::write_document(globals, &connection.client, &request, None).await?;
        identity
    };
    age::seal(bytes, &[identity.recipient()], &*draw()?).map_err(|error| failed(&error))
}

/// The key in the secret `name`.
async fn key(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &serde_json::Value,
    name: &str,
) -> Result<AgeIdentity, CommandError> {
    let text = secrets::read(globals, connection, document, name).await?;
    let text = text.map_err(|why| CommandError::user(format!("the secret {name:?}: {why}")))?;
    AgeIdentity::from_file(&text).map_err(|_| {
        CommandError::user(format!("the secret {name:?} is not a key for artefacts"))
            .with_hint("choose another name: raptor creates the secret")
    })
}

/// Writes an artefact to `file`. Returns its size.
async fn get(
    globals: &GlobalOptions,
    sources: &ConfigSource,
    name: &Name,
    file: &Path,
) -> Result<usize, CommandError> {
    let failed = |error: &dyn std::error::Error| CommandError::caused(ErrorKind::User, error);
    let all = artefacts(globals, sources)?;
    let artefact = known(&all, name)?;
    let (Some(connection), Some(document)) = (&sources.connection, &sources.document) else {
        return Err(CommandError::user("there is no cluster to get it from"));
    };
    let bytes = Zeroizing::new(
        connection.client.download(&GetArtefact { digest: artefact.sha256.clone() }).await?,
    );
    if digest_of(&bytes) != artefact.sha256 {
        return Err(CommandError::user(format!("the artefact {name} arrived damaged")));
    }
    let open = match &artefact.sealed_with {
        None => bytes,
        Some(secret) => {
            let key = key(globals, connection, document, secret).await?;
            age::open(&bytes, &[key]).map_err(|error| failed(&error))?
        }
    };
    files::write_atomic(file, &open).map_err(|error| failed(&error))?;
    Ok(open.len())
}
