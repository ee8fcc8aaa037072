//! The options shared by all commands that read Compose files, and `raptor service config`, which
//! prints the result.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use raptor_client::apps::current;
use raptor_client::apps::project_files::LocalProjectFiles;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::input_file::InputFile;
use raptor_client::session::Session;
use raptor_compose::{ParsedProject, ReadRequest, read, to_yaml};
use raptor_model::{AppName, ServiceName};
use serde::Serialize;
use serde_json::Value;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, ReportText};

#[derive(Debug, Args)]
pub struct ComposeArguments {
    #[command(flatten)]
    files: OrderedComposeFiles,

    /// Read the variables for the Compose file from this file instead of `.env` (can be repeated)
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,

    /// Name of the app
    /// [default: the `name` in the Compose file, or the name of the project directory]
    #[arg(long, value_name = "NAME")]
    app: Option<AppName>,

    /// Enable the services that have this Compose profile (can be repeated)
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,

    /// Set a variable for interpolation in the Compose file (can be repeated)
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = parse_variable)]
    variables: Vec<(String, String)>,
}

fn parse_variable(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write NAME=VALUE".to_owned()),
    }
}

/// The Compose files from `-f` and from [`positional_files_argument`], in command-line order. Two
/// separate clap fields would lose that order.
#[derive(Debug)]
struct OrderedComposeFiles(Vec<PathBuf>);

fn file_argument(id: &'static str) -> Arg {
    Arg::new(id).value_name("FILE").value_parser(value_parser!(PathBuf)).action(ArgAction::Append)
}

/// Returns the argument that accepts Compose files without `-f`.
pub fn positional_files_argument() -> Arg {
    file_argument("files").num_args(1..).help("Compose files to read, as an alternative to `-f`")
}

impl Args for OrderedComposeFiles {
    fn augment_args(command: Command) -> Command {
        command.arg(file_argument("file").short('f').long("file").help(
            "Compose file to read, or `-` for standard input (can be repeated; later files override \
             earlier ones) [default: compose.yaml]",
        ))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for OrderedComposeFiles {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut files: Vec<(usize, PathBuf)> = Vec::new();
        for id in ["file", "files"] {
            if let Ok(Some(paths)) = matches.try_get_many::<PathBuf>(id) {
                files.extend(matches.indices_of(id).into_iter().flatten().zip(paths.cloned()));
            }
        }
        files.sort();
        Ok(Self(files.into_iter().map(|(_, path)| path).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|files| *self = files)
    }
}

/// Returns `file` as a string if it looks like the name of a service rather than a Compose file.
///
/// `docker compose up` takes services where `raptor deploy` takes files. An existing directory also
/// counts as a service name, because a service often has a directory of the same name.
fn as_service_name(file: &Path) -> Option<&str> {
    let word = file.to_str()?;
    let is_name = word != "-"
        && word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter));
    (is_name && (file.is_dir() || !file.exists())).then_some(word)
}

impl ComposeArguments {
    /// Opens the Compose files and returns a request to read them, with the profiles of `services`
    /// enabled.
    ///
    /// The request is only valid for as long as the caller keeps the returned files.
    pub fn to_read_request(
        &self,
        session: &Session,
        services: &[ServiceName],
    ) -> Result<(ReadRequest, Vec<InputFile>), CommandError> {
        let absolute = |path: &Path| {
            let path = std::path::absolute(path)
                .map_err(|error| CommandError::file_operation("find", path, &error))?;
            Ok::<_, CommandError>(path.to_string_lossy().into_owned())
        };
        if let Some(word) = self.files.0.iter().find_map(|file| as_service_name(file)) {
            let error = CommandError::usage(format!("there is no Compose file named {word}"));
            return Err(error.with_hint(format!(
                "to deploy a single service, run `raptor deploy --service {word}`"
            )));
        }

        let inputs = self.files.0.iter().map(|file| InputFile::open(session, file));
        let inputs = inputs.collect::<Result<Vec<_>, CommandError>>()?;

        // Relative paths in a Compose file are resolved against the directory of the first file.
        let directory = match self.files.0.first().and_then(|file| file.parent()) {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        let directory = std::fs::canonicalize(directory)
            .map_err(|error| CommandError::file_operation("find", directory, &error))?;

        let mut variables = current::environment_variables();
        variables.extend(self.variables.iter().cloned());
        let request = ReadRequest {
            files: inputs.iter().map(|file| absolute(file.path())).collect::<Result<_, _>>()?,
            directory: directory.to_string_lossy().into_owned(),
            app: self.app.clone(),
            env_files: self
                .env_files
                .iter()
                .map(|file| absolute(file))
                .collect::<Result<_, _>>()?,
            variables,
            profiles: self.profiles.iter().cloned().collect(),
            services: services.to_vec(),
        };
        Ok((request, inputs))
    }
}

#[derive(Debug, Args)]
pub struct ConfigArguments {
    #[command(flatten)]
    compose: ComposeArguments,

    /// Print only the names of the services
    #[arg(long)]
    services: bool,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum MergedConfigReport {
    File(Value),
    Services(Vec<ServiceName>),
}

impl Report for MergedConfigReport {
    fn text(&self, text: &mut ReportText) {
        match self {
            Self::File(file) => text.push(to_yaml(file)),
            Self::Services(names) => text.line(names.join("\n")),
        }
    }
}

pub fn config<'a>(globals: &GlobalOptions, arguments: &ConfigArguments) -> CommandResult<'a> {
    let (request, _files) = arguments.compose.to_read_request(globals, &[])?;
    let reading = read(&request, &LocalProjectFiles);
    globals.warn_all(&reading.warnings);
    Ok(if !reading.errors.is_empty() {
        InvalidComposeReport::of(&reading).into()
    } else if arguments.services {
        MergedConfigReport::Services(reading.app.services.into_keys().collect()).into()
    } else {
        MergedConfigReport::File(reading.config).into()
    })
}

/// The report for Compose files that cannot be deployed, with all the reasons.
#[derive(Debug, Serialize)]
pub(super) struct InvalidComposeReport {
    app: AppName,
    error: FormatError,
    /// Always `null` in JSON. A deploy that was attempted has its result under this key.
    result: (),
}

#[derive(Debug, Serialize)]
struct FormatError {
    details: Vec<String>,
    kind: &'static str,
    message: String,
}

impl InvalidComposeReport {
    pub(super) fn of(reading: &ParsedProject) -> Self {
        let app = reading.app.name.clone();
        let count = reading.errors.len();
        let reasons = if count == 1 { "reason" } else { "reasons" };
        // The name is empty if it is among the errors.
        let subject = if app.is_empty() { "the app".to_owned() } else { format!("the app {app}") };
        let error = FormatError {
            details: reading.errors.iter().map(ToString::to_string).collect(),
            kind: "format_error",
            message: format!("{subject} cannot be deployed: {count} {reasons}"),
        };
        Self { app, error, result: () }
    }
}

impl Report for InvalidComposeReport {
    fn text(&self, text: &mut ReportText) {
        let error = CommandError::usage(&self.error.message);
        text.fail(self.error.details.iter().fold(error, CommandError::with_detail));
    }

    fn exit_status(&self) -> ExitStatus {
        ExitStatus::USAGE
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::arguments::{self, Arguments};

    #[test]
    fn files_keep_the_order_of_the_command_line() {
        let words = "raptor deploy a -f b --app shop c d --file e --env-file f".split(' ');
        let arguments::Command::Deploy(deploy) = Arguments::parse_from(words).command else {
            panic!()
        };
        assert_eq!(deploy.compose.files.0, ["a", "b", "c", "d", "e"].map(PathBuf::from));
    }
}
