//! The command line.
//!
//! Each module in `commands` defines the arguments of one command, calls `raptor_client`, and
//! renders the result. A command returns an `Outcome`, which is either a result, or a plan together
//! with the work that performs it.

use std::any::TypeId;
use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

use clap::builder::{NonEmptyStringValueParser, OsStr, Resettable, TypedValueParser as _};
use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _};
use raptor_client::error::{CommandError, ExitStatus};
use raptor_machines::ssh::shell::quote;
use raptor_model::{AppName, ServiceName};

use crate::cli::arguments::Arguments;
use crate::cli::output::colour::Colour;

// The doc comments of arguments are help texts, where names such as `WebDAV` should not get
// backticks.
#[allow(clippy::doc_markdown)]
#[allow(missing_docs, reason = "a doc comment on a command would replace its help text")]
pub mod arguments;
mod clone3_fallback;
#[allow(clippy::doc_markdown)]
pub(crate) mod commands;
pub mod embedded;
mod firewall_rules;
#[allow(clippy::doc_markdown)]
pub(crate) mod global_options;
pub mod help;
mod internal;
pub(crate) mod outcome;
pub(crate) mod output;
mod platform;
pub(crate) mod terminal;
pub(crate) mod tunnel;
mod web;

/// Parses the arguments, runs the command, and returns its exit code. Errors are printed only here.
pub fn main(words: impl IntoIterator<Item = OsString>) -> ExitCode {
    let words: Vec<OsString> = words.into_iter().collect();
    if let Some(arguments) = Arguments::of_helper_process(&words) {
        return commands::run(arguments).unwrap_or_else(|error| report_error(&error, false)).into();
    }
    let is_empty = |name: &str| std::env::var_os(name).is_some_and(|value| value.is_empty());

    // The help layout copies every global option into every command. That takes time, so it is only
    // applied after the plain parser has failed or found `--help`.
    let parsed = command(is_empty)
        .try_get_matches_from(&words)
        .or_else(|_| help::apply_help_layout(command(is_empty)).try_get_matches_from(&words));
    let parsed = parsed.and_then(|matches| {
        let options = repeated_options(&matches);
        Ok((Arguments::from_arg_matches(&matches)?, options))
    });
    let (arguments, options) = match parsed {
        Ok(parsed) => parsed,
        Err(error) if error.kind() == ErrorKind::MissingSubcommand => {
            let text = format!("error: a command is missing\n\n{}", help(&words));
            let _ = std::io::stderr().write_all(Colour::of_stderr().paint_labels(&text).as_bytes());
            return ExitStatus::USAGE.into();
        }
        Err(mut error) => {
            help::improve_suggestions(&mut error, &Arguments::command(), &words);
            if error.use_stderr() && wants_json(&words) {
                return report_error(&usage_error(&error), true).into();
            }
            // clap reports `--help` and `--version` as errors too. It prints those to standard
            // output, with exit code 0.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };

    let as_json = arguments.global.format().is_json();
    let status = match commands::run(arguments) {
        Ok(status) => status,
        Err(error) => report_error(&error.with_options_in_hint(&options), as_json),
    };
    status.into()
}

/// Builds the argument parser. Ignores `RAPTOR_CLUSTER` and `RAPTOR_HOME` if `is_empty` says that
/// they are empty.
fn command(is_empty: impl Fn(&str) -> bool) -> clap::Command {
    let mut command = without_empty_names(Arguments::command());
    for (argument, variable) in [("cluster", "RAPTOR_CLUSTER"), ("home", "RAPTOR_HOME")] {
        if is_empty(variable) {
            command =
                command.mut_arg(argument, |argument| argument.env(Resettable::<OsStr>::Reset));
        }
    }
    command
}

/// Makes `command` reject empty names and IDs, which a script passes when one of its variables is
/// not set.
fn without_empty_names(command: clap::Command) -> clap::Command {
    let reject_empty = |argument: clap::Arg| {
        let is_name = argument.is_positional()
            && !argument.is_last_set()
            && argument.get_id() != "words"
            && !argument.is_trailing_var_arg_set();
        if !is_name && argument.get_id() != "node" {
            return argument;
        }

        let parsed = argument.get_value_parser().type_id();
        let non_empty = NonEmptyStringValueParser::new();
        if parsed == TypeId::of::<String>() {
            argument.value_parser(non_empty)
        } else if parsed == TypeId::of::<AppName>() {
            argument.value_parser(non_empty.map(AppName::from))
        } else if parsed == TypeId::of::<ServiceName>() {
            argument.value_parser(non_empty.map(ServiceName::from))
        } else {
            argument
        }
    };
    command.mut_args(reject_empty).mut_subcommands(without_empty_names)
}

/// Returns whether the command line `words`, which could not be parsed, asks for JSON output.
fn wants_json(words: &[OsString]) -> bool {
    let words: Vec<&str> = words.iter().map_while(|word| word.to_str()).collect();
    let own = words.split(|word| *word == "--").next().unwrap_or_default();
    own.iter().any(|word| ["--json", "-ojson", "-o=json", "--output=json"].contains(word))
        || own.windows(2).any(|pair| ["-o", "--output"].contains(&pair[0]) && pair[1] == "json")
}

/// Converts a clap error into a usage error that has only the message and the hint, without clap's
/// layout.
fn usage_error(error: &clap::Error) -> CommandError {
    let text = error.render().to_string();
    let mut parts = text.trim_start_matches("error: ").split("\n\n").map(str::trim);
    let message = parts.next().unwrap_or_default();
    let message = message.lines().map(str::trim).collect::<Vec<_>>().join(" ");
    let hint = parts.find_map(|part| part.strip_prefix("tip: "));
    CommandError::usage(message).with_hint(hint.unwrap_or("`--help` shows what the command takes"))
}

/// Renders the short help of the command that `words` names.
fn help(words: &[OsString]) -> String {
    let mut command = help::apply_help_layout(Arguments::command());
    command.build();
    for word in words.iter().skip(1).filter_map(|word| word.to_str()) {
        if let Some(inner) = command.find_subcommand(word).cloned() {
            command = inner;
        }
    }
    command.render_help().to_string()
}

/// Returns the `--home` and `-c` options of this invocation, so that commands suggested in hints
/// can repeat them.
fn repeated_options(matches: &clap::ArgMatches) -> String {
    let mut options = String::new();
    for (id, flag) in [("home", "--home"), ("cluster", "-c")] {
        if matches.value_source(id) == Some(clap::parser::ValueSource::CommandLine)
            && let Some(value) = matches.get_raw(id).and_then(|mut values| values.next())
            && let Some(value) = value.to_str()
        {
            options.extend([flag, " ", &quote(value), " "]);
        }
    }
    options
}

/// Prints `error` to standard error, and returns its exit status.
fn report_error(error: &CommandError, as_json: bool) -> ExitStatus {
    let text =
        Colour::of_stderr().paint_labels(&output::escape_unsafe_characters(&error.render(as_json)));
    // If standard error is closed, nobody can read the error.
    let _ = std::io::stderr().write_all(text.as_bytes());
    error.exit_status()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_environment_variable_counts_as_unset() {
        let asked = |is_empty: bool| {
            let command = command(|_| is_empty);
            let is_asked = |argument: &clap::Arg| argument.get_env().is_some();
            command.get_arguments().filter(|argument| is_asked(argument)).count()
        };
        assert_eq!(asked(false) - asked(true), 2);
    }

    #[test]
    fn empty_names_are_usage_errors() {
        let parse = |words: &[&str]| command(|_| true).try_get_matches_from(words);
        for words in [
            &["raptor", "ssh", ""][..],
            &["raptor", "evict", ""],
            &["raptor", "destroy", "a", ""],
            &["raptor", "drain", ""],
            &["raptor", "net", "links", "--node", ""],
            &["raptor", "ticket", "revoke", ""],
            &["raptor", "config", "diff", ""],
            &["raptor", "config", "revert", ""],
            &["raptor", "service", "rm", ""],
        ] {
            let error = parse(words).unwrap_err();
            assert!(error.to_string().contains("a value is required for"), "{words:?}: {error}");
        }
        // The arguments of a remote command may be empty.
        for words in [
            &["raptor", "exec", "--", "printf", ""][..],
            &["raptor", "ssh", "a", "--", ""],
            &["raptor", "run", "nginx", "--", ""],
        ] {
            assert!(parse(words).is_ok(), "{words:?}");
        }
    }

    #[test]
    fn usage_error_is_json_if_the_command_line_asks_for_it() {
        let words = |text: &str| text.split(' ').map(OsString::from).collect::<Vec<_>>();
        for text in ["raptor -o json evict", "raptor evict --json", "raptor evict --output=json"] {
            assert!(wants_json(&words(text)), "{text}");
        }
        assert!(!wants_json(&words("raptor exec -- a -o json")));
        let error = command(|_| true).try_get_matches_from(words("raptor evict")).unwrap_err();
        let value: serde_json::Value =
            serde_json::from_str(&usage_error(&error).render(true)).unwrap();
        let message = "the following required arguments were not provided: <NODE>";
        assert_eq!(value["error"]["message"], message);
        assert_eq!(value["error"]["exit_status"], 2);
    }

    #[test]
    fn a_suggested_command_repeats_the_options_that_it_needs() {
        for (words, expected) in [
            ("raptor members", ""),
            ("raptor --home /a members", "--home /a "),
            ("raptor members --home /a -c lab", "--home /a -c lab "),
        ] {
            let matches = command(|_| true).get_matches_from(words.split(' '));
            assert_eq!(repeated_options(&matches), expected, "{words}");
        }
        let error = CommandError::user("x").with_local_hint("`raptor agent start` starts it");
        let text = error.with_options_in_hint("--home /a ").render(false);
        assert!(text.contains("`raptor --home /a agent start`"), "{text}");
    }

    /// Adds every visible subcommand of `command` to `shown`, recursively, each with its full name.
    fn collect_visible(
        command: &clap::Command,
        words: &str,
        shown: &mut Vec<(String, clap::Command)>,
    ) {
        for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
            let words = format!("{words} {}", inner.get_name());
            shown.push((words.clone(), inner.clone()));
            collect_visible(inner, &words, shown);
        }
    }

    #[test]
    fn long_help_has_examples() {
        let mut shown = Vec::new();
        collect_visible(&command(|_| false), "raptor", &mut shown);
        assert!(shown.len() > 60, "{}", shown.len());
        let mut without = Vec::new();
        for (words, command) in &shown {
            let examples = command.get_after_long_help().map_or_default(ToString::to_string);
            if !examples.starts_with("Examples:\n") || !examples.contains(words.as_str()) {
                without.push(words);
            }
        }
        assert!(without.is_empty(), "{without:#?}");
    }
}
