//! Writes backups of the cluster's document and volumes.

use std::path::PathBuf;

use futures_util::StreamExt;
use raptor_api::error::format_error_chain;
use raptor_api::relayed_target::VOLUMES_DIRECTORY;
use raptor_api::{AgentStatus, ApiClient, WriteRequest};
use raptor_machines::compute::SecretLookup;
use raptor_machines::config::trust::Setting;
use raptor_machines::config::{Config, Home, identity_file};
use raptor_machines::{backups, recovery_key};
use raptor_model::{ClusterRecords, FieldChange};
use raptor_planner::fields;
use raptor_store::backup::{BackupLocation, BackupTargetAccess, Credentials, backend, catalog};
use raptor_store::secrets::{BACKUP_MAC_KEY_SECRET, BackupMacKey};
use raptor_sys::clock::wall_clock;
use serde::Serialize;
use serde_json::{Value, json};

use crate::change::PlannedChange;
use crate::configuration::trust;
use crate::connect::agent::{self, Connection};
use crate::doctor::MANUAL_BACKUP_KEY;
use crate::error::{CommandError, ErrorKind, to_user_error};
use crate::machines::throwaway;
use crate::secrets;
use crate::session::Session;
use crate::volumes::offsite::{
    FreshSnapshots, VolumeBackup, are_volumes_covered_or_excluded, back_up, has_data_to_back_up,
    replicated_volume_groups, replicated_volume_names, unreplicated_data, unused_volumes,
    volume_targets,
};

/// The maximum number of backup targets that are written at the same time.
const MAX_CONCURRENT_TARGETS: usize = 4;

/// The options of `raptor backup`.
#[derive(Debug, Clone)]
pub struct BackupOptions {
    /// The directories or URLs to write the backup to. If empty, the configured backup targets are
    /// used.
    pub targets: Vec<String>,

    /// How many of this cluster's backups to keep at each target, or `None` for the `backup.keep`
    /// setting.
    pub keep: Option<u32>,

    /// The name of the cluster secret with the credentials: `USER:PASSWORD`, a token, or an S3 key
    /// id and secret.
    pub secret: Option<String>,

    /// The path of a file with the credentials, which only its owner may be able to read.
    pub credentials_file: Option<PathBuf>,

    /// Whether to leave the volumes out.
    pub is_config_only: bool,
}

/// The result of writing a backup of the cluster's document to one backup target.
#[derive(Debug, Serialize)]
pub struct BackupOutcome {
    /// The backup target, as it is shown to the user.
    pub target: String,
    /// The file name of the new backup, or `None` if writing failed.
    pub name: Option<String>,
    /// The size of the new backup, or `None` if writing failed.
    pub bytes: Option<usize>,
    /// The names of the old backups that were removed.
    removed: Vec<String>,
    /// The reason why old backups could not be removed, or `None` if nothing failed.
    pub left: Option<String>,
    /// The reason why the backup could not be written, or `None` if it was written.
    pub error: Option<String>,
}

/// The plan of `raptor backup`.
#[derive(Debug, Serialize)]
pub struct BackupPlan {
    /// The backup targets, as they are shown to the user.
    pub write_backup_to: Vec<String>,
}

/// Plans a backup to the given targets, or else to the configured targets.
///
/// # Errors
///
/// Fails if there is no target, or if the credentials of a target cannot be read.
pub async fn plan_backup(
    session: &Session,
    options: BackupOptions,
) -> Result<PlannedChange<'_, BackupPlan, BackupReport>, CommandError> {
    let connection = agent::open(session).await?;
    let document = connection.client.document().await?;
    let is_used = |setting: &Setting| match (setting.section(), setting.entry_name()) {
        ("backup", Some("targets")) => options.targets.is_empty(),
        ("backup", Some("keep")) => options.keep.is_none(),
        (section, _) => ["backup", "ssh"].contains(&section),
    };
    let config = trust::confirm_and_load_config(session, Some(&document), is_used).await?.config;

    let secrets = secrets::decryptor(session, &document, connection.status.cluster_id)?;
    let targets = open_targets(session, &options, &config, &secrets)?;
    let plan =
        BackupPlan { write_backup_to: targets.iter().map(|target| target.title.clone()).collect() };
    let keep = options.keep.unwrap_or(config.backup.keep);

    Ok(PlannedChange::new(plan, async move {
        if let Some(name) = &options.secret {
            secrets::record_read(session, &connection, name, None).await;
        }

        let cluster = connection.status.cluster_id;
        throwaway::remove_throwaway_mark(session, &connection.client, &document, cluster).await?;
        let outcomes = write_backup_and_prune(
            session,
            &connection.status,
            &document,
            &secrets,
            &targets,
            keep,
        )
        .await?;

        let mut report = BackupReport { archives: outcomes, ..BackupReport::default() };
        if report.archives.iter().any(|outcome| outcome.error.is_none()) {
            record_backup(session, &connection.client, &document).await;
        }
        if options.is_config_only {
            return Ok(report);
        }

        if options.targets.is_empty() {
            let names = volume_targets(&document).into_iter().map(|(name, _)| name).collect();
            let groups = replicated_volume_groups(&document);
            report.volumes = back_up(&connection.client, &groups, None, names).await;
            if !are_volumes_covered_or_excluded(&document) {
                report.missing = replicated_volume_names(&document);
            }
        } else {
            report.volumes =
                relay_volumes(&connection, &document, &targets, &report.archives).await;
            record_volumes(session, &connection.client, &report.volumes).await;
        }
        report.unreplicated = unreplicated_data(&document);
        report.unreplicated.extend(unused_volumes(&connection.client, &report.volumes).await);
        Ok(report)
    }))
}

/// Sends the apps' data through this command to each of the one-off `targets` that has got the
/// archive. `archives` has the outcome for each target, in the same order.
async fn relay_volumes(
    connection: &Connection,
    document: &ClusterRecords,
    targets: &[BackupLocation],
    archives: &[BackupOutcome],
) -> Vec<VolumeBackup> {
    let mut written = Vec::new();
    for (target, archive) in targets.iter().zip(archives) {
        if archive.error.is_none() {
            written.push(target);
        }
    }
    if written.is_empty() || !has_data_to_back_up(document) {
        return Vec::new();
    }

    let groups = replicated_volume_groups(document);
    let snapshots = FreshSnapshots::take(&connection.client, &groups, None).await;
    let mut backups = Vec::new();
    for target in written {
        backups.push(snapshots.relay_to(connection, target, volumes_title(target)).await);
    }
    backups
}

/// Returns the address under which the volumes at `target` are reported. If the target names a
/// file, the volumes are not in that file, but in a directory beside it.
fn volumes_title(target: &BackupLocation) -> String {
    let around_file = target.file.as_ref().and_then(|file| target.title.rsplit_once(file.as_str()));
    match around_file {
        Some((directory, query)) => format!("{directory}{VOLUMES_DIRECTORY}{query}"),
        None => target.title.clone(),
    }
}

/// Records for `raptor doctor` which volumes the one-off `backups` have, and the time of their data.
async fn record_volumes(session: &Session, client: &ApiClient, backups: &[VolumeBackup]) {
    let complete = backups.iter().find(|backup| !backup.has_failed());
    if let Some(backup) = complete
        && !backup.result.volumes.is_empty()
    {
        let change = record_change("volumes", json!(backup.result.volumes));
        write_record(session, client, vec![change]).await;
    }
}

/// The result of `raptor backup`.
#[derive(Debug, Default)]
pub struct BackupReport {
    /// The result of backing up the cluster's document, for each backup target.
    pub archives: Vec<BackupOutcome>,
    /// The results of backing up the volumes.
    pub volumes: Vec<VolumeBackup>,
    /// The volumes that no target has got, although the user has not excluded them.
    pub missing: Vec<String>,
    /// The apps' data that raptor does not replicate, and that no backup therefore includes.
    pub unreplicated: Vec<String>,
}

/// Serialises the results as one list, with the archives first.
impl Serialize for BackupReport {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let archives = self.archives.iter().map(|archive| json!(archive));
        serializer.collect_seq(archives.chain(self.volumes.iter().map(|volume| json!(volume))))
    }
}

/// Records the time of this backup for `raptor doctor`, and makes the members retry their failed
/// backups at once. The backup is valid even if this fails.
async fn record_backup(session: &Session, client: &ApiClient, document: &ClusterRecords) {
    let mut changes = vec![record_change("at", json!(wall_clock()))];

    // A target that works from this host may still fail on the members, so only their own attempt
    // ends the problem.
    changes.extend(backups::backup_retry_changes(document));
    write_record(session, client, changes).await;
}

/// Returns the change that sets one key of the record of manual backups, and keeps its other keys.
fn record_change(key: &str, value: Value) -> FieldChange {
    FieldChange::Set { path: fields::last_backup(MANUAL_BACKUP_KEY).path().join(key), value }
}

async fn write_record(session: &Session, client: &ApiClient, changes: Vec<FieldChange>) {
    if let Err(error) =
        client.write_document(&WriteRequest { note: "backup".to_owned(), changes }).await
    {
        session.note(&format!("the cluster could not record the time of this backup: {error}"));
    }
}

/// Creates an encrypted backup of `document`, writes it to all `targets`, and keeps the latest
/// `keep` backups at each. A failure at one target is reported in that target's outcome.
///
/// # Errors
///
/// Fails if the cluster has no recovery key, or if the key on this host is unreadable.
pub(crate) async fn write_backup_and_prune(
    session: &Session,
    status: &AgentStatus,
    document: &ClusterRecords,
    secrets: &SecretLookup,
    targets: &[BackupLocation],
    keep: u32,
) -> Result<Vec<BackupOutcome>, CommandError> {
    let home = Home::new(&session.home);
    let recovery = recovery_key::load(&home.recovery_key_file(status.cluster_id));
    let proof = match recovery.map_err(|error| to_user_error(&error))? {
        Some(key) => Some(BackupMacKey::of(&key)),
        None => secrets(BACKUP_MAC_KEY_SECRET).ok().and_then(|text| BackupMacKey::from_text(&text)),
    };
    if proof.is_none() {
        session.note(
            "no key here can prove that this cluster made the backup; restoring it needs \
             --allow-unverified",
        );
    }

    let created = backups::create_encrypted_archive(document, status, &home, proof.as_ref());
    let (head, archive) = created.map_err(|error| {
        CommandError::from_error_chain(ErrorKind::User, &error)
            .with_hint("run `raptor secret recovery --new` to create one")
    })?;

    let writing = targets.iter().map(|target| async {
        let written = catalog::upload_archive_and_prune(target, &head, &archive, keep).await;
        let target = target.title.clone();
        match written {
            Ok(written) => BackupOutcome {
                target,
                name: Some(written.name),
                bytes: Some(written.bytes),
                removed: written.removed,
                left: written.left.map(|error| format_error_chain(&error)),
                error: None,
            },
            Err(error) => BackupOutcome {
                target,
                name: None,
                bytes: None,
                removed: Vec::new(),
                left: None,
                error: Some(format_error_chain(&error)),
            },
        }
    });
    Ok(futures_util::stream::iter(writing).buffered(MAX_CONCURRENT_TARGETS).collect().await)
}

/// Opens the backup targets in `options`, or the configured targets if `options` names none.
///
/// # Errors
///
/// Fails if there is no target, if a URL is invalid, or if credentials cannot be read.
pub(crate) fn open_targets(
    session: &Session,
    options: &BackupOptions,
    config: &Config,
    secrets: &SecretLookup,
) -> Result<Vec<BackupLocation>, CommandError> {
    let given = options.targets.iter().map(|url| (url, options.secret.as_ref()));
    let configured =
        config.backup.targets.values().map(|target| (&target.url, target.secret.as_ref()));
    let wanted: Vec<_> =
        if options.targets.is_empty() { configured.collect() } else { given.collect() };
    if wanted.is_empty() {
        return Err(CommandError::usage("no backup target was given")
            .with_hint("for example `raptor backup /mnt/backups`, or set backup.targets"));
    }

    let from_file = read_credentials(options.credentials_file.as_ref())?;
    let mut targets = Vec::new();
    for (url, secret) in wanted {
        let credentials = match secret {
            Some(name) => {
                let text = secrets(name).map_err(|error| {
                    CommandError::user(format!("the secret {name:?} cannot be used: {error}"))
                        .with_hint("run `raptor secret ls` to list the secrets")
                })?;
                Some(Credentials::new(&text))
            }
            None => from_file.clone(),
        };
        let access = target_access_settings(session, config, credentials);
        targets.push(
            backend::open(url, access)
                .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?,
        );
    }
    Ok(targets)
}

/// Returns the credentials and SSH settings with which a backup target is opened.
pub(crate) fn target_access_settings(
    session: &Session,
    config: &Config,
    credentials: Option<Credentials>,
) -> BackupTargetAccess {
    BackupTargetAccess {
        credentials,
        known_hosts: session.known_hosts_path(),
        identity_file: config.ssh.identity_file.clone(),
    }
}

/// Reads credentials from `file`. Returns `None` if no file is given.
///
/// # Errors
///
/// Fails if the file is missing, is not text, or is readable by other users.
pub(crate) fn read_credentials(
    file: Option<&PathBuf>,
) -> Result<Option<Credentials>, CommandError> {
    let Some(path) = file else { return Ok(None) };
    let content = identity_file::read_raw(path)
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?
        .ok_or_else(|| CommandError::user(format!("there is no file {}", path.display())))?;
    let text = raptor_model::text_decoding::decode_with_unix_newlines(&content)
        .map_err(|error| CommandError::user(format!("{}: {error}", path.display())))?;
    Ok(Some(Credentials::new(&text)))
}
