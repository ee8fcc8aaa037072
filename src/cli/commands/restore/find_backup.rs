//! Finds the backup to restore, and opens it with the right key.

use raptor_machines::config::{Config, Home};
use raptor_machines::recovery_key;
use raptor_machines::ssh::quote::quote;
use raptor_model::Name;
use raptor_store::backup::{Archive, ArchiveError, ArchiveHeader, FoundArchive, catalog, store};
use raptor_store::secrets::AgeIdentity;
use raptor_sys::clock::wall_clock;

use crate::cli::commands::backup::{access, credentials};
use crate::cli::commands::restore::RestoreArguments;
use crate::cli::error::{CliError, ErrorKind, with_causes};
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::duration;

pub(super) struct Backup {
    pub(super) name: String,
    pub(super) archive: Archive,
    pub(super) key: AgeIdentity,
}

/// Reads and opens the backup that the user selected.
pub(super) async fn read(
    globals: &GlobalOptions,
    arguments: &RestoreArguments,
) -> Result<Backup, CliError> {
    let credentials = credentials(arguments.credentials_file.as_ref())?;
    let mut access = access(globals, &Config::default(), credentials);
    access.identity_file.clone_from(&arguments.identity);
    let user = |error: &dyn std::error::Error| CliError::caused(ErrorKind::User, error);
    let target = store::open(&arguments.target, access).map_err(|error| user(&error))?;
    let found = catalog::read(&target, globals.cluster.as_ref()).await;
    let FoundArchive { name, bytes, older, passed_over } = found.map_err(|error| user(&error))?;
    for other in passed_over {
        let other = quote(&within(&arguments.target, &other));
        globals.note(&format!(
            "restoring the backup {name} of the cluster that was restored before. The original cluster went \
             on with backups: `raptor restore {other}` takes its newest one"
        ));
    }
    let refuse = |error: &ArchiveError| {
        let refused = CliError::user(format!("{name}: {}", with_causes(error)));
        match older.first() {
            Some(older) if *error != ArchiveError::WrongKey => {
                let older = quote(&within(&arguments.target, older));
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
        return Err(CliError::user(error).with_hint("--allow-unverified restores it anyway"));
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
) -> Result<Vec<AgeIdentity>, CliError> {
    let user = |error: &dyn std::error::Error| CliError::caused(ErrorKind::User, error);
    let home = Home::new(&globals.home);
    let path = arguments.key.clone().unwrap_or_else(|| home.recovery_file(head.cluster_id));
    let mut keys: Vec<_> =
        recovery_key::load(&path).map_err(|error| user(&error))?.into_iter().collect();
    if arguments.key.is_none() {
        keys.extend(recovery_key::kept(&home).into_iter().map(|kept| kept.key));
    }
    if keys.is_empty() {
        return Err(CliError::user(format!("there is no recovery key at {}", path.display()))
            .with_hint("name it with --key FILE; raptor created it together with the cluster"));
    }
    Ok(keys)
}

pub(super) fn summary(backup: &Backup) -> String {
    let Archive { head, content } = &backup.archive;
    let age = duration::show(wall_clock().since(head.created_at));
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
    fn backup_name_is_inserted_before_the_query_of_the_address() {
        assert_eq!(within("/mnt/b/", "x.raptor"), "/mnt/b/x.raptor");
        assert_eq!(within("s3://b/f?region=r", "x.raptor"), "s3://b/f/x.raptor?region=r");
    }
}
