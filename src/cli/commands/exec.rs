//! `raptor exec`: runs a command on several members and merges their output.

use std::io::{Read as _, Write};
use std::time::Duration;

use clap::Args;
use data_encoding::BASE64;
use raptor_api::{ExecEvent, ExecRequest, JsonLines};
use raptor_client::connect::agent::{self, Connection};
use raptor_client::display;
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_client::exec::split_targets_and_command;
use raptor_client::journal::{AuditedCommand, program_name};
use raptor_machines::ssh::shell::quote_all;
use raptor_model::{EventKind, Selector};
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{ExecPrinter, OutputText, Report, ReportText, ignore_closed_pipe};

/// The maximum size of standard input, in bytes. The encoded input must fit into an API request of
/// 4 MiB.
const INPUT_LENGTH_MAX: usize = 2 * 1024 * 1024;

/// Run a command on all members, or on selected members
///
/// The command after `--` runs on all members, or on those that `--on` selects. Without `--`, you
/// can name one member before the command, as with `ssh`. raptor rejects a first word that looks
/// like a mistyped member name or a service. To run a command in a container, use
/// `raptor service exec`.
///
/// If the command is a single argument that contains spaces, `sh` runs it. Otherwise it is started
/// directly. Each line of output is prefixed with the member's name.
///
/// The exit status is 3 if the command failed on any member, or if a selected member is
/// unreachable. Use `--on status=alive` to skip unreachable members.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor exec -- uname -a                          Run a command on all members
  raptor exec web-1 uptime                         Run a command on one member
  raptor exec --on web-1,web-2 -- uptime           Select members by name
  raptor exec --on zone=home 'df -h | tail -1'     Run a pipeline on the members with a label
  raptor exec --timeout 30s -o json -- uptime      Limit the run time, and print JSON
  raptor exec -i 'cat >/etc/motd' <motd            Send standard input to every member")]
pub struct ExecArguments {
    /// Members to run on, as a comma-separated list of `NAME`, `KEY=VALUE` or `KEY!=VALUE`
    /// [default: all members]
    #[arg(long, value_name = "SELECTOR")]
    pub on: Option<Selector>,

    /// Maximum time that the command may run on each member
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = display::parse_duration)]
    pub timeout: Duration,

    /// Pass standard input to the command on each member (at most 2 MiB, which raptor reads before
    /// it starts)
    #[arg(short = 'i', long)]
    pub stdin: bool,

    /// Optional name of one member, followed by the command and its arguments
    #[arg(allow_hyphen_values = true, required_unless_present = "argv", value_name = "NODE CMD")]
    pub words: Vec<String>,

    /// Command to run, and its arguments
    #[arg(last = true, value_name = "CMD")]
    pub argv: Vec<String>,
}

/// Wraps `argv` in `sh -c` if it is a single argument that contains spaces, and otherwise returns
/// it unchanged.
fn wrap_in_shell(argv: Vec<String>) -> Vec<String> {
    match argv.as_slice() {
        [line] if line.trim().contains([' ', '\t', '\n']) => {
            ["sh", "-c", line].map(str::to_owned).to_vec()
        }
        _ => argv,
    }
}

/// Rejects arguments after a shell command line. They are probably options for raptor, but the
/// shell would get them.
fn check_order(argv: &[String]) -> Result<(), CommandError> {
    match argv {
        [line, word, ..] if line.contains([' ', '\t', '\n']) && !line.contains('/') => {
            Err(CommandError::usage(format!("{word:?} must come before the command {line:?}"))
                .with_hint(
                    "options go before the command: `raptor exec -o json 'df -h | tail -1'`",
                ))
        }
        _ => Ok(()),
    }
}

/// Reads all of standard input and returns it encoded as base64.
fn read_input() -> Result<String, CommandError> {
    let mut input = Vec::new();
    let limit = u64::try_from(INPUT_LENGTH_MAX).unwrap_or(u64::MAX);
    std::io::stdin().lock().take(limit + 1).read_to_end(&mut input)?;
    if input.len() > INPUT_LENGTH_MAX {
        return Err(CommandError::user("standard input is longer than 2 MiB").with_hint(
            "use `raptor cp` to copy files, or `raptor ssh NODE CMD` for input of any length",
        ));
    }
    Ok(BASE64.encode(&input))
}

/// Returns whether standard input is a pipe with unread data. Regular files are ignored, because
/// the calling shell may be reading one in a loop.
fn is_input_waiting() -> bool {
    let input = std::io::stdin();
    let is_pipe = rustix::fs::fstat(&input).is_ok_and(|stat| {
        rustix::fs::FileType::from_raw_mode(stat.st_mode) == rustix::fs::FileType::Fifo
    });
    is_pipe && rustix::io::ioctl_fionread(&input).is_ok_and(|waiting| waiting > 0)
}

#[derive(Debug, Serialize)]
struct ExecPlan {
    argv: Vec<String>,
    on: Selector,
}

impl Report for ExecPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("run on {}: {}", describe_selection(&self.on), quote_all(&self.argv)));
    }
}

fn describe_selection(on: &Selector) -> String {
    if on.is_empty() { "all members".to_owned() } else { on.to_string() }
}

pub async fn run(globals: &GlobalOptions, arguments: ExecArguments) -> CommandResult<'_> {
    let timeout_ms = u64::try_from(arguments.timeout.as_millis())
        .map_err(|_| CommandError::usage("--timeout is too long"))?;
    let connection = agent::open(globals).await?;
    let (on, argv) = if arguments.words.is_empty() {
        (arguments.on.unwrap_or_default(), arguments.argv)
    } else {
        split_targets_and_command(&connection, arguments.on, arguments.words).await?
    };
    check_order(&argv)?;
    let program = program_name(argv.first().map_or("", String::as_str));

    let audit = AuditedCommand { kind: EventKind::Exec, place: describe_selection(&on), program };
    let argv = wrap_in_shell(argv);
    Ok(Outcome::change(ExecPlan { argv: argv.clone(), on: on.clone() }, async move {
        let input = if arguments.stdin { read_input()? } else { String::new() };
        if !arguments.stdin && is_input_waiting() {
            globals
                .note("standard input is ignored; use `raptor exec -i` to pass it to the command");
        }
        let request = ExecRequest { on, argv, timeout_ms, input };
        let mut printer = ExecPrinter::new(globals.format.is_json());
        let work = async {
            let status = stream(&connection, request, &mut printer).await?;
            Ok((status, printer.describe_failures()))
        };
        audit.run_with_outcome(globals, &connection.client, work).await.map(Outcome::Ended)
    }))
}

async fn stream(
    connection: &Connection,
    request: ExecRequest,
    printer: &mut ExecPrinter,
) -> Result<ExitStatus, CommandError> {
    let on = request.on.clone();
    let mut events = connection.client.stream_json_lines(&request).await?;
    match print_events(&mut events, printer).await {
        Err(error) if error.kind() == ErrorKind::ClosedPipe => {
            return Ok(printer.exit_status_so_far());
        }
        other => other?,
    }
    if printer.is_empty() {
        return Err(CommandError::user(format!("no member matches {on:?}", on = on.to_string()))
            .with_hint("run `raptor members` to list the members"));
    }
    ignore_closed_pipe(write(&printer.final_summary()))?;
    Ok(printer.exit_status())
}

/// Prints the members' output until the command has finished on all of them.
async fn print_events(
    events: &mut JsonLines<ExecEvent>,
    printer: &mut ExecPrinter,
) -> Result<(), CommandError> {
    loop {
        match events.next().await {
            Ok(Some(event)) => write(&printer.handle(event))?,
            Ok(None) => return Ok(()),
            Err(error) => {
                // Print the result of each member so far, then the error.
                write(&printer.final_summary())?;
                return Err(error.into());
            }
        }
    }
}

fn write(printed: &OutputText) -> Result<(), CommandError> {
    std::io::stderr().lock().write_all(&printed.stderr)?;
    if !printed.stdout.is_empty() {
        let mut stdout = std::io::stdout().lock();
        stdout.write_all(&printed.stdout)?;
        stdout.flush()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_argument_with_spaces_runs_in_a_shell() {
        let run =
            |argv: &[&str]| wrap_in_shell(argv.iter().map(|word| (*word).to_owned()).collect());
        assert_eq!(run(&["cat /etc/*release"]), ["sh", "-c", "cat /etc/*release"]);
        assert_eq!(run(&["uptime"]), ["uptime"]);
        assert_eq!(run(&["/opt/a b/c", "d e"]), ["/opt/a b/c", "d e"]);
    }

    #[test]
    fn options_after_a_shell_command_are_refused() {
        let check = |argv: &[&str]| {
            check_order(&argv.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>())
        };
        let error = check(&["echo a; exit 3", "-o", "json"]).unwrap_err();
        assert!(error.render(false).contains("options go before the command"));
        for valid in [&["uname", "-a"][..], &["df -h"], &["/opt/a b/c", "-o"], &["touch", "a b"]] {
            assert_eq!(check(valid), Ok(()));
        }
    }
}
