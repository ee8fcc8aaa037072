//! The options that every command accepts, both as parsed and with their defaults applied.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use clap::builder::FalseyValueParser;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use raptor_client::confirm::Consent;
use raptor_client::connect::endpoint::Endpoint;
use raptor_client::error::CommandError;
use raptor_client::session::{Session, default_home_of_current_user};
use raptor_model::Name;

use crate::cli::output::{OutputFormat, Style};
use crate::cli::terminal::ui::TerminalUi;

/// The client session of a command, together with the options that control its output.
#[derive(Debug, Clone)]
pub struct GlobalOptions {
    pub session: Session,
    pub format: OutputFormat,
    /// How many times `-v` was given.
    pub verbosity: u8,
    pub quiet: bool,
}

impl Deref for GlobalOptions {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl GlobalOptions {
    /// Applies the defaults to the parsed options, and makes their paths absolute.
    pub fn new(global: GlobalArguments) -> Result<Self, CommandError> {
        let format = global.format();
        let home = match global.home {
            Some(home) => std::path::absolute(&home)
                .map_err(|error| CommandError::file_operation("find", &home, &error))?,
            None => default_home_of_current_user().ok_or_else(|| {
                CommandError::user(
                    "cannot find a home directory: neither XDG_STATE_HOME nor HOME is set",
                )
                .with_hint("choose one with --home DIR")
            })?,
        };
        let connect = global.connect.map(Endpoint::with_absolute_paths).transpose();
        let connect = connect.map_err(|error| {
            CommandError::usage(format!("--connect has an invalid path: {error}"))
        })?;

        let ui =
            TerminalUi { style: Style { format, quiet: global.quiet }, verbosity: global.verbose };
        let session = Session {
            cluster: global.cluster,
            connect,
            config_file: global.config,
            yes: global.yes,
            consents: global.consents.0,
            dry_run: global.dry_run,
            ui: Arc::new(ui),
            ..Session::new(home)
        };
        Ok(Self { session, format, verbosity: global.verbose, quiet: global.quiet })
    }

    /// Returns a copy with a different output style. The style also applies to messages from client
    /// operations.
    pub fn with_style(&self, style: Style) -> Self {
        let ui = Arc::new(TerminalUi { style, verbosity: self.verbosity });
        Self {
            session: Session { ui, ..self.session.clone() },
            format: style.format,
            verbosity: self.verbosity,
            quiet: style.quiet,
        }
    }

    pub fn style(&self) -> Style {
        Style { format: self.format, quiet: self.quiet }
    }
}

/// Options that every command accepts.
#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
#[allow(clippy::struct_excessive_bools)] // Each is a flag of the command line.
pub struct GlobalArguments {
    /// Name of the cluster to use [default: the current context, or `default`]
    #[arg(short, long, global = true, value_name = "NAME", env = "RAPTOR_CLUSTER")]
    pub cluster: Option<Name>,

    /// Home directory, where raptor keeps its state
    /// [default: `$XDG_STATE_HOME/raptor`, or `/var/lib/raptor` for root]
    #[arg(long, global = true, value_name = "DIR", env = "RAPTOR_HOME")]
    pub home: Option<PathBuf>,

    /// Connect to this agent, given as `[USER@]HOST[:PORT]` for SSH or `unix:PATH` for a socket
    #[arg(long, global = true, value_name = "AGENT")]
    pub connect: Option<Endpoint>,

    /// Read this configuration file instead of `mutable_config.json` in raptor's home directory
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Output format
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT", default_value_t)]
    pub output: OutputFormat,

    /// Print the output as JSON, like `-o json`
    #[arg(long, global = true)]
    pub json: bool,

    /// Print more details (repeat for debug logs)
    #[arg(short, long, global = true, action = ArgAction::Count)]
    pub verbose: u8,

    /// Print only results and errors
    #[arg(short, long, global = true, conflicts_with = "verbose")]
    pub quiet: bool,

    /// Ask for one sudo password up front and use it on all machines, even without a terminal
    #[arg(long, global = true)]
    pub ask_sudo_pass: bool,

    /// Answer yes to routine questions, but not to those that need an `--allow-` flag
    #[arg(short, long, global = true, env = "RAPTOR_YES", value_parser = FalseyValueParser::new())]
    pub yes: bool,

    /// Show what the command would do, without changing anything
    #[arg(long, global = true)]
    pub dry_run: bool,

    #[command(flatten)]
    pub consents: ConsentFlags,
}

impl GlobalArguments {
    /// Returns the output format. `--json` takes precedence over `--output`.
    pub fn format(&self) -> OutputFormat {
        if self.json { OutputFormat::Json } else { self.output }
    }
}

/// Each kind of consent, with the help of its flag.
const CONSENT_HELP: [(Consent, &str); 11] = [
    (Consent::MissingData, "Let a service start without data that it has had"),
    (Consent::FileDeletion, "Let a deploy delete files from a path that services write to"),
    (Consent::FileMerge, "Let a deploy merge files into a directory that a service has written"),
    (Consent::SharedWrites, "Let several replicas write to the same volume or directory"),
    (Consent::FirewallBypass, "Publish a port even if a firewall rule may stop protecting it"),
    (Consent::SudoRule, "Give an SSH login lasting root access to the cluster, without a password"),
    (
        Consent::Privileged,
        "Create privileged containers as machines, or run a process as the agent's user",
    ),
    (Consent::Overwrite, "Let a backup replace the apps and settings of a running cluster"),
    (Consent::NoSnapshot, "Update or remove an app even if its data cannot be snapshotted first"),
    (Consent::FirstCopy, "Let a deploy begin to copy data that needs consent, such as over 10 GB"),
    (Consent::LeaveHost, "Move a service away from a host directory that other programs may use"),
];

/// The `--allow-` flags that were given.
///
/// They are global, because one command can include the work of another. For example, `restore`
/// creates a machine, and `service run` may deploy. They have no environment variables, so that a
/// consent does not outlast its command.
#[derive(Debug)]
pub struct ConsentFlags(BTreeSet<Consent>);

impl Args for ConsentFlags {
    fn augment_args(command: Command) -> Command {
        command.args(CONSENT_HELP.map(|(consent, help)| {
            Arg::new(consent.flag())
                .long(consent.flag().trim_start_matches('-'))
                .help(help)
                .action(ArgAction::SetTrue)
                .global(true)
                .hide_short_help(true)
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ConsentFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let all = CONSENT_HELP.into_iter().map(|(consent, _)| consent);
        Ok(Self(all.filter(|consent| matches.get_flag(consent.flag())).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::arguments::Arguments;

    #[test]
    fn each_flag_gives_only_its_own_consent() {
        let consents = |flag: &str| {
            let words = ["raptor", "--home", "/h", "service", "scale", "shop/db=2", flag];
            GlobalOptions::new(Arguments::parse_from(words).global).unwrap().session.consents
        };

        assert_eq!(consents("--yes"), BTreeSet::new());
        for (consent, _) in CONSENT_HELP {
            assert_eq!(consents(consent.flag()), [consent].into());
        }
    }
}
