//! `raptor join`: adds this machine to an existing cluster.

use clap::Args;
use raptor_api::ApiClient;
use raptor_client::error::CommandError;
use raptor_client::interrupt::Interrupt;
use raptor_client::journal::{self, AuditEvent};
use raptor_client::machines::cluster_snapshot::ClusterSnapshot;
use raptor_client::machines::join::{self, TicketSource};
use raptor_client::machines::{self, RunReport, first_remote};
use raptor_model::EventKind;
use zeroize::Zeroizing;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::terminal;

const TICKET_PREFIX: &str = "raptor1-";

/// The maximum input size for a ticket, in bytes. It allows for two bytes per character and many
/// line breaks.
const TICKET_LENGTH_MAX: usize = 16 * 1024;

/// Join this machine to an existing cluster
///
/// You need either SSH access to a member, or a ticket from `raptor ticket create`. A ticket is a
/// secret. Pass `-` to enter it at a prompt or on standard input, which keeps it out of your shell
/// history and the process list.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor join root@10.0.0.7     Join through a member that you can reach over SSH
  raptor join - < ticket.txt    Join with a ticket")]
pub struct JoinArguments {
    /// SSH address of a member (`[USER@]HOST[:PORT]`), a ticket, or `-` to read a ticket from
    /// standard input
    #[arg(value_name = "HOST|TICKET")]
    pub place: String,
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: JoinArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let request = parse_join_argument(&Zeroizing::new(arguments.place))?;
    let plan = join::plan(globals, &request).await?;
    Ok(machines::change_from_plan(globals, plan, async move |_| {
        // Start from an empty snapshot, because the cluster to join is not the one that this home
        // directory knows.
        let known = ClusterSnapshot::for_new_cluster(globals)?;
        let settings = machines::default_executor_settings(globals, &known);
        let executor = machines::create_executor(globals, &known, settings, interrupt)?;
        let report = RunReport::from(join::join(globals, &request, &executor).await?);

        let status = async { ApiClient::new(&globals.agent_socket()).ok()?.status().await.ok() };
        // The warning is for a user's own computer. A machine that joins as root is assumed to be a
        // server.
        if !rustix::process::geteuid().is_root() && status.await.is_some() {
            first_remote::warn_of_remote_access(globals);
        }
        if let (Ok(client), [joined]) = (ApiClient::new(&globals.agent_socket()), &*report.outcomes)
        {
            let text = format!("took over {} with `raptor join`", joined.machine);
            journal::record(
                globals,
                &client,
                vec![AuditEvent::new(EventKind::Machine, &joined.machine, &text)],
            )
            .await;
        }
        Ok(report.with_members(globals, None).await)
    })
    .into())
}

/// Interprets the argument of `raptor join` as a ticket, an SSH address, or `-` to prompt for a
/// ticket.
fn parse_join_argument(place: &str) -> Result<TicketSource, CommandError> {
    if place == "-" {
        let ticket = sanitise_ticket(&terminal::ask_secret_text("ticket: ", TICKET_LENGTH_MAX)?);
        return if ticket.starts_with(TICKET_PREFIX) {
            Ok(TicketSource::Ticket(ticket))
        } else {
            Err(CommandError::usage("the input is not a ticket")
                .with_hint("run `raptor ticket create` on a member to get one"))
        };
    }
    let ticket = sanitise_ticket(place);
    if ticket.starts_with(TICKET_PREFIX) {
        return Ok(TicketSource::Ticket(ticket));
    }
    place.parse().map(TicketSource::Host).map_err(|error| CommandError::usage(format!("{error}")))
}

/// Removes the quotes, line breaks and invisible characters that may have been copied along with a
/// ticket.
///
/// A ticket consists only of letters, digits and a hyphen.
fn sanitise_ticket(text: &str) -> Zeroizing<String> {
    let is_ticket_character =
        |character: &char| character.is_ascii_alphanumeric() || *character == '-';
    Zeroizing::new(text.chars().filter(is_ticket_character).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use raptor_client::error::ExitStatus;

    #[test]
    fn join_argument_is_recognised_as_a_ticket_or_a_host() {
        assert!(matches!(parse_join_argument("raptor1-abc"), Ok(TicketSource::Ticket(_))));
        let copied = parse_join_argument("\u{feff}\"raptor1-ab\r\nc\u{200b}\"\n");
        assert!(matches!(copied, Ok(TicketSource::Ticket(ticket)) if *ticket == "raptor1-abc"));
        assert!(matches!(parse_join_argument("root@raptor-1:22"), Ok(TicketSource::Host(_))));
        assert_eq!(parse_join_argument("a b").unwrap_err().exit_status(), ExitStatus::USAGE);
    }
}
