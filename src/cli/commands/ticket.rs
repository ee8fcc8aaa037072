//! `raptor ticket`

use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use raptor_api::request::{ListTickets, RevokeTicket};
use raptor_api::{TICKET_USES_MAX, TicketRequest, TicketRow};
use raptor_model::Timestamp;
use serde_json::json;

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{Table, duration, print, print_json};

/// Manage tickets: each lets machines join the cluster for a limited time
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor ticket create --ttl 10m > ticket.txt
  raptor ticket ls
  raptor ticket revoke 3fk2")]
pub enum TicketCommand {
    /// Create a ticket and print it; it is shown only once
    #[command(after_long_help = "Examples:
  raptor ticket create > ticket.txt
  raptor ticket create --ttl 1h --uses 5 > ticket.txt")]
    Create(TicketCreateArguments),
    /// List the valid tickets
    #[command(after_long_help = "Examples:
  raptor ticket ls
  raptor ticket ls -o json")]
    Ls,
    /// Revoke a ticket
    #[command(after_long_help = "Examples:
  raptor ticket revoke 3fk2")]
    Revoke {
        /// Id from `raptor ticket ls`
        id: String,
    },
}

/// Options of `ticket create`.
#[derive(Debug, Args)]
pub struct TicketCreateArguments {
    /// How long the ticket is valid, at most 7 days
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration::parse)]
    pub ttl: Duration,

    /// Number of machines that can join with it
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(TICKET_USES_MAX))
    )]
    pub uses: u32,
}

/// Runs one of the commands.
///
/// # Errors
/// No agent answers, or it refuses.
pub async fn run(globals: &GlobalOptions, command: TicketCommand) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    let client = &connection.client;
    match command {
        TicketCommand::Create(arguments) => {
            let ttl_ms = u64::try_from(arguments.ttl.as_millis())
                .map_err(|_| CliError::usage("--ttl is too long"))?;
            if globals.dry_run {
                let (uses, ttl) = (arguments.uses, duration::show(arguments.ttl));
                let machines = if uses == 1 { "machine" } else { "machines" };
                globals.print_plan(
                    &format!("create a ticket for {uses} {machines}, valid for {ttl}\n"),
                    &json!({ "create_ticket": { "uses": uses, "ttl_ms": ttl_ms } }),
                )?;
                return Ok(ExitStatus::DONE);
            }
            let request = TicketRequest { ttl_ms, uses: arguments.uses };
            let ticket = client.call(&request).await?;
            if globals.format.is_json() {
                print_json(&ticket)?;
            } else {
                globals.note(&format!(
                    "ticket {} is valid until {}; run `raptor join -` on the new machine and paste it",
                    ticket.id, ticket.expires_at
                ));
                print(&format!("{}\n", ticket.ticket))?;
            }
        }
        TicketCommand::Ls => {
            let tickets = client.call(&ListTickets).await?;
            if globals.format.is_json() {
                print_json(&tickets)?;
            } else {
                print(&table(&tickets, SystemTime::now().into()))?;
            }
        }
        TicketCommand::Revoke { id } => {
            if globals.dry_run {
                globals.print_plan(&format!("revoke ticket {id}\n"), &json!({ "revoke": id }))?;
                return Ok(ExitStatus::DONE);
            }
            client.call(&RevokeTicket { id: id.clone() }).await.map_err(|error| {
                CliError::from(error).with_hint("`raptor ticket ls` lists the valid tickets")
            })?;
            if globals.format.is_json() {
                print_json(&json!({ "revoked": id }))?;
            } else {
                globals.note(&format!("ticket {id} is revoked"));
            }
        }
    }
    Ok(ExitStatus::DONE)
}

fn table(tickets: &[TicketRow], now: Timestamp) -> String {
    let mut table = Table::new(["Id", "By", "Expires", "Uses"]);
    for ticket in tickets {
        let left = duration::show(ticket.expires_at.since(now));
        table.push([
            ticket.id.clone(),
            ticket.created_by.short(),
            format!("in {left}"),
            ticket.uses_left.to_string(),
        ]);
    }
    table.render()
}
