//! `raptor ticket`: manages the short-lived tokens with which machines join the cluster.

use std::time::Duration;

use clap::{Args, Subcommand};
use raptor_api::request::ListTickets;
use raptor_api::{IssuedTicket, TICKET_USES_MAX, TicketRequest, TicketRow};
use raptor_client::connect::agent;
use raptor_client::error::CommandError;
use raptor_client::{display, tickets};
use raptor_model::Role;
use raptor_model::display::format_duration;
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, Table};

/// Manage tickets, which let machines join without SSH
///
/// A ticket is a join token that is valid for a limited time. Create a ticket, and then pass it to
/// `raptor join` on the new machine.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor ticket create > ticket.txt    Create a ticket for one machine
  raptor ticket ls                     List the valid tickets
  raptor ticket revoke 3fk2            Revoke a ticket before it expires")]
pub enum TicketCommand {
    /// Create a ticket and print it
    ///
    /// The ticket is a secret, and raptor shows it only once.
    #[command(after_long_help = "Examples:
  raptor ticket create > ticket.txt                      Admit one machine within ten minutes
  raptor ticket create --ttl 1h --uses 5 > ticket.txt    Admit five machines within an hour")]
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
        /// ID of the ticket, from `raptor ticket ls`
        id: String,
    },
}

#[derive(Debug, Args)]
pub struct TicketCreateArguments {
    /// How long the ticket is valid, at most 7 days
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = display::parse_duration)]
    pub ttl: Duration,

    /// Number of machines that can join with the ticket
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(TICKET_USES_MAX))
    )]
    pub uses: u32,

    /// Role of the machines that join: `full` or `worker`.
    ///
    /// A full member can control every other member. A worker cannot control other members, and
    /// runs only the apps that ask for it.
    #[arg(long, value_name = "ROLE", default_value = "full")]
    pub role: Role,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum TicketPlan {
    CreateTicket { ttl_ms: u64, uses: u32, role: Role },
    Revoke(String),
}

impl Report for TicketPlan {
    fn text(&self, text: &mut ReportText) {
        match self {
            Self::CreateTicket { ttl_ms, uses, role } => {
                let ttl = format_duration(Duration::from_millis(*ttl_ms));
                let kind = if *role == Role::Worker { "worker" } else { "machine" };
                let machines = format!("{kind}{}", if *uses == 1 { "" } else { "s" });
                text.line(format!("create a ticket for {uses} {machines}, valid for {ttl}"));
            }
            Self::Revoke(id) => text.line(format!("revoke ticket {id}")),
        }
    }
}

impl Report for IssuedTicket {
    fn text(&self, text: &mut ReportText) {
        text.note(format!(
            "ticket {} is valid until {}; run `raptor join -` on the new machine and paste it",
            self.id, self.expires_at
        ));
        text.line(&self.ticket);
    }
}

#[derive(Debug, Serialize)]
struct Revoked {
    revoked: String,
}

impl Report for Revoked {
    fn text(&self, text: &mut ReportText) {
        text.note(format!("ticket {} is revoked", self.revoked));
    }
}

impl Report for Vec<TicketRow> {
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Id", "By", "Expires", "Uses", "Role"]);
        for ticket in self {
            let left = format_duration(ticket.expires_at.since(wall_clock()));
            table.push([
                ticket.id.clone(),
                ticket.created_by.short(),
                format!("in {left}"),
                ticket.uses_left.to_string(),
                ticket.role.to_string(),
            ]);
        }
        text.push(table.render());
    }
}

pub async fn run(globals: &GlobalOptions, command: TicketCommand) -> CommandResult<'_> {
    let client = agent::open(globals).await?.client;
    Ok(match command {
        TicketCommand::Create(TicketCreateArguments { ttl, uses, role }) => {
            let ttl_ms = u64::try_from(ttl.as_millis())
                .map_err(|_| CommandError::usage("--ttl is too long"))?;
            Outcome::change(TicketPlan::CreateTicket { ttl_ms, uses, role }, async move {
                let request = TicketRequest { ttl_ms, uses, role };
                Ok(tickets::create(globals, &client, &request).await?.into())
            })
        }
        TicketCommand::Ls => client.call(&ListTickets).await?.into(),
        TicketCommand::Revoke { id } => {
            Outcome::change(TicketPlan::Revoke(id.clone()), async move {
                tickets::revoke(&client, &id).await?;
                Ok(Revoked { revoked: id }.into())
            })
        }
    })
}
