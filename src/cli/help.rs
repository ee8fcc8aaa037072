//! Help with the command line: the layout of `--help`, and suggestions for unknown commands. A command that
//! removes something is never suggested, because people copy suggestions without reading them.

use std::ffi::OsString;
use std::fmt::Write as _;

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

/// The sections of `raptor --help` and of the command reference. Every visible command is in exactly one group.
pub const GROUPS: [CommandGroup; 5] = [
    CommandGroup { heading: "Machines", commands: "spawn slave join members ssh exec cp scale drain evict destroy prune clean" },
    CommandGroup { heading: "Apps", commands: "deploy run services logs service volume image" },
    CommandGroup { heading: "Cluster", commands: "status top plan ui events chat config secret backup restore upgrade doctor" },
    CommandGroup { heading: "Network", commands: "net" },
    CommandGroup { heading: "Setup", commands: "rule pool notify ticket context module compute artefact agent completion version" },
];

/// Columns of the list of commands, and of the names in it.
const WIDTH: usize = 80;
const NAME_WIDTH: usize = 12;

/// The commands whose long help ends with [`COMPARISON`].
const COMPARED: [&str; 5] = ["drain", "evict", "destroy", "prune", "clean"];

const COMPARISON: &str = "Five commands take something away:
  drain NODE     moves its services to other members; it stays a member, and --undo ends it
  evict NODE     moves its volumes away and takes it out; its machine stays, and may cost money
  destroy NODE   evicts it and destroys its machine; one added with `slave` only loses raptor
  prune          finds the members that failed or left, and removes them and their machines
  clean          removes raptor from the machine where you type it; the other members go on";

/// Lays out the help of `root`. Man pages and completions are made without this, so they have every option.
pub fn lay_out(root: Command) -> Command {
    let style = AnsiColor::Green.on_default().bold();
    let literal = AnsiColor::Cyan.on_default().bold();
    let root = root.styles(Styles::styled().header(style).usage(style).literal(literal));
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{style}Global options:{style:#}\n\
         {{options}}{{after-help}}",
        list(&root)
    );
    // clap copies a global option only into commands that lack it, so these hidden copies take its place.
    let globals = root.get_arguments().filter(|argument| argument.is_global_set());
    let hidden: Vec<Arg> = globals.map(|argument| argument.clone().hide(true)).collect();
    let root = root.help_template(template);
    root.mut_subcommands(|command| point_to_globals(compare(command.args(&hidden))))
}

fn point_to_globals(command: Command) -> Command {
    let examples = command.get_after_long_help().map(ToString::to_string).unwrap_or_default();
    let text = format!("{examples}\n\n`raptor --help` lists the global options.");
    command.after_long_help(text.trim_start().to_owned()).mut_subcommands(point_to_globals)
}

fn compare(command: Command) -> Command {
    if !COMPARED.contains(&command.get_name()) {
        return command;
    }
    let examples = command.get_after_long_help().map(ToString::to_string).unwrap_or_default();
    command.after_long_help(format!("{examples}\n\n{COMPARISON}"))
}

fn list(root: &Command) -> String {
    let style = root.get_styles().get_header();
    let mut text = String::new();
    for CommandGroup { heading, commands } in GROUPS {
        let _ = writeln!(text, "{style}{heading}:{style:#}");
        for command in commands.split(' ').filter_map(|name| root.find_subcommand(name)) {
            text.push_str(&entry(command));
        }
        text.push('\n');
    }
    text
}

/// The name of a command and its summary. clap does not wrap the text of a template.
fn entry(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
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

/// Commands of other programs, and the same command here.
const SYNONYMS: [(&str, &str); 43] = [
    ("apply", "deploy"),
    ("attach", "ssh"),
    ("connect", "ssh"),
    ("copy", "cp"),
    ("create", "spawn"),
    ("diagnose", "doctor"),
    ("drivers", "compute"),
    ("health", "status"),
    ("history", "service history"),
    ("images", "image"),
    ("info", "status"),
    ("init", "spawn"),
    ("inspect", "service inspect"),
    ("launch", "spawn"),
    ("list", "members"),
    ("login", "ssh"),
    ("ls", "members"),
    ("machines", "members"),
    ("modules", "module"),
    ("new", "spawn"),
    ("node", "members"),
    ("nodes", "members"),
    ("peers", "members"),
    ("port-forward", "net forward"),
    ("providers", "compute"),
    ("push", "image push"),
    ("reboot", "agent start"),
    ("recover", "restore"),
    ("resume", "agent start"),
    ("revive", "agent start"),
    ("rollback", "service rollback"),
    ("rsync", "cp"),
    ("scp", "cp"),
    ("secrets", "secret"),
    ("sftp", "cp"),
    ("shell", "ssh"),
    ("socks", "net proxy"),
    ("tasks", "service tasks"),
    ("token", "ticket"),
    ("traceroute", "net trace"),
    ("tunnel", "net forward"),
    ("up", "deploy"),
    ("volumes", "volume"),
];

/// Words for which the name of one command is no answer. They are not meant to be copied as they are.
const TIPS: [(&str, &str); 15] = [
    ("build", "`raptor deploy` builds the images of a Compose file, and sends them to the members"),
    ("compose", "`raptor deploy` is `compose up`; `raptor service --help` has the other commands"),
    ("config", "what `docker compose config` does is `raptor service config`"),
    ("delete", REMOVAL_TIP),
    (
        "docker",
        "leave out `docker`: `raptor ps`, `raptor logs` and `raptor run` work on the whole cluster",
    ),
    ("down", "`raptor service rm APP` is `compose down`: it removes the app, and its volumes stay"),
    ("kill", "`raptor service stop APP/SERVICE` stops a service"),
    (
        "leave",
        "`raptor evict NODE` takes a member out of the cluster; `raptor evict --help` says more",
    ),
    ("pull", "`raptor deploy` fetches the images of a Compose file"),
    ("remove", REMOVAL_TIP),
    (
        "restart",
        "`raptor service restart APP/SERVICE` restarts a service; for agents, see `raptor agent`",
    ),
    ("rm", REMOVAL_TIP),
    ("stack", "`raptor deploy` is `stack deploy`; `raptor service --help` has the other commands"),
    (
        "system",
        "`raptor status` describes the cluster; the members delete unused images by themselves",
    ),
    ("stop", "`raptor service stop APP/SERVICE` stops a service; for agents, see `raptor agent`"),
];

const REMOVAL_TIP: &str =
    "`raptor service rm APP` removes an app; for machines, see `raptor destroy --help`";

/// Options that users of ssh, scp and docker try: the commands, the options, and what to write instead.
const OPTION_TIPS: [(&[&str], &[&str], &str); 11] = [
    (
        &["run"],
        &["-i", "-t", "--rm"],
        "`raptor run` starts a lasting service; `raptor service run APP/SERVICE -- COMMAND` runs one command",
    ),
    (
        &["run"],
        &["--restart", "--network", "--entrypoint", "-w", "-u"],
        "write that into a Compose file, and run `raptor deploy`",
    ),
    (
        &["deploy"],
        &["--build", "--remove-orphans", "--wait"],
        "leave that option out: `raptor deploy` does this by default",
    ),
    (
        &["deploy"],
        &["--force-recreate"],
        "`raptor service restart APP/SERVICE` replaces the tasks of a service",
    ),
    (
        &["deploy"],
        &["--scale"],
        "`raptor service scale APP/SERVICE=N` changes the number of replicas",
    ),
    (&["deploy"], &["-p", "--project-name"], "`--app NAME` names the app"),
    (
        &["services", "ps"],
        &["-a", "--all"],
        "leave that option out: stopped services are listed too",
    ),
    (
        &["slave", "add", "join"],
        &["-p", "-P", "--port"],
        "write the port after the host: HOST:2222",
    ),
    (
        &["slave", "add", "join"],
        &["-l", "-u", "--user"],
        "write the user before the host: USER@HOST",
    ),
    (&["slave", "add"], &["-J"], "`--via HOST` names a jump host"),
    (&["spawn"], &["-n", "--replicas", "--nodes"], "`--count N` creates several machines"),
];

/// Commands that remove something.
const REMOVING: [&str; 7] = ["clean", "destroy", "evict", "prune", "rm", "revoke", "unset"];

/// Minimum similarity of a suggestion (Jaro-Winkler).
const ALIKE: f64 = 0.8;

/// Replaces clap's suggestions in `error` with better ones, if one of the `words` is an unknown command.
pub fn improve(error: &mut clap::Error, command: &Command, words: &[OsString]) {
    // A tip is for the first command: if it is unknown, or an unknown option follows it.
    let first = words.iter().skip(1).position(|word| {
        command.find_subcommand(word).is_some() || TIPS.iter().any(|(known, _)| word == known)
    });
    if let Some([word, rest @ ..]) = first.and_then(|first| words.get(first + 1..))
        && let Some((known, tip)) = TIPS.iter().find(|(known, _)| word == known)
        && match error.get(ContextKind::InvalidSubcommand) {
            Some(ContextValue::String(unknown)) => unknown == known,
            _ => {
                error.kind() == ErrorKind::UnknownArgument
                    && rest.first().is_some_and(|it| it.as_encoded_bytes().starts_with(b"-"))
            }
        }
    {
        return replace_tips(error, tip);
    }
    if let Some(name) = first.and_then(|first| words.get(first + 1)?.to_str())
        && let Some(tip) = habit_tip(name, error, words).or_else(|| argument_tip(name, error))
    {
        return replace_tips(error, &tip);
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
    // Only top-level commands have synonyms. In `raptor config ls`, a command comes before the word.
    let before = words.iter().skip(1).take_while(|one| **one != *word);
    let is_inner = before.into_iter().any(|word| command.find_subcommand(word).is_some());
    let suggestion = if is_inner { harmless(offered) } else { suggest(&word, command) };
    error.remove(ContextKind::SuggestedSubcommand);
    if let Some(suggestion) = suggestion {
        let suggestion = ContextValue::Strings(vec![suggestion]);
        error.insert(ContextKind::SuggestedSubcommand, suggestion);
    }
}

fn replace_tips(error: &mut clap::Error, tip: &str) {
    error.remove(ContextKind::SuggestedSubcommand);
    error.remove(ContextKind::SuggestedArg);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.to_owned().into()]));
}

/// A tip for a command line that would be right for `docker`, and whose error does not point at the cause.
fn habit_tip(name: &str, error: &clap::Error, words: &[OsString]) -> Option<String> {
    let has = |wanted: &str| words.iter().any(|word| word == wanted);
    let lacks = |subcommand: &str| error.kind() == ErrorKind::InvalidSubcommand && has(subcommand);
    let is_extra_word = error.kind() == ErrorKind::UnknownArgument
        && matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(word)) if !word.starts_with('-'));

    let tip = match name {
        "run" if is_extra_word && has("-v") => {
            "`-V` or `--volume` mounts a volume; `-v` is `--verbose`"
        }
        "run" if is_extra_word => "write the command after `--`: `raptor run IMAGE -- COMMAND`",
        "secret" if is_extra_word && has("set") => {
            "`raptor secret set NAME` reads the value from standard input, which keeps it out of your shell's history"
        }
        "volume" if lacks("inspect") => {
            "`raptor volume ls -o json` and `raptor volume history VOLUME` describe a volume"
        }
        "volume" if lacks("prune") => {
            "`raptor volume ls` shows which volumes no app uses; `raptor volume rm VOLUME` deletes one"
        }
        "image" if lacks("prune") || lacks("rm") => {
            "the members delete an image a day after no app needs it"
        }
        "image" if lacks("pull") || lacks("build") => {
            "`raptor deploy` builds and fetches the images of a Compose file"
        }
        "secret" if lacks("create") => "`raptor secret set NAME` stores standard input as a secret",
        "service" if lacks("create") || lacks("update") => {
            "`raptor deploy` or `raptor run IMAGE` creates and updates services"
        }
        _ => return None,
    };
    Some(tip.to_owned())
}

/// A tip for a wrong or missing argument of the command `name`.
fn argument_tip(name: &str, error: &clap::Error) -> Option<String> {
    match (error.kind(), error.get(ContextKind::InvalidArg)?) {
        (ErrorKind::UnknownArgument, ContextValue::String(word)) => {
            match (name, word.parse::<u32>()) {
                ("spawn", Ok(count)) => {
                    Some(format!("`--count {count}` says how many machines to create"))
                }
                _ => OPTION_TIPS
                    .iter()
                    .find(|(names, options, _)| {
                        names.contains(&name) && options.contains(&word.as_str())
                    })
                    .map(|(_, _, tip)| (*tip).to_owned()),
            }
        }
        (ErrorKind::MissingRequiredArgument, _) if name == "destroy" => Some(
            "name the machines, which `raptor members` lists; `--all` is the whole cluster"
                .to_owned(),
        ),
        _ => None,
    }
}

fn harmless(offered: Vec<String>) -> Option<String> {
    offered.into_iter().find(|word| !REMOVING.contains(&word.as_str()))
}

fn suggest(word: &str, command: &Command) -> Option<String> {
    let word = word.to_ascii_lowercase();
    if let Some((_, meant)) = SYNONYMS.iter().find(|(synonym, _)| *synonym == word) {
        return Some((*meant).to_owned());
    }
    // The hidden short forms count too: `pign` means `ping`.
    let commands = command.get_subcommands().filter(|one| one.get_name() != "connect-stream");
    let names = commands.flat_map(|one| one.get_all_aliases().chain([one.get_name()]));
    let alike = names.map(|name| (strsim::jaro_winkler(name, &word), name));
    let nearest = alike.max_by(|left, right| left.0.total_cmp(&right.0))?;
    // Whoever means a command that removes something knows its name.
    let is_help = nearest.0 >= ALIKE && !REMOVING.contains(&nearest.1);
    is_help.then(|| nearest.1.to_owned())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::arguments::Arguments;

    fn help(words: &str) -> String {
        let parsed = lay_out(Arguments::command()).try_get_matches_from(words.split(' '));
        parsed.unwrap_err().render().to_string()
    }

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = Arguments::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut listed: Vec<&str> = GROUPS.iter().flat_map(|group| group.commands.split(' ')).collect();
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

        assert!(!help("raptor service --help").contains("\n  ls "));
        assert!(!help("raptor config --help").contains("\n  show "));
    }

    #[test]
    fn line_of_net_names_its_subcommands() {
        let root = Arguments::command();
        let net = root.find_subcommand("net").unwrap();
        for command in net.get_subcommands() {
            assert!(entry(net).contains(command.get_name()), "{}", entry(net));
        }
    }

    #[test]
    fn global_options_are_listed_only_at_the_top() {
        lay_out(Arguments::command()).debug_assert();
        let top = help("raptor --help");
        assert!(top.contains("\nMachines:\n  spawn ") && top.contains("--ask-sudo-pass"), "{top}");
        for words in ["raptor members --help", "raptor net ping -h", "raptor help agent start"] {
            assert!(!help(words).contains("--ask-sudo-pass"), "{}", help(words));
        }
    }

    /// The words of an example, up to its description or to what the shell would take.
    fn words_of(example: &str) -> Vec<String> {
        let (mut words, mut word, mut is_quoted) = (Vec::new(), String::new(), false);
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
        let (mut commands, mut refused) = (vec![&root], Vec::new());
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands());
            let text = command.get_after_long_help().map(ToString::to_string).unwrap_or_default();
            for example in text.lines().filter(|line| line.starts_with("  raptor ")) {
                if let Err(error) = root.clone().try_get_matches_from(words_of(example.trim())) {
                    refused.push(format!("{example}: {:?}", error.kind()));
                }
            }
        }
        assert_eq!(refused, [""; 0]);
    }

    #[test]
    fn hidden_global_options_work_at_every_level() {
        for words in ["-y net links", "net -y links", "net links -y", "members -y"] {
            let words = ["raptor"].into_iter().chain(words.split(' '));
            assert!(lay_out(Arguments::command()).get_matches_from(words).get_flag("yes"));
        }
    }

    #[test]
    fn commands_that_take_something_away_are_compared() {
        for name in COMPARED {
            assert!(COMPARISON.contains(&format!("\n  {name} ")));
            assert!(help(&format!("raptor {name} --help")).contains(COMPARISON), "{name}");
        }
    }

    fn message(words: &str) -> String {
        let command = Arguments::command();
        let words: Vec<OsString> = words.split(' ').map(Into::into).collect();
        let mut error = command.clone().try_get_matches_from(&words).unwrap_err();
        improve(&mut error, &command, &words);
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
        ] {
            let text = message(&format!("raptor {words}"));
            assert!(text.contains(tip) && !text.contains("as a value"), "{text}");
        }
    }

    #[test]
    fn destructive_commands_are_never_suggested() {
        let words = ["restart", "destruct", "list", "rm", "remove", "delete", "destory", "prnue"];
        let inner = ["config uset", "config unst", "secret rn", "context r", "ticket revoce"];
        for word in words.iter().chain(&inner) {
            let text = message(&format!("raptor {word}"));
            // The first line repeats what was typed.
            let tip: Vec<&str> = text.lines().skip(1).collect();
            let removes =
                |line: &&str| REMOVING.iter().any(|name| line.contains(&format!("'{name}'")));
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
