//! `raptor pool`: manages the spare hosts that the cluster can add as members.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use raptor_client::connect::agent;
use raptor_client::machines::pool::Pool;
use raptor_client::machines::pool::add::{self, NewHosts};
use raptor_client::machines::pool::spare_hosts::{self, PublicKey, Rotated, SpareRow};
use raptor_model::pool::MacAddress;
use raptor_model::{Name, SshDestination};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, ReportText, Table};

/// Manage spare hosts that can replace failed machines
///
/// raptor installs nothing on a spare host until a rule needs a machine, or until you run
/// `raptor spawn --compute-type pool`. Any full member that can reach the host then adds it to the
/// cluster, even while your own computer is offline. `raptor destroy` returns the host to the pool.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor pool add root@10.0.0.8 admin@old-desktop    Add two spare hosts
  raptor pool ls                                     Check which hosts are available
  raptor pool rm 10.0.0.8                            Remove a spare host")]
pub enum PoolCommand {
    Add(Box<AddArguments>),
    /// List the spare hosts, and check which of them are available
    #[command(after_long_help = "Examples:
  raptor pool ls
  raptor pool ls -o json")]
    Ls,
    /// Remove spare hosts from the pool, and delete the pool's SSH key from them
    #[command(after_long_help = "Examples:
  raptor pool rm 10.0.0.8")]
    Rm {
        /// Hosts to remove, as `[USER@]HOST[:PORT]`
        #[arg(value_name = "HOST", required = true)]
        hosts: Vec<SshDestination>,

        /// Remove a host from the pool even if the SSH key cannot be deleted from it
        #[arg(long)]
        force: bool,
    },
    /// Print the pool's public SSH key, to include in the disk image of a future host
    #[command(after_long_help = "Examples:
  raptor pool key >> image/root/.ssh/authorized_keys")]
    Key,
}

/// Add spare hosts to the pool
///
/// raptor logs in with your SSH settings, adds the pool's key to `authorized_keys`, and records the
/// host key. It installs nothing. The user must be root or have passwordless sudo, so the pool's
/// key gives every full member root access to the host.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor pool add root@10.0.0.8 admin@old-desktop           Add two hosts
  raptor pool add root@10.0.0.9 --wake 00:11:22:aa:bb:cc    Add a host that uses Wake-on-LAN
  raptor pool add --inventory spares.toml                   Add the hosts from a file
  raptor pool add root@10.0.0.10 --host-key host_key.pub    Add a host that does not exist yet")]
pub struct AddArguments {
    /// Hosts to add, as `[USER@]HOST[:PORT]`
    #[arg(value_name = "HOST", required_unless_present = "inventory")]
    hosts: Vec<SshDestination>,

    /// Private SSH key to log in with
    #[arg(short, long, value_name = "KEY")]
    identity_file: Option<PathBuf>,

    /// JSON or TOML file that lists more hosts, in the same format as for `raptor slave`
    #[arg(long, value_name = "FILE")]
    inventory: Option<PathBuf>,

    /// Send a Wake-on-LAN packet to this MAC address when the host is needed
    #[arg(long, value_name = "MAC")]
    wake: Option<MacAddress>,

    /// Public SSH host key of the host, or a file that contains it.
    ///
    /// With this option, the host does not need to exist yet. Put the output of `raptor pool key`
    /// into the `authorized_keys` file of its disk image.
    #[arg(long, value_name = "KEY")]
    host_key: Option<String>,
}

pub async fn run(globals: &GlobalOptions, command: PoolCommand) -> CommandResult<'_> {
    let pool = Pool::read(globals, &agent::open(globals).await?.client).await?;
    Ok(match command {
        PoolCommand::Add(arguments) => {
            let AddArguments { hosts, identity_file, inventory, wake, host_key } = *arguments;
            add::plan(globals, pool, NewHosts { hosts, identity_file, inventory, wake, host_key })
                .await?
                .into()
        }
        PoolCommand::Ls => spare_hosts::list(&pool).await?.into(),
        PoolCommand::Rm { hosts, force } => {
            spare_hosts::remove(globals, pool, hosts, force).await?.into()
        }
        PoolCommand::Key => spare_hosts::public_key(pool).into(),
    })
}

impl Report for PublicKey {
    fn text(&self, text: &mut ReportText) {
        text.line(&self.public_key);
    }
}

impl Report for Vec<SpareRow> {
    fn text(&self, text: &mut ReportText) {
        if self.is_empty() {
            text.note("there are no spare hosts; add one with `raptor pool add USER@HOST`");
            return;
        }

        let mut table = Table::new(["Host", "State", "Machine", "Wake", "Detail"]);
        for row in self {
            table.push([
                row.destination.to_string(),
                row.state.to_string(),
                row.machine.as_ref().map_or_default(Name::to_string),
                row.wake.map_or_default(String::from),
                row.detail.clone(),
            ]);
        }
        text.push(table.render());
    }
}

impl Report for Rotated {
    fn text(&self, text: &mut ReportText) {
        if self.pending.is_empty() {
            text.note("all spare hosts have the new key, and the old key is removed");
        }
        text.note(
            "earlier backups do not have the new key; run `raptor backup` to make a new backup",
        );
        for host in &self.pending {
            text.stderr_line(format!(
                "warning: {host} keeps the old key until a member can log in to it"
            ));
        }
    }
}
