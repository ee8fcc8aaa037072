//! `raptor secret`: manages encrypted values, and the recovery key that can decrypt all of them.

use std::io::IsTerminal as _;

use clap::{Args, Subcommand};
use raptor_client::connect::agent;
use raptor_client::error::CommandError;
use raptor_client::machines::pool::{Pool, spare_hosts};
use raptor_client::secrets;
use raptor_client::secrets::recovery::{self, LocalRecoveryKeys, NewKeyPlan, RecoveryKey};
use raptor_client::secrets::values::{
    self, ReadPlan, Rotation, SecretChanged, SecretRow, SetOptions, SetPlan,
};
use raptor_model::display::format_duration;
use raptor_model::secret::POOL_SSH_KEY_SECRET;
use raptor_model::{Name, Selector};
use raptor_store::secrets::{VALUE_SIZE_MAX, as_text};
use raptor_sys::clock::wall_clock;
use zeroize::Zeroizing;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{self, Report, ReportText, Table, print};
use crate::cli::terminal;

/// Manage secrets, such as passwords, API tokens and keys
///
/// raptor stores secrets in the cluster, encrypted for the members that you select and for the
/// recovery key. It reads the value from standard input or a prompt, so that the value never
/// appears on a command line.
///
/// To use a secret in a Compose file, set an environment variable to `secret://NAME`, or declare
/// the secret with `external: true`. To use a secret as the API token of a cloud, put its name in
/// the setting `compute_types.TYPE.token_secret`. A script on a member can run
/// `raptor secret get NAME` as root.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor secret set hetzner < token.txt           Store a secret from a file
  raptor secret ls                                List the secrets
  raptor secret get db-password                   Print a secret
  raptor secret rotate hetzner < new-token.txt    Replace the value of a secret
  raptor secret rm hetzner                        Delete a secret
  raptor secret recovery                          Show where the recovery key is")]
pub enum SecretCommand {
    /// Store a secret, reading its value from standard input or a prompt
    ///
    /// A single line of text is stored without its final newline. Several lines and binary data are
    /// stored byte for byte. A value can be at most 64 KiB.
    ///
    /// An existing secret keeps its selector and its note, unless you give new ones.
    #[command(after_long_help = "Examples:
  raptor secret set hetzner < token.txt            Read the value from a file
  raptor secret set do-token --select zone=home    Let only members with this label read it")]
    Set(SecretSetArguments),
    /// List the secrets, how many members can read each, and which need to be rotated
    #[command(after_long_help = "Examples:
  raptor secret ls")]
    Ls,
    /// Print the value of a secret
    ///
    /// Run this command as root on a member that may read the secret, or on any host that has the
    /// recovery key. A file or a pipe gets exactly the stored bytes, without an added newline.
    #[command(after_long_help = "Examples:
  raptor secret get db-password
  DB_PASSWORD=$(raptor secret get db-password) ./my-program
  raptor secret get tls-key > /etc/ssl/private/my.key")]
    Get {
        /// Name of the secret
        name: Name,
    },
    /// Delete a secret
    #[command(after_long_help = "Examples:
  raptor secret rm hetzner")]
    Rm {
        /// Name of the secret
        name: Name,
    },
    /// Replace the value of a secret, without changing who can read it
    ///
    /// raptor reads the new value from standard input or a prompt. For `cluster-ssh`, the cluster's
    /// own SSH key, raptor generates the new value itself.
    #[command(after_long_help = "Examples:
  raptor secret rotate hetzner < new-token.txt    Replace an API token
  raptor secret rotate cluster-ssh                Generate a new SSH key for the cluster")]
    Rotate {
        /// Name of the secret
        name: Name,
    },
    /// Locate or replace the recovery key
    ///
    /// The recovery key decrypts the cluster's backups and all of its secrets. Keep a private copy
    /// somewhere safe.
    #[command(after_long_help = "Examples:
  raptor secret recovery            Print the path of the recovery key
  raptor secret recovery --saved    Confirm that you have saved a copy
  raptor secret recovery --new      Replace the recovery key")]
    Recovery {
        /// Generate a new recovery key (the old key cannot decrypt later secrets and backups)
        #[arg(long)]
        new: bool,
        /// Confirm that you have saved a copy of the key, so that `raptor doctor` stops warning
        /// about it
        #[arg(long, conflicts_with = "new")]
        saved: bool,
    },
}

#[derive(Debug, Args)]
pub struct SecretSetArguments {
    /// Name of the secret
    pub name: Name,

    /// Let only the full members that match this comma-separated list of `KEY=VALUE` or
    /// `KEY!=VALUE` read the secret [default: the current selector, or all full members]
    #[arg(long, value_name = "SELECTOR")]
    pub select: Option<Selector>,

    /// Description of what the secret is for
    #[arg(long, value_name = "TEXT")]
    pub note: Option<String>,
}

impl Report for SetPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(&self.note);
    }
}

impl Report for ReadPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("read secret {}", self.read));
    }
}

impl Report for SecretChanged {
    fn text(&self, _: &mut ReportText) {}

    fn remarks(&self, text: &mut ReportText) {
        if let Some(name) = &self.set {
            text.note(format!(
                "to print the secret, run `raptor secret get {name}` on a member that can read it"
            ));
        }
    }
}

pub async fn run(globals: &GlobalOptions, command: SecretCommand) -> CommandResult<'_> {
    let connection = match agent::open(globals).await {
        // The recovery key is needed most when no member is reachable.
        Err(error) if matches!(command, SecretCommand::Recovery { new: false, saved: false }) => {
            return Ok(recovery::local_recovery_keys(globals, error)?.into());
        }
        opened => opened?,
    };
    Ok(match command {
        SecretCommand::Ls => values::list(&connection.client).await?.into(),
        SecretCommand::Get { name } => {
            let read = values::get(globals, connection, name).await?;
            Outcome::change(read.plan, async {
                print_value(&read.perform.await?).map(|()| Outcome::ENDED)
            })
        }
        SecretCommand::Set(SecretSetArguments { name, select, note }) => {
            values::set(globals, connection, name, SetOptions { select, note }, ask_value)
                .await?
                .into()
        }
        SecretCommand::Rotate { name } if name.as_str() == POOL_SSH_KEY_SECRET => {
            spare_hosts::rotate_key(Pool::read(globals, &connection.client).await?).into()
        }
        SecretCommand::Rotate { name } => {
            match values::rotate(globals, connection, name, ask_value).await? {
                Rotation::Manual(change) => change.into(),
                Rotation::Automatic(change) => change.into(),
            }
        }
        SecretCommand::Rm { name } => values::remove(globals, connection, &name).await?.into(),
        SecretCommand::Recovery { new: true, .. } => {
            recovery::plan_key_replacement(globals, connection).await?.into()
        }
        SecretCommand::Recovery { saved: true, .. } => {
            recovery::plan_confirm_saved(globals, connection).await?.into()
        }
        SecretCommand::Recovery { .. } => {
            recovery::find_recovery_key(globals, &connection).await?.into()
        }
    })
}

fn ask_value(name: &Name) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    terminal::ask_secret_value(&format!("value of {name}: "), VALUE_SIZE_MAX)
}

fn print_value(value: &[u8]) -> Result<(), CommandError> {
    if !std::io::stdout().is_terminal() {
        return output::print_bytes(value);
    }

    let text = as_text(value).ok_or_else(|| {
        CommandError::user("the secret is binary, and cannot be shown on a terminal")
            .with_hint("redirect the output to a file")
    })?;
    print(text)?;
    if text.ends_with('\n') { Ok(()) } else { print("\n") }
}

impl Report for Vec<SecretRow> {
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Secret", "For", "Members", "Set", "Rotate", "Note"]);
        let now = wall_clock();
        for row in self {
            let select = if row.select.is_empty() { "all" } else { &row.select };
            let recipients = match row.holders.len() {
                0 => "none".to_owned(),
                count => count.to_string(),
            };
            let set = row.set_at.map(|at| format!("{} ago", format_duration(now.since(at))));
            let former: Vec<&str> =
                row.rotate.iter().map(|recipient| recipient.node.as_str()).collect();
            let rotate = match former.as_slice() {
                [] => String::new(),
                names => format!("yes, known to {}", names.join(", ")),
            };
            table.push([
                row.name.as_str(),
                select,
                &recipients,
                &set.unwrap_or_default(),
                &rotate,
                &row.note,
            ]);
        }
        text.push(table.render());
    }
}

impl Report for RecoveryKey {
    fn text(&self, text: &mut ReportText) {
        for key in &self.others {
            text.stderr_line(format!("warning: {}", secrets::foreign_key_warning(key)));
        }
        match (&self.public, &self.path) {
            (None, _) => text.fail(
                CommandError::user("the cluster has no recovery key")
                    .with_hint("create one with `raptor secret recovery --new`"),
            ),
            (Some(public), None) => text.fail(
                CommandError::user(format!(
                    "the recovery key {public} is not in this home directory"
                ))
                .with_hint(
                    "look on the host that created the cluster, or use `--new` to create a new key",
                ),
            ),
            (Some(_), Some(path)) => {
                text.note("keep a private copy outside this computer");
                text.line(path.display());
            }
        }
    }
}

impl Report for LocalRecoveryKeys {
    fn text(&self, text: &mut ReportText) {
        text.note("no member is reachable; recovery keys in this home directory:");
        for path in &self.paths {
            text.line(path.display());
        }
    }
}

impl Report for NewKeyPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("{} in {}", self.note, self.path.display()));
    }
}
