//! `raptor secret recovery`

use raptor_agent::secrets::rewrap;
use raptor_api::{DocumentChange, WriteRequest};
use raptor_machines::config::{Home, identity_file};
use raptor_machines::executor::backup_key::proof_of;
use raptor_machines::recovery_key;
use raptor_model::{Name, SecretRecords, Status};
use raptor_store::document::RECOVERY;
use raptor_store::secrets::Decryptor;
use raptor_sys::clock::wall_clock;
use serde_json::{Value, json};

use crate::cli::commands::secret::recipients;
use crate::cli::connect::{Connection, agent};
use crate::cli::error::{CliError, ErrorKind};
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{print, print_json};
use crate::cli::secret_decryption;

/// Shows the recovery keys of this home, when no member answers (`error`).
pub(super) fn show_kept(globals: &GlobalOptions, error: CliError) -> Result<ExitStatus, CliError> {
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
    if globals.format.is_json() {
        let public = first.key.recipient().to_string();
        print_json(&json!({ "public": public, "path": first.path }))?;
        return Ok(ExitStatus::DONE);
    }
    globals.note("no member answers; recovery keys in this home:");
    let paths = kept.iter().map(|kept| format!("{}\n", kept.path.display()));
    print(&paths.collect::<String>())?;
    Ok(ExitStatus::DONE)
}

/// Shows where the recovery key is, or creates a new one.
pub(super) async fn run(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &Value,
    new: bool,
) -> Result<(), CliError> {
    let home = Home::new(&globals.home);
    let (cluster, name) = (connection.status.cluster_id, &connection.status.cluster);
    let path = home.recovery_file(cluster);
    let known = recipients(document);
    if new {
        let secrets = secret_decryption::records(document);
        let openers = openers(&home)?;
        refuse_loss(connection, &secrets, &openers).await?;
        if globals.dry_run {
            let plan = json!({ "note": "create a new recovery key", "path": path });
            let text = format!("create a new recovery key in {}\n", path.display());
            return globals.print_plan(&text, &plan);
        }
        let failed = |error| CliError::caused(ErrorKind::User, &error);
        let recipient = recovery_key::create(&home, cluster, name).map_err(failed)?;
        let public = recipient.to_string();
        let value = json!({ (&public): { "added_at": wall_clock() } });
        let mut changes = vec![DocumentChange::Set { path: RECOVERY.to_owned(), value }];
        // The new recovery key needs a new key to prove backups.
        if let Some(key) = recovery_key::load(&path).map_err(failed)? {
            changes.push(proof_of(&key, document)?);
        }
        let rewrapped = rewrap::for_recovery_key(&secrets, &openers, recipient);
        changes
            .extend(rewrapped.map_err(|error| CliError::caused(ErrorKind::User, error.as_ref()))?);
        let note = "replace the recovery key".to_owned();
        connection.client.write(&WriteRequest { note, changes }).await?;
        return print_key(globals, &path, Some(&public), true);
    }
    let ours =
        recovery_key::load(&path).map_err(|error| CliError::caused(ErrorKind::User, &error))?;
    let ours = ours.map(|identity| identity.recipient());
    let known = known?;
    let is_here = ours.is_some_and(|ours| known.contains(&ours));
    let public = known.first().map(ToString::to_string);
    print_key(globals, &path, public.as_deref(), is_here)
}

/// The keys in this home that may open secrets: replaced recovery keys, too.
fn openers(home: &Home) -> Result<Vec<Decryptor>, CliError> {
    let member = identity_file::load(&home.identity_file());
    let member = member.map_err(|error| CliError::caused(ErrorKind::User, &error))?;
    let kept = recovery_key::kept(home).into_iter().map(|kept| Decryptor::Recovery(kept.key));
    Ok(member.as_ref().map(Decryptor::member).into_iter().chain(kept).collect())
}

/// Refuses to replace the recovery key if nobody could read some secrets afterwards.
async fn refuse_loss(
    connection: &Connection,
    secrets: &SecretRecords,
    openers: &[Decryptor],
) -> Result<(), CliError> {
    let members = connection.client.members().await?;
    let running = members.iter().filter(|member| member.status == Status::Alive);
    let running = running.map(|member| member.id).collect();
    let lost = rewrap::unreadable(secrets, openers, &running);
    if lost.is_empty() {
        return Ok(());
    }
    let lost: Vec<&str> = lost.into_iter().map(Name::as_str).collect();
    let text = format!(
        "a new recovery key could not read {}: no running member can, and the old key is not here",
        lost.join(", ")
    );
    Err(CliError::user(text).with_hint(
        "run this on the computer with the old key, or delete them first with `raptor secret rm`",
    ))
}

fn print_key(
    globals: &GlobalOptions,
    path: &std::path::Path,
    public: Option<&str>,
    is_here: bool,
) -> Result<(), CliError> {
    if globals.format.is_json() {
        let path = is_here.then_some(path);
        return print_json(&json!({ "public": public, "path": path }));
    }
    match public {
        None => Err(CliError::user("the cluster has no recovery key")
            .with_hint("`raptor secret recovery --new` creates one")),
        Some(public) if !is_here => Err(CliError::user(format!(
            "the recovery key {public} is not in this home"
        ))
        .with_hint("look on the computer that created the cluster; `--new` makes a new key")),
        Some(_) => {
            globals.note("keep a private copy outside this computer");
            print(&format!("{}\n", path.display()))
        }
    }
}
