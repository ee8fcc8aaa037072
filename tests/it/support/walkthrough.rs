//! Follows a page of the documentation as a reader would: runs its commands, and compares their
//! output.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use walkdir::WalkDir;

use crate::source;
use crate::support::markdown::{Block, CodeBlock, Page, ShownCommand};
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// The longest time for one command, and for the cluster to reach a state that the page shows.
/// On a busy host, a deploy needs minutes to build its images and copy them to the servers.
const STEP_LIMIT: Duration = Duration::from_secs(540);

/// Commands that only look at the cluster. A reader repeats them until the cluster has reacted, and
/// so does the test. Every other command must succeed at once.
const OBSERVING_COMMANDS: [&str; 4] = [
    "curl http",
    "raptor members",
    "raptor services",
    "raptor net connect swarm -- docker node ls",
];

/// The start of a comment that tells the test what a reader would do by hand.
const ACTION_PREFIX: &str = "The test of this page ";

/// The end of an action that replaces the next code block.
const REPLACES_BLOCK: &str = "this block.";

/// A text of the page, such as an address, and the value that the test uses instead.
struct Replacement {
    shown: String,
    actual: String,
}

pub struct Walkthrough<'a> {
    sandbox: &'a Sandbox,
    page: PathBuf,
    /// The directory of the repository whose files the reader starts with.
    example: Option<PathBuf>,
    /// The reader's current directory.
    directory: PathBuf,
    replacements: Vec<Replacement>,
}

impl<'a> Walkthrough<'a> {
    /// Prepares to follow `page` in an empty directory.
    pub fn new(sandbox: &'a Sandbox, page: impl Into<PathBuf>) -> Self {
        let directory = sandbox.path().join("walkthrough");
        Self { sandbox, page: page.into(), example: None, directory, replacements: Vec::new() }
    }

    /// Prepares to follow the README of `examples/NAME` in a copy of that directory.
    pub fn of_example(sandbox: &'a Sandbox, name: &str) -> Self {
        let example = Path::new("examples").join(name);
        Self {
            page: example.join("README.md"),
            example: Some(source::root().join(example)),
            directory: sandbox.path().join(name),
            sandbox,
            replacements: Vec::new(),
        }
    }

    /// Replaces `shown` with `actual` in all commands, outputs and files.
    pub fn replace(&mut self, shown: &str, actual: &str) {
        self.replacements.push(Replacement { shown: shown.to_owned(), actual: actual.to_owned() });
    }

    /// Runs the page from top to bottom. For a comment such as "The test of this page boots
    /// web-3.", it calls `perform` with "boots web-3.".
    pub fn follow(mut self, mut perform: impl FnMut(&str)) {
        fs::create_dir(&self.directory).unwrap();
        if let Some(example) = &self.example {
            self.copy_files(example);
        }

        let mut skips_block = false;
        for block in Page::read(&self.page).blocks {
            match block {
                Block::Comment(comment) => {
                    let action = comment.strip_prefix(ACTION_PREFIX).expect(&comment);
                    skips_block = action.ends_with(REPLACES_BLOCK);
                    perform(action);
                }
                Block::Code(_) if skips_block => skips_block = false,
                Block::Code(code) => self.follow_block(&code),
            }
        }
    }

    fn copy_files(&self, example: &Path) {
        for entry in WalkDir::new(example).min_depth(1) {
            let entry = entry.unwrap();
            let copy = self.directory.join(entry.path().strip_prefix(example).unwrap());
            if entry.file_type().is_dir() {
                fs::create_dir(copy).unwrap();
                continue;
            }

            let text = fs::read_to_string(entry.path()).unwrap();
            fs::write(&copy, self.substitute(&text)).unwrap();
            fs::set_permissions(copy, entry.metadata().unwrap().permissions()).unwrap();
        }
    }

    fn follow_block(&mut self, code: &CodeBlock) {
        if let Some(file) = &code.file {
            let copy = self.directory.join(file.file_name().unwrap());
            fs::write(copy, self.substitute(&code.text)).unwrap();
            return;
        }

        for command in code.commands() {
            let line = &command.line;
            if let Some(directory) = line.strip_prefix("cd ") {
                self.directory.push(directory);
            } else if OBSERVING_COMMANDS.iter().any(|start| line.starts_with(start)) {
                wait_until(STEP_LIMIT, line, || self.run(&command));
            } else if let Err(error) = self.run(&command) {
                panic!("{line}: {error}");
            }
        }
    }

    /// Fails if the command fails, or does not print every line that the page shows.
    fn run(&self, command: &ShownCommand) -> Result<(), String> {
        let binaries = Path::new(env!("CARGO_BIN_EXE_raptor")).parent().unwrap();
        let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap());
        let run = self
            .sandbox
            .program("sh")
            .args(["-c", &self.substitute(&command.line)])
            .current_dir(&self.directory)
            .env("PATH", path)
            .env("RAPTOR_YES", "1")
            .limit(STEP_LIMIT)
            .run();

        let output = format!("{}{}", run.stdout, run.stderr);
        if run.code() != 0 {
            return Err(format!("exit status {}\n{output}", run.code()));
        }

        for shown in &command.output {
            let shown = self.substitute(shown);
            if !output.lines().any(|line| is_shown_as(line, &shown)) {
                return Err(format!("the output lacks {shown:?}\n{output}"));
            }
        }

        println!("$ {}  # {:.0?}\n{output}", command.line, run.took);
        Ok(())
    }

    fn substitute(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for Replacement { shown, actual } in &self.replacements {
            text = text.replace(shown, actual);
        }
        text
    }
}

/// Returns whether `line` matches a line of the page, in which `...` stands for the rest of the
/// line.
fn is_shown_as(line: &str, shown: &str) -> bool {
    match shown.strip_suffix("...") {
        Some(start) => stable_words(line).starts_with(&stable_words(start)),
        None => stable_words(line) == stable_words(shown),
    }
}

/// Returns the words of a line, without those that differ between runs: ids, IPv6 addresses, task
/// names and ages.
fn stable_words(line: &str) -> Vec<&str> {
    line.split_whitespace()
        .filter(|word| !is_id(word) && !is_task_name(word) && !is_age(word))
        .collect()
}

fn is_id(word: &str) -> bool {
    word.len() >= 8
        && word.chars().all(|character| character.is_ascii_hexdigit() || character == ':')
}

/// Recognises names such as `hello.web.1.1`. Which replica runs on which member is not predictable.
fn is_task_name(word: &str) -> bool {
    word.starts_with(char::is_alphabetic)
        && word.matches('.').count() == 3
        && word.ends_with(char::is_numeric)
}

fn is_age(word: &str) -> bool {
    word.strip_suffix(['s', 'm']).is_some_and(|number| number.parse::<u32>().is_ok())
}
