//! `raptor secret`: values that only selected members can read, and the recovery key that opens them all.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use raptor_agent::secrets::unreadable;
use raptor_api::request::GetAppSecrets;
use raptor_api::{DocumentChange, WriteRequest};
use raptor_client::confirm::confirm;
use raptor_client::connect::agent::{self, Connection};
use raptor_client::connect::reconnect_members::warn_if_cut_off;
use raptor_client::doctor::RECOVERY_SAVED;
use raptor_client::error::{CommandError, ErrorKind};
use raptor_client::machines::pool::Pool;
use raptor_client::secrets::{self, recipients, sealed, users_of};
use raptor_client::{display, journal};
use raptor_machines::cluster_key::{self, CLUSTER_KEY};
use raptor_machines::config::Home;
use raptor_machines::recovery_key;
use raptor_model::secret::POOL_KEY;
use raptor_model::text_decoding::is_quoted;
use raptor_model::{
    FieldPath, Name, NodeId, SecretExposure, SecretRecord, SecretRecords, Selector, Status,
    Timestamp,
};
use raptor_store::document::{MEMBERS, SECRETS};
use raptor_store::secrets::{Decryptor, PROOF_SECRET, VALUE_SIZE_MAX};
use raptor_sys::clock::wall_clock;
use serde::Serialize;
use serde_json::Value;

use crate::cli::commands::pool;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{self, Report, Table, Text, print};
use crate::cli::terminal;

/// Manage secrets: tokens, passwords and keys that only selected members can read
///
/// Secrets are stored in the cluster's document, encrypted for the selected members and for the recovery
/// key. raptor reads a value from standard input, or asks for it, so that it never appears on a command
/// line. `token_secret` of a compute type names the secret with its API token. A program on a member
/// reads a secret with `raptor secret get NAME`, as root.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor secret set hetzner < token.txt
  raptor secret set do-token --select zone=home --note 'DigitalOcean, may make droplets'
  raptor secret ls
  DB_PASSWORD=$(raptor secret get db-password)    in a program on a member, as root
  raptor secret rotate hetzner < new-token.txt
  raptor secret rm hetzner
  raptor secret recovery")]
pub enum SecretCommand {
    /// Store a secret; the value comes from standard input
    #[command(after_long_help = "Examples:
  raptor secret set hetzner < token.txt
  raptor secret set do-token --select zone=home --note 'DigitalOcean'")]
    Set(SecretSetArguments),
    /// List the secrets, how many members can read them, and which to replace
    #[command(after_long_help = "Examples:
  raptor secret ls")]
    Ls,
    /// Print the value of a secret
    ///
    /// This works as root on a member that can read the secret, and wherever the recovery key is.
    #[command(after_long_help = "Examples:
  raptor secret get db-password
  DB_PASSWORD=$(raptor secret get db-password) ./my-program
  raptor secret get tls-key > /etc/ssl/private/my.key")]
    Get {
        /// Secret
        name: Name,
    },
    /// Delete a secret
    #[command(after_long_help = "Examples:
  raptor secret rm hetzner")]
    Rm {
        /// Secret
        name: Name,
    },
    /// Replace the value of a secret; the same members can read it
    ///
    /// The new value comes from standard input. For `cluster-ssh`, the cluster's own SSH key, raptor
    /// creates it.
    #[command(after_long_help = "Examples:
  raptor secret rotate hetzner < new-token.txt
  raptor secret rotate cluster-ssh")]
    Rotate {
        /// Secret
        name: Name,
    },
    /// Show where the recovery key is, or replace it with --new
    #[command(after_long_help = "Examples:
  raptor secret recovery
  raptor secret recovery --saved
  raptor secret recovery --new")]
    Recovery {
        /// Create a new key; the old one cannot open later secrets and backups
        #[arg(long)]
        new: bool,
        /// Confirm that you keep a copy of the key in a safe place; `raptor doctor` warns until then
        #[arg(long, conflicts_with = "new")]
        saved: bool,
    },
}

#[derive(Debug, Args)]
pub struct SecretSetArguments {
    /// Name of the secret
    pub name: Name,

    /// Full members that can read it: KEY=VALUE and KEY!=VALUE joined by commas [default: all]
    #[arg(long, value_name = "SELECTOR")]
    pub select: Option<Selector>,

    /// Note for people: what it is for
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub note: String,
}

#[derive(Debug, Serialize)]
struct SecretRow {
    name: Name,
    select: String,
    note: String,
    set_at: Option<Timestamp>,
    /// Names of the members that can read it.
    holders: Vec<String>,
    recoverable: bool,
    /// Members that know the value but may not read it any more. The value should be replaced.
    rotate: Vec<FormerHolder>,
}

#[derive(Debug, Serialize)]
struct FormerHolder {
    at: Timestamp,
    id: NodeId,
    node: String,
    reason: String,
}

#[derive(Debug, Serialize)]
struct SetPlan {
    note: String,
    secret: Name,
    select: String,
}

impl Report for SetPlan {
    fn text(&self, text: &mut Text) {
        text.line(&self.note);
    }
}

#[derive(Debug, Serialize)]
struct ReadPlan {
    read: Name,
}

impl Report for ReadPlan {
    fn text(&self, text: &mut Text) {
        text.line(format!("read secret {}", self.read));
    }
}

#[derive(Debug, Serialize)]
struct SecretChanged {
    /// The note in the log.
    done: String,
    /// The secret, if it has a new value from the user.
    #[serde(skip)]
    set: Option<Name>,
}

impl Report for SecretChanged {
    fn text(&self, _: &mut Text) {}

    fn remarks(&self, text: &mut Text) {
        if let Some(name) = &self.set {
            text.note(format!("`raptor secret get {name}` prints it on members that can read it"));
        }
    }
}

pub async fn run(globals: &GlobalOptions, command: SecretCommand) -> CommandResult<'_> {
    let connection = match agent::open(globals).await {
        // The recovery key is needed most when no member answers.
        Err(error) if matches!(command, SecretCommand::Recovery { new: false, saved: false }) => {
            return Ok(kept_recovery_keys(globals, error)?.into());
        }
        opened => opened?,
    };
    let document = connection.client.document().await?;
    let records = secrets::records(&document);
    match command {
        SecretCommand::Ls => Ok(rows(&records, &names(&document)).into()),
        SecretCommand::Get { name } => {
            if !records.contains_key(&name) {
                return Err(unknown(&name, &records));
            }
            Ok(Outcome::change(ReadPlan { read: name.clone() }, async move {
                get(globals, &connection, &document, &name).await.map(|()| Outcome::ENDED)
            }))
        }
        SecretCommand::Set(arguments) => {
            let SecretSetArguments { name, select, note } = arguments;
            check_settable(&name)?;
            if secrets::is_of_revision(&document, &name) {
                let error = CommandError::user(format!(
                    "{name} has the values or the key of an app's revision"
                ));
                return Err(error.with_hint("change the app's file, and run `raptor deploy`"));
            }
            let select = select.unwrap_or_default();
            if select.keys().any(|key| key == "status") {
                return Err(CommandError::usage(
                    "--select cannot use the status, because it changes: select by name or label",
                ));
            }
            let record = SecretRecord { select, note, ..SecretRecord::default() };
            let verb = if records.contains_key(&name) { "replace" } else { "set" };
            Ok(set(globals, connection, document, name, record, verb))
        }
        SecretCommand::Rotate { name } => rotate(globals, connection, document, name).await,
        SecretCommand::Rm { name } => {
            if !records.contains_key(&name) {
                return Err(unknown(&name, &records));
            }
            Ok(remove(globals, connection, &document, &name))
        }
        SecretCommand::Recovery { new: true, .. } => {
            replace_recovery_key(globals, connection, document).await
        }
        SecretCommand::Recovery { saved: true, .. } => {
            confirm_saved(globals, connection, &document)
        }
        SecretCommand::Recovery { .. } => {
            Ok(find_recovery_key(globals, &connection, &document)?.into())
        }
    }
}

async fn rotate(
    globals: &GlobalOptions,
    connection: Connection,
    document: Value,
    name: Name,
) -> CommandResult<'_> {
    if name.as_str() == CLUSTER_KEY {
        let change = cluster_key::generate(&document, wall_clock());
        let change = change.map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
        let request = WriteRequest { note: format!("rotate secret {name}"), changes: vec![change] };
        return Ok(Outcome::change(request.clone(), write(globals, connection, request, None)));
    }
    if name.as_str() == POOL_KEY {
        return Ok(pool::rotate_key(Pool::read(globals, &connection.client).await?));
    }
    if name.as_str() == PROOF_SECRET {
        let error = CommandError::user(format!("{name} is derived from the recovery key"));
        return Err(error.with_hint("`raptor secret recovery --new` replaces both"));
    }
    let records = secrets::records(&document);
    let known = records.get(&name).ok_or_else(|| unknown(&name, &records))?;
    if known.is_managed() {
        let error = CommandError::user(format!("the members create the secret {name}"));
        return Err(error.with_hint(format!("after `raptor secret rm {name}` they make a new one")));
    }
    let record = SecretRecord {
        select: known.select.clone(),
        note: known.note.clone(),
        rest: known.rest.clone(),
        ..SecretRecord::default()
    };
    if secrets::is_of_revision(&document, &name) {
        return encrypt_again(globals, connection, document, name, record).await;
    }
    Ok(set(globals, connection, document, name, record, "rotate"))
}

/// For the values of a revision, which only a deploy can change. It ends the request to rotate them.
async fn encrypt_again(
    globals: &GlobalOptions,
    connection: Connection,
    document: Value,
    name: Name,
    record: SecretRecord,
) -> CommandResult<'_> {
    let app = record.app().unwrap_or_default().to_owned();
    let text = connection.client.call(&GetAppSecrets { app }).await?.values.remove(name.as_str());
    let text = || {
        text.map(Into::into)
            .ok_or_else(|| CommandError::user(format!("this member cannot read {name}")))
    };
    let changes = vec![sealed(globals, &connection, &document, &name, record, text).await?];
    let request = WriteRequest {
        note: format!("keep the values of {name}, and encrypt them again"),
        changes,
    };
    Ok(Outcome::change(request.clone(), write(globals, connection, request, None)))
}

/// Removes a secret, after a confirmation if something needs it.
fn remove<'a>(
    globals: &'a GlobalOptions,
    connection: Connection,
    document: &Value,
    name: &Name,
) -> Outcome<'a> {
    let users = users_of(document, name).join(", ");
    let mut note = format!("remove secret {name}");
    if !users.is_empty() {
        note = format!("{note}, which is in use: {users}");
    }
    let path = FieldPath::root().join(SECRETS).join(name.as_str()).to_string();
    let request = WriteRequest { note, changes: vec![DocumentChange::Unset { path }] };
    Outcome::change(request.clone(), async move {
        warn_if_cut_off(globals, &connection);
        if !users.is_empty() {
            confirm(globals, &request.note).await?;
        }
        write(globals, connection, request, None).await
    })
}

/// Refuses the secrets that raptor creates itself.
fn check_settable(name: &Name) -> Result<(), CommandError> {
    let hint = match name.as_str() {
        CLUSTER_KEY => "`raptor secret rotate cluster-ssh` replaces it",
        POOL_KEY => "`raptor secret rotate pool-ssh` replaces it",
        PROOF_SECRET => "`raptor secret recovery --new` replaces it",
        _ => return Ok(()),
    };
    Err(CommandError::user(format!("raptor itself creates the secret {name}")).with_hint(hint))
}

/// Prints a value, if a key of this home can decrypt it.
async fn get(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &Value,
    name: &Name,
) -> Result<(), CommandError> {
    let value =
        secrets::read(globals, connection, document, name.as_str()).await?.map_err(|why| {
            CommandError::user(format!("the secret {name} cannot be read here: {why}")).with_hint(
            "run it as root on a member that can read the secret: `raptor secret ls -o json` lists \
             these members",
        )
        })?;
    if std::io::stdout().is_terminal() { print(&value) } else { output::print_raw(&value) }?;
    // `$(...)` removes the line break again.
    if value.ends_with('\n') { Ok(()) } else { print("\n") }
}

/// Asks for a new value, encrypts it, and replaces the old ones with it.
fn set<'a>(
    globals: &'a GlobalOptions,
    connection: Connection,
    document: Value,
    name: Name,
    record: SecretRecord,
    verb: &str,
) -> Outcome<'a> {
    let note = format!("{verb} secret {name}");
    let plan =
        SetPlan { note: note.clone(), secret: name.clone(), select: record.select.to_string() };
    Outcome::change(plan, async move {
        // A stolen member is cut off, and does not know why.
        warn_if_cut_off(globals, &connection);
        let old = secrets::open(globals, &document, connection.status.cluster_id)
            .ok()
            .and_then(|open| open(name.as_str()).ok());
        let mut is_same = false;
        let ask = || {
            let text = terminal::ask_text(&format!("value of {name}: "), VALUE_SIZE_MAX)?;
            is_same = old.as_ref() == Some(&text);
            if is_quoted(&text) {
                globals.note("the value is in quotes, and they are stored with it");
            }
            Ok(text)
        };
        let mut record =
            secrets::with_value(globals, &connection, &document, &name, record, ask).await?;
        if let Some(old) = secrets::records(&document).get(&name).filter(|_| is_same) {
            keep_exposures(globals, old, &mut record);
        }
        let changes = vec![secrets::change(&name, &record)];
        write(globals, connection, WriteRequest { note, changes }, Some(name)).await
    })
}

/// Whoever knew a value still knows it when it is stored again.
fn keep_exposures(globals: &GlobalOptions, old: &SecretRecord, new: &mut SecretRecord) {
    for (node, exposure) in old.to_rotate() {
        globals
            .note(&format!("the value is the same as before, so {} still knows it", exposure.name));
        for (id, value) in &mut new.values {
            value.exposed.insert(node, SecretExposure { value: id.clone(), ..exposure.clone() });
        }
    }
}

async fn write<'a>(
    globals: &GlobalOptions,
    connection: Connection,
    request: WriteRequest,
    set: Option<Name>,
) -> CommandResult<'a> {
    journal::write_document(globals, &connection.client, &request, None).await?;
    Ok(SecretChanged { done: request.note, set }.into())
}

fn unknown(name: &Name, records: &SecretRecords) -> CommandError {
    let known = records.keys().map(Name::as_str);
    CommandError::unknown("secret", name.as_str(), known, "`raptor secret ls` lists them")
}

fn names(document: &Value) -> BTreeMap<NodeId, String> {
    let members = document.get(MEMBERS).and_then(Value::as_object);
    let name = |(node, admission): (&String, &Value)| {
        Some((node.parse().ok()?, admission.get("name")?.as_str()?.to_owned()))
    };
    members.into_iter().flatten().filter_map(name).collect()
}

fn rows(records: &SecretRecords, names: &BTreeMap<NodeId, String>) -> Vec<SecretRow> {
    let mut rows = Vec::new();
    for (name, record) in records {
        let value = record.current().map(|(_, value)| value);
        let mut holders = Vec::new();
        for node in value.iter().flat_map(|value| value.keys.keys()) {
            holders.push(names.get(node).cloned().unwrap_or_else(|| node.short()));
        }
        holders.sort();
        let mut rotate = Vec::new();
        for (id, exposure) in record.to_rotate() {
            let node = exposure.name.to_string();
            rotate.push(FormerHolder {
                at: exposure.at,
                id,
                node,
                reason: exposure.reason.clone(),
            });
        }
        rows.push(SecretRow {
            name: name.clone(),
            select: record.select.to_string(),
            note: record.note.clone(),
            set_at: value.map(|value| value.set_at),
            holders,
            recoverable: value.is_some_and(|value| !value.recovery.is_empty()),
            rotate,
        });
    }
    rows
}

impl Report for Vec<SecretRow> {
    fn text(&self, text: &mut Text) {
        let mut table = Table::new(["Secret", "For", "Members", "Set", "Rotate", "Note"]);
        let now = wall_clock();
        for row in self {
            let select = if row.select.is_empty() { "all" } else { &row.select };
            let holders = match row.holders.len() {
                0 => "none".to_owned(),
                count => count.to_string(),
            };
            let set =
                row.set_at.map(|at| format!("{} ago", display::format_duration(now.since(at))));
            let former: Vec<&str> = row.rotate.iter().map(|holder| holder.node.as_str()).collect();
            let rotate = match former.as_slice() {
                [] => String::new(),
                names => format!("yes, known to {}", names.join(", ")),
            };
            table.push([
                row.name.as_str(),
                select,
                &holders,
                &set.unwrap_or_default(),
                &rotate,
                &row.note,
            ]);
        }
        text.push(table.render());
    }
}

#[derive(Debug, Serialize)]
struct RecoveryKey {
    /// Null if the key is not in this home.
    path: Option<PathBuf>,
    /// Null if the cluster has none.
    public: Option<String>,
    /// Further recovery keys of the cluster, which are not in this home.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    others: Vec<String>,
}

impl Report for RecoveryKey {
    fn text(&self, text: &mut Text) {
        for key in &self.others {
            text.message(format!("warning: {}", secrets::foreign_key_warning(key)));
        }
        match (&self.public, &self.path) {
            (None, _) => text.fail(
                CommandError::user("the cluster has no recovery key")
                    .with_hint("`raptor secret recovery --new` creates one"),
            ),
            (Some(public), None) => text.fail(
                CommandError::user(format!("the recovery key {public} is not in this home"))
                    .with_hint(
                        "look on the computer that created the cluster; `--new` makes a new key",
                    ),
            ),
            (Some(_), Some(path)) => {
                text.note("keep a private copy outside this computer");
                text.line(path.display());
            }
        }
    }
}

/// The recovery keys of this home. Programs get the first.
#[derive(Debug, Serialize)]
struct KeptKeys {
    #[serde(flatten)]
    first: RecoveryKey,
    #[serde(skip)]
    paths: Vec<PathBuf>,
}

impl Report for KeptKeys {
    fn text(&self, text: &mut Text) {
        text.note("no member answers; recovery keys in this home:");
        for path in &self.paths {
            text.line(path.display());
        }
    }
}

#[derive(Debug, Serialize)]
struct NewKeyPlan {
    note: &'static str,
    path: PathBuf,
}

impl Report for NewKeyPlan {
    fn text(&self, text: &mut Text) {
        text.line(format!("{} in {}", self.note, self.path.display()));
    }
}

/// The recovery keys of this home, when no member answers (`error`).
fn kept_recovery_keys(
    globals: &GlobalOptions,
    error: CommandError,
) -> Result<KeptKeys, CommandError> {
    let home = Home::new(&globals.home);
    let contexts = agent::read_contexts(globals)?;
    let name = globals.cluster.as_ref().or(contexts.current.as_ref());
    let genesis = name.and_then(|name| contexts.contexts.get(name)?.genesis.as_ref());
    let own = genesis.map(|genesis| home.recovery_file(genesis.cluster_id()));
    let mut kept = recovery_key::kept(&home);
    if kept.iter().any(|kept| Some(&kept.path) == own.as_ref()) {
        kept.retain(|kept| Some(&kept.path) == own.as_ref());
    }
    let Some(first) = kept.first() else {
        let folder = home.recovery_folder();
        return Err(error.with_detail(format!("there is no recovery key in {}", folder.display())));
    };
    let first = RecoveryKey {
        others: Vec::new(),
        path: Some(first.path.clone()),
        public: Some(first.key.recipient().to_string()),
    };
    Ok(KeptKeys { first, paths: kept.into_iter().map(|kept| kept.path).collect() })
}

fn find_recovery_key(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &Value,
) -> Result<RecoveryKey, CommandError> {
    let path = Home::new(&globals.home).recovery_file(connection.status.cluster_id);
    let ours =
        recovery_key::load(&path).map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    let known = recipients(document)?;
    let own = ours.map(|key| key.recipient()).filter(|key| known.contains(key));
    let public = own.as_ref().or(known.first());
    Ok(RecoveryKey {
        path: own.is_some().then_some(path),
        public: public.map(ToString::to_string),
        others: known.iter().filter(|key| Some(*key) != public).map(ToString::to_string).collect(),
    })
}

fn confirm_saved<'a>(
    globals: &GlobalOptions,
    connection: Connection,
    document: &Value,
) -> CommandResult<'a> {
    let public = find_recovery_key(globals, &connection, document)?.public.ok_or_else(|| {
        CommandError::user("the cluster has no recovery key")
            .with_hint("`raptor secret recovery --new` creates one")
    })?;
    let changes =
        vec![DocumentChange::Set { path: RECOVERY_SAVED.to_owned(), value: public.into() }];
    let request = WriteRequest { note: "confirm a copy of the recovery key".to_owned(), changes };
    Ok(Outcome::change(request.clone(), async move {
        connection.client.write(&request).await?;
        Ok(SecretChanged { done: request.note, set: None }.into())
    }))
}

async fn replace_recovery_key(
    globals: &GlobalOptions,
    connection: Connection,
    document: Value,
) -> CommandResult<'_> {
    let home = Home::new(&globals.home);
    let path = home.recovery_file(connection.status.cluster_id);
    let secrets = secrets::records(&document);
    let openers = secrets::openers(&home)?;
    refuse_loss(&connection, &secrets, &openers).await?;
    let plan = NewKeyPlan { note: "create a new recovery key", path: path.clone() };
    Ok(Outcome::change(plan, async move {
        let public = secrets::replace_recovery_key(globals, &connection, &document).await?;
        Ok(RecoveryKey { path: Some(path), public: Some(public), others: Vec::new() }.into())
    }))
}

/// Refuses to replace the recovery key if nobody could read some secrets afterwards.
async fn refuse_loss(
    connection: &Connection,
    secrets: &SecretRecords,
    openers: &[Decryptor],
) -> Result<(), CommandError> {
    let members = connection.client.members().await?;
    let running = members.iter().filter(|member| member.status == Status::Alive);
    let running = running.map(|member| member.id).collect();
    let lost = unreadable(secrets, openers, &running);
    if lost.is_empty() {
        return Ok(());
    }
    let lost: Vec<&str> = lost.into_iter().map(Name::as_str).collect();
    let text = format!(
        "a new recovery key could not read {}: no running member can, and the old key is not here",
        lost.join(", ")
    );
    Err(CommandError::user(text).with_hint(
        "run this on the computer with the old key, or delete them first with `raptor secret rm`",
    ))
}
