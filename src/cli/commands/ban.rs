//! `raptor net ban`: blocks IP addresses on all members.

use std::net::IpAddr;
use std::time::Duration;

use clap::{Args, Subcommand};
use raptor_api::bans::{BanChange, BanOverview, ListBans};
use raptor_client::connect::agent;
use raptor_client::display::parse_duration;
use raptor_client::error::ExitStatus;
use raptor_client::network::bans::{self, NewBans};
use raptor_model::display::{format_duration, printable};
use raptor_store::bans::{TEXT_SIZE_MAX, TTL_MAX};
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, ReportText, Table};

/// Temporarily block IP addresses on all members
///
/// A banned address cannot open a TCP connection or a UDP flow to any member, except to the mesh's
/// own port. Connections that are already open are not affected.
///
/// raptor never bans members, loopback, container or mesh addresses, or an address from which an
/// operator has logged in during the last 30 days. To ban addresses that guess passwords
/// automatically, use the `fail2ban` module.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor net ban add 203.0.113.7 --ttl 1h    Block an address for one hour
  raptor net ban ls                          List the bans
  raptor net ban rm 203.0.113.7              Lift a ban early")]
pub enum BanCommand {
    /// Ban IP addresses
    ///
    /// If an address is already banned, this command sets a new expiry time.
    #[command(after_long_help = "Examples:
  raptor net ban add 203.0.113.7              Ban an address for one hour
  raptor net ban add 203.0.113.7 --dry-run    Check whether the address can be banned
  raptor net ban add 203.0.113.7 2001:db8::7 --ttl 7d --reason scraper")]
    Add(BanAddArguments),
    /// List the bans, and any members that do not enforce them
    #[command(after_long_help = "Examples:
  raptor net ban ls
  raptor net ban ls -o json")]
    Ls,
    /// Lift the bans on IP addresses, no matter who added them
    #[command(after_long_help = "Examples:
  raptor net ban rm 203.0.113.7")]
    Rm(BanRmArguments),
}

#[derive(Debug, Args)]
pub struct BanAddArguments {
    /// IPv4 or IPv6 addresses to ban
    #[arg(value_name = "ADDRESS", required = true, value_parser = parse_address)]
    pub addresses: Vec<IpAddr>,

    /// Duration of the ban, at most `30d`
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_ttl)]
    pub ttl: Duration,

    /// Reason for the ban, which `raptor net ban ls` shows
    #[arg(long, value_name = "TEXT", value_parser = parse_short_text)]
    pub reason: Option<String>,

    /// Name of the tool that adds the ban, such as `fail2ban`.
    ///
    /// raptor tracks the ban separately from the bans of other sources, and does not record it in
    /// the event log.
    #[arg(long, value_name = "NAME", value_parser = parse_short_text)]
    pub source: Option<String>,
}

#[derive(Debug, Args)]
pub struct BanRmArguments {
    /// IPv4 or IPv6 addresses to unban
    #[arg(value_name = "ADDRESS", required = true, value_parser = parse_address)]
    pub addresses: Vec<IpAddr>,

    /// Lift only the bans that were added with the same `--source` on the same member, if there are
    /// any
    #[arg(long, value_name = "NAME", value_parser = parse_short_text)]
    pub source: Option<String>,
}

fn parse_address(text: &str) -> Result<IpAddr, &'static str> {
    text.parse().map_err(|_| {
        if text.contains('/') {
            "ranges cannot be banned; name single addresses"
        } else {
            "expected an address such as 203.0.113.7 or 2001:db8::7"
        }
    })
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = parse_duration(text)?;
    if ttl <= TTL_MAX { Ok(ttl) } else { Err("expected at most 30d".to_owned()) }
}

fn parse_short_text(text: &str) -> Result<String, String> {
    if text.len() > TEXT_SIZE_MAX {
        return Err(format!("expected at most {TEXT_SIZE_MAX} bytes"));
    }
    Ok(text.to_owned())
}

#[derive(Debug, Serialize)]
struct BansChanged {
    #[serde(flatten)]
    change: BanChange,
    /// The verb that is printed before each changed address, such as "banned".
    #[serde(skip)]
    verb: &'static str,
    /// The text that is printed after each changed address, such as " for 1h".
    #[serde(skip)]
    suffix: String,
}

impl Report for BansChanged {
    fn text(&self, text: &mut ReportText) {
        let Self { verb, suffix, .. } = self;
        if !text.is_quiet() {
            for address in &self.change.changed {
                text.line(format!("{verb} {address}{suffix}"));
            }
        }
        for (address, reason) in &self.change.refused {
            text.stderr_line(format!("error: {address}: {}", printable(reason)));
        }
        warn(text, &self.change.warnings);
    }

    fn exit_status(&self) -> ExitStatus {
        let refused = self.change.refused.len();
        ExitStatus::of_failures(refused, refused + self.change.changed.len())
    }
}

impl Report for BanOverview {
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Address", "Expires", "By", "Reason"]);
        for ban in &self.bans {
            let left = format_duration(Duration::from_millis(ban.left_ms));
            let reason = match &ban.suspended {
                Some(cause) => format!("(not enforced: {cause}) {}", ban.reason),
                None => ban.reason.clone(),
            };
            table.push([ban.address.to_string(), format!("in {left}"), ban.by.clone(), reason]);
        }
        text.push(table.render());
        warn(text, &self.warnings);
    }
}

fn warn(text: &mut ReportText, warnings: &[String]) {
    for warning in warnings {
        text.stderr_line(format!("warning: {}", printable(warning)));
    }
}

/// Runs a `net ban` subcommand. With `--dry-run` the request is still sent, and the agent only
/// reports what would change.
pub async fn run(globals: &GlobalOptions, command: BanCommand) -> CommandResult<'_> {
    let client = agent::open(globals).await?.client;
    Ok(match command {
        BanCommand::Ls => client.call(&ListBans).await?.into(),
        BanCommand::Add(BanAddArguments { addresses, ttl, reason, source }) => {
            let request = NewBans { addresses, ttl, reason: reason.unwrap_or_default(), source };
            let change = bans::add(globals, &client, request).await?;
            let verb = if globals.dry_run { "ban" } else { "banned" };
            BansChanged { change, verb, suffix: format!(" for {}", format_duration(ttl)) }.into()
        }
        BanCommand::Rm(BanRmArguments { addresses, source }) => {
            let change = bans::remove(globals, &client, addresses, source).await?;
            let verb = if globals.dry_run { "unban" } else { "unbanned" };
            BansChanged { change, verb, suffix: String::new() }.into()
        }
    })
}
