//! `raptor backup`

use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use futures_util::StreamExt;
use raptor_agent::backups;
use raptor_api::error::chain;
use raptor_api::{AgentStatus, ApiClient, DocumentChange, WriteRequest};
use raptor_client::configuration::trust;
use raptor_client::connect::agent;
use raptor_client::doctor::MANUAL_BACKUP;
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_client::machines::throwaway;
use raptor_client::secrets;
use raptor_machines::compute::SecretLookup;
use raptor_machines::config::trust::Setting;
use raptor_machines::config::{Config, Home, identity_file};
use raptor_machines::recovery_key;
use raptor_model::FieldPath;
use raptor_store::backup::{BackupLocation, Credentials, StoreAccess, catalog, store};
use raptor_store::document::BACKUPS;
use raptor_store::secrets::{BackupMacKey, PROOF_SECRET};
use raptor_sys::clock::wall_clock;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::commands::volume::offsite::{VolumeBackup, back_up, groups, volume_targets};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text};

const CONCURRENT: usize = 4;

/// Back up the cluster's configuration, secrets and modules
///
/// Volumes go only to the entries of backup.targets with "volumes": true. Other files on the machines are NOT
/// included. The backup is encrypted: only the recovery key opens it.
///
/// TARGET is a folder, or a file that ends in .raptor. It is local, or at http(s)://, webdav(s)://,
/// s3://BUCKET/FOLDER?region=R&endpoint=https://HOST, sftp://USER@HOST/FOLDER or
/// couchdb(s)://HOST/DATABASE. Without TARGET, raptor uses the targets in the configuration
/// (backup.targets). raptor reads every backup again to check it.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor backup /mnt/backups
  raptor backup s3://my-backups/raptor?region=eu-central-1 --secret s3-key
  raptor backup webdavs://cloud.example.org/dav/raptor --secret dav --keep 30
  raptor config set backup.targets.nas '{\"url\": \"sftp://me@nas/backups\"}' && raptor backup")]
pub struct BackupArguments {
    /// Where to write the backup; may be repeated
    #[arg(value_name = "TARGET", value_parser = NonEmptyStringValueParser::new())]
    pub targets: Vec<String>,

    /// Number of this cluster's backups to keep in a folder [default: backup.keep]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: Option<u32>,

    /// Secret of the cluster with the credentials: USER:PASSWORD, a token, or for S3 ID and SECRET
    #[arg(long, value_name = "NAME")]
    pub secret: Option<String>,

    /// File with the credentials, mode 0600
    #[arg(long, value_name = "FILE", conflicts_with = "secret")]
    pub credentials_file: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct BackupOutcome {
    target: String,
    name: Option<String>,
    bytes: Option<usize>,
    removed: Vec<String>,
    /// Why old backups could not be removed.
    left: Option<String>,
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct BackupPlan {
    write_backup_to: Vec<String>,
}

impl Report for BackupPlan {
    fn text(&self, text: &mut Text) {
        for target in &self.write_backup_to {
            text.line(format!("write a backup to {target}"));
        }
    }
}

pub async fn run(globals: &GlobalOptions, arguments: BackupArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let document = connection.client.document().await?;
    let is_used = |setting: &Setting| match (setting.section(), setting.name()) {
        ("backup", Some("targets")) => arguments.targets.is_empty(),
        ("backup", Some("keep")) => arguments.keep.is_none(),
        (section, _) => ["backup", "ssh"].contains(&section),
    };
    let config = trust::confirmed(globals, Some(&document), is_used).await?.config;
    let secrets = secrets::open(globals, &document, connection.status.cluster_id)?;
    let targets = targets(globals, &arguments, &config, &secrets)?;
    let plan =
        BackupPlan { write_backup_to: targets.iter().map(|target| target.title.clone()).collect() };
    let keep = arguments.keep.unwrap_or(config.backup.keep);
    Ok(Outcome::change(plan, async move {
        if let Some(name) = &arguments.secret {
            secrets::record_read(globals, &connection, name, None).await;
        }
        let cluster = connection.status.cluster_id;
        throwaway::keep_key(globals, &connection.client, &document, cluster).await?;
        let outcomes =
            write(globals, &connection.status, &document, &secrets, &targets, keep).await?;
        if outcomes.iter().any(|outcome| outcome.error.is_none()) {
            record(globals, &connection.client).await;
        }
        let targets = volume_targets(&document).into_iter().map(|(name, _)| name);
        let targets = targets.filter(|_| arguments.targets.is_empty()).collect();
        let volumes = back_up(&connection.client, &groups(&document), None, targets).await;
        Ok(Backups { archives: outcomes, volumes }.into())
    }))
}

#[derive(Debug)]
struct Backups {
    archives: Vec<BackupOutcome>,
    volumes: Vec<VolumeBackup>,
}

/// One list, with the archives first.
impl Serialize for Backups {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let archives = self.archives.iter().map(|it| json!(it));
        to.collect_seq(archives.chain(self.volumes.iter().map(|it| json!(it))))
    }
}

/// For `raptor doctor`. The backup is good without it.
async fn record(globals: &GlobalOptions, client: &ApiClient) {
    let path = FieldPath::root().join(BACKUPS).join(MANUAL_BACKUP).to_string();
    let changes = vec![DocumentChange::Set { path, value: json!({ "at": wall_clock() }) }];
    if let Err(error) = client.write(&WriteRequest { note: "backup".to_owned(), changes }).await {
        globals.note(&format!("the cluster could not record the time of this backup: {error}"));
    }
}

async fn write(
    globals: &GlobalOptions,
    status: &AgentStatus,
    document: &Value,
    secrets: &SecretLookup,
    targets: &[BackupLocation],
    keep: u32,
) -> Result<Vec<BackupOutcome>, CommandError> {
    let home = Home::new(&globals.home);
    let user = |error: &dyn std::error::Error| CommandError::caused(ErrorKind::User, error);
    let recovery = recovery_key::load(&home.recovery_file(status.cluster_id));
    let proof = match recovery.map_err(|error| user(&error))? {
        Some(key) => Some(BackupMacKey::of(&key)),
        None => secrets(PROOF_SECRET).ok().and_then(|text| BackupMacKey::from_text(&text)),
    };
    if proof.is_none() {
        globals.note(
            "no key here can prove that this cluster made the backup; restoring it needs \
             --allow-unverified",
        );
    }
    let made = backups::create(document, status, &home, proof.as_ref());
    let (head, archive) = made.map_err(|error| {
        CommandError::caused(ErrorKind::User, &error)
            .with_hint("`raptor secret recovery --new` creates one")
    })?;
    let writing = targets.iter().map(|target| async {
        let written = catalog::write(target, &head, &archive, keep).await;
        let target = target.title.clone();
        match written {
            Ok(written) => BackupOutcome {
                target,
                name: Some(written.name),
                bytes: Some(written.bytes),
                removed: written.removed,
                left: written.left.map(|error| chain(&error)),
                error: None,
            },
            Err(error) => BackupOutcome {
                target,
                name: None,
                bytes: None,
                removed: Vec::new(),
                left: None,
                error: Some(chain(&error)),
            },
        }
    });
    Ok(futures_util::stream::iter(writing).buffered(CONCURRENT).collect().await)
}

impl Report for Backups {
    fn text(&self, text: &mut Text) {
        for BackupOutcome { target, name, bytes, .. } in &self.archives {
            if let (Some(name), Some(bytes)) = (name, bytes) {
                text.line(format!("{target}: {name}, {bytes} bytes, verified"));
            }
        }
        self.volumes.text(text);
    }

    fn remarks(&self, text: &mut Text) {
        for BackupOutcome { target, left, error, .. } in &self.archives {
            if let Some(error) = error {
                text.message(format!("error: {error}"));
            }
            if let Some(why) = left {
                text.message(format!(
                    "{target}: the backup is written, but old ones are left: {why}"
                ));
            }
        }
        self.volumes.remarks(text);
    }

    fn exit_status(&self) -> ExitStatus {
        let failed = self.archives.iter().filter(|outcome| outcome.error.is_some()).count()
            + self.volumes.iter().filter(|backup| backup.has_failed()).count();
        ExitStatus::of_failures(failed, self.archives.len() + self.volumes.len())
    }
}

fn targets(
    globals: &GlobalOptions,
    arguments: &BackupArguments,
    config: &Config,
    secrets: &SecretLookup,
) -> Result<Vec<BackupLocation>, CommandError> {
    let given = arguments.targets.iter().map(|url| (url, arguments.secret.as_ref()));
    let configured =
        config.backup.targets.values().map(|target| (&target.url, target.secret.as_ref()));
    let wanted: Vec<_> =
        if arguments.targets.is_empty() { configured.collect() } else { given.collect() };
    if wanted.is_empty() {
        return Err(CommandError::usage("name a place for the backup")
            .with_hint("for example `raptor backup /mnt/backups`, or set backup.targets"));
    }
    let from_file = credentials(arguments.credentials_file.as_ref())?;
    let mut targets = Vec::new();
    for (url, secret) in wanted {
        let credentials = match secret {
            Some(name) => {
                let text = secrets(name).map_err(|why| {
                    CommandError::user(format!("the secret {name:?} cannot be used: {why}"))
                        .with_hint("`raptor secret ls` lists the secrets")
                })?;
                Some(Credentials::new(&text))
            }
            None => from_file.clone(),
        };
        let access = access(globals, config, credentials);
        targets.push(
            store::open(url, access)
                .map_err(|error| CommandError::caused(ErrorKind::User, &error))?,
        );
    }
    Ok(targets)
}

/// What is needed to open a target.
pub(super) fn access(
    globals: &GlobalOptions,
    config: &Config,
    credentials: Option<Credentials>,
) -> StoreAccess {
    StoreAccess {
        credentials,
        known_hosts: globals.known_hosts(),
        identity_file: config.ssh.identity_file.clone(),
    }
}

/// Reads credentials from a file; refuses it if other users can read it.
pub(super) fn credentials(file: Option<&PathBuf>) -> Result<Option<Credentials>, CommandError> {
    let Some(path) = file else { return Ok(None) };
    let content = identity_file::read_private(path)
        .map_err(|error| CommandError::caused(ErrorKind::User, &error))?
        .ok_or_else(|| CommandError::user(format!("there is no file {}", path.display())))?;
    let text = std::str::from_utf8(&content)
        .map_err(|_| CommandError::user(format!("{} is not a text file", path.display())))?;
    Ok(Some(Credentials::new(text)))
}
