//! Restores a backup: into the running cluster, or into a new cluster if the old cluster is gone or
//! given up.

mod destination;
mod drill;
mod outcome;
mod servers;

use std::path::PathBuf;
use std::sync::Arc;

use data_encoding::BASE64;
use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::config::trust::Setting;
use raptor_machines::config::usable::config_from_sections;
use raptor_machines::config::{Config, Home};
use raptor_machines::executor::PendingCluster;
use raptor_machines::recovery_key;
use raptor_model::display::{format_duration, printable};
use raptor_model::sections::RESTORING_SECTION;
use raptor_model::shell::quote_for_hint;
use raptor_model::{ClusterId, Member, Name, SshDestination, Timestamp};
use raptor_planner::fields;
use raptor_planner::machines::spawn::SlaveTarget;
use raptor_store::backup::{
    Archive, ArchiveError, ArchiveHeader, BackupLocation, FoundArchive, backend, catalog,
};
use raptor_store::secrets::AgeIdentity;
use raptor_sys::clock::wall_clock;
use raptor_sys::file_lock::FileLock;
use serde::Serialize;
use serde_json::{Value, json};

use crate::change::PlannedChange;
use crate::configuration::{self, trust};
use crate::confirm::Risk;
use crate::connect::agent::{self, Connection};
use crate::error::{CommandError, ErrorKind, ExitStatus, format_distinct_causes, to_user_error};
use crate::interrupt::Interrupt;
use crate::machines::RunReport;
use crate::machines::addition::{Addition, lock_directory};
use crate::machines::pool::with_quarantined_pool;
use crate::machines::slave::{self, SlaveOptions};
use crate::recovery::app_data::{DataSource, DataUse, recover_apps};
use crate::recovery::backup::{read_credentials, target_access_settings};
use crate::recovery::overwrite;
use crate::recovery::overwrite_data::write_with_data;
use crate::recovery::restore::destination::{
    Overwrite, RestoreDestination, destroy_old_machines, find_destination,
};
use crate::recovery::restore::drill::{
    DRILL_COMPUTE_TYPE, disable_automation, drill_name, drill_next_steps,
};
use crate::recovery::restore::outcome::{describe_losses, wait_for_apps};
use crate::recovery::restore::servers::{describe_server, plan_servers};
use crate::recovery::restore_changes::{
    RestoreTarget, UnfinishedRestore, install_modules, restore_changes,
};
use crate::session::Session;
use crate::volumes::offsite::{
    Placing, VolumeRecoveryReport, replicated_volume_groups, volume_targets,
};

/// The settings that decide which server types there are.
const SERVER_TYPE_SECTIONS: [&str; 2] = ["server_types", "default_server_type"];

/// The options of `raptor restore`.
#[derive(Debug, Clone)]
#[allow(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct RestoreOptions {
    /// The path or URL of a single backup, or of a directory whose latest backup is used.
    pub target: String,

    /// The path of the recovery key, or `None` to try the keys in the home directory.
    pub key: Option<PathBuf>,

    /// The compute type of the first machine. The default comes from the backup. For a drill it is
    /// `local`, or `docker` on macOS.
    pub compute_type: Option<String>,

    /// The path of a file with the credentials for `target`, which only its owner may be able to
    /// read.
    pub credentials_file: Option<PathBuf>,

    /// The existing servers on which the new cluster is installed. Without any, one machine of
    /// `compute_type` is created.
    pub onto: Vec<SshDestination>,

    /// The path of the private SSH key for an SFTP target, and for the servers in `onto`.
    pub identity: Option<PathBuf>,

    /// Whether to restore a backup even if nothing proves that a member of the cluster made it.
    pub allow_unverified: bool,

    /// Whether to create a new cluster even if machines of the old cluster still exist. This never
    /// overwrites a running cluster.
    pub force: bool,

    /// Whether to destroy the old machines that the compute types still list, once the new cluster
    /// is created.
    pub destroy_old: bool,

    /// Whether to only test the backup, in a separate cluster named `CLUSTER-drill` that does
    /// nothing by itself.
    pub drill: bool,
}

/// A callback that shows the result of creating the new cluster's first machine, long before the
/// restore finishes.
pub type FirstMachineCallback = dyn Fn(&RunReport) -> Result<(), CommandError>;

/// The result of performing a restore.
#[derive(Debug)]
pub enum RestoreOutcome {
    /// The backup was restored.
    Restored(Restored),
    /// The first machine was not created. [`FirstMachineCallback`] has received the reason.
    NoMachine(ExitStatus),
}

/// The plan of `raptor restore`: which backup is restored, and how.
#[derive(Debug, Serialize)]
pub struct RestorePlan {
    cluster: Name,
    document_updates: u64,
    /// The file name of the backup.
    from: String,
    made_at: Timestamp,
    /// Whether the backup goes into the running cluster or into a new cluster.
    pub restore: RestoreKind,
    /// The id of the cluster that made the backup.
    restored_from: ClusterId,
    /// The apps, settings and secrets that change in the running cluster, one line for each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub differences: Vec<String>,
    /// The servers that are added, one line for each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<String>,
    /// The effects of the restore that `--yes` does not confirm.
    #[serde(skip)]
    pub risks: Vec<Risk>,
    /// A one-line description of the backup for the user.
    #[serde(skip)]
    pub summary: String,
}

/// The way in which a backup is restored.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreKind {
    /// The backup's document is written into the running cluster.
    WriteDocument,
    /// A new cluster is created from the backup.
    CreateCluster,
}

/// The state of the cluster after a successful restore.
#[derive(Debug, Serialize)]
pub struct Restored {
    /// The members of the restored cluster.
    pub members: Vec<Member>,
    /// The number of machines of the old cluster that could not be destroyed.
    pub left: usize,
    /// Instructions for inspecting and removing the drill's cluster, or `None` if this was not a
    /// drill.
    pub drill: Option<String>,
    /// The results of recovering the apps' volumes from a backup target.
    pub apps: VolumeRecoveryReport,
    /// Messages about what the old cluster had, and the backup does not.
    pub losses: Vec<String>,
}

/// Reads a backup, and plans its restore. The change holds a lock that excludes other restores in
/// the same home directory.
///
/// # Errors
///
/// Fails if the backup cannot be read or verified, or if machines of the old cluster still exist
/// and `force` is not set.
pub async fn plan_restore(
    session: &Session,
    options: RestoreOptions,
    show_machine: Box<FirstMachineCallback>,
    interrupt: Interrupt,
) -> Result<PlannedChange<'_, RestorePlan, RestoreOutcome>, CommandError> {
    let backup = read_backup(session, &options).await?;
    let Archive { head, content } = &backup.archive;
    let cluster = if options.drill { drill_name(&head.cluster) } else { head.cluster.clone() };
    let mut session = session.clone();
    session.cluster = Some(cluster.clone());

    // A second restore in the same home directory must see the cluster that the first has created.
    let lock = if session.dry_run { None } else { Some(RestoreLock::take(&session).await?) };
    let destination = find_destination(&session, &backup, &options).await?;

    if destination.overwrite.is_some() && !options.onto.is_empty() {
        return Err(CommandError::user(format!(
            "cluster {cluster} is running, and --onto creates a new one"
        ))
        .with_hint("add servers with `raptor slave`, or add --drill to test the backup on them"));
    }

    let mut servers = Vec::new();
    if !options.onto.is_empty() {
        let config = config_from_sections(content.document.config(), &SERVER_TYPE_SECTIONS);
        servers = plan_servers(&content.document, &config, &options.onto);
    }

    let plan = RestorePlan {
        servers: servers.iter().map(describe_server).collect(),
        cluster,
        document_updates: content.document_updates,
        from: backup.name.clone(),
        made_at: head.created_at,
        restore: if destination.running_cluster.is_some() {
            RestoreKind::WriteDocument
        } else {
            RestoreKind::CreateCluster
        },
        restored_from: head.cluster_id,
        differences: destination
            .overwrite
            .iter()
            .flat_map(|overwrite| overwrite.differences.clone())
            .collect(),
        risks: destination.overwrite.iter().flat_map(Overwrite::risks).collect(),
        summary: summary(&backup),
    };
    Ok(PlannedChange::new(plan, async move {
        let _lock = lock;
        let machines = NewMachines { servers, show: &*show_machine };
        Box::pin(perform(session, &options, backup, destination, machines, interrupt)).await
    }))
}

/// The first machines of a new cluster.
struct NewMachines<'a> {
    /// The user's own servers. Without any, one machine is created.
    servers: Vec<SlaveTarget>,
    show: &'a FirstMachineCallback,
}

/// Restores `backup` into `destination`. Creates the cluster first if it is not running.
async fn perform(
    mut session: Session,
    options: &RestoreOptions,
    mut backup: Backup,
    destination: RestoreDestination,
    machines: NewMachines<'_>,
    interrupt: Interrupt,
) -> Result<RestoreOutcome, CommandError> {
    // The cluster of a drill has no backup targets, so that it cannot write to them.
    let mut targets = volume_targets(&backup.archive.content.document);
    if options.drill {
        targets.clear();
        disable_automation(&session, &mut backup.archive.content.document)?;
    }
    if let Some(overwrite) = &destination.overwrite {
        overwrite.confirm(&session).await?;
    }
    confirm_backup(&session, &backup.archive, destination.running_cluster.is_none()).await?;
    if destination.overwrite.is_some()
        && let Some(connection) = &destination.running_cluster
    {
        overwrite::back_up_running_cluster(&session, connection).await?;
    }
    destination
        .forget_old_cluster(&session, &backup.archive.head.cluster, options.destroy_old)
        .await?;

    if let Some(unfinished) = &destination.unfinished {
        session.note(&format!(
            "continuing the interrupted restore of {}",
            printable(&unfinished.backup)
        ));
        if options.destroy_old {
            session.note(
                "warning: a continued restore destroys no old machines; check whether any are left",
            );
        }
    } else {
        session.note(&format!("restoring {}", summary(&backup)));
    }
    install_modules(&backup.archive.content.modules, &Home::new(&session.home))
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;

    let is_new_cluster = destination.running_cluster.is_none() || destination.unfinished.is_some();
    let connection = match destination.running_cluster {
        Some(connection) if options.onto.is_empty() => connection,
        // An interrupted restore may not have added all of its servers.
        running => {
            let status = match running {
                Some(_) => {
                    add_servers(&session, options, machines, None, interrupt.clone()).await?
                }
                None => {
                    create_cluster(&mut session, options, &backup, machines, interrupt.clone())
                        .await?
                }
            };
            if status != ExitStatus::DONE {
                return Ok(RestoreOutcome::NoMachine(status));
            }
            agent::open(&session).await?
        }
    };

    let document = &backup.archive.content.document;
    let writing = write(&session, &connection, &backup, is_new_cluster);
    let mut apps = VolumeRecoveryReport::default();
    if !is_new_cluster {
        let location = &backup.location;
        apps =
            write_with_data(&session, &connection, document, location, writing, &interrupt).await?;
    } else if destination.unfinished.is_none_or(|unfinished| !unfinished.has_document) {
        // Writing the document again would undo the recoveries that have finished.
        writing.await?;
    }

    let left =
        if options.destroy_old { destroy_old_machines(&session, destination.old).await } else { 0 };
    if is_new_cluster {
        let usage = match (options.drill, options.onto.is_empty()) {
            (true, _) => DataUse::Check,
            (false, true) => DataUse::Recover(Placing::Anywhere),
            (false, false) => DataUse::Recover(Placing::Spread),
        };
        let source = DataSource { document, named: &backup.location, targets };
        apps = recover_apps(&session, &connection, source, usage, &interrupt).await?;
    }
    // Only a repeated restore can read the named target again.
    if apps.errors.is_empty() {
        mark_finished(&connection.client).await?;
    }

    if !options.onto.is_empty() && !options.drill {
        let deployed = document.deployed_apps();
        apps.errors.extend(wait_for_apps(&connection.client, &deployed, &interrupt).await?);
    }

    let losses = if is_new_cluster { describe_losses(document) } else { Vec::new() };
    let members = connection.client.members().await?;
    let drill = if options.drill { Some(drill_next_steps(&session)) } else { None };
    Ok(RestoreOutcome::Restored(Restored { members, left, drill, apps, losses }))
}

/// Removes the marker of an unfinished restore from the document, if there is one.
async fn mark_finished(client: &ApiClient) -> Result<(), CommandError> {
    if UnfinishedRestore::from_document(&client.sections(&[RESTORING_SECTION]).await?).is_some() {
        let changes = vec![fields::restore_in_progress().unset()];
        client
            .write_document(&WriteRequest { note: "finish the restore".to_owned(), changes })
            .await?;
    }
    Ok(())
}

/// Returns the marker of an interrupted restore in the cluster of `connection`, if restoring
/// `backup` can continue that restore.
async fn find_unfinished(
    connection: &Connection,
    backup: &Backup,
) -> Result<Option<UnfinishedRestore>, CommandError> {
    let document = connection.client.document().await?;
    let Some(unfinished) = UnfinishedRestore::from_document(&document) else { return Ok(None) };
    let is_same_backup = unfinished.backup == backup.name;

    let can_continue = if unfinished.has_document {
        // The new cluster may have added a backup of its own to the target, which is now the
        // latest.
        is_same_backup || backup.archive.head.cluster_id == connection.status.cluster_id
    } else {
        // Overwriting what somebody has deployed or recovered in the meantime needs consent.
        let members = connection.client.members().await?;
        let has_data = replicated_volume_groups(&document)
            .iter()
            .any(|group| members.iter().any(|member| member.id == group.owner));
        let backed_up = backup.archive.content.document.deployed_apps();
        let has_new_apps = document.deployed_apps().keys().any(|app| !backed_up.contains_key(app));
        is_same_backup && !has_data && !has_new_apps
    };
    Ok(if can_continue { Some(unfinished) } else { None })
}

/// Asks the user to trust the settings and module files in the backup. Any full member can make a
/// backup, so it is trusted no more than the document.
async fn confirm_backup(
    session: &Session,
    Archive { content, .. }: &Archive,
    adds_machine: bool,
) -> Result<(), CommandError> {
    let is_used = |setting: &Setting| adds_machine && trust::is_for_adding_machines(setting);
    trust::confirm_and_load_config(session, Some(&content.document), is_used).await?;

    let directory = Home::new(&session.home).modules_directory();
    let mut new_files = Vec::new();
    for (name, encoded) in &content.modules {
        if directory.join(name).exists() {
            continue;
        }
        let text =
            BASE64.decode(encoded.as_bytes()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let value = text.map_or_else(|| json!({"base64": encoded}), Value::from);
        new_files.push(Setting::new(&["module_files", name], value));
    }
    trust::ask_to_trust(session, new_files).await
}

/// A lock that allows only one restore at a time in a home directory.
struct RestoreLock {
    _lock: FileLock,
    home: Home,
}

impl RestoreLock {
    async fn take(session: &Session) -> Result<Self, CommandError> {
        let home = Home::new(&session.home);
        let lock = lock_directory(home.recovery_keys_directory()).await?;
        Ok(Self { _lock: lock, home })
    }
}

impl Drop for RestoreLock {
    /// Removes the directories of the lock if they are empty, so that a rejected restore leaves
    /// nothing behind.
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(self.home.recovery_keys_directory());
        let _ = std::fs::remove_dir(self.home.root());
    }
}

/// Creates the new cluster, which gets a new id. Returns the exit status of adding its machines.
async fn create_cluster(
    session: &mut Session,
    options: &RestoreOptions,
    backup: &Backup,
    machines: NewMachines<'_>,
    interrupt: Interrupt,
) -> Result<ExitStatus, CommandError> {
    let document = &backup.archive.content.document;
    session.assumed_document = Some(Arc::new(document.clone()));
    // Check the configuration before anything is created, because it may need something that this
    // host lacks.
    configuration::load_trusted(session, Some(document))?;

    let home = Home::new(&session.home);
    let name = session.cluster.clone().unwrap_or_else(|| backup.archive.head.cluster.clone());
    // Continue an interrupted restore, which may already have created its machine.
    let earlier = PendingCluster::load(&home, &name)?;
    let mut founding = match earlier {
        Some(earlier) => earlier,
        None => PendingCluster::new(name.clone())?,
    };
    founding.recovery = Some(backup.key.recipient().to_string());
    founding.save(&home)?;
    recovery_key::save_as_current(&home, founding.cluster_id(), &name, &backup.key)
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;

    let unfinished = UnfinishedRestore { backup: backup.name.clone(), has_document: false };
    let first_write = Some(WriteRequest {
        note: "record the start of the restore".to_owned(),
        changes: vec![unfinished.to_change()],
    });
    let status = if machines.servers.is_empty() {
        let for_drill = if options.drill { Some(DRILL_COMPUTE_TYPE.to_owned()) } else { None };
        let mut addition = Addition::for_spawn(session).await?;
        addition.first_write = first_write;
        let request = addition.spawn_request(options.compute_type.clone().or(for_drill), None);
        let plan = addition.plan_spawn(session, &request)?;
        let report = addition.perform(session, &plan, false, interrupt).await?;
        (machines.show)(&report)?;
        report.overall_status()
    } else {
        add_servers(session, options, machines, first_write, interrupt).await?
    };

    let has_failed = status != ExitStatus::DONE && status != ExitStatus::PARTIAL;
    if has_failed && PendingCluster::load(&home, &name).is_ok_and(|left| left.is_none()) {
        recovery_key::forget_if_duplicate(&home, founding.cluster_id());
    }
    Ok(status)
}

/// Adds the user's own servers to the cluster, or founds it with them and with `first_write`.
async fn add_servers(
    session: &Session,
    options: &RestoreOptions,
    machines: NewMachines<'_>,
    first_write: Option<WriteRequest>,
    interrupt: Interrupt,
) -> Result<ExitStatus, CommandError> {
    for server in &machines.servers {
        session.note(&describe_server(server));
    }
    let settings = SlaveOptions {
        identity_file: options.identity.clone(),
        concurrent: machines.servers.len(),
        force: options.force,
        provision: true,
        join: true,
    };
    let (mut addition, plan) = slave::prepare(session, machines.servers, settings).await?;
    addition.first_write = first_write;
    let report = addition.perform(session, &plan, false, interrupt).await?;
    (machines.show)(&report)?;

    let status = report.overall_status();
    if status != ExitStatus::DONE {
        session.note("no app is restored yet; run the command again, with or without the servers that have failed");
    }
    Ok(status)
}

/// Writes the backup's document into the connected cluster. The parts that create machines are
/// written last.
async fn write(
    session: &Session,
    connection: &Connection,
    backup: &Backup,
    is_new_cluster: bool,
) -> Result<(), CommandError> {
    let head = &backup.archive.head;
    let now = wall_clock();
    let writer = connection.status.node;
    let members = connection.client.members().await?;
    let ancestors = if is_new_cluster {
        let mut ancestors = head.ancestors.clone();
        ancestors.insert(head.cluster_id, now);
        Some(ancestors)
    } else {
        None
    };
    let members = members.into_iter().map(|member| member.id).chain([writer]).collect();
    let target = RestoreTarget { writer, members, ancestors };

    let saved = &backup.archive.content.document;
    let document = if is_new_cluster {
        with_quarantined_pool(session, saved)
    } else {
        overwrite::restorable_part(saved, &connection.client.document().await?)
    };
    let mut restored = restore_changes(&document, &backup.key, &target, now)
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
    if is_new_cluster && let Some(last) = restored.batches.last_mut() {
        last.push(
            UnfinishedRestore { backup: backup.name.clone(), has_document: true }.to_change(),
        );
    }

    for changes in restored.batches {
        let note = format!("restore the backup of {}", head.created_at);
        connection.client.write_document(&WriteRequest { note, changes }).await?;
    }
    for name in restored.lost {
        session.note(&format!("the secret {name} is encrypted for another key: set it again"));
    }
    Ok(())
}

/// A backup that has been read and decrypted.
struct Backup {
    /// The file name of the backup.
    name: String,
    archive: Archive,
    /// The recovery key that decrypted the backup.
    key: AgeIdentity,
    /// The place that the user has named, where the volumes are too.
    location: BackupLocation,
}

/// Reads the backup that `options` names, decrypts it, and checks that a member of the cluster made
/// it.
async fn read_backup(session: &Session, options: &RestoreOptions) -> Result<Backup, CommandError> {
    let credentials = read_credentials(options.credentials_file.as_ref())?;
    let mut access = target_access_settings(session, &Config::default(), credentials);
    access.identity_file.clone_from(&options.identity);
    let target = backend::open(&options.target, access).map_err(|error| to_user_error(&error))?;
    let found = catalog::download_archive(&target, session.cluster.as_ref()).await;
    let FoundArchive { name, bytes, older, passed_over } =
        found.map_err(|error| to_user_error(&error))?;
    for other in passed_over {
        let other = quote_for_hint(backup_url(&options.target, &other));
        session.note(&format!(
            "restoring the backup {name} of the cluster that was restored before. The original cluster \
             continued to make backups: run `raptor restore {other}` to use its newest backup"
        ));
    }

    let reject = |error: &ArchiveError| {
        let rejected = CommandError::user(format!("{name}: {}", format_distinct_causes(error)));
        match older.first() {
            Some(older) if *error != ArchiveError::WrongKey => {
                let older = quote_for_hint(backup_url(&options.target, older));
                rejected
                    .with_hint(format!("run `raptor restore {older}` to use the previous backup"))
            }
            _ => rejected,
        }
    };
    let head = ArchiveHeader::read(&bytes).map_err(|error| reject(&error))?;

    let keys = recovery_keys(session, options, &head)?;
    let mut opened = Err(ArchiveError::WrongKey);
    let mut matching_key = None;
    for key in keys {
        opened = Archive::open(&bytes, &key);
        matching_key = Some(key);
        if opened != Err(ArchiveError::WrongKey) {
            break;
        }
    }
    let (archive, is_proven) = opened.map_err(|error| reject(&error))?;
    let Some(key) = matching_key else { return Err(reject(&ArchiveError::WrongKey)) };
    if !is_proven && !options.allow_unverified {
        let error = format!(
            "{name}: nothing proves that a member of {} made it: anybody who knows the public half \
             of the recovery key can write such a backup",
            archive.head.cluster
        );
        return Err(
            CommandError::user(error).with_hint("add --allow-unverified to restore it anyway")
        );
    }
    Ok(Backup { name, archive, key, location: target })
}

/// Returns the path or URL of the backup `name` in the directory `target`.
fn backup_url(target: &str, name: &str) -> String {
    let (target, query) = match target.split_once('?') {
        Some((directory, query)) if target.contains("://") => (directory, format!("?{query}")),
        _ => (target, String::new()),
    };
    format!("{}/{name}{query}", target.trim_end_matches('/'))
}

/// Returns the recovery keys to try: the key that the user named, or else the keys in the home
/// directory, starting with the cluster's own key.
fn recovery_keys(
    session: &Session,
    options: &RestoreOptions,
    head: &ArchiveHeader,
) -> Result<Vec<AgeIdentity>, CommandError> {
    let home = Home::new(&session.home);
    let path = options.key.clone().unwrap_or_else(|| home.recovery_key_file(head.cluster_id));
    let mut keys: Vec<_> =
        recovery_key::load(&path).map_err(|error| to_user_error(&error))?.into_iter().collect();
    if options.key.is_none() {
        keys.extend(recovery_key::load_all(&home).into_iter().map(|kept| kept.key));
    }
    if keys.is_empty() {
        return Err(CommandError::user(format!("there is no recovery key at {}", path.display()))
            .with_hint(
                "specify the key with --key FILE; raptor created it together with the cluster",
            ));
    }
    Ok(keys)
}

/// Describes a backup in one line: its cluster, its age and the member that made it.
fn summary(backup: &Backup) -> String {
    let Archive { head, content } = &backup.archive;
    let age = format_duration(wall_clock().since(head.created_at));
    let maker = fields::member(content.written_by).name().get(&content.document);
    let maker = maker.map_or_else(|| content.written_by.short(), |name| name.to_string());
    format!(
        "cluster {} ({}) from {}, made {age} ago by {maker} ({} updates)",
        head.cluster, head.cluster_id, backup.name, content.document_updates
    )
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn backup_name_is_inserted_before_the_query_of_the_address() {
        assert_eq!(backup_url("/mnt/b/", "x.raptor"), "/mnt/b/x.raptor");
        assert_eq!(backup_url("s3://b/f?region=r", "x.raptor"), "s3://b/f/x.raptor?region=r");
    }
}
