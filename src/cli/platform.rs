//! Rejects the commands that need a local agent on macOS, where the agent cannot run.

use raptor_client::error::CommandError;
use raptor_model::Platform;

use crate::cli::arguments::Command;
use crate::cli::commands::agent::{AgentCommand, HelperProcessCommand};

/// Fails if `command` needs an agent on this host and `platform` cannot run an agent.
///
/// `has_connect` says whether the user passed `--connect`, which directs some commands to another
/// agent.
pub fn check_command_supported(
    platform: Platform,
    command: &Command,
    has_connect: bool,
) -> Result<(), CommandError> {
    let needs_own_agent = match command {
        Command::Agent(
            AgentCommand::Start(_)
            | AgentCommand::Logs(_)
            | AgentCommand::Metrics
            | AgentCommand::Expire { .. },
        ) => false,
        Command::Agent(AgentCommand::Status | AgentCommand::Stop(_)) => !has_connect,
        // `raptor cp` runs `send` and `receive` on this host, too.
        Command::Agent(AgentCommand::Task(task)) => {
            !matches!(task, HelperProcessCommand::Send { .. } | HelperProcessCommand::Receive(_))
        }
        Command::Agent(_) | Command::Join(_) => true,
        _ => false,
    };
    if platform == Platform::Linux || !needs_own_agent {
        return Ok(());
    }
    Err(CommandError::user("a Mac cannot be a member: the agent runs only on Linux").with_hint(
        "add a Linux machine with `raptor slave USER@HOST`, create one in Docker with `raptor spawn`, or \
         use an existing cluster with `raptor --connect USER@HOST members`",
    ))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::arguments::Arguments;

    #[test]
    fn mac_runs_every_command_but_those_of_a_member() {
        for (line, runs) in [
            ("join ticket", false),
            ("agent run", false),
            ("agent supervise", false),
            ("agent status", false),
            ("agent stop", false),
            ("--connect root@a agent stop", true),
            ("agent start", true),
            ("agent expire file", true),
            ("spawn", true),
            ("members", true),
            ("agent task send -- a", true),
            ("agent task receive -- a b", true),
            ("agent task files", false),
            ("agent expire file", true),
        ] {
            let words = ["raptor"].into_iter().chain(line.split(' '));
            let Arguments { global, command } = Arguments::try_parse_from(words).unwrap();
            let on = |platform| {
                check_command_supported(platform, &command, global.connect.is_some()).is_ok()
            };
            assert_eq!((on(Platform::MacOs), on(Platform::Linux)), (runs, true), "{line}");
        }
    }
}
