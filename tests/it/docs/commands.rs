//! Checks every `raptor` command in the documentation and the help against the real parser.

use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _};
use raptor::cli::arguments::Arguments;
use raptor_compose::split_words;

use crate::style::assert_none;
use crate::support::markdown::{CodeBlock, Page};

/// Returns the words of each `raptor` command in a line of shell, including those in pipes and
/// substitutions.
fn raptor_commands(line: &str) -> Vec<Vec<String>> {
    let code = line.split(" #").next().unwrap();
    let mut commands = Vec::new();
    for (start, _) in code.match_indices("raptor ") {
        let before = code[..start].trim_end();
        let command = if before.ends_with("$(") {
            code[start..].split(')').next().unwrap()
        } else if before.is_empty() || before.ends_with(['|', '&', ';']) || before.ends_with("sudo")
        {
            &code[start..]
        } else {
            continue;
        };
        commands.push(split_words(command).0);
    }
    commands
}

#[test]
fn commands_in_code_blocks_are_accepted() {
    let mut parser = Arguments::command();
    let mut count = 0;
    let mut faults = Vec::new();
    for page in Page::all() {
        let shown = page.code_blocks().flat_map(CodeBlock::commands);
        for words in shown.flat_map(|command| raptor_commands(&command.line)) {
            count += 1;
            let Err(error) = parser.try_get_matches_from_mut(&words) else { continue };
            if !matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
                faults.push(format!("{}: {}: {error}", page.path.display(), words.join(" ")));
            }
        }
    }

    assert_none(&faults);
    assert!(count > 300, "only {count} commands were found");
}

/// Checks a command that a sentence mentions. Such a command may be incomplete or have
/// placeholders, so only its subcommands and long options are looked up.
fn check_mention(root: &Command, mention: &str) -> Result<(), String> {
    let mut command = root;
    let mut expects_subcommand = true;
    // `raptor help` takes the same subcommands as `raptor`.
    let words = mention.split_whitespace().skip(1).filter(|word| *word != "help");

    for word in words.take_while(|word| !["--", "|"].contains(word)) {
        if let Some(option) = word.strip_prefix("--") {
            let name = option.split('=').next();
            if !command.get_arguments().any(|argument| argument.get_long() == name) {
                return Err(format!("`{mention}` has the unknown option {word}"));
            }
        }

        // An option's value or a placeholder may come next, and looks like a subcommand.
        expects_subcommand &= word.chars().all(|character| character.is_ascii_lowercase());
        if expects_subcommand && command.has_subcommands() {
            command = command
                .find_subcommand(word)
                .ok_or_else(|| format!("`{mention}` has the unknown subcommand {word}"))?;
        }
    }
    Ok(())
}

/// The reference of commands is generated from the help, so this test covers the help too.
#[test]
fn commands_in_sentences_exist() {
    let mut root = Arguments::command();
    // This copies the global options into the subcommands.
    root.build();

    let mut faults = Vec::new();
    for page in Page::all() {
        for mention in page.code_spans.iter().filter(|span| span.starts_with("raptor ")) {
            if let Err(fault) = check_mention(&root, mention) {
                faults.push(format!("{}: {fault}", page.path.display()));
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn commands_are_found_in_pipes_and_substitutions() {
    let line = "X=$(raptor secret get a) cat raptor b | sudo raptor join - < 'c d' # raptor e";

    assert_eq!(
        raptor_commands(line),
        [&["raptor", "secret", "get", "a"][..], &["raptor", "join", "-"]]
    );
}
