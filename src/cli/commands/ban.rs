//! `raptor net ban`

use std::net::IpAddr;
use std::time::Duration;

use clap::{Args, Subcommand};
use raptor_api::bans::{BanChange, BanOverview, ListBans};
use raptor_client::connect::agent;
use raptor_client::display::{format_duration, parse_duration, printable};
use raptor_client::error::ExitStatus;
use raptor_client::network::bans::{self, NewBans};
use raptor_store::bans::{TEXT_SIZE_MAX, TTL_MAX};
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, Table, Text};

/// Shut addresses out of all members for a while
///
/// A banned address can open no TCP connection and no UDP flow to any member, except to the mesh's own port.
/// Open connections stay. Never banned: members, loopback, container and mesh addresses, and addresses
/// from which an operator logged in within 30 days. The module `fail2ban` bans those who guess passwords.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor net ban add 203.0.113.7 --ttl 1h
  raptor net ban ls
  raptor net ban rm 203.0.113.7")]
pub enum BanCommand {
    /// Ban addresses; again for the same address, it sets a new time
    #[command(after_long_help = "Examples:
  raptor net ban add 203.0.113.7
  raptor net ban add 203.0.113.7 2001:db8::7 --ttl 7d --reason scraper
  raptor net ban add 203.0.113.7 --dry-run      says whether it would be refused")]
    Add(BanAddArguments),
    /// List the bans, and the members that do not enforce them
    #[command(after_long_help = "Examples:
  raptor net ban ls
  raptor net ban ls -o json")]
    Ls,
    /// Let addresses in again, whoever banned them
    #[command(after_long_help = "Examples:
  raptor net ban rm 203.0.113.7")]
    Rm(BanRmArguments),
}

#[derive(Debug, Args)]
pub struct BanAddArguments {
    /// IPv4 or IPv6 addresses
    #[arg(value_name = "ADDRESS", required = true, value_parser = address)]
    pub addresses: Vec<IpAddr>,

    /// How long the ban lasts, at most 30d
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = ttl)]
    pub ttl: Duration,

    /// Why; `ls` shows it
    #[arg(long, value_name = "TEXT", value_parser = short_text)]
    pub reason: Option<String>,

    /// For programs such as fail2ban: keep this ban apart from those of others, and write no event
    #[arg(long, value_name = "NAME", value_parser = short_text)]
    pub source: Option<String>,
}

#[derive(Debug, Args)]
pub struct BanRmArguments {
    /// IPv4 or IPv6 addresses
    #[arg(value_name = "ADDRESS", required = true, value_parser = address)]
    pub addresses: Vec<IpAddr>,

    /// Remove only bans that were added with this --source on the same member, if there are any
    #[arg(long, value_name = "NAME", value_parser = short_text)]
    pub source: Option<String>,
}

fn address(text: &str) -> Result<IpAddr, &'static str> {
    text.parse().map_err(|_| {
        if text.contains('/') {
            "ranges cannot be banned; name single addresses"
        } else {
            "expected an address such as 203.0.113.7 or 2001:db8::7"
        }
    })
}

fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = parse_duration(text)?;
    if ttl <= TTL_MAX { Ok(ttl) } else { Err("expected at most 30d".to_owned()) }
}

fn short_text(text: &str) -> Result<String, String> {
    if text.len() > TEXT_SIZE_MAX {
        return Err(format!("expected at most {TEXT_SIZE_MAX} bytes"));
    }
    Ok(text.to_owned())
}

#[derive(Debug, Serialize)]
struct Changed {
    #[serde(flatten)]
    change: BanChange,
    /// The word before each changed address.
    #[serde(skip)]
    verb: &'static str,
    /// The text after each changed address.
    #[serde(skip)]
    suffix: String,
}

impl Report for Changed {
    fn text(&self, text: &mut Text) {
        let Self { verb, suffix, .. } = self;
        if !text.is_quiet() {
            for address in &self.change.changed {
                text.line(format!("{verb} {address}{suffix}"));
            }
        }
        for (address, why) in &self.change.refused {
            text.message(format!("error: {address}: {}", printable(why)));
        }
        warn(text, &self.change.warnings);
    }

    fn exit_status(&self) -> ExitStatus {
        let refused = self.change.refused.len();
        ExitStatus::of_failures(refused, refused + self.change.changed.len())
    }
}

impl Report for BanOverview {
    fn text(&self, text: &mut Text) {
        let mut table = Table::new(["Address", "Expires", "By", "Reason"]);
        for ban in &self.bans {
            let left = format_duration(Duration::from_millis(ban.left_ms));
            let reason = match &ban.suspended {
                Some(why) => format!("(not enforced: {why}) {}", ban.reason),
                None => ban.reason.clone(),
            };
            table.push([ban.address.to_string(), format!("in {left}"), ban.by.clone(), reason]);
        }
        text.push(table.render());
        warn(text, &self.warnings);
    }
}

fn warn(text: &mut Text, warnings: &[String]) {
    for warning in warnings {
        text.message(format!("warning: {}", printable(warning)));
    }
}

/// The member itself plans a dry run, so these commands return a result in both cases.
pub async fn run(globals: &GlobalOptions, command: BanCommand) -> CommandResult<'_> {
    let client = agent::open(globals).await?.client;
    Ok(match command {
        BanCommand::Ls => client.call(&ListBans).await?.into(),
        BanCommand::Add(BanAddArguments { addresses, ttl, reason, source }) => {
            let request = NewBans { addresses, ttl, reason: reason.unwrap_or_default(), source };
            let change = bans::add(globals, &client, request).await?;
            let verb = if globals.dry_run { "ban" } else { "banned" };
            Changed { change, verb, suffix: format!(" for {}", format_duration(ttl)) }.into()
        }
        BanCommand::Rm(BanRmArguments { addresses, source }) => {
            let change = bans::remove(globals, &client, addresses, source).await?;
            let verb = if globals.dry_run { "unban" } else { "unbanned" };
            Changed { change, verb, suffix: String::new() }.into()
        }
    })
}
