//! The layout of `--help`, and suggestions for unknown commands and options.
//!
//! A destructive command is never suggested as a correction, because users copy suggestions without
//! reading them.

use std::error::Error as _;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::num::{IntErrorKind, ParseIntError};

use anstyle::AnsiColor;
use clap::builder::Styles;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};

/// The commands that `raptor --help` lists under one heading.
#[derive(Debug)]
pub struct CommandGroup {
    /// The heading, without a colon.
    pub heading: &'static str,
    /// The names of the commands, separated by spaces.
    pub commands: &'static str,
}

/// The sections of `raptor --help` and of the command reference. Every visible command is in
/// exactly one group.
pub const GROUPS: [CommandGroup; 5] = [
    CommandGroup {
        heading: "Machines",
        commands: "spawn slave join members ssh exec cp scale drain evict destroy prune clean",
    },
    CommandGroup { heading: "Apps", commands: "deploy run services logs service volume image" },
    CommandGroup {
        heading: "Cluster",
        commands: "status top plan ui events chat config secret backup restore upgrade doctor",
    },
    CommandGroup { heading: "Network", commands: "net" },
    CommandGroup {
        heading: "Setup",
        commands: "rule pool notify ticket context module compute artefact agent completion version",
    },
];

/// The width of the command list in `raptor --help`, in columns.
const WIDTH: usize = 80;

/// The width of the column with the command names.
const NAME_WIDTH: usize = 12;

/// The commands whose long help ends with [`COMPARISON`].
const COMMANDS_WITH_COMPARISON: [&str; 5] = ["drain", "evict", "destroy", "prune", "clean"];

const COMPARISON: &str = "Which command do I need?
  drain NODE     Move a member's services away for maintenance. It stays in the cluster.
  evict NODE     Remove a member from the cluster. Its machine keeps running, and may cost money.
  destroy NODE   Remove a member and delete its machine. On a host you added, uninstall raptor.
  prune          Remove all members that failed or left, and delete the machines raptor created.
  clean          Uninstall raptor from the machine you are on. The other members keep running.";

/// Applies raptor's help layout to `root`: colours, grouped commands, and global options only at
/// the top level.
///
/// Man pages and completion scripts are generated without this layout, so that they include every
/// option.
pub fn apply_help_layout(root: Command) -> Command {
    let style = AnsiColor::Green.on_default().bold();
    let literal = AnsiColor::Cyan.on_default().bold();
    let root = root.styles(Styles::styled().header(style).usage(style).literal(literal));
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{style}Global options:{style:#}\n\
         {{options}}{{after-help}}",
        command_list(&root)
    );
    // clap copies a global option only into commands that lack it, so these hidden copies take its
    // place.
    let globals = root.get_arguments().filter(|argument| argument.is_global_set());
    let hidden: Vec<Arg> = globals.map(|argument| argument.clone().hide(true)).collect();
    let root = root.help_template(template);
    root.mut_subcommands(|command| mention_global_options(append_comparison(command.args(&hidden))))
}

/// Appends a pointer to the global options to the long help of `command` and of all its
/// subcommands.
fn mention_global_options(command: Command) -> Command {
    let examples = command.get_after_long_help().map_or_default(ToString::to_string);
    let text = format!("{examples}\n\nRun `raptor --help` to see the global options.");
    command.after_long_help(text.trim_start().to_owned()).mut_subcommands(mention_global_options)
}

/// Appends [`COMPARISON`] to the long help of `command` if it is one of
/// [`COMMANDS_WITH_COMPARISON`].
fn append_comparison(command: Command) -> Command {
    if !COMMANDS_WITH_COMPARISON.contains(&command.get_name()) {
        return command;
    }
    let examples = command.get_after_long_help().map_or_default(ToString::to_string);
    command.after_long_help(format!("{examples}\n\n{COMPARISON}"))
}

/// Renders the commands of `root` under the headings of [`GROUPS`].
fn command_list(root: &Command) -> String {
    let style = root.get_styles().get_header();
    let mut text = String::new();
    for CommandGroup { heading, commands } in GROUPS {
        let _ = writeln!(text, "{style}{heading}:{style:#}");
        for command in commands.split(' ').filter_map(|name| root.find_subcommand(name)) {
            text.push_str(&command_entry(command));
        }
        text.push('\n');
    }
    text
}

/// Renders a command's name and summary, wrapped to [`WIDTH`]. clap does not wrap the text of a
/// template.
fn command_entry(command: &Command) -> String {
    let about = command.get_about().map_or_default(ToString::to_string);
    let mut text = String::new();
    let mut line = format!("  {:1$}", command.get_name(), NAME_WIDTH - 1);
    for word in about.split(' ') {
        if line.len() + word.len() >= WIDTH {
            let _ = writeln!(text, "{line}");
            line = " ".repeat(NAME_WIDTH + 1);
        }
        line.extend([" ", word]);
    }
    text + &line + "\n"
}

/// Command names that users know from other tools, each with the equivalent raptor command.
const SYNONYMS: [(&str, &str); 52] = [
    ("apply", "deploy"),
    ("attach", "ssh"),
    ("connect", "ssh"),
    ("copy", "cp"),
    ("create", "spawn"),
    ("diagnose", "doctor"),
    ("drivers", "compute"),
    ("forward", "net forward"),
    ("health", "status"),
    ("history", "service history"),
    ("hook", "module hook"),
    ("images", "image"),
    ("info", "status"),
    ("init", "spawn"),
    ("inspect", "service inspect"),
    ("install", "module install"),
    ("launch", "spawn"),
    ("list", "members"),
    ("login", "ssh"),
    ("ls", "members"),
    ("machines", "members"),
    ("mesh", "net links"),
    ("modules", "module"),
    ("new", "spawn"),
    ("node", "members"),
    ("nodes", "members"),
    ("peers", "members"),
    ("ping", "net ping"),
    ("port-forward", "net forward"),
    ("providers", "compute"),
    ("proxy", "net proxy"),
    ("push", "image push"),
    ("reboot", "agent start"),
    ("recover", "restore"),
    ("relay", "net relay"),
    ("resume", "agent start"),
    ("revive", "agent start"),
    ("rollback", "service rollback"),
    ("rsync", "cp"),
    ("scp", "cp"),
    ("secrets", "secret"),
    ("sftp", "cp"),
    ("shell", "ssh"),
    ("socks", "net proxy"),
    ("start", "agent start"),
    ("tasks", "service tasks"),
    ("token", "ticket"),
    ("trace", "net trace"),
    ("traceroute", "net trace"),
    ("tunnel", "net forward"),
    ("up", "deploy"),
    ("volumes", "volume"),
];

/// Command names from other tools that have no direct equivalent, each with an explanation to show
/// instead.
const TIPS: [(&str, &str); 17] = [
    ("build", "`raptor deploy` builds the images of a Compose file, and sends them to the members"),
    (
        "compose",
        "use `raptor deploy` instead of `compose up`; see `raptor service --help` for the other commands",
    ),
    ("config", "the equivalent of `docker compose config` is `raptor service config`"),
    ("delete", REMOVAL_TIP),
    (
        "describe",
        "use `raptor service inspect APP/SERVICE` for a service, or `raptor doctor NODE` for a member",
    ),
    (
        "docker",
        "leave out `docker`: `raptor ps`, `raptor logs` and `raptor run` work on the whole cluster",
    ),
    (
        "down",
        "use `raptor service rm APP` instead of `compose down`: it removes the app and keeps its volumes",
    ),
    (
        "get",
        "use `raptor services`, `raptor members` or `raptor volume ls` to list what the cluster has",
    ),
    ("kill", "use `raptor service stop APP/SERVICE` to stop a service"),
    (
        "leave",
        "use `raptor evict NODE` to remove a member from the cluster; see `raptor evict --help` for details",
    ),
    ("pull", "`raptor deploy` pulls the images of a Compose file"),
    ("remove", REMOVAL_TIP),
    (
        "restart",
        "use `raptor service restart APP/SERVICE` to restart a service; for agents, see `raptor agent`",
    ),
    ("rm", REMOVAL_TIP),
    (
        "stack",
        "use `raptor deploy` instead of `stack deploy`; see `raptor service --help` for the other commands",
    ),
    (
        "system",
        "use `raptor status` to see the state of the cluster; unused images are deleted automatically",
    ),
    (
        "stop",
        "use `raptor service stop APP/SERVICE` to stop a service; for agents, see `raptor agent`",
    ),
];

const REMOVAL_TIP: &str =
    "use `raptor service rm APP` to remove an app; for machines, see `raptor destroy --help`";

/// Advice for options that users of ssh, scp and docker try, but that raptor does not have.
struct OptionTip {
    /// The top-level commands to which the tip applies.
    commands: &'static [&'static str],
    /// The unknown options that trigger the tip.
    options: &'static [&'static str],
    tip: &'static str,
}

const OPTION_TIPS: [OptionTip; 12] = [
    OptionTip {
        commands: &["run"],
        options: &["-i", "-t", "--rm"],
        tip: "`raptor run` starts a long-running service; for a one-off command, use `raptor service run \
             APP/SERVICE -- COMMAND`",
    },
    OptionTip {
        commands: &["run"],
        options: &["--restart", "--network", "--entrypoint", "-w", "-u"],
        tip: "put that setting in a Compose file, and run `raptor deploy`",
    },
    OptionTip {
        commands: &["deploy"],
        options: &["--build", "--remove-orphans", "--wait"],
        tip: "leave that option out: `raptor deploy` does this by default",
    },
    OptionTip {
        commands: &["deploy"],
        options: &["--force-recreate"],
        tip: "use `raptor service restart APP/SERVICE` to recreate the containers of a service",
    },
    OptionTip {
        commands: &["deploy"],
        options: &["--scale"],
        tip: "use `raptor service scale APP/SERVICE=N` to change the number of replicas",
    },
    OptionTip {
        commands: &["deploy"],
        options: &["-p", "--project-name"],
        tip: "use `--app NAME` to name the app",
    },
    OptionTip {
        commands: &["services", "ps"],
        options: &["-a", "--all"],
        tip: "leave that option out: stopped services are listed too",
    },
    OptionTip {
        commands: &["slave", "add", "join"],
        options: &["-p", "-P", "--port"],
        tip: "write the port after the host: HOST:2222",
    },
    OptionTip {
        commands: &["slave", "add", "join"],
        options: &["-l", "-u", "--user"],
        tip: "write the user before the host: USER@HOST",
    },
    OptionTip {
        commands: &["join"],
        options: &["--token"],
        tip: "run `raptor ticket create` on a member, and then `raptor join TICKET` here",
    },
    OptionTip {
        commands: &["slave", "add"],
        options: &["-J"],
        tip: "use `--via HOST` to connect through a jump host",
    },
    OptionTip {
        commands: &["spawn"],
        options: &["-n", "--replicas", "--nodes"],
        tip: "use `--count N` to create several machines",
    },
];

/// The commands that remove something, and that are therefore never suggested for a typo.
const DESTRUCTIVE_COMMANDS: [&str; 7] =
    ["clean", "destroy", "evict", "prune", "rm", "revoke", "unset"];

/// The minimum Jaro-Winkler similarity between a typo and the command that is suggested for it.
const SIMILARITY_MIN: f64 = 0.8;

/// Replaces clap's suggestions in `error` with raptor's own tips. `words` is the command line that
/// failed to parse.
pub(crate) fn improve_suggestions(error: &mut clap::Error, command: &Command, words: &[OsString]) {
    // `TIPS` only applies to the top-level command: if that is unknown, or if an unknown option
    // follows it.
    let first = words.iter().skip(1).position(|word| {
        command.find_subcommand(word).is_some() || TIPS.iter().any(|(known, _)| word == known)
    });
    if let Some([word, rest @ ..]) = first.and_then(|first| words.get(first + 1..))
        && let Some((known, tip)) = TIPS.iter().find(|(known, _)| word == known)
        && match error.get(ContextKind::InvalidSubcommand) {
            Some(ContextValue::String(unknown)) => unknown == known,
            _ => {
                error.kind() == ErrorKind::UnknownArgument
                    && rest.first().is_some_and(|next| next.as_encoded_bytes().starts_with(b"-"))
            }
        }
    {
        return replace_tips(error, tip);
    }
    if let Some(name) = first.and_then(|first| words.get(first + 1)?.to_str())
        && let Some(tip) =
            docker_habit_tip(name, error, words).or_else(|| argument_tip(name, error))
    {
        return replace_tips(error, &tip);
    }

    if let Some(tip) = general_tip(error, command, words) {
        return replace_tips(error, &tip);
    }

    if error.kind() == ErrorKind::UnknownArgument && !takes_command_line(words) {
        remove_escape_tip(error);
    }

    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else {
        return;
    };
    if error.kind() != ErrorKind::InvalidSubcommand {
        return;
    }
    let word = word.clone();
    let offered = match error.get(ContextKind::SuggestedSubcommand) {
        Some(ContextValue::Strings(words)) => words.clone(),
        Some(ContextValue::String(word)) => vec![word.clone()],
        _ => Vec::new(),
    };

    // Only top-level commands have synonyms. In `raptor config ls`, a command precedes the unknown
    // word.
    let before = words.iter().skip(1).take_while(|earlier| **earlier != *word);
    let is_subcommand = before.into_iter().any(|word| command.find_subcommand(word).is_some());
    let suggestion =
        if is_subcommand { first_non_destructive(offered) } else { suggest(&word, command) };

    error.remove(ContextKind::SuggestedSubcommand);
    if let Some(suggestion) = suggestion {
        let suggestion = ContextValue::Strings(vec![suggestion]);
        error.insert(ContextKind::SuggestedSubcommand, suggestion);
    }
}

/// Returns a tip for a mistake that is possible with any command.
fn general_tip(error: &clap::Error, command: &Command, words: &[OsString]) -> Option<String> {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<ParseIntError>());
    if cause.is_some_and(|cause| *cause.kind() == IntErrorKind::InvalidDigit) {
        return Some("write a whole number without a sign or a unit, such as 2".to_owned());
    }

    let Some(ContextValue::String(option)) = error.get(ContextKind::InvalidArg) else {
        return None;
    };
    if error.kind() != ErrorKind::UnknownArgument || !option.starts_with('-') {
        return None;
    }
    if option == "--context" {
        return Some("use `--cluster NAME`, or `raptor context use NAME`".to_owned());
    }

    // `docker compose -f FILE up` has options before the command, but raptor's commands have their
    // own options.
    let position = words.iter().position(|word| command.find_subcommand(word).is_some())?;
    if !words[..position].iter().any(|word| word == option.as_str()) {
        return None;
    }
    let subcommand = command.find_subcommand(&words[position])?;
    let has_option = subcommand.get_arguments().any(|argument| {
        argument.get_long().is_some_and(|long| *option == format!("--{long}"))
            || argument.get_short().is_some_and(|short| *option == format!("-{short}"))
    });
    if !has_option {
        return None;
    }

    let name = words[position].to_string_lossy();
    Some(format!("write the options of a command after its name: `raptor {name} {option} ...`"))
}

/// Returns whether `words` may call a command that runs another program, whose options can follow
/// `--`.
fn takes_command_line(words: &[OsString]) -> bool {
    words.iter().any(|word| word == "exec" || word == "run" || word == "ssh")
}

/// Removes clap's advice to write `--` before an unknown option, which would turn that option into
/// a name or a path.
fn remove_escape_tip(error: &mut clap::Error) {
    let Some(ContextValue::StyledStrs(mut tips)) = error.remove(ContextKind::Suggested) else {
        return;
    };
    tips.retain(|tip| !tip.to_string().contains("as a value"));
    if !tips.is_empty() {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    }
}

fn replace_tips(error: &mut clap::Error, tip: &str) {
    error.remove(ContextKind::SuggestedSubcommand);
    error.remove(ContextKind::SuggestedArg);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.to_owned().into()]));
}

/// Returns a tip for a command line that would be valid for `docker`, if clap's error does not
/// point at the cause.
fn docker_habit_tip(name: &str, error: &clap::Error, words: &[OsString]) -> Option<String> {
    let has = |wanted: &str| words.iter().any(|word| word == wanted);
    let lacks = |subcommand: &str| error.kind() == ErrorKind::InvalidSubcommand && has(subcommand);
    let is_extra_word = error.kind() == ErrorKind::UnknownArgument
        && matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(word)) if !word.starts_with('-'));
    let is_about = |wanted: &str| matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(word)) if word == wanted);
    let is_ssh_option = matches!(error.get(ContextKind::InvalidValue), Some(ContextValue::String(value)) if value.contains('='));

    let tip = match name {
        "run" if is_extra_word && has("-v") => {
            "use `-V` or `--volume` to mount a volume; `-v` means `--verbose`"
        }
        "run" if is_extra_word => "write the command after `--`: `raptor run IMAGE -- COMMAND`",
        "secret" if is_extra_word && has("set") => {
            "`raptor secret set NAME` reads the value from standard input, which keeps it out of your shell's history"
        }
        "scale" | "service" if has("scale") && (is_extra_word || is_about("--replicas")) => {
            "use `raptor service scale APP/SERVICE=N` for replicas, or `raptor scale N` for machines"
        }
        "notify"
            if has("add") && error.kind() == ErrorKind::ValueValidation && is_about("<NAME>") =>
        {
            "the name comes before the URL: `raptor notify add NAME URL`"
        }
        "slave" | "add" | "join" | "ssh" if is_about("--output <FORMAT>") && is_ssh_option => {
            "`-o` is raptor's output format; put options for ssh into ~/.ssh/config"
        }
        "upgrade" if is_extra_word => {
            "`raptor upgrade` updates raptor itself; use `raptor deploy` to update an app"
        }
        "service" if lacks("ls") || lacks("ps") => "`raptor services` lists the services",
        "service" if lacks("logs") => "`raptor logs APP/SERVICE` shows the output of a service",
        "config" if lacks("show") => "`raptor config get` prints the whole configuration",
        "volume" if lacks("inspect") => {
            "use `raptor volume ls -o json` or `raptor volume history VOLUME` to inspect a volume"
        }
        "volume" if lacks("prune") => {
            "use `raptor volume ls` to find unused volumes, and `raptor volume rm VOLUME` to delete them"
        }
        "image" if lacks("prune") || lacks("rm") => {
            "images are deleted automatically once no app has needed them for a day"
        }
        "image" if lacks("pull") || lacks("build") => {
            "`raptor deploy` builds and pulls the images of a Compose file"
        }
        "secret" if lacks("create") => {
            "use `raptor secret set NAME`, which reads the value from standard input"
        }
        "service" if lacks("create") || lacks("update") => {
            "use `raptor deploy` or `raptor run IMAGE` to create or update a service"
        }
        _ => return None,
    };
    Some(tip.to_owned())
}

/// Returns a tip for an unknown or missing argument of the top-level command `name`.
fn argument_tip(name: &str, error: &clap::Error) -> Option<String> {
    match (error.kind(), error.get(ContextKind::InvalidArg)?) {
        (ErrorKind::UnknownArgument, ContextValue::String(word)) => {
            match (name, word.parse::<u32>()) {
                ("spawn", Ok(count)) => {
                    Some(format!("use `--count {count}` to set the number of machines"))
                }
                _ => OPTION_TIPS
                    .iter()
                    .find(|entry| {
                        entry.commands.contains(&name) && entry.options.contains(&word.as_str())
                    })
                    .map(|entry| entry.tip.to_owned()),
            }
        }
        (ErrorKind::MissingRequiredArgument, _) if name == "destroy" => Some(
            "name the machines to destroy (see `raptor members`), or use `--all` to destroy the whole cluster"
                .to_owned(),
        ),
        _ => None,
    }
}

/// Returns the first of clap's suggestions that is not a destructive command.
fn first_non_destructive(offered: Vec<String>) -> Option<String> {
    offered.into_iter().find(|word| !DESTRUCTIVE_COMMANDS.contains(&word.as_str()))
}

/// Returns the top-level command that the unknown `word` probably means, as a synonym or a typo.
fn suggest(word: &str, command: &Command) -> Option<String> {
    let word = word.to_ascii_lowercase();
    if let Some((_, meant)) = SYNONYMS.iter().find(|(synonym, _)| *synonym == word) {
        return Some((*meant).to_owned());
    }

    let candidates =
        command.get_subcommands().filter(|candidate| candidate.get_name() != "connect-stream");
    let names =
        candidates.flat_map(|candidate| candidate.get_all_aliases().chain([candidate.get_name()]));
    let scored = names.map(|name| (strsim::jaro_winkler(name, &word), name));
    let (similarity, nearest) = scored.max_by(|left, right| left.0.total_cmp(&right.0))?;

    if similarity >= SIMILARITY_MIN && !DESTRUCTIVE_COMMANDS.contains(&nearest) {
        Some(nearest.to_owned())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::arguments::Arguments;

    fn help(words: &str) -> String {
        let parsed = apply_help_layout(Arguments::command()).try_get_matches_from(words.split(' '));
        parsed.unwrap_err().render().to_string()
    }

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = Arguments::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut listed: Vec<&str> =
            GROUPS.iter().flat_map(|group| group.commands.split(' ')).collect();
        visible.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, visible);
    }

    #[test]
    fn no_command_shows_a_second_spelling() {
        let root = Arguments::command();
        let mut commands = vec![&root];
        while let Some(command) = commands.pop() {
            assert_eq!(command.get_visible_aliases().next(), None, "{}", command.get_name());
            commands.extend(command.get_subcommands());
        }
    }

    #[test]
    fn line_of_net_names_its_subcommands() {
        let root = Arguments::command();
        let net = root.find_subcommand("net").unwrap();
        for command in net.get_subcommands() {
            assert!(command_entry(net).contains(command.get_name()), "{}", command_entry(net));
        }
    }

    #[test]
    fn global_options_are_listed_only_at_the_top() {
        apply_help_layout(Arguments::command()).debug_assert();
        let top = help("raptor --help");
        assert!(top.contains("\nMachines:\n  spawn ") && top.contains("--ask-sudo-pass"), "{top}");
        for words in ["raptor members --help", "raptor net ping -h", "raptor help agent start"] {
            assert!(!help(words).contains("--ask-sudo-pass"), "{}", help(words));
        }
    }

    /// Splits an example into arguments. Stops at the description, or at a shell operator such as
    /// `|`.
    fn words_of(example: &str) -> Vec<String> {
        let mut words = Vec::new();
        let mut word = String::new();
        let mut is_quoted = false;
        for character in example.chars().chain([' ']) {
            match character {
                '\'' => is_quoted = !is_quoted,
                '<' | '>' | '|' | '&' | ' ' if !is_quoted && word.is_empty() => break,
                ' ' if !is_quoted => words.push(std::mem::take(&mut word)),
                _ => word.push(character),
            }
        }
        words
    }

    #[test]
    fn every_example_in_the_help_is_accepted() {
        let root = Arguments::command();
        let mut commands = vec![&root];
        let mut rejected = Vec::new();
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands());
            let text = command.get_after_long_help().map_or_default(ToString::to_string);
            for example in text.lines().filter(|line| line.starts_with("  raptor ")) {
                if let Err(error) = root.clone().try_get_matches_from(words_of(example.trim())) {
                    rejected.push(format!("{example}: {:?}", error.kind()));
                }
            }
        }
        assert_eq!(rejected, [""; 0]);
    }

    #[test]
    fn hidden_global_options_work_at_every_level() {
        for words in ["-y net links", "net -y links", "net links -y", "members -y"] {
            let words = ["raptor"].into_iter().chain(words.split(' '));
            assert!(
                apply_help_layout(Arguments::command()).get_matches_from(words).get_flag("yes")
            );
        }
    }

    #[test]
    fn commands_that_take_something_away_are_compared() {
        for name in COMMANDS_WITH_COMPARISON {
            assert!(COMPARISON.contains(&format!("\n  {name} ")));
            assert!(help(&format!("raptor {name} --help")).contains(COMPARISON), "{name}");
        }
    }

    fn message(words: &str) -> String {
        let command = Arguments::command();
        let words: Vec<OsString> = words.split(' ').map(Into::into).collect();
        let mut error = command.clone().try_get_matches_from(&words).unwrap_err();
        improve_suggestions(&mut error, &command, &words);
        error.render().to_string()
    }

    #[test]
    fn unknown_command_suggests_the_intended_one() {
        for (word, meant) in [
            ("ls", "members"),
            ("rollback", "service rollback"),
            ("nodes", "members"),
            ("membres", "members"),
            ("spwan", "spawn"),
            ("up", "deploy"),
            ("scp", "cp"),
            ("push", "image push"),
            ("ping", "net ping"),
            ("start", "agent start"),
        ] {
            let text = message(&format!("raptor {word}"));
            assert!(text.contains(&format!("'{meant}'")), "{text}");
        }
    }

    #[test]
    fn words_of_compose_users_get_a_tip() {
        for (words, meant) in [
            ("down", "service rm APP"),
            ("-c lab rm shop", "service rm APP"),
            ("restart web", "service restart"),
            ("leave", "evict NODE"),
            ("delete shop", "service rm APP"),
            ("compose up -d", "deploy"),
            ("config", "service config"),
            ("config --services", "service config"),
        ] {
            let text = message(&format!("raptor {words}"));
            assert!(text.contains(&format!("`raptor {meant}")), "{text}");
            assert!(!text.contains("similar"), "{text}");
        }
        for words in ["raptor config get --al", "raptor net rm"] {
            assert!(!message(words).contains("raptor service"), "{words}");
        }
    }

    #[test]
    fn arguments_of_other_programs_get_a_tip() {
        for (words, tip) in [
            ("slave -p 2222 root@web-1", "HOST:2222"),
            ("-c lab add -l root web-1", "USER@HOST"),
            ("slave -J jump web-1", "--via HOST"),
            ("spawn 3", "--count 3"),
            ("spawn -n 3", "--count N"),
            ("destroy", "the whole cluster"),
            ("get pods", "`raptor services`"),
            ("service scale shop/web 3", "APP/SERVICE=N"),
            ("scale shop/web --replicas=3", "APP/SERVICE=N"),
            ("notify add https://ntfy.example/topic phone", "NAME URL"),
            ("logs --bogus", "--help"),
            ("-f compose.yaml deploy", "`raptor deploy -f ...`"),
            ("spawn --count two", "a whole number"),
            ("--context lab members", "--cluster NAME"),
            ("slave -o BatchMode=yes root@web-1", "~/.ssh/config"),
            ("join --token abc", "raptor ticket create"),
            ("upgrade web", "`raptor deploy`"),
            ("service ls", "`raptor services`"),
            ("service logs web", "`raptor logs APP/SERVICE`"),
        ] {
            let text = message(&format!("raptor {words}"));
            assert!(text.contains(tip) && !text.contains("as a value"), "{text}");
        }
    }

    #[test]
    fn tips_are_not_given_for_other_mistakes() {
        assert!(!message("raptor --verbos status").contains("after its name"));
        assert!(!message("raptor slave -o jsn root@web-1").contains("~/.ssh/config"));
    }

    #[test]
    fn destructive_commands_are_never_suggested() {
        let words = ["restart", "destruct", "list", "rm", "remove", "delete", "destory", "prnue"];
        let inner = ["config uset", "config unst", "secret rn", "context r", "ticket revoce"];
        for word in words.iter().chain(&inner) {
            let text = message(&format!("raptor {word}"));
            // The first line repeats what was typed.
            let tip: Vec<&str> = text.lines().skip(1).collect();
            let removes = |line: &&str| {
                DESTRUCTIVE_COMMANDS.iter().any(|name| line.contains(&format!("'{name}'")))
            };
            assert!(!tip.iter().any(removes), "{text}");
        }
    }

    #[test]
    fn synonyms_suggest_existing_commands() {
        let command = Arguments::command();
        for (synonym, meant) in SYNONYMS {
            let found = meant.split(' ').try_fold(&command, Command::find_subcommand);
            assert!(found.is_some_and(|found| !found.is_hide_set()), "{meant}");
            assert!(command.find_subcommand(synonym).is_none(), "{synonym} is a command");
        }
    }
}
