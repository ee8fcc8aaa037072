//! `raptor agent logs`

use clap::Args;
use futures_util::{StreamExt as _, stream};
use raptor_client::connect::endpoint::Endpoint;
use raptor_client::doctor::{CONCURRENT, stored_name};
use raptor_client::error::CommandError;
use raptor_client::machines::machine_shell::{Shell, Target, Targets, choose};
use raptor_machines::config::Home;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text, print_line};

/// Longer lines are split, in bytes.
const LINE_LENGTH_MAX: u64 = 64 * 1024;

/// SSH does not end a program that writes nothing when its caller has gone.
const END_WITH_CALLER: &str = "(cat <&3; kill $$) >/dev/null 2>&1 &";

/// Print the log of an agent, also of one that does not run
///
/// raptor reads the log through the agent, or over SSH. Under systemd it is in the machine's journal,
/// otherwise in agent/agent.log in raptor's home there. `raptor logs` shows the logs of apps.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor agent logs web-1
  raptor agent logs -f -n 20 web-1
  raptor --connect root@10.0.0.7 agent logs")]
pub struct AgentLogsArguments {
    /// Member: name, id or unique prefix of an id [default: this machine, or that of --connect]
    pub node: Option<String>,

    /// Keep printing new lines
    #[arg(short, long)]
    pub follow: bool,

    /// Only the last N lines
    #[arg(
        short = 'n', long, alias = "lines", value_name = "N", default_value = "all", value_parser = count
    )]
    pub tail: String,
}

fn count(text: &str) -> Result<String, &'static str> {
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
    fn text(&self, text: &mut Text) {
        text.line(self.text);
    }
}

pub async fn run(globals: &GlobalOptions, arguments: AgentLogsArguments) -> CommandResult<'_> {
    let AgentLogsArguments { node, follow, tail } = arguments;
    let (name, shell) = Box::pin(open(globals, node.as_deref(), follow)).await?;
    let script = if follow {
        format!("{END_WITH_CALLER}\nagent_log {tail} -f")
    } else {
        format!("agent_log {tail}")
    };
    let (writer, reader) = tokio::io::duplex(64 * 1024);
    let reading = async {
        // What has arrived is printed before the error.
        Ok(shell.run(&script, writer).await)
    };
    let printing = async {
        let (mut reader, mut line) = (BufReader::new(reader), Vec::new());
        while (&mut reader).take(LINE_LENGTH_MAX).read_until(b'\n', &mut line).await? > 0 {
            let text = String::from_utf8_lossy(&line);
            print_line(&LogLine { node: &name, text: text.trim_end() }, globals.style())?;
            line.clear();
        }
        Ok::<(), CommandError>(())
    };
    let (read, ()) = tokio::try_join!(reading, printing)?;
    read.map_err(|cause| unreadable(globals, &name, &cause.on_one_line()))?;
    Ok(Outcome::ENDED)
}

fn unreadable(globals: &GlobalOptions, name: &str, why: &str) -> CommandError {
    CommandError::remote(format!("cannot read the log of {name}: {why}"))
        .with_hint(format!("`{} doctor` looks for the cause", globals.command()))
}

/// The machine's name, and a shell there.
async fn open(
    globals: &GlobalOptions,
    node: Option<&str>,
    follows: bool,
) -> Result<(String, Shell), CommandError> {
    let is_member = Home::new(&globals.home).machine_file().exists();
    let own = is_member.then(|| Endpoint::Unix(globals.agent_socket()));
    let (target, client) = match globals.connect.clone().or(own) {
        Some(endpoint) if node.is_none() => (Target::at(endpoint), None),
        _ => {
            let targets = Targets::find(globals).await?;
            (named(globals, &targets, node).await?, targets.client().cloned())
        }
    };
    // A session through the agent would end with it, just when its log has most to say.
    let is_agent_first = !follows && !target.is_here();
    let mut causes = Vec::new();
    for is_through_agent in [is_agent_first, !is_agent_first] {
        let opened = if is_through_agent {
            Some(target.through_agent(client.as_ref()).await)
        } else {
            target.direct(globals).await
        };
        match opened {
            Some(Ok(shell)) => {
                let is_known = target.member.is_some();
                let stored = if is_known { None } else { stored_name(&shell).await };
                return Ok((stored.unwrap_or(target.name), shell));
            }
            Some(Err(cause)) => causes.push(cause.on_one_line()),
            None => causes.push("no SSH login is known".to_owned()),
        }
    }
    Err(unreadable(globals, &target.name, &causes.join("; ")))
}

async fn named(
    globals: &GlobalOptions,
    targets: &Targets,
    node: Option<&str>,
) -> Result<Target, CommandError> {
    // Without an agent, only the machines know their names.
    let naming = targets.all.iter().cloned().map(|mut target| async {
        if target.member.is_none()
            && let Some(Ok(shell)) = target.direct(globals).await
        {
            target.name = stored_name(&shell).await.unwrap_or(target.name);
        }
        target
    });
    let mut all: Vec<Target> = stream::iter(naming).buffered(CONCURRENT).collect().await;
    let place = match node {
        Some(word) => choose(&all.iter().collect::<Vec<_>>(), word)?,
        None if all.len() == 1 => 0,
        None => {
            let names: Vec<&str> = all.iter().map(|target| target.name.as_str()).collect();
            return Err(CommandError::usage("name the member whose log you want")
                .with_hint(format!("`raptor agent logs NODE`, with one of {}", names.join(", "))));
        }
    };
    Ok(all.swap_remove(place))
}
