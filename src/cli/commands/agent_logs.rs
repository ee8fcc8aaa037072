//! `raptor agent logs`: reads an agent's log, through the agent or over SSH.

use clap::Args;
use futures_util::{StreamExt as _, stream};
use raptor_client::connect::endpoint::Endpoint;
use raptor_client::doctor::{CONCURRENT_MACHINES_MAX, read_machine_name};
use raptor_client::error::CommandError;
use raptor_client::machines::machine_shell::{Shell, Target, Targets, find_target_index};
use raptor_machines::config::Home;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, print_stream_item};

/// The maximum length of a log line, in bytes. Longer lines are split.
const LINE_LENGTH_MAX: u64 = 64 * 1024;

/// A shell snippet that terminates the remote script when the caller disconnects. SSH would
/// otherwise leave a command running for as long as it writes no output.
const EXIT_WITH_CALLER: &str = "(cat <&3; kill $$) >/dev/null 2>&1 &";

/// Show the log of an agent
///
/// raptor reads the log through the agent or over SSH, so this command also works while the agent
/// is down. With systemd, the log is in the machine's system journal. Otherwise it is the file
/// `agent/agent.log` in raptor's home directory on that machine.
///
/// To see the logs of your apps, use `raptor logs`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor agent logs web-1                      Show the whole log of the agent on web-1
  raptor agent logs -f -n 20 web-1             Show the last 20 lines, then follow the log
  raptor --connect root@10.0.0.7 agent logs    Read the log of a machine by its SSH address")]
pub struct AgentLogsArguments {
    /// Name, ID or unique ID prefix of the member
    /// [default: this machine, or the machine that `--connect` names]
    pub node: Option<String>,

    /// Keep printing new lines as they are written
    #[arg(short, long)]
    pub follow: bool,

    /// Show only the last `N` lines
    #[arg(
        short = 'n',
        long,
        alias = "lines",
        value_name = "N",
        default_value = "all",
        value_parser = parse_line_count
    )]
    pub tail: String,
}

/// Checks the value of `--tail`, which is a number of lines or `all`, as in `docker logs`.
pub(super) fn parse_line_count(text: &str) -> Result<String, &'static str> {
    let number = text.parse::<u32>().map(|number| number.to_string());
    if text == "all" {
        Ok(text.to_owned())
    } else {
        number.map_err(|_| "expected a number or `all`")
    }
}

#[derive(Serialize)]
struct LogLine<'a> {
    node: &'a str,
    text: &'a str,
}

impl Report for LogLine<'_> {
    fn text(&self, text: &mut ReportText) {
        text.line(self.text);
    }
}

pub async fn run(globals: &GlobalOptions, arguments: AgentLogsArguments) -> CommandResult<'_> {
    let AgentLogsArguments { node, follow, tail } = arguments;
    let (name, shell) = Box::pin(open_shell(globals, node.as_deref(), follow)).await?;
    let script = if follow {
        format!("{EXIT_WITH_CALLER}\nagent_log {tail} -f")
    } else {
        format!("agent_log {tail}")
    };

    let (writer, reader) = tokio::io::duplex(64 * 1024);
    let reading = async {
        // Do not fail the join here, so that the lines already received are printed before the
        // error.
        Ok(shell.run(&script, writer).await)
    };
    let printing = async {
        let mut reader = BufReader::new(reader);
        let mut line = Vec::new();
        while (&mut reader).take(LINE_LENGTH_MAX).read_until(b'\n', &mut line).await? > 0 {
            let text = String::from_utf8_lossy(&line);
            print_stream_item(&LogLine { node: &name, text: text.trim_end() }, globals.style())?;
            line.clear();
        }
        Ok::<(), CommandError>(())
    };
    let (read, ()) = tokio::try_join!(reading, printing)?;
    read.map_err(|cause| unreadable(globals, &name, &cause.on_one_line()))?;
    Ok(Outcome::ENDED)
}

fn unreadable(globals: &GlobalOptions, name: &str, reason: &str) -> CommandError {
    CommandError::remote(format!("cannot read the log of {name}: {reason}"))
        .with_hint(format!("run `{} doctor` to find the cause", globals.command_prefix()))
}

/// Opens a shell on the machine whose log is wanted, and returns it with the machine's name.
async fn open_shell(
    globals: &GlobalOptions,
    node: Option<&str>,
    follows: bool,
) -> Result<(String, Shell), CommandError> {
    let is_member = Home::new(&globals.home).machine_file().exists();
    let own = if is_member { Some(Endpoint::Unix(globals.agent_socket())) } else { None };
    let (target, client) = match globals.connect.clone().or(own) {
        Some(endpoint) if node.is_none() => (Target::from_endpoint(endpoint), None),
        _ => {
            let targets = Targets::find(globals).await?;
            (find_target(globals, &targets, node).await?, targets.client().cloned())
        }
    };

    // Prefer a direct login when following. A session through the agent would close when the agent
    // exits, which is when its log is most interesting.
    let is_agent_first = !follows && !target.is_on_this_host();
    let mut causes = Vec::new();
    for is_through_agent in [is_agent_first, !is_agent_first] {
        let opened = if is_through_agent {
            Some(target.open_agent_shell(client.as_ref()).await)
        } else {
            target.open_direct_shell(globals).await
        };
        match opened {
            Some(Ok(shell)) => {
                let is_known = target.member.is_some();
                let stored = if is_known { None } else { read_machine_name(&shell).await };
                return Ok((stored.unwrap_or(target.name), shell));
            }
            Some(Err(cause)) => causes.push(cause.on_one_line()),
            None => causes.push("no SSH login is known".to_owned()),
        }
    }
    Err(unreadable(globals, &target.name, &causes.join("; ")))
}

/// Returns the machine that `node` names, or the only machine if `node` is `None`.
async fn find_target(
    globals: &GlobalOptions,
    targets: &Targets,
    node: Option<&str>,
) -> Result<Target, CommandError> {
    // If no agent is reachable, each machine must be asked for its name.
    let naming = targets.all.iter().cloned().map(|mut target| async {
        if target.member.is_none()
            && let Some(Ok(shell)) = target.open_direct_shell(globals).await
        {
            target.name = read_machine_name(&shell).await.unwrap_or(target.name);
        }
        target
    });
    let mut all: Vec<Target> =
        stream::iter(naming).buffered(CONCURRENT_MACHINES_MAX).collect().await;
    let index = match node {
        Some(word) => find_target_index(&all.iter().collect::<Vec<_>>(), word)?,
        None if all.len() == 1 => 0,
        None => {
            let names: Vec<&str> = all.iter().map(|target| target.name.as_str()).collect();
            return Err(CommandError::usage("name the member whose log you want").with_hint(
                format!("run `raptor agent logs NODE`, where NODE is one of {}", names.join(", ")),
            ));
        }
    };
    Ok(all.swap_remove(index))
}
