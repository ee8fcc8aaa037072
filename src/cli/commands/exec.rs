//! `raptor exec`

use std::io::{Read as _, Write};
use std::time::Duration;

use clap::Args;
use data_encoding::BASE64;
use raptor_api::{ExecEvent, ExecRequest, JsonLines};
use raptor_client::connect::agent::{self, Connection};
use raptor_client::display;
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_client::exec::resolve;
use raptor_client::journal::{AuditedCommand, program_name};
use raptor_machines::ssh::shell::quote_all;
use raptor_model::{EventKind, Selector};
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{ExecPrinter, OutputText, Report, Text, unless_closed};

/// Maximum length of standard input, in bytes: the API accepts requests of up to 4 MiB.
const INPUT_LENGTH_MAX: usize = 2 * 1024 * 1024;

/// Run a program on all members, or on some
///
/// What follows `--` runs on all members, or on those of --on. Without `--`, a first word that names a member
/// means that member, as with ssh; one that could be a mistyped member or a service is refused.
///
/// Each line of output starts with the name of its member. A single argument with spaces is run by `sh`;
/// otherwise the program is started directly. Standard input is only passed on with -i.
///
/// The exit status is 3 if any run failed, or if a selected member is unreachable. `--on status=alive` selects
/// only the reachable members.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor exec -- uname -a
  raptor exec web-1 uptime
  raptor exec 'cat /etc/*release'
  raptor exec --on zone=home,status=alive 'df -h | tail -1'
  raptor exec --on web-1,web-2 --timeout 30s -o json -- uptime
  raptor exec -i 'cat >/etc/motd' <motd")]
pub struct ExecArguments {
    /// Members to run on: NAME, KEY=VALUE or KEY!=VALUE, joined by commas [default: all]
    #[arg(long, value_name = "SELECTOR")]
    pub on: Option<Selector>,

    /// Time limit for each run
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = display::parse_duration)]
    pub timeout: Duration,

    /// Pass standard input to each program; at most 2 MiB, read completely before the start
    #[arg(short = 'i', long)]
    pub stdin: bool,

    /// A member, if only one is meant; then the program and its arguments
    #[arg(allow_hyphen_values = true, required_unless_present = "argv", value_name = "NODE CMD")]
    pub words: Vec<String>,

    /// Program and its arguments
    #[arg(last = true, value_name = "CMD")]
    pub argv: Vec<String>,
}

/// The command to run for `argv`: a single argument with spaces is for the shell.
fn in_shell(argv: Vec<String>) -> Vec<String> {
    match argv.as_slice() {
        [line] if line.trim().contains([' ', '\t', '\n']) => {
            ["sh", "-c", line].map(str::to_owned).to_vec()
        }
        _ => argv,
    }
}

/// Refuses options of raptor after a shell line: the shell would get them as its arguments.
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

/// Reads standard input completely, as base64.
fn read_input() -> Result<String, CommandError> {
    let mut input = Vec::new();
    let limit = u64::try_from(INPUT_LENGTH_MAX).unwrap_or(u64::MAX);
    std::io::stdin().lock().take(limit + 1).read_to_end(&mut input)?;
    if input.len() > INPUT_LENGTH_MAX {
        return Err(CommandError::user("standard input is longer than 2 MiB").with_hint(
            "`raptor cp` copies files; `raptor ssh NODE CMD` takes input of any length",
        ));
    }
    Ok(BASE64.encode(&input))
}

/// True if data waits in a pipe on standard input. Files are ignored, because a shell loop may be
/// reading one.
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
    fn text(&self, text: &mut Text) {
        text.line(format!("run on {}: {}", place(&self.on), quote_all(&self.argv)));
    }
}

fn place(on: &Selector) -> String {
    if on.is_empty() { "all members".to_owned() } else { on.to_string() }
}

pub async fn run(globals: &GlobalOptions, arguments: ExecArguments) -> CommandResult<'_> {
    let timeout_ms = u64::try_from(arguments.timeout.as_millis())
        .map_err(|_| CommandError::usage("--timeout is too long"))?;
    let connection = agent::open(globals).await?;
    let (on, argv) = if arguments.words.is_empty() {
        (arguments.on.unwrap_or_default(), arguments.argv)
    } else {
        resolve(&connection, arguments.on, arguments.words).await?
    };
    check_order(&argv)?;
    let program = program_name(argv.first().map_or("", String::as_str));
    let audit = AuditedCommand { kind: EventKind::Exec, place: place(&on), program };
    let argv = in_shell(argv);
    Ok(Outcome::change(ExecPlan { argv: argv.clone(), on: on.clone() }, async move {
        let input = if arguments.stdin { read_input()? } else { String::new() };
        if !arguments.stdin && is_input_waiting() {
            globals.note("standard input is ignored; `raptor exec -i` passes it to the programs");
        }
        let request = ExecRequest { on, argv, timeout_ms, input };
        let mut printer = ExecPrinter::new(globals.format.is_json());
        let work = async {
            let status = stream(&connection, request, &mut printer).await?;
            Ok((status, printer.failures()))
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
    let mut events = connection.client.lines(&request).await?;
    match print_events(&mut events, printer).await {
        Err(error) if error.kind() == ErrorKind::ClosedPipe => {
            return Ok(printer.exit_status_so_far());
        }
        other => other?,
    }
    if printer.is_empty() {
        return Err(CommandError::user(format!("no member matches {on:?}", on = on.to_string()))
            .with_hint("`raptor members` lists all members"));
    }
    unless_closed(write(&printer.end()))?;
    Ok(printer.exit_status())
}

/// Prints what the members report until the last one has ended.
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
                write(&printer.end())?;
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
        let run = |argv: &[&str]| in_shell(argv.iter().map(|word| (*word).to_owned()).collect());
        assert_eq!(run(&["cat /etc/*release"]), ["sh", "-c", "cat /etc/*release"]);
        assert_eq!(run(&["uptime"]), ["uptime"]);
        assert_eq!(run(&["/opt/a b/c", "d e"]), ["/opt/a b/c", "d e"]);
    }

    #[test]
    fn options_after_a_shell_command_are_refused() {
        let check = |argv: &[&str]| {
            check_order(&argv.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>())
        };
        let refused = check(&["echo a; exit 3", "-o", "json"]).unwrap_err();
        assert!(refused.render(false).contains("options go before the command"));
        for sound in [&["uname", "-a"][..], &["df -h"], &["/opt/a b/c", "-o"], &["touch", "a b"]] {
            assert_eq!(check(sound), Ok(()));
        }
    }
}
