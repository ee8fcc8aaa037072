//! `raptor restore`, and its drill, which tests a backup in a cluster that does nothing by itself.
//!
//! A backup goes into the running cluster, or into a new one if the old one is gone or given up.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use data_encoding::BASE64;
use futures_util::StreamExt;
use raptor_agent::backups::{self, UnfinishedRestore, install_modules};
use raptor_api::deploy::records;
use raptor_api::{ApiClient, DocumentChange, WriteRequest};
use raptor_client::configuration::{self, trust};
use raptor_client::confirm::confirm;
use raptor_client::connect::agent::{self, Connection};
use raptor_client::display;
use raptor_client::error::{CommandError, ErrorKind, ExitStatus, with_causes};
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::addition::{Addition, lock_folder};
use raptor_client::machines::pool::{with_current_pool, with_quarantined_pool};
use raptor_client::recovery::survivors;
use raptor_machines::compute::Driver;
use raptor_machines::config::trust::Setting;
use raptor_machines::config::{Config, Home};
use raptor_machines::executor::PendingCluster;
use raptor_machines::recovery_key;
use raptor_machines::ssh::shell::quote;
use raptor_model::pool::POOL;
use raptor_model::shell::hint_argument;
use raptor_model::{ClusterId, Machine, Name, Status, Timestamp};
use raptor_store::backup::{Archive, ArchiveError, ArchiveHeader, FoundArchive, catalog, store};
use raptor_store::document::{CONFIG, RESTORING};
use raptor_store::secrets::AgeIdentity;
use raptor_sys::clock::wall_clock;
use raptor_sys::file_lock::FileLock;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::commands::backup::{access, credentials};
use crate::cli::commands::volume::offsite::{Recoveries, groups, recover_all, volume_targets};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::members::Members;
use crate::cli::output::{Report, Text, print_message, print_report};

/// Create a cluster again from a backup and the recovery key
///
/// raptor creates one machine with the backup's configuration and secrets. The cluster's rules create
/// the others. First, raptor looks for machines of the old cluster. If it finds any, it does nothing.
/// The new cluster has an id of its own, and never touches machines of the old one. To test a backup,
/// use --drill: rules, hooks and scheduled backups are off, and no volume is recovered. Otherwise the apps
/// get their data back, if a target in the backup's configuration has "volumes": true.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor restore /mnt/backups --key recovery.key
  raptor restore s3://my-backups/raptor?region=eu-central-1 --key k --credentials-file c
  raptor restore /mnt/backups/default-20261121T180000.000Z.raptor --dry-run
  raptor restore /mnt/backups --key recovery.key --drill      test it beside the running cluster")]
#[allow(clippy::struct_excessive_bools)] // Each is a flag of the command line.
pub struct RestoreArguments {
    /// Folder or URL with backups, of which the latest is used, or a single backup
    pub target: String,

    /// Recovery key [default: the one in this home]
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,

    /// Compute type of the first machine [default: from the backup; with --drill `local`, on a Mac `docker`]
    #[arg(long, value_name = "TYPE")]
    pub compute_type: Option<String>,

    /// File with the credentials for TARGET, mode 0600
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,

    /// Private SSH key for sftp
    #[arg(long, value_name = "FILE")]
    pub identity: Option<PathBuf>,

    /// Restore a backup even if nothing proves that a member of the cluster made it
    #[arg(long)]
    pub allow_unverified: bool,

    /// Restore even if the old cluster still exists; changes after the backup are lost
    ///
    /// If this home reaches a member, raptor replaces the document of the running cluster with the
    /// backup's. Otherwise raptor creates a new cluster, and leaves the old machines as they are.
    #[arg(long)]
    pub force: bool,

    /// Destroy the old machines that the compute types still list, after the new cluster is created
    #[arg(long, requires = "force")]
    pub destroy_old: bool,

    /// Test the backup: create a separate cluster named CLUSTER-drill that does nothing by itself
    #[arg(long, conflicts_with = "force")]
    pub drill: bool,
}

#[derive(Debug, Serialize)]
struct RestorePlan {
    cluster: Name,
    document_updates: u64,
    from: String,
    made_at: Timestamp,
    restore: RestoreKind,
    restored_from: ClusterId,
    #[serde(skip)]
    summary: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum RestoreKind {
    WriteDocument,
    CreateCluster,
}

impl Report for RestorePlan {
    fn text(&self, text: &mut Text) {
        text.line(match self.restore {
            RestoreKind::WriteDocument => format!("write the document of {}", self.summary),
            RestoreKind::CreateCluster => format!("create {}", self.summary),
        });
    }
}

#[derive(Debug, Serialize)]
struct Restored {
    members: Members,
    /// Machines of the old cluster that could not be destroyed.
    left: usize,
    /// What to do next with a drill.
    drill: Option<String>,
    apps: Recoveries,
}

impl Report for Restored {
    // Programs have got the outcome of the first machine.
    const HAS_JSON: bool = false;

    fn text(&self, text: &mut Text) {
        self.members.text(text);
        self.apps.text(text);
    }

    fn remarks(&self, text: &mut Text) {
        self.apps.remarks(text);
        if let Some(next_steps) = &self.drill {
            text.note(next_steps);
        }
    }

    fn exit_status(&self) -> ExitStatus {
        if self.left == 0 { self.apps.exit_status() } else { ExitStatus::PARTIAL }
    }
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: RestoreArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let backup = read_backup(globals, &arguments).await?;
    let Archive { head, content } = &backup.archive;
    let cluster = if arguments.drill { drill_name(&head.cluster) } else { head.cluster.clone() };
    let mut globals = globals.clone();
    globals.session.cluster = Some(cluster.clone());
    // A second restore in the same home must see the cluster of the first.
    let lock = if globals.dry_run { None } else { Some(RestoreLock::take(&globals).await?) };
    let place = find_destination(&globals, &backup, &arguments).await?;
    let plan = RestorePlan {
        cluster,
        document_updates: content.document_updates,
        from: backup.name.clone(),
        made_at: head.created_at,
        restore: if place.living.is_some() {
            RestoreKind::WriteDocument
        } else {
            RestoreKind::CreateCluster
        },
        restored_from: head.cluster_id,
        summary: summary(&backup),
    };
    Ok(Outcome::change(plan, async move {
        let _lock = lock;
        Box::pin(perform(globals, &arguments, backup, place, interrupt)).await
    }))
}

async fn perform<'a>(
    mut globals: GlobalOptions,
    arguments: &RestoreArguments,
    mut backup: Backup,
    place: RestoreDestination,
    interrupt: Interrupt,
) -> CommandResult<'a> {
    if arguments.drill {
        disable_automation(&globals, &mut backup.archive.content.document)?;
    }
    confirm_backup(&globals, &backup.archive, place.living.is_none()).await?;
    place.give_up_old(&globals, &backup.archive.head.cluster, arguments.destroy_old).await?;
    if let Some(unfinished) = &place.unfinished {
        globals.note(&format!(
            "continuing the interrupted restore of {}",
            display::printable(&unfinished.backup)
        ));
        if arguments.destroy_old {
            globals.note(
                "warning: a continued restore destroys no old machines; check whether any are left",
            );
        }
    } else {
        globals.note(&format!("restoring {}", summary(&backup)));
    }
    install_modules(&backup.archive.content.modules, &Home::new(&globals.home))
        .map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    let is_founded = place.living.is_none() || place.unfinished.is_some();
    let connection = match place.living {
        Some(connection) => connection,
        None => match create_cluster(&mut globals, arguments, &backup, interrupt.clone()).await? {
            Ok(connection) => connection,
            Err(status) => return Ok(Outcome::Ended(status)),
        },
    };
    // Writing the document again would undo the recoveries that have finished.
    if place.unfinished.is_none_or(|unfinished| !unfinished.has_document) {
        write(&globals, &connection, &backup, is_founded).await?;
    }
    let left =
        if arguments.destroy_old { destroy_old_machines(&globals, place.old).await } else { 0 };
    let mut apps = Recoveries::default();
    if is_founded && !arguments.drill {
        let document = &backup.archive.content.document;
        apps =
            recover_apps((&globals, &connection.client), (document, arguments), &interrupt).await?;
    }
    mark_finished(&connection.client).await?;

    let members = Members::new(connection.client.members().await?);
    Ok(Restored { members, left, apps, drill: arguments.drill.then(|| drill_next_steps(&globals)) }
        .into())
}

async fn mark_finished(client: &ApiClient) -> Result<(), CommandError> {
    if UnfinishedRestore::of(&client.document().await?).is_some() {
        let changes = vec![DocumentChange::Unset { path: RESTORING.to_owned() }];
        client.write(&WriteRequest { note: "finish the restore".to_owned(), changes }).await?;
    }
    Ok(())
}

/// Returns the interrupted restore that `backup` can finish in the cluster of `connection`.
async fn find_unfinished(
    connection: &Connection,
    backup: &Backup,
) -> Result<Option<UnfinishedRestore>, CommandError> {
    let document = connection.client.document().await?;
    let Some(unfinished) = UnfinishedRestore::of(&document) else { return Ok(None) };
    let is_same_backup = unfinished.backup == backup.name;

    let can_continue = if unfinished.has_document {
        // The new cluster may have added a backup of its own to the target, which is now the latest.
        is_same_backup || backup.archive.head.cluster_id == connection.status.cluster_id
    } else {
        // Only --force may overwrite what somebody has deployed or recovered in the meantime.
        let members = connection.client.members().await?;
        let has_data = groups(&document)
            .iter()
            .any(|group| members.iter().any(|member| member.id == group.owner));
        let backed_up = records(&backup.archive.content.document);
        let has_new_apps = records(&document).keys().any(|app| !backed_up.contains_key(app));
        is_same_backup && !has_data && !has_new_apps
    };
    Ok(can_continue.then_some(unfinished))
}

/// Uses the target from which the archive came, if that has volumes.
async fn recover_apps(
    (globals, client): (&GlobalOptions, &ApiClient),
    (document, arguments): (&Value, &RestoreArguments),
    interrupt: &Interrupt,
) -> Result<Recoveries, CommandError> {
    let targets = volume_targets(document).into_iter();
    let Some((target, _)) = targets.min_by_key(|(_, url)| !arguments.target.starts_with(url))
    else {
        if !groups(document).is_empty() {
            globals
                .note("warning: no target of the backup takes volumes, so the apps have no data");
        }
        return Ok(Recoveries::default());
    };
    let hint = format!(
        "the cluster is restored; `raptor volume recover --from {}` tries the apps again",
        hint_argument(&target)
    );
    let recovered = recover_all((globals, client), (target, None), interrupt).await;
    let recovered =
        recovered.map_err(|error| error.with_hint("the same command continues the restore"))?;
    if recovered.exit_status() != ExitStatus::DONE {
        globals.note(&hint);
    }
    Ok(recovered)
}

/// Any full member can make a backup, so it is trusted no more than the document.
async fn confirm_backup(
    globals: &GlobalOptions,
    Archive { content, .. }: &Archive,
    adds_machine: bool,
) -> Result<(), CommandError> {
    trust::confirmed(globals, Some(&content.document), |it| {
        adds_machine && trust::is_for_adding(it)
    })
    .await?;
    let folder = Home::new(&globals.home).modules_folder();
    let new = content.modules.iter().filter(|(name, _)| !folder.join(name).exists());
    let files = new.map(|(name, encoded)| {
        let text = BASE64.decode(encoded.as_bytes()).ok().and_then(|it| String::from_utf8(it).ok());
        let value = text.map_or_else(|| json!({"base64": encoded}), Value::from);
        Setting::new(&["module_files", name], value)
    });
    trust::ask(globals, files.collect()).await
}

/// Lock of a home: one restore at a time.
struct RestoreLock {
    _lock: FileLock,
    home: Home,
}

impl RestoreLock {
    async fn take(globals: &GlobalOptions) -> Result<Self, CommandError> {
        let home = Home::new(&globals.home);
        let lock = lock_folder(home.recovery_folder()).await?;
        Ok(Self { _lock: lock, home })
    }
}

impl Drop for RestoreLock {
    /// A refused restore leaves nothing behind. Folders with files stay.
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(self.home.recovery_folder());
        let _ = std::fs::remove_dir(self.home.root());
    }
}

/// Creates the first machine of the new cluster, which gets a new id.
async fn create_cluster(
    globals: &mut GlobalOptions,
    arguments: &RestoreArguments,
    backup: &Backup,
    interrupt: Interrupt,
) -> Result<Result<Connection, ExitStatus>, CommandError> {
    let document = &backup.archive.content.document;
    globals.session.assumed_document = Some(Arc::new(document.clone()));
    // Check the configuration before anything is created: it may need what this computer lacks.
    configuration::loaded(globals, Some(document))?;
    let home = Home::new(&globals.home);
    let name = globals.cluster.clone().unwrap_or_else(|| backup.archive.head.cluster.clone());
    // Continue an interrupted restore: it may have created its machine.
    let earlier = PendingCluster::load(&home, &name)?;
    let mut founding = match earlier {
        Some(earlier) => earlier,
        None => PendingCluster::new(name.clone())?,
    };
    founding.recovery = Some(backup.key.recipient().to_string());
    founding.save(&home)?;
    recovery_key::keep(&home, founding.cluster_id(), &name, &backup.key)
        .map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    let for_drill = arguments.drill.then(|| DRILL_COMPUTE_TYPE.to_owned());
    let mut addition = Addition::for_spawn(globals).await?;
    let unfinished = UnfinishedRestore { backup: backup.name.clone(), has_document: false };
    addition.first_write = Some(WriteRequest {
        note: "record the start of the restore".to_owned(),
        changes: vec![unfinished.to_change()],
    });
    let request = addition.spawn_request(arguments.compute_type.clone().or(for_drill), None);
    let plan = addition.plan_spawn(globals, &request)?;
    let report = addition.perform(globals, &plan, false, interrupt).await?;
    let status = print_report(&report, globals.style())?;
    if status == ExitStatus::DONE {
        return agent::open(globals).await.map(Ok);
    }
    if PendingCluster::load(&home, &name).is_ok_and(|left| left.is_none()) {
        recovery_key::forget_copy(&home, founding.cluster_id());
    }
    Ok(Err(status))
}

/// Writes the backup's document. The parts that create machines come last.
async fn write(
    globals: &GlobalOptions,
    connection: &Connection,
    backup: &Backup,
    is_founded: bool,
) -> Result<(), CommandError> {
    let (head, now) = (&backup.archive.head, wall_clock());
    let writer = connection.status.node;
    let members = connection.client.members().await?;
    let ancestors = is_founded.then(|| {
        let mut ancestors = head.ancestors.clone();
        ancestors.insert(head.cluster_id, now);
        ancestors
    });
    let members = members.into_iter().map(|member| member.id).chain([writer]).collect();
    let place = backups::RestoreTarget { writer, members, ancestors };
    let saved = &backup.archive.content.document;
    let document = if is_founded {
        with_quarantined_pool(globals, saved)
    } else {
        with_current_pool(saved, &connection.client.document().await?)
    };
    let mut restored = backups::restored(&document, &backup.key, &place, now)
        .map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    if is_founded && let Some(last) = restored.batches.last_mut() {
        last.push(
            UnfinishedRestore { backup: backup.name.clone(), has_document: true }.to_change(),
        );
    }
    for changes in restored.batches {
        let note = format!("restore the backup of {}", head.created_at);
        connection.client.write(&WriteRequest { note, changes }).await?;
    }
    for name in restored.lost {
        globals.note(&format!("the secret {name} is encrypted for another key: set it again"));
    }
    Ok(())
}

const DRILL_COMPUTE_TYPE: &str = raptor_model::Platform::OWN.default_compute_type();

const DRILL_SUFFIX: &str = "-drill";

/// Longest part of the original name that leaves room for the suffix.
const STEM_LENGTH_MAX: usize = 57;

fn drill_name(cluster: &Name) -> Name {
    let stem: String = cluster.as_str().chars().take(STEM_LENGTH_MAX).collect();
    Name::from_hostname(&format!("{stem}{DRILL_SUFFIX}"))
}

/// Turns off in `document` everything that members do by themselves: pauses the rules, removes hooks
/// and backup targets, and orders no certificates from others.
fn disable_automation(globals: &GlobalOptions, document: &mut Value) -> Result<(), CommandError> {
    // Hooks in this home's own file would run, too.
    let own = configuration::loaded(globals, None)?.config.hooks;
    disable_in_document(document, own.keys());
    Ok(())
}

fn disable_in_document<'h>(document: &mut Value, own_hooks: impl Iterator<Item = &'h String>) {
    let config = object(document, CONFIG);
    if let Some(config) = config.as_object_mut() {
        config.remove("backup");
    }
    // The spare hosts belong to the real cluster.
    if let Some(compute_types) = config.get_mut("compute_types").and_then(Value::as_object_mut) {
        compute_types.remove(POOL);
    }
    // The real cluster orders the certificates of public names.
    object(config, "certificates")["issuer"] = json!("internal");
    config["hooks"] = own_hooks.map(|name| (name.clone(), Value::Null)).collect();
    object(config, "fleet")["paused"] = json!(true);
}

/// The object at `key`; replaces any other value there.
fn object<'v>(value: &'v mut Value, key: &str) -> &'v mut Value {
    let slot = &mut value[key];
    if !slot.is_object() {
        *slot = json!({});
    }
    slot
}

/// Explains the drill, and how to remove it.
fn drill_next_steps(globals: &GlobalOptions) -> String {
    let command = drill_command(globals);
    format!(
        "this is a drill: its rules are paused, its hooks and scheduled backups are off\n\
         `{command} status` shows its status\n`{}` removes it",
        drill_removal(globals)
    )
}

fn drill_removal(globals: &GlobalOptions) -> String {
    format!("{} destroy --all --yes", drill_command(globals))
}

/// Start of a command for the drill.
fn drill_command(globals: &GlobalOptions) -> String {
    let home = quote(&globals.home.display().to_string());
    let cluster = globals.cluster.as_ref().map(Name::as_str).unwrap_or_default();
    format!("raptor --home {home} -c {cluster}")
}

/// Maximum number of lines to print of each kind.
const LINES_MAX: usize = 10;

/// Old machines destroyed in parallel.
const DESTROYED_AT_ONCE: usize = 8;

#[derive(Default)]
struct RestoreDestination {
    /// A member of the running cluster; none if a new cluster is to be created.
    living: Option<Connection>,
    /// Set if this command continues the restore that has created the running cluster.
    unfinished: Option<UnfinishedRestore>,
    /// Machines of the old cluster that compute types still list.
    old: Vec<(Arc<dyn Driver>, Machine)>,
    /// True if this home knows the old cluster, and must forget it.
    is_known: bool,
}

impl RestoreDestination {
    /// Gives the old cluster up, after a confirmation if its machines are to be destroyed.
    async fn give_up_old(
        &self,
        globals: &GlobalOptions,
        cluster: &Name,
        destroys: bool,
    ) -> Result<(), CommandError> {
        if destroys && !self.old.is_empty() {
            confirm(globals, &format!("destroy {} machines of the old cluster", self.old.len()))
                .await?;
        }
        if self.is_known {
            let mut contexts = agent::read_contexts(globals)?;
            contexts.remove(cluster);
            contexts.save(&globals.home)?;
        }
        Ok(())
    }
}

/// Looks for the old cluster. Refuses if anything is left of it, unless the user gives it up.
async fn find_destination(
    globals: &GlobalOptions,
    backup: &Backup,
    arguments: &RestoreArguments,
) -> Result<RestoreDestination, CommandError> {
    let head = &backup.archive.head;
    let known = agent::open_if_known(globals).await;
    if let Ok(Some(connection)) = &known
        && let Some(unfinished) = find_unfinished(connection, backup).await?
    {
        return Ok(RestoreDestination {
            living: known?,
            unfinished: Some(unfinished),
            ..RestoreDestination::default()
        });
    }
    if arguments.drill {
        return match known {
            Ok(None) => Ok(RestoreDestination::default()),
            _ => Err(CommandError::user("there is a drill of this cluster already")
                .with_hint(format!("`{}` removes it", drill_removal(globals)))),
        };
    }
    if let Ok(Some(connection)) = known {
        let updates = backup.archive.content.document_updates;
        check_living(&connection, head, updates, arguments.force).await?;
        return Ok(RestoreDestination {
            living: Some(connection),
            ..RestoreDestination::default()
        });
    }
    let document = Some(&backup.archive.content.document);
    trust::confirmed(globals, document, |it| trust::is_for_drivers(it) || it.section() == "ssh")
        .await?;
    globals.detail("looking for machines of the old cluster");
    let survivors = survivors::find(globals, &backup.archive, &backup.key).await;
    let (cluster, made_at) = (&head.cluster, head.created_at);
    if !arguments.force {
        for why in shortened(&survivors.unchecked) {
            globals.note(&format!("could not check {why}"));
        }
        if !survivors.found.is_empty() {
            let count = survivors.found.len();
            let error =
                CommandError::user(format!("cluster {cluster} still exists: {count} found"));
            let found = shortened(&survivors.found);
            let is_stopped = survivors.found.iter().any(|machine| machine.contains(" is stopped "));
            let start = if is_stopped { "`raptor agent start` may start it; " } else { "" };
            return Err(found.into_iter().fold(error, CommandError::with_detail).with_hint(format!(
                "{start}--drill tries the backup and leaves the cluster alone; --force creates a new \
                 cluster without these machines and without what they wrote after {made_at}"
            )));
        }
        if let Err(error) = known {
            return Err(error
                .with_detail(format!(
                    "this home knows cluster {cluster}: members that are only switched off may have \
                     newer data than the backup"
                ))
                .with_hint("--force restores anyway, without these members"));
        }
        return Ok(RestoreDestination::default());
    }
    if known.is_err() || !survivors.found.is_empty() || !survivors.unchecked.is_empty() {
        globals.note(&format!("lost: what cluster {cluster} wrote after {made_at}"));
    }
    let fate = |machine: &String| {
        let is_listed = survivors.machines.iter().any(|(_, it)| machine.contains(&it.id));
        if arguments.destroy_old && is_listed { "to be destroyed" } else { "left as it is" }
    };
    for machine in &survivors.found {
        globals.note(&format!("old machine, {}: {machine}", fate(machine)));
    }
    for why in shortened(&survivors.unchecked) {
        globals.note(&format!("ignored, because it could not be checked: {why}"));
    }
    Ok(RestoreDestination {
        living: None,
        unfinished: None,
        old: survivors.machines,
        is_known: known.is_err(),
    })
}

fn shortened(lines: &[String]) -> Vec<String> {
    let mut shown: Vec<String> = lines.iter().take(LINES_MAX).cloned().collect();
    let more = lines.len().saturating_sub(LINES_MAX);
    if more > 0 {
        shown.push(format!("{more} more"));
    }
    shown
}

/// Refuses to overwrite a running cluster without --force.
async fn check_living(
    connection: &Connection,
    head: &ArchiveHeader,
    updates: u64,
    force: bool,
) -> Result<(), CommandError> {
    let status = &connection.status;
    let document = connection.client.document().await?;
    let is_related = status.cluster_id == head.cluster_id
        || UnfinishedRestore::of(&document).is_some_and(|unfinished| !unfinished.has_document)
        || head.ancestors.contains_key(&status.cluster_id)
        || backups::ancestors(&document).contains_key(&head.cluster_id);
    if !is_related {
        return Err(CommandError::user(format!(
            "this home folder already has another cluster named {} (id {})",
            status.cluster, status.cluster_id
        ))
        .with_hint("use another home folder: --home DIR"));
    }
    if force {
        return Ok(());
    }
    let members = connection.client.members().await?;
    let alive = members.iter().filter(|member| member.status == Status::Alive).count();
    Err(CommandError::user(format!(
        "cluster {} is running: {alive} of {} members answer; its document has {} updates, \
         the backup has {updates}",
        status.cluster,
        members.len(),
        status.document_updates,
    ))
    .with_hint(
        "--drill tries the backup and leaves the cluster alone; --force replaces its document with the \
         backup's",
    ))
}

/// Destroys the machines of the old cluster. Returns how many are left.
async fn destroy_old_machines(
    globals: &GlobalOptions,
    old: Vec<(Arc<dyn Driver>, Machine)>,
) -> usize {
    let destroying = old.iter().map(|(driver, machine)| async {
        let failed = driver.destroy(machine).await.err()?;
        Some(format!("cannot destroy {}: {}", machine.name, with_causes(&failed)))
    });
    let left: Vec<_> =
        futures_util::stream::iter(destroying).buffer_unordered(DESTROYED_AT_ONCE).collect().await;
    let left: Vec<String> = left.into_iter().flatten().collect();
    for why in &left {
        print_message(why);
    }
    globals.note(&format!("destroyed {} old machines", old.len() - left.len()));
    left.len()
}

struct Backup {
    name: String,
    archive: Archive,
    key: AgeIdentity,
}

async fn read_backup(
    globals: &GlobalOptions,
    arguments: &RestoreArguments,
) -> Result<Backup, CommandError> {
    let credentials = credentials(arguments.credentials_file.as_ref())?;
    let mut access = access(globals, &Config::default(), credentials);
    access.identity_file.clone_from(&arguments.identity);
    let user = |error: &dyn std::error::Error| CommandError::caused(ErrorKind::User, error);
    let target = store::open(&arguments.target, access).map_err(|error| user(&error))?;
    let found = catalog::read(&target, globals.cluster.as_ref()).await;
    let FoundArchive { name, bytes, older, passed_over } = found.map_err(|error| user(&error))?;
    for other in passed_over {
        let other = hint_argument(within(&arguments.target, &other));
        globals.note(&format!(
            "restoring the backup {name} of the cluster that was restored before. The original cluster went \
             on with backups: `raptor restore {other}` takes its newest one"
        ));
    }
    let refuse = |error: &ArchiveError| {
        let refused = CommandError::user(format!("{name}: {}", with_causes(error)));
        match older.first() {
            Some(older) if *error != ArchiveError::WrongKey => {
                let older = hint_argument(within(&arguments.target, older));
                refused.with_hint(format!("`raptor restore {older}` uses the one before it"))
            }
            _ => refused,
        }
    };
    let head = ArchiveHeader::read(&bytes).map_err(|error| refuse(&error))?;
    let keys = keys(globals, arguments, &head)?;
    let mut opened = Err(ArchiveError::WrongKey);
    let mut fitting = None;
    for key in keys {
        opened = Archive::open(&bytes, &key);
        fitting = Some(key);
        if opened != Err(ArchiveError::WrongKey) {
            break;
        }
    }
    let (archive, is_proven) = opened.map_err(|error| refuse(&error))?;
    let Some(key) = fitting else { return Err(refuse(&ArchiveError::WrongKey)) };
    if !is_proven && !arguments.allow_unverified {
        let error = format!(
            "{name}: nothing proves that a member of {} made it: anybody who knows the public half \
             of the recovery key can write such a backup",
            archive.head.cluster
        );
        return Err(CommandError::user(error).with_hint("--allow-unverified restores it anyway"));
    }
    Ok(Backup { name, archive, key })
}

/// The URL of a backup in a folder.
fn within(place: &str, name: &str) -> String {
    let (place, query) = match place.split_once('?') {
        Some((folder, query)) if place.contains("://") => (folder, format!("?{query}")),
        _ => (place, String::new()),
    };
    format!("{}/{name}{query}", place.trim_end_matches('/'))
}

/// The key that the user named. Otherwise the keys of this home, the cluster's own first.
fn keys(
    globals: &GlobalOptions,
    arguments: &RestoreArguments,
    head: &ArchiveHeader,
) -> Result<Vec<AgeIdentity>, CommandError> {
    let user = |error: &dyn std::error::Error| CommandError::caused(ErrorKind::User, error);
    let home = Home::new(&globals.home);
    let path = arguments.key.clone().unwrap_or_else(|| home.recovery_file(head.cluster_id));
    let mut keys: Vec<_> =
        recovery_key::load(&path).map_err(|error| user(&error))?.into_iter().collect();
    if arguments.key.is_none() {
        keys.extend(recovery_key::kept(&home).into_iter().map(|kept| kept.key));
    }
    if keys.is_empty() {
        return Err(CommandError::user(format!("there is no recovery key at {}", path.display()))
            .with_hint("name it with --key FILE; raptor created it together with the cluster"));
    }
    Ok(keys)
}

fn summary(backup: &Backup) -> String {
    let Archive { head, content } = &backup.archive;
    let age = display::format_duration(wall_clock().since(head.created_at));
    let maker = content.document.pointer(&format!("/members/{}/name", content.written_by));
    let maker = maker.and_then(|name| name.as_str()?.parse::<Name>().ok());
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
    fn restore_drill_pauses_the_fleet_and_disables_hooks_and_backups() {
        let mut document = json!({"later": 1, "config": {
            "hooks": {"dns": {"command": "x"}}, "backup": {"every_ms": 5}, "rules": {"r": {"min": 3}},
            "fleet": {"max": 9},
        }});
        disable_in_document(&mut document, ["mine".to_owned()].iter());
        let expected = json!({"later": 1, "config": {
            "hooks": {"mine": null}, "rules": {"r": {"min": 3}}, "fleet": {"max": 9, "paused": true},
            "certificates": {"issuer": "internal"},
        }});
        assert_eq!(document, expected);
        let mut bare = json!({});
        disable_in_document(&mut bare, [].iter());
        assert_eq!(bare["config"]["fleet"]["paused"], true);
    }

    #[test]
    fn restore_drill_uses_another_cluster_name() {
        let name = |text: &str| drill_name(&text.parse().unwrap()).to_string();
        assert_eq!(name("default"), "default-drill");
        assert!(name(&"a".repeat(63)).ends_with("a-drill"));
    }

    #[test]
    fn backup_name_is_inserted_before_the_query_of_the_address() {
        assert_eq!(within("/mnt/b/", "x.raptor"), "/mnt/b/x.raptor");
        assert_eq!(within("s3://b/f?region=r", "x.raptor"), "s3://b/f/x.raptor?region=r");
    }
}
