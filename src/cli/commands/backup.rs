//! `raptor backup`

use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use raptor_client::error::ExitStatus;
use raptor_client::recovery::backup::{
    BackupOptions, BackupOutcome, BackupPlan, Backups, plan_backup,
};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, Text};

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

impl Report for BackupPlan {
    fn text(&self, text: &mut Text) {
        for target in &self.write_backup_to {
            text.line(format!("write a backup to {target}"));
        }
    }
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

pub async fn run(globals: &GlobalOptions, arguments: BackupArguments) -> CommandResult<'_> {
    let options = BackupOptions {
        targets: arguments.targets,
        keep: arguments.keep,
        secret: arguments.secret,
        credentials_file: arguments.credentials_file,
    };
    Ok(plan_backup(globals, options).await?.into())
}
