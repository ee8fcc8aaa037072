//! Stores files on all members, and fetches them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use raptor_api::WriteRequest;
use raptor_api::blobs::{BlobKind, GetBlob, PutBlob};
use raptor_api::transport::file_body;
use raptor_machines::binary::{self, Binary};
use raptor_machines::config::artefact_directory::digest_of;
use raptor_machines::config::{ARTEFACT_BYTES_MAX, Artefact, ArtefactDirectory, Home};
use raptor_model::sections::{RECOVERY_KEYS_SECTION, SECRETS_SECTION};
use raptor_model::{ClusterRecords, FieldChange, Name, RELEASE_VERSION, SecretRecord};
use raptor_planner::fields::settings;
use raptor_store::secrets::{AgeIdentity, age};
use raptor_sys::{clock, files};
use serde::Serialize;
use serde_json::json;
use tokio_util::io::InspectReader;
use zeroize::Zeroizing;

use crate::change::PlannedChange;
use crate::connect::agent::Connection;
use crate::error::{CommandError, ErrorKind};
use crate::input_file::{InputFile, is_standard_input};
use crate::session::Session;
use crate::settings::source::ConfigSource;
use crate::settings::write::{self, ConfigEdit, ConfigWrite, ConfigWritten};
use crate::transfer::Transfer;
use crate::{configuration, journal, secrets};

/// A file to add, and the options of `raptor artefact add`.
pub struct NewArtefact {
    /// The path of the file to add, where `-` means standard input.
    pub file: PathBuf,
    /// The name of the artefact, or `None` to derive it from the file name or the binary's
    /// architecture.
    pub name: Option<Name>,
    /// If set, the file must be a raptor binary for this architecture.
    pub target: Option<String>,
    /// The name of the secret with which to encrypt the file, or `None` to store it unencrypted.
    pub seal: Option<Name>,
}

/// One row of `raptor artefact ls`.
#[derive(Debug, Serialize)]
pub struct ArtefactRow {
    /// The size of the stored file.
    pub bytes: u64,
    /// The name of the artefact.
    pub name: String,
    /// The name of the secret with which the file is encrypted, or `None` if it is not encrypted.
    pub sealed_with: Option<String>,
    /// The SHA-256 digest of the stored file, in hexadecimal.
    pub sha256: String,
    /// The architecture if the file is a raptor binary, and `None` otherwise.
    pub target: Option<String>,
    /// The version if the file is a raptor binary, and `None` otherwise.
    pub version: Option<String>,
}

/// The plan for adding an artefact.
#[derive(Debug, Serialize)]
pub struct AddPlan {
    /// The name that the artefact gets.
    pub artefact: Name,
    /// The path of the file to add.
    pub file: PathBuf,
}

/// Returns all artefacts.
///
/// # Errors
///
/// Fails if the configuration is invalid.
pub fn list(session: &Session, source: &ConfigSource) -> Result<Vec<ArtefactRow>, CommandError> {
    let mut rows = Vec::new();
    for (name, Artefact { sha256, bytes, target, version, sealed_with }) in
        artefacts(session, source)?
    {
        rows.push(ArtefactRow { bytes, name, sealed_with, sha256, target, version });
    }
    Ok(rows)
}

/// Plans to remove an artefact from all members.
///
/// # Errors
///
/// Fails if there is no such artefact.
pub fn remove<'a>(
    session: &'a Session,
    source: ConfigSource,
    name: &Name,
) -> Result<ConfigWrite<'a>, CommandError> {
    find_artefact(&artefacts(session, &source)?, name)?;
    let change = FieldChange::Unset { path: settings::artefacts().join(name.as_str()) };
    let edit = ConfigEdit::new(vec![change], Some(format!("remove artefact {name}")));
    write::plan_with_source(session, source, edit)
}

fn artefacts(
    session: &Session,
    source: &ConfigSource,
) -> Result<BTreeMap<String, Artefact>, CommandError> {
    Ok(configuration::load_with_untrusted(session, source.document.as_ref())?.config.artefacts)
}

/// Looks up the artefact `name`. The error lists the existing artefacts.
fn find_artefact<'a>(
    artefacts: &'a BTreeMap<String, Artefact>,
    name: &Name,
) -> Result<&'a Artefact, CommandError> {
    artefacts.get(name.as_str()).ok_or_else(|| {
        let names: Vec<&str> = artefacts.keys().map(String::as_str).collect();
        let hint = match names.as_slice() {
            [] => "run `raptor artefact add FILE` to add one".to_owned(),
            names => format!("existing artefacts: {}", names.join(", ")),
        };
        CommandError::user(format!("there is no artefact {:?}", name.as_str())).with_hint(hint)
    })
}

/// Reads a file, and plans to copy it to all members.
///
/// # Errors
///
/// Fails if the file cannot be read, is too large, or is not the binary that it should be.
pub fn add(
    session: &Session,
    source: ConfigSource,
    artefact: NewArtefact,
) -> Result<PlannedChange<'_, AddPlan, ConfigWritten>, CommandError> {
    let NewArtefact { file, name, mut target, seal } = artefact;
    let mut bytes =
        files::read_bounded(InputFile::open(session, &file)?.path(), ARTEFACT_BYTES_MAX)
            .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;

    let mut version = None;
    if target.is_some() || (seal.is_none() && binary::is_raptor(&bytes)) {
        let binary = read_binary(&file, bytes, target.as_deref())?;
        if binary.version != RELEASE_VERSION {
            session.note(&format!(
                "this is raptor {}: raptor {RELEASE_VERSION} will not install it on machines",
                binary.version
            ));
        }
        bytes = binary.bytes;
        target = Some(binary.architecture.to_owned());
        version = Some(binary.version);
    }

    let name = match (name, &target) {
        (Some(name), _) => name,
        (None, Some(target)) => binary::artefact_name(target),
        (None, None) if is_standard_input(&file) => {
            return Err(CommandError::usage("standard input has no name: add --name NAME"));
        }
        (None, None) => {
            Name::from_hostname(&file.file_name().unwrap_or_default().to_string_lossy())
        }
    };

    Ok(PlannedChange::new(AddPlan { artefact: name.clone(), file }, async move {
        let bytes = match &seal {
            Some(secret) => encrypt(session, &source, secret, &bytes).await?,
            None => bytes,
        };
        let artefact = Artefact {
            sha256: digest_of(&bytes),
            bytes: bytes.len() as u64,
            target,
            version,
            sealed_with: seal.map(|secret| secret.to_string()),
        };

        match &source.connection {
            Some(connection) => {
                let request = PutBlob::new(BlobKind::Artefact, artefact.sha256.clone());
                let transfer = Transfer::default();
                let body = file_body(InspectReader::new(
                    std::io::Cursor::new(bytes),
                    transfer.counting_callback(),
                ));
                let sending = connection.client.upload(&request, body);
                transfer
                    .run_with_own_display(
                        session,
                        name.as_str(),
                        "sending",
                        Some(artefact.bytes),
                        sending,
                    )
                    .await?;
            }
            // Without a cluster, keep the file on this host. Members get a raptor binary when a
            // machine needs it, and any other file when it is added again.
            None => ArtefactDirectory::new(&Home::new(&session.home))
                .insert(&bytes)
                .map(drop)
                .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?,
        }

        let note = format!("add artefact {name}");
        let change = FieldChange::Set {
            path: settings::artefacts().join(name.as_str()),
            value: json!(artefact),
        };
        write::plan_with_source(session, source, ConfigEdit::new(vec![change], Some(note)))?
            .perform()
            .await
    }))
}

/// Parses the content of `file` as a raptor binary or release archive, for the architecture
/// `target` if given.
fn read_binary(file: &Path, bytes: Vec<u8>, target: Option<&str>) -> Result<Binary, CommandError> {
    Binary::read(bytes, target).map_err(|error| {
        CommandError::user(format!("{}: {error}", file.display())).with_hint(
            "add raptor-ARCHITECTURE-linux.tar.gz from a release, or build raptor with `cargo build \
             --release --target TARGET`, which produces a static binary unless RUSTFLAGS is set",
        )
    })
}

/// Encrypts `bytes` with the key in the secret `name`. Creates that secret if it does not exist.
async fn encrypt(
    session: &Session,
    source: &ConfigSource,
    name: &Name,
    bytes: &[u8],
) -> Result<Vec<u8>, CommandError> {
    let failed =
        |error: &dyn std::error::Error| CommandError::from_error_chain(ErrorKind::User, error);
    let Some(connection) = &source.connection else {
        return Err(CommandError::user("there is no cluster to store a secret in"));
    };
    let document = &connection.client.sections(&[RECOVERY_KEYS_SECTION, SECRETS_SECTION]).await?;
    let random_seed =
        || clock::random_bytes::<32>().map(Zeroizing::new).map_err(|error| failed(&error));
    let identity = if document.secrets().contains_key(name) {
        read_key(session, connection, document, name.as_str()).await?
    } else {
        let identity = AgeIdentity::from_seed(&*random_seed()?);
        let record =
            SecretRecord { note: "encrypts artefacts".to_owned(), ..SecretRecord::default() };
        let text = || Ok(identity.to_text());
        let change =
            secrets::encrypted_change(session, connection, document, name, record, text).await?;
        let note = format!("set secret {name}");
        let request = WriteRequest { note, changes: vec![change] };
        journal::write_document_audited(session, &connection.client, &request, None).await?;
        identity
    };
    age::seal(bytes, &[identity.recipient()], &*random_seed()?).map_err(|error| failed(&error))
}

/// Decrypts the secret `name`, and parses it as the key with which artefacts are encrypted.
async fn read_key(
    session: &Session,
    connection: &Connection,
    document: &ClusterRecords,
    name: &str,
) -> Result<AgeIdentity, CommandError> {
    let unreadable = |reason: &str| CommandError::user(format!("the secret {name:?}: {reason}"));
    let value = secrets::decrypt_and_audit(session, connection, document, name, unreadable).await?;
    let key = str::from_utf8(&value).ok().and_then(|text| AgeIdentity::parse_key_file(text).ok());
    key.ok_or_else(|| {
        CommandError::user(format!("the secret {name:?} is not a key for artefacts"))
            .with_hint("choose another name: raptor creates the secret")
    })
}

/// Writes an artefact to `file`. Returns its size in bytes.
///
/// # Errors
///
/// Fails if the artefact is unknown or damaged, or if no key in the home directory can decrypt it.
pub async fn download_to_file(
    session: &Session,
    source: &ConfigSource,
    name: &Name,
    file: &Path,
) -> Result<usize, CommandError> {
    let failed =
        |error: &dyn std::error::Error| CommandError::from_error_chain(ErrorKind::User, error);
    let all = artefacts(session, source)?;
    let artefact = find_artefact(&all, name)?;
    let Some(connection) = &source.connection else {
        return Err(CommandError::user("there is no cluster to get it from"));
    };

    let bytes = Zeroizing::new(
        connection
            .client
            .download(&GetBlob::new(BlobKind::Artefact, artefact.sha256.clone()))
            .await?,
    );
    if digest_of(&bytes) != artefact.sha256 {
        return Err(CommandError::user(format!("the artefact {name} arrived damaged")));
    }

    let plaintext = match &artefact.sealed_with {
        None => bytes,
        Some(secret) => {
            let document = connection.client.sections(&[SECRETS_SECTION]).await?;
            let key = read_key(session, connection, &document, secret).await?;
            age::open(&bytes, &[key]).map_err(|error| failed(&error))?
        }
    };
    files::write_atomic(file, &plaintext).map_err(|error| failed(&error))?;
    Ok(plaintext.len())
}
