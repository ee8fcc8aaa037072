//! `raptor backup`: writes an encrypted backup of the cluster.

use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use raptor_client::error::ExitStatus;
use raptor_client::recovery::backup::{
    BackupOptions, BackupOutcome, BackupPlan, BackupReport, plan_backup,
};
use raptor_model::display::printable;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, ReportText};

/// Back up the cluster's configuration, secrets, modules and volumes
///
/// The backup is encrypted, and you need the recovery key to restore it. raptor reads the
/// configuration back to verify it.
///
/// The backup includes a new snapshot of every replicated volume. The members upload the volumes to
/// the targets in the setting `backup.targets`. For a target that you name, the data travels through
/// this command. If a volume is missing, the command exits with status 3. Other files on the
/// machines are not included.
///
/// A target is a directory, or a file whose name ends in `.raptor`. It can be a local path, or a
/// URL in one of these forms: `http(s)://HOST/PATH`, `webdav(s)://HOST/PATH`,
/// `sftp://USER@HOST/PATH`, `couchdb(s)://HOST/DATABASE` or
/// `s3://BUCKET/PATH?region=REGION&endpoint=https://HOST`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor backup /mnt/backups    Back up to a local directory
  raptor backup                 Back up to all configured targets

  # Back up to S3, with the credentials from the secret `s3-key`
  raptor backup s3://my-backups/raptor?region=eu-central-1 --secret s3-key

  # Back up to a WebDAV server, and keep the 30 latest backups
  raptor backup webdavs://cloud.example.org/dav/raptor --secret dav --keep 30

  # Configure a target named `nas`
  raptor config set backup.targets.nas '{\"url\": \"sftp://me@nas/backups\"}'")]
pub struct BackupArguments {
    /// Paths or URLs to write the backup to [default: the targets in the setting `backup.targets`]
    #[arg(value_name = "TARGET", value_parser = NonEmptyStringValueParser::new())]
    pub targets: Vec<String>,

    /// Number of this cluster's backups to keep in each target directory
    /// [default: the setting `backup.keep`]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: Option<u32>,

    /// Cluster secret that contains the credentials for the target.
    ///
    /// The secret's value is `USER:PASSWORD` or a token. For S3, it is the access key ID and the
    /// secret access key.
    #[arg(long, value_name = "NAME")]
    pub secret: Option<String>,

    /// File that contains the credentials for the target (must have mode 0600)
    #[arg(long, value_name = "FILE", conflicts_with = "secret")]
    pub credentials_file: Option<PathBuf>,

    /// Back up only the configuration, secrets and modules, without the volumes
    #[arg(long)]
    pub config_only: bool,
}

impl Report for BackupPlan {
    fn text(&self, text: &mut ReportText) {
        for target in &self.write_backup_to {
            text.line(format!("write a backup to {target}"));
        }
    }
}

impl Report for BackupReport {
    fn text(&self, text: &mut ReportText) {
        for BackupOutcome { target, name, bytes, .. } in &self.archives {
            if let (Some(name), Some(bytes)) = (name, bytes) {
                text.line(format!("{target}: {name}, {bytes} bytes, configuration verified"));
            }
        }
        self.volumes.text(text);
    }

    fn remarks(&self, text: &mut ReportText) {
        for BackupOutcome { target, left, error, .. } in &self.archives {
            if let Some(error) = error {
                text.stderr_line(format!("error: {error}"));
            }
            if let Some(reason) = left {
                text.stderr_line(format!(
                    "{target}: the backup was written, but old backups could not be deleted: {reason}"
                ));
            }
        }
        self.volumes.remarks(text);
        if !self.unreplicated.is_empty() {
            text.stderr_line(format!(
                "warning: the backup does not include {}",
                printable(&self.unreplicated.join(", "))
            ));
        }
        if !self.missing.is_empty() {
            text.stderr_line(format!(
                "error: the backup lacks the data of {}\n  hint: set `volumes` to true for a target in `backup.targets`, name a target as in `raptor backup /mnt/backups`, or add --config-only",
                self.missing.join(", ")
            ));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        let failed = self.archives.iter().filter(|outcome| outcome.error.is_some()).count()
            + self.volumes.iter().filter(|backup| backup.has_failed()).count();
        let missing = self.missing.len();
        ExitStatus::of_failures(
            failed + missing,
            self.archives.len() + self.volumes.len() + missing,
        )
    }
}

pub async fn run(globals: &GlobalOptions, arguments: BackupArguments) -> CommandResult<'_> {
    let options = BackupOptions {
        targets: arguments.targets,
        keep: arguments.keep,
        secret: arguments.secret,
        credentials_file: arguments.credentials_file,
        is_config_only: arguments.config_only,
    };
    Ok(plan_backup(globals, options).await?.into())
}
