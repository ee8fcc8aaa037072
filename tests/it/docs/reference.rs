//! Generates the reference of commands from clap, and the reference of settings from the JSON
//! Schema.
//!
//! The pages are committed, so that they can be read without building anything. `just reference`
//! updates them.

use std::fmt::Write as _;
use std::fs;

use clap::{Arg, Command, CommandFactory as _};
use raptor::cli::arguments::Arguments;
use raptor::cli::help::GROUPS;
use raptor_machines::config::TUNING_TIMERS;
use serde_json::Value;

use crate::source;

const NOTICE: &str = "<!-- This page is generated. Run `just reference` to update it. -->";

const COMMANDS_INTRODUCTION: &str = "This page lists all commands and their options. \
    `raptor help COMMAND` prints the same text in a terminal.";

const SETTINGS_INTRODUCTION: &str = "This page lists the settings of a cluster. \
    [Change settings](../guides/configuration.md) explains where raptor stores them.

```sh
raptor config get fleet.max
raptor config set fleet.max 20
raptor config set fleet.replace_after_ms 5m
```

`raptor config set` accepts a duration such as `5m` for a setting whose name ends in `_ms`. A few internal timers \
    are left out here. `raptor config schema` includes them.";

/// Compares the committed page with `expected`, or rewrites the page if `INSTA_UPDATE=always` is
/// set.
fn assert_up_to_date(page: &str, expected: &str) {
    let path = source::root().join(page);
    if std::env::var("INSTA_UPDATE").is_ok_and(|value| value == "always") {
        fs::write(path, expected).unwrap();
        return;
    }

    let committed = fs::read_to_string(path).unwrap();
    assert!(committed == expected, "{page} is out of date; `just reference` updates it");
}

/// Joins the lines of a help text, and escapes what Markdown would treat as HTML or emphasis.
fn inline(text: &str) -> String {
    let mut markdown = String::new();
    let mut is_code = false;
    for character in text.split_whitespace().collect::<Vec<_>>().join(" ").chars() {
        is_code ^= character == '`';
        if !is_code && "<*".contains(character) {
            markdown.push('\\');
        }
        markdown.push(character);
    }
    markdown
}

/// Returns the text as a sentence. clap's summaries have no full stop.
fn sentence(text: &str) -> String {
    let text = inline(text);
    if text.ends_with(['.', ':']) { text } else { text + "." }
}

#[test]
fn reference_of_commands_is_up_to_date() {
    let mut root = Arguments::command();
    root.build();

    let mut page =
        format!("{NOTICE}\n\n# Commands\n\n{COMMANDS_INTRODUCTION}\n\n## Global options\n\n");
    for argument in root.get_arguments().filter(|argument| argument.is_global_set()) {
        write_argument(&mut page, argument);
    }

    for group in GROUPS {
        writeln!(page, "\n## {}", group.heading).unwrap();
        for name in group.commands.split(' ') {
            write_command(&mut page, root.find_subcommand(name).unwrap());
        }
    }

    assert_up_to_date("docs/reference/commands.md", &page);
}

fn write_command(page: &mut String, command: &Command) {
    writeln!(page, "\n### {}", command.get_bin_name().unwrap()).unwrap();

    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    for paragraph in about.split("\n\n") {
        writeln!(page, "\n{}", sentence(paragraph)).unwrap();
    }

    let usage = command.clone().render_usage().to_string();
    let usages: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    writeln!(page, "\n```text\n{}\n```", usages.join("\n")).unwrap();

    let mut arguments = String::new();
    for argument in command.get_arguments() {
        if !argument.is_global_set() && argument.get_id() != "help" {
            write_argument(&mut arguments, argument);
        }
    }
    if !arguments.is_empty() {
        write!(page, "\n{arguments}").unwrap();
    }

    if let Some(examples) = command.get_after_long_help() {
        writeln!(page, "\n```text\n{examples}\n```").unwrap();
    }

    for subcommand in command.get_subcommands() {
        if !subcommand.is_hide_set() && subcommand.get_name() != "help" {
            write_command(page, subcommand);
        }
    }
}

fn write_argument(page: &mut String, argument: &Arg) {
    if argument.is_hide_set() {
        return;
    }

    let help = argument.get_long_help().or(argument.get_help()).unwrap().to_string();
    page.push_str("- ");
    if let (Some(short), Some(_)) = (argument.get_short(), argument.get_long()) {
        write!(page, "`-{short}`, ").unwrap();
    }
    write!(page, "`{argument}`: {}", sentence(&help)).unwrap();

    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let names: Vec<String> =
            values.iter().map(|value| format!("`{}`", value.get_name())).collect();
        if !names.is_empty() {
            write!(page, " Values: {}.", names.join(", ")).unwrap();
        }
        if let Some(default) =
            argument.get_default_values().first().filter(|value| !value.is_empty())
        {
            write!(page, " Default: `{}`.", default.display()).unwrap();
        }
    }
    if let Some(variable) = argument.get_env() {
        write!(page, " Environment variable: `{}`.", variable.display()).unwrap();
    }
    page.push('\n');
}

#[test]
fn reference_of_settings_is_up_to_date() {
    let schema = raptor_client::configuration::schema();
    let mut writer = SettingsWriter {
        schema: &schema,
        page: format!("{NOTICE}\n\n# Settings\n\n{SETTINGS_INTRODUCTION}\n"),
    };

    for (name, setting) in schema["properties"].as_object().unwrap() {
        writer.write_section(name, setting);
    }

    assert_up_to_date("docs/reference/settings.md", &writer.page);
}

struct SettingsWriter<'a> {
    schema: &'a Value,
    page: String,
}

impl<'a> SettingsWriter<'a> {
    /// Follows the `$ref` of a part of the schema, if it has one.
    fn definition(&self, part: &'a Value) -> &'a Value {
        match part["$ref"].as_str() {
            Some(reference) => self.schema.pointer(reference.trim_start_matches('#')).unwrap(),
            None => part,
        }
    }

    fn write_section(&mut self, name: &str, setting: &'a Value) {
        let description = self.describe(setting);
        writeln!(self.page, "\n## {name}\n\n{description}").unwrap();

        let length = self.page.len();
        self.page.push('\n');
        self.write_children(name, setting);
        if self.page.len() == length + 1 {
            self.page.truncate(length);
        }
    }

    /// Writes a list item for each setting below `path`.
    fn write_children(&mut self, path: &str, setting: &'a Value) {
        let definition = self.definition(setting);

        for (name, child) in definition["properties"].as_object().into_iter().flatten() {
            let path = format!("{path}.{name}");
            if !TUNING_TIMERS.contains(&path.as_str()) {
                let description = self.describe(child);
                writeln!(self.page, "- `{path}`: {description}").unwrap();
                self.write_children(&path, child);
            }
        }

        // The user names the keys of a map.
        if definition["additionalProperties"].is_object() {
            self.write_children(&format!("{path}.NAME"), &definition["additionalProperties"]);
        }

        // The further settings of a compute type depend on its driver.
        for case in definition["allOf"].as_array().into_iter().flatten() {
            if self.definition(&case["then"])["properties"].is_null() {
                continue;
            }

            let drivers = case["if"]["properties"]["driver"]["enum"].as_array().unwrap();
            let drivers: Vec<&str> = drivers.iter().filter_map(Value::as_str).collect();
            writeln!(self.page, "\n### Driver: {}\n", drivers.join(", ")).unwrap();
            self.write_children(path, &case["then"]);
        }
    }

    /// Returns the description of a setting, with its default and its possible values.
    fn describe(&self, setting: &'a Value) -> String {
        let definition = self.definition(setting);
        let description = setting["description"].as_str().or(definition["description"].as_str());
        let mut text =
            sentence(description.unwrap_or_else(|| panic!("{setting} has no description")));

        let default = &setting["default"];
        if !default.is_null() && !default.is_object() {
            write!(text, " Default: `{default}`.").unwrap();
        }

        for variant in definition["oneOf"].as_array().into_iter().flatten() {
            if let (Some(value), Some(meaning)) =
                (variant["const"].as_str(), variant["description"].as_str())
            {
                write!(text, "\n  - `{value}`: {}", sentence(meaning)).unwrap();
            }
        }
        text
    }
}
