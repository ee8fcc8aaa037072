//! `raptor ssh`, and `connect-stream`, which `ssh` runs as its `ProxyCommand`.

use std::rc::Rc;

use clap::Args;
use raptor_api::request::OpenPort;
use raptor_client::connect::agent;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::ssh::{LoginRequest, MemberLogin, SshPlan};
use raptor_machines::ssh::shell::quote_all;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText};
use crate::cli::terminal::{self, SshResult};

/// Open a shell on a member
///
/// raptor runs your own `ssh` client, and routes the connection through other members if necessary.
/// If the member has no SSH server, or if the server rejects the login, raptor opens a terminal
/// through the agent instead.
///
/// As with `ssh`, any arguments after the member are joined with spaces and run by the remote
/// shell. raptor exits with the exit status of the shell or the command.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor ssh                           Open a shell on the first reachable member
  raptor ssh web-1                     Open a shell on web-1
  raptor ssh ann@web-1 uptime          Run a command as the user `ann`
  raptor ssh web-1 -- journalctl -f    Run a command that has its own options
  raptor ssh -t web-1 -- top           Run an interactive command
  raptor ssh web-1 --info-only         Print the `ssh` command, for example to use with rsync")]
pub struct SshArguments {
    /// Name, ID or unique ID prefix of the member, optionally preceded by `USER@`
    pub node: Option<String>,

    /// Print the `ssh` command instead of running it (the exit status is 1 if SSH is not available)
    #[arg(long)]
    pub info_only: bool,

    /// Allocate a terminal, which interactive commands such as `top` need
    #[arg(short = 't', long)]
    pub tty: bool,

    /// Command to run instead of a shell
    #[arg(allow_hyphen_values = true, value_name = "CMD")]
    pub words: Vec<String>,

    /// Command to run, given after `--` (in this form, you can omit the member)
    #[arg(last = true, value_name = "CMD")]
    pub argv: Vec<String>,
}

impl Report for SshPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(match self {
            Self::Ssh { command } => quote_all(command),
            Self::ThroughAgent { argv, node, .. } if argv.is_empty() => {
                format!("open a terminal on {node} through its agent")
            }
            Self::ThroughAgent { argv, node, .. } => {
                format!("run on {node} through its agent: {}", argv.join(" "))
            }
        });
    }
}

pub async fn run(globals: &GlobalOptions, arguments: SshArguments) -> CommandResult<'_> {
    if let Some(option) = arguments.words.first().filter(|word| word.starts_with('-')) {
        return Err(CommandError::usage(format!("`raptor ssh` has no option {option}")).with_hint(
            "run `raptor ssh NODE --info-only` to print the ssh command, and add the option to that command",
        ));
    }

    let request = LoginRequest {
        target: arguments.node,
        argv: [arguments.words, arguments.argv].concat(),
        has_terminal: arguments.tty,
    };
    let login = Rc::new(MemberLogin::find(globals, request).await?);
    if arguments.info_only {
        return Ok(login.plan_with_ssh(globals).await?.into());
    }

    let planned = Rc::clone(&login);
    let plan = async move { Ok(planned.plan(globals).await?.into()) };
    Ok(Outcome::change_with_lazy_plan(plan, async move {
        let session = Box::pin(open_session(globals, &login));
        login.audited_command().run(globals, login.client(), session).await.map(Outcome::Ended)
    }))
}

/// Connects the terminal to `ssh`, or to the member's agent if `ssh` cannot log in.
async fn open_session(
    globals: &GlobalOptions,
    login: &MemberLogin,
) -> Result<ExitStatus, CommandError> {
    if let Some(ssh) = login.ssh_command(globals).await? {
        match terminal::run_ssh(&ssh.words, &ssh.options)
            .await
            .map_err(|error| ssh_start_error(&error))?
        {
            SshResult::Ended(status) => return Ok(status),
            // A different machine may be at this address, so do not fall back. `ssh` has already
            // warned the user.
            SshResult::Refused if terminal::is_host_key_refused(&ssh.words, &ssh.options).await => {
                return Ok(ExitStatus::of_program(255));
            }
            SshResult::Refused => globals.note(&format!(
                "ssh cannot log in to {}; its agent opens the session instead",
                login.member_name()
            )),
        }
    }

    let argv = login.agent_command().await?;
    terminal::run_attached_on_member(login.client(), login.node(), argv, terminal::is_interactive())
        .await
}

fn ssh_start_error(error: &std::io::Error) -> CommandError {
    CommandError::user(format!("cannot run ssh: {error}"))
        .with_hint("check that openssh-client is installed")
}

/// Connect standard input and output to a TCP port of a member
#[derive(Debug, Args)]
pub struct ConnectStreamArguments {
    /// Name, ID or unique ID prefix of the member
    pub node: String,
    /// TCP port on the member
    pub port: u16,
}

/// Connects standard input and output to a TCP port of a member, until the member closes the
/// connection.
pub async fn connect_stream(
    globals: &GlobalOptions,
    arguments: ConnectStreamArguments,
) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let stream = connection
        .client
        .upgrade(&OpenPort { node: arguments.node.clone(), port: arguments.port })
        .await?;
    bridge_stdio(stream).await?;
    Ok(Outcome::ENDED)
}

/// Copies data between `stream` and standard input and output until the remote side closes the
/// stream.
///
/// If standard input finishes first, the stream is shut down for writing, and the remaining output
/// is still printed.
pub async fn bridge_stdio(stream: impl AsyncRead + AsyncWrite) -> Result<(), CommandError> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let upstream = async {
        // A remote side that reads no more input may still send output.
        let _ = tokio::io::copy(&mut tokio::io::stdin(), &mut writer).await;
        let _ = writer.shutdown().await;
        std::future::pending::<()>().await;
    };
    let downstream = async {
        let mut stdout = tokio::io::stdout();
        tokio::io::copy(&mut reader, &mut stdout).await?;
        stdout.flush().await
    };
    tokio::select! {
        result = downstream => result.map_err(CommandError::from),
        () = upstream => Ok(()),
    }
}
