//! `raptor join`

use clap::Args;
use raptor_api::ApiClient;
use raptor_client::error::CommandError;
use raptor_client::interrupt::Interrupt;
use raptor_client::journal::{self, AuditEvent};
use raptor_client::machines::cluster_snapshot::ClusterSnapshot;
use raptor_client::machines::join::{self, JoinOptions};
use raptor_client::machines::{self, RunReport, first_remote};
use raptor_model::EventKind;
use zeroize::Zeroizing;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::terminal;

const TICKET_PREFIX: &str = "raptor1-";

/// More than the longest ticket, with two bytes per character and many line breaks.
const TICKET_LENGTH_MAX: usize = 16 * 1024;

/// Join this machine to an existing cluster
///
/// Use SSH to any member, or a ticket that a member created with `raptor ticket create`. A ticket is a
/// secret: with `-`, raptor reads it from the terminal or standard input, so that it does not appear on
/// the command line.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor join root@10.0.0.7
  raptor join - < ticket.txt")]
pub struct JoinArguments {
    /// [USER@]HOST[:PORT] of a member, a ticket, or `-` to read a ticket
    #[arg(value_name = "HOST|TICKET")]
    pub place: String,
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: JoinArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let request = request(&Zeroizing::new(arguments.place))?;
    let plan = join::plan(globals, &request).await;
    Ok(machines::change(globals, plan, async move |_| {
        // The cluster to join is not the one that this home knows.
        let known = ClusterSnapshot::nothing(globals)?;
        let settings = machines::settings(globals, &known);
        let executor = machines::executor(globals, &known, settings, interrupt)?;
        let report = RunReport::from(join::join(globals, &request, &executor).await?);
        let status = async { ApiClient::new(&globals.agent_socket()).ok()?.status().await.ok() };
        // A server that joins as root is nobody's own computer.
        if !rustix::process::geteuid().is_root() && status.await.is_some() {
            first_remote::warn(globals);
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

fn request(place: &str) -> Result<JoinOptions, CommandError> {
    if place == "-" {
        let ticket = cleaned(&terminal::ask_text("ticket: ", TICKET_LENGTH_MAX)?);
        return if ticket.starts_with(TICKET_PREFIX) {
            Ok(JoinOptions::Ticket(ticket))
        } else {
            Err(CommandError::usage("the input is not a ticket")
                .with_hint("run `raptor ticket create` on a member to get one"))
        };
    }
    let ticket = cleaned(place);
    if ticket.starts_with(TICKET_PREFIX) {
        return Ok(JoinOptions::Ticket(ticket));
    }
    place.parse().map(JoinOptions::Host).map_err(|error| CommandError::usage(format!("{error}")))
}

/// The ticket without quotes, line breaks and invisible characters that were copied with it. A ticket
/// consists of letters, digits and a hyphen.
fn cleaned(text: &str) -> Zeroizing<String> {
    let is_of_ticket = |character: &char| character.is_ascii_alphanumeric() || *character == '-';
    Zeroizing::new(text.chars().filter(is_of_ticket).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use raptor_client::error::ExitStatus;

    #[test]
    fn join_argument_is_recognised_as_a_ticket_or_a_host() {
        assert!(matches!(request("raptor1-abc"), Ok(JoinOptions::Ticket(_))));
        let copied = request("\u{feff}\"raptor1-ab\r\nc\u{200b}\"\n");
        assert!(matches!(copied, Ok(JoinOptions::Ticket(ticket)) if *ticket == "raptor1-abc"));
        assert!(matches!(request("root@raptor-1:22"), Ok(JoinOptions::Host(_))));
        assert_eq!(request("a b").unwrap_err().exit_status(), ExitStatus::USAGE);
    }
}
