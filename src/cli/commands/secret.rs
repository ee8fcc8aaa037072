//! `raptor secret`: values that only selected members can read.

mod recovery;
pub(super) mod usage;

use std::collections::BTreeMap;
use std::time::SystemTime;

use clap::{Args, Subcommand};
use raptor_api::{DocumentChange, WriteRequest};
use raptor_machines::cluster_key::{self, CLUSTER_KEY};
use raptor_machines::recovery_key;
use raptor_model::text_decoding::is_quoted;
use raptor_model::{
    FieldPath, Member, Name, NodeId, Role, SecretRecord, SecretRecords, Selector, Timestamp,
};
use raptor_planner::machines::RecipientCandidate;
use raptor_store::document::{MEMBERS, SECRETS};
use raptor_store::secrets::envelope_encryption::seal;
use raptor_store::secrets::{AgeRecipient, PROOF_SECRET, VALUE_SIZE_MAX};
use raptor_sys::clock::{self, wall_clock};
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::connect::{Connection, agent};
use crate::cli::error::{CliError, ErrorKind};
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::confirm::confirm;
use crate::cli::output::{Table, duration, print, print_json};
use crate::cli::secret_decryption;
use crate::cli::terminal::password;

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
  raptor secret recovery --new")]
    Recovery {
        /// Create a new key; the old one cannot open later secrets and backups
        #[arg(long)]
        new: bool,
    },
}

/// Options of `secret set`.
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

/// One row of `secret ls`.
#[derive(Debug, Serialize)]
struct SecretRow<'a> {
    name: &'a Name,
    select: String,
    note: &'a str,
    set_at: Option<Timestamp>,
    /// Names of the members that can read it.
    holders: Vec<String>,
    /// True if the recovery key can read it.
    recoverable: bool,
    /// Members that know the value but may not read it any more. The value should be replaced.
    rotate: Vec<Value>,
}

/// Runs one of the commands.
///
/// # Errors
/// No agent answers, or an argument is wrong.
pub async fn run(globals: &GlobalOptions, command: SecretCommand) -> Result<ExitStatus, CliError> {
    let connection = match agent::open(globals).await {
        // The recovery key is needed most when no member answers.
        Err(error) if matches!(command, SecretCommand::Recovery { new: false }) => {
            return recovery::show_kept(globals, error);
        }
        opened => opened?,
    };
    let document = connection.client.document().await?;
    let records = secret_decryption::records(&document);
    match command {
        SecretCommand::Ls => {
            let names = names(&document);
            let rows = rows(&records, &names);
            if globals.format.is_json() { print_json(&rows)? } else { print(&table(&rows))? }
        }
        SecretCommand::Get { name } => get(globals, &connection, &document, &name)?,
        SecretCommand::Set(arguments) => {
            let SecretSetArguments { name, select, note } = arguments;
            check_settable(&name)?;
            let select = select.unwrap_or_default();
            if select.keys().any(|key| key == "status") {
                return Err(CliError::usage(
                    "--select cannot use the status, because it changes: select by name or label",
                ));
            }
            let record = SecretRecord { select, note, ..SecretRecord::default() };
            let verb = if records.contains_key(&name) { "replace" } else { "set" };
            write(globals, &connection, &document, &name, record, verb).await?;
        }
        SecretCommand::Rotate { name } if name.as_str() == CLUSTER_KEY => {
            let change = cluster_key::generate(&document, wall_clock());
            let change = change.map_err(|error| CliError::caused(ErrorKind::User, &error))?;
            change_document(globals, &connection, format!("rotate secret {name}"), vec![change])
                .await?;
        }
        SecretCommand::Rotate { name } if name.as_str() == PROOF_SECRET => {
            let error = CliError::user(format!("{name} is derived from the recovery key"));
            return Err(error.with_hint("`raptor secret recovery --new` replaces both"));
        }
        SecretCommand::Rotate { name } => {
            let known = records.get(&name).ok_or_else(|| unknown(&name, &records))?;
            let record = SecretRecord {
                select: known.select.clone(),
                note: known.note.clone(),
                rest: known.rest.clone(),
                ..SecretRecord::default()
            };
            write(globals, &connection, &document, &name, record, "rotate").await?;
        }
        SecretCommand::Rm { name } => {
            if !records.contains_key(&name) {
                return Err(unknown(&name, &records));
            }
            remove(globals, &connection, &document, &name).await?;
        }
        SecretCommand::Recovery { new } => {
            recovery::run(globals, &connection, &document, new).await?;
        }
    }
    Ok(ExitStatus::DONE)
}

/// Removes a secret, after a confirmation if something needs it.
async fn remove(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &Value,
    name: &Name,
) -> Result<(), CliError> {
    let users = usage::users(document, name).join(", ");
    let mut note = format!("remove secret {name}");
    if !users.is_empty() {
        note = format!("{note}, which is in use: {users}");
        if !globals.dry_run {
            confirm(globals, &note).await?;
        }
    }
    let path = FieldPath::root().join(SECRETS).join(name.as_str()).to_string();
    let change = DocumentChange::Unset { path };
    change_document(globals, connection, note, vec![change]).await
}

/// Refuses the secrets that raptor creates itself.
fn check_settable(name: &Name) -> Result<(), CliError> {
    let hint = match name.as_str() {
        CLUSTER_KEY => "`raptor secret rotate cluster-ssh` replaces it",
        PROOF_SECRET => "`raptor secret recovery --new` replaces it",
        _ => return Ok(()),
    };
    Err(CliError::user(format!("raptor itself creates the secret {name}")).with_hint(hint))
}

/// Prints a value, if a key of this home can decrypt it.
fn get(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &Value,
    name: &Name,
) -> Result<(), CliError> {
    let records = secret_decryption::records(document);
    if !records.contains_key(name) {
        return Err(unknown(name, &records));
    }
    let secrets = secret_decryption::open(globals, document, connection.status.cluster_id)?;
    let value = secrets(name.as_str()).map_err(|why| {
        CliError::user(format!("the secret {name} cannot be read here: {why}")).with_hint(
            "run it as root on a member that can read the secret: `raptor secret ls -o json` lists \
             these members",
        )
    })?;
    print(&value)?;
    // `$(...)` removes the line break again.
    if value.ends_with('\n') { Ok(()) } else { print("\n") }
}

/// Encrypts a new value, and replaces the old ones with it.
async fn write(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &Value,
    name: &Name,
    record: SecretRecord,
    verb: &str,
) -> Result<(), CliError> {
    let note = format!("{verb} secret {name}");
    if globals.dry_run {
        let plan = json!({ "note": note, "secret": name, "select": record.select.to_string() });
        return globals.print_plan(&format!("{note}\n"), &plan);
    }
    let text = || {
        let text = password::ask_text(&format!("value of {name}: "), VALUE_SIZE_MAX)?;
        if is_quoted(&text) {
            globals.note("the value is in quotes, and they are stored with it");
        }
        Ok(text)
    };
    let change = sealed(globals, connection, document, name, record, text).await?;
    change_document(globals, connection, note, vec![change]).await?;
    globals.note(&format!("`raptor secret get {name}` prints it on members that can read it"));
    Ok(())
}

/// The change that stores `text` as the only value of the secret `record`.
pub(in crate::cli::commands) async fn sealed(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &Value,
    name: &Name,
    mut record: SecretRecord,
    text: impl FnOnce() -> Result<zeroize::Zeroizing<String>, CliError>,
) -> Result<DocumentChange, CliError> {
    let members = connection.client.members().await?;
    let holders = holders(document, &members, &record.select);
    let recovery = recipients(document)?;
    if holders.is_empty() && recovery.is_empty() {
        return Err(CliError::user("no member can read it, and there is no recovery key")
            .with_hint(
                "choose labels that `raptor members -o wide` shows, or create a recovery key: \
                 `raptor secret recovery --new`",
            ));
    }
    if holders.is_empty() {
        globals.note("no member can read it yet, only the recovery key");
    }
    let text = text()?;
    let random = |error| CliError::caused(ErrorKind::User, &error);
    let seed = zeroize::Zeroizing::new(clock::random::<32>().map_err(random)?);
    let value = seal(&text, holders, &recovery, wall_clock(), &seed)
        .map_err(|error| CliError::caused(ErrorKind::User, &error))?;
    let id = clock::value_id().map_err(random)?;
    record.values = [(id, value)].into();
    let path = FieldPath::root().join(SECRETS).join(name.as_str()).to_string();
    Ok(DocumentChange::Set { path, value: json!(record) })
}

async fn change_document(
    globals: &GlobalOptions,
    connection: &Connection,
    note: String,
    changes: Vec<DocumentChange>,
) -> Result<(), CliError> {
    if globals.dry_run {
        let request = WriteRequest { note, changes };
        return globals.print_plan(&format!("{}\n", request.note), &request);
    }
    let done = json!({ "done": note });
    connection.client.write(&WriteRequest { note, changes }).await?;
    if globals.format.is_json() { print_json(&done) } else { Ok(()) }
}

/// The members that may read a secret with this selector, as far as is known.
fn holders(document: &Value, members: &[Member], select: &Selector) -> Vec<NodeId> {
    let may_hold = |member: &&Member| {
        let role =
            document.get(MEMBERS).and_then(|all| all.get(member.id.to_string())?.get("role"));
        let role = role.and_then(|role| serde_json::from_value::<Role>(role.clone()).ok());
        let candidate = RecipientCandidate {
            name: &member.name,
            role: role.unwrap_or_default(),
            seen: Some(member),
        };
        candidate.may_hold(select) == Some(true)
    };
    members.iter().filter(may_hold).map(|member| member.id).collect()
}

/// The public halves of the recovery keys in the document.
fn recipients(document: &Value) -> Result<Vec<AgeRecipient>, CliError> {
    recovery_key::recipients(document).map_err(|error| {
        CliError::caused(ErrorKind::User, &error)
            .with_hint("`raptor secret recovery --new` creates a new one")
    })
}

fn unknown(name: &Name, records: &SecretRecords) -> CliError {
    let known = records.keys().map(Name::as_str);
    CliError::unknown("secret", name.as_str(), known, "`raptor secret ls` lists them")
}

/// The members' names, by their keys.
fn names(document: &Value) -> BTreeMap<NodeId, String> {
    let members = document.get(MEMBERS).and_then(Value::as_object);
    let name = |(node, admission): (&String, &Value)| {
        Some((node.parse().ok()?, admission.get("name")?.as_str()?.to_owned()))
    };
    members.into_iter().flatten().filter_map(name).collect()
}

fn rows<'a>(records: &'a SecretRecords, names: &BTreeMap<NodeId, String>) -> Vec<SecretRow<'a>> {
    let row = |(name, record): (&'a Name, &'a SecretRecord)| {
        let value = record.current().map(|(_, value)| value);
        let called = |node: &NodeId| names.get(node).cloned().unwrap_or_else(|| node.short());
        let mut holders: Vec<String> =
            value.iter().flat_map(|value| value.keys.keys()).map(called).collect();
        holders.sort();
        let rotate = record.to_rotate().into_iter().map(|(node, exposure)| {
            json!({
                "id": node,
                "node": exposure.name,
                "reason": exposure.reason,
                "at": exposure.at,
            })
        });
        SecretRow {
            name,
            select: record.select.to_string(),
            note: &record.note,
            set_at: value.map(|value| value.set_at),
            holders,
            recoverable: value.is_some_and(|value| !value.recovery.is_empty()),
            rotate: rotate.collect(),
        }
    };
    records.iter().map(row).collect()
}

fn table(rows: &[SecretRow<'_>]) -> String {
    let mut table = Table::new(["Secret", "For", "Members", "Set", "Rotate", "Note"]);
    let now: Timestamp = SystemTime::now().into();
    for row in rows {
        let all = if row.select.is_empty() { "all" } else { &row.select };
        let held = match row.holders.len() {
            0 => "none".to_owned(),
            count => count.to_string(),
        };
        let set = row.set_at.map(|at| format!("{} ago", duration::show(now.since(at))));
        let knows = row.rotate.iter().filter_map(|it| it["node"].as_str()).collect::<Vec<_>>();
        let rotate = if knows.is_empty() {
            String::new()
        } else {
            format!("yes, known to {}", knows.join(", "))
        };
        table.push([
            row.name.to_string(),
            all.to_owned(),
            held,
            set.unwrap_or_default(),
            rotate,
            row.note.to_owned(),
        ]);
    }
    table.render()
}
