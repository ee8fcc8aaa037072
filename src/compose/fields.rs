//! Lists the keys that a Compose file may contain, parses single values (strings, durations, sizes,
//! commands), and collects the warnings and errors about them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::str::FromStr;

use raptor_model::ImageReference;
use raptor_model::name::is_host_name;

use crate::deploy;
use crate::dotenv::Variables;
use crate::text_budget::{TOO_MUCH_TEXT, TOO_MUCH_TEXT_ADVICE, TextBudget};
use crate::yaml::{Location, Map, Node, Value};

/// A warning or an error about a line of a Compose file or environment file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// The file's path, relative to the project directory if the file is inside it.
    pub file: String,
    /// The line number, starting at 1. It is 0 if the finding concerns the whole file.
    pub line: u32,
    /// A description of the problem, without a final full stop.
    pub reason: String,
    /// A suggestion for how to fix the problem. Empty if there is no suggestion.
    pub advice: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.file)?;
        if self.line > 0 {
            write!(formatter, ":{}", self.line)?;
        }
        write!(formatter, ": {}", self.reason)?;
        if !self.advice.is_empty() {
            write!(formatter, ". {}", self.advice)?;
        }
        Ok(())
    }
}

/// A loaded file, with the context in which its paths and variables are resolved.
#[derive(Debug)]
pub(super) struct SourceFile {
    /// The file name that warnings and errors show.
    pub name: String,
    /// The directory against which the file's relative paths are resolved.
    pub directory: String,
    /// The variables that `${NAME}` in this file can refer to.
    pub variables: Rc<Variables>,
}

/// The loaded files, and the warnings and errors found in them so far.
///
/// The methods that parse a [`Node`] record an error and return `None` or an empty value if the
/// node is invalid. Reading then continues, so that the user sees all errors at once.
#[derive(Debug, Default)]
pub(super) struct Diagnostics {
    pub sources: Vec<SourceFile>,
    pub warnings: BTreeSet<Finding>,
    pub errors: BTreeSet<Finding>,
    pub budget: TextBudget,
    /// The first place at which the budget was found to be exceeded.
    budget_exceeded_at: Option<Location>,
}

impl Diagnostics {
    /// Returns `None` if the text budget is exceeded. The error then points at `location`, unless
    /// an earlier check has failed.
    pub(super) fn check_budget(&mut self, location: Location) -> Option<()> {
        if !self.budget.is_exceeded() {
            return Some(());
        }
        self.budget_exceeded_at.get_or_insert(location);
        None
    }

    /// If the text budget is exceeded, replaces all findings with that error. The other findings
    /// may be its consequences, such as variables that seem to be unset.
    pub(super) fn report_exceeded_budget(&mut self) {
        if self.budget.is_exceeded() {
            self.warnings.clear();
            self.errors.clear();
            let location = self.budget_exceeded_at.unwrap_or_default();
            self.reject(location, TOO_MUCH_TEXT, TOO_MUCH_TEXT_ADVICE);
        }
    }

    pub(super) fn warn(&mut self, location: Location, reason: impl Into<String>, advice: &str) {
        let finding = self.finding(location, reason.into(), advice);
        self.warnings.insert(finding);
    }

    /// Records an error, which prevents the deploy. `advice` may be empty.
    pub(super) fn reject(&mut self, location: Location, reason: impl Into<String>, advice: &str) {
        let finding = self.finding(location, reason.into(), advice);
        self.errors.insert(finding);
    }

    fn finding(&self, location: Location, reason: String, advice: &str) -> Finding {
        let file = self.sources.get(location.source).map(|source| source.name.clone());
        Finding {
            file: file.unwrap_or_default(),
            line: location.line,
            reason,
            advice: advice.to_owned(),
        }
    }

    /// Returns the directory against which a relative path written at `location` is resolved.
    pub(super) fn base_directory_at(&self, location: Location) -> &str {
        self.sources.get(location.source).map_or("/", |source| &source.directory)
    }

    /// Looks up the variable `name` in the environment of the file that contains `location`.
    pub(super) fn lookup_variable(&self, location: Location, name: &str) -> Option<String> {
        self.budget.copy(self.sources.get(location.source)?.variables.get(name)?)
    }

    /// Records the error "expected `what`, found ..." for `node`, and returns `None`.
    pub(super) fn expected<T>(&mut self, node: &Node, what: &str) -> Option<T> {
        let found = match &node.value {
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a map".to_owned(),
            Value::Null => "nothing".to_owned(),
            _ => format!("{:?}", node.text().unwrap_or_default()),
        };
        self.reject(node.location, format!("expected {what}, found {found}"), "");
        None
    }

    pub(super) fn parse_text(&mut self, node: &Node) -> Option<String> {
        match node.text() {
            Some(text) => Some(text.to_owned()),
            None => self.expected(node, "text"),
        }
    }

    /// Records an error like [`Self::reject`] about the value `text`, unless a variable in it could
    /// not be substituted, which is an error already.
    pub(super) fn reject_value(
        &mut self,
        location: Location,
        text: &str,
        what: &str,
        advice: &str,
    ) {
        if text.contains('$') && !self.errors.is_empty() {
            return;
        }
        self.reject(location, format!("{text:?} is not a valid {what}"), advice);
    }

    /// Returns `name` if it can be written into a hosts file, and records an error otherwise. An
    /// empty name, which an unset variable gives, is skipped.
    pub(super) fn check_host_name(&mut self, location: Location, name: &str) -> Option<String> {
        if is_host_name(name) {
            return Some(name.to_owned());
        }
        if !name.is_empty() {
            self.reject_value(
                location,
                name,
                "host name",
                "Use the letters a to z, digits, `.`, `_` and `-`",
            );
        }
        None
    }

    pub(super) fn parse_host_name(&mut self, node: &Node) -> Option<String> {
        let name = self.parse_text(node)?;
        self.check_host_name(node.location, &name)
    }

    /// Parses the reference of an image. It may be empty, as it is after an unset variable.
    pub(super) fn parse_image(&mut self, node: &Node) -> Option<String> {
        let image = self.parse_text(node)?;
        if !image.is_empty() && !ImageReference::has_valid_characters(&image) {
            self.reject_value(node.location, &image, "image", "Write [REGISTRY/]NAME[:TAG]");
        }
        Some(image)
    }

    pub(super) fn parse_bool(&mut self, node: &Node) -> Option<bool> {
        let text = node.text().unwrap_or_default().to_ascii_lowercase();
        match text.as_str() {
            "true" | "yes" | "on" | "y" | "1" => Some(true),
            "false" | "no" | "off" | "n" | "0" => Some(false),
            _ => self.expected(node, "`true` or `false`"),
        }
    }

    pub(super) fn parse_number<T: FromStr>(&mut self, node: &Node) -> Option<T> {
        match node.text().and_then(|text| text.parse().ok()) {
            Some(number) => Some(number),
            None => self.expected(node, "a number"),
        }
    }

    /// Checks a number of CPUs, such as `0.5`, and returns it as it was written.
    pub(super) fn parse_cpu_count(&mut self, node: &Node) -> Option<String> {
        let is_count =
            |text: &&str| text.parse().is_ok_and(|count: f64| count.is_finite() && count >= 0.0);
        match node.text().filter(is_count) {
            Some(text) => Some(text.to_owned()),
            None => self.expected(node, "a number of CPUs, such as 0.5"),
        }
    }

    /// Parses an enumeration: returns the value that `words` pairs with the node's text, or records
    /// an error.
    pub(super) fn parse_enum<T: Copy>(&mut self, node: &Node, words: &[(&str, T)]) -> Option<T> {
        let text = node.text().unwrap_or_default();
        if let Some((_, value)) = words.iter().find(|(word, _)| *word == text) {
            return Some(*value);
        }
        let list: Vec<String> = words.iter().map(|(word, _)| format!("`{word}`")).collect();
        self.expected(node, &format!("one of {}", list.join(", ")))
    }

    /// Parses file permissions. A string is read as octal, and a YAML number is used as it is.
    pub(super) fn parse_file_mode(&mut self, node: &Node) -> Option<u32> {
        let mode = match &node.value {
            Value::Number(number) => number.parse().ok(),
            Value::Text(text) => u32::from_str_radix(text.trim_start_matches("0o"), 8).ok(),
            _ => None,
        };
        match mode {
            Some(mode) if mode <= 0o7777 => Some(mode),
            _ => self.expected(node, "permissions such as `0440`"),
        }
    }

    pub(super) fn parse_duration_ms(&mut self, node: &Node) -> Option<u64> {
        match node.text().and_then(parse_duration) {
            Some(duration) => Some(duration),
            None => self.expected(node, "a duration such as `1m30s`"),
        }
    }

    pub(super) fn parse_byte_size(&mut self, node: &Node) -> Option<u64> {
        match node.text().and_then(parse_bytes) {
            Some(bytes) => Some(bytes),
            None => self.expected(node, "a size such as `512m`"),
        }
    }

    /// Parses a list of strings. A single string counts as a list of one item, and null as an empty
    /// list.
    pub(super) fn parse_string_list(&mut self, node: &Node) -> Vec<String> {
        match &node.value {
            Value::List(items) => items.iter().filter_map(|item| self.parse_text(item)).collect(),
            Value::Null => Vec::new(),
            _ => self.parse_text(node).into_iter().collect(),
        }
    }

    /// Parses a map, or a list of `KEY=VALUE` strings, keeping the location of each entry.
    pub(super) fn parse_located_pairs(&mut self, node: &Node) -> BTreeMap<String, PairValue> {
        let mut pairs = BTreeMap::new();
        match &node.value {
            Value::Null => {}
            Value::List(items) => {
                for item in items {
                    let Some(text) = self.parse_text(item) else { continue };
                    match text.split_once('=') {
                        Some((key, value)) => pairs.insert(
                            key.to_owned(),
                            PairValue { value: Some(value.to_owned()), location: item.location },
                        ),
                        None => {
                            pairs.insert(text, PairValue { value: None, location: item.location })
                        }
                    };
                }
            }
            Value::Map(map) => {
                for (key, value) in map {
                    if value.is_null() {
                        pairs.insert(
                            key.clone(),
                            PairValue { value: None, location: value.location },
                        );
                    } else if let Some(text) = self.parse_text(value) {
                        pairs.insert(
                            key.clone(),
                            PairValue { value: Some(text), location: value.location },
                        );
                    }
                }
            }
            _ => {
                self.expected::<()>(node, "a map or a list");
            }
        }
        pairs
    }

    /// Parses a map, or a list of `KEY=VALUE` strings. A key without a value gets an empty string.
    pub(super) fn parse_plain_pairs(&mut self, node: &Node) -> BTreeMap<String, String> {
        let pairs = self.parse_located_pairs(node).into_iter();
        pairs.map(|(key, pair)| (key, pair.value.unwrap_or_default())).collect()
    }

    /// Parses a command: a list of arguments, or a string that is split into words. Returns `None`
    /// for null.
    pub(super) fn parse_command(&mut self, node: &Node) -> Option<Vec<String>> {
        match &node.value {
            Value::Null => None,
            Value::List(_) => Some(self.parse_string_list(node)),
            _ => {
                let text = self.parse_text(node)?;
                let (words, ignored) = split_words(&text);
                if !ignored.is_empty() {
                    let reason = format!("Compose ignores `{ignored}`, and so does raptor");
                    self.warn(
                        node.location,
                        reason,
                        "The command is not run by a shell: use `sh -c \"...\"`",
                    );
                }
                Some(words)
            }
        }
    }
}

/// The value of one entry in a section such as `environment`, with its location.
pub(super) struct PairValue {
    /// The text after `=`, or `None` for a bare `KEY`.
    pub value: Option<String>,
    pub location: Location,
}

/// Parses a duration such as `1h30m`, `1.5s`, `100ms` or `1d` into milliseconds.
pub(super) fn parse_duration(text: &str) -> Option<u64> {
    const UNITS: [(&str, f64); 9] = [
        ("ns", 1e-6),
        ("us", 1e-3),
        ("µs", 1e-3),
        ("ms", 1.0),
        ("s", 1e3),
        ("m", 60e3),
        ("h", 3_600e3),
        ("d", 86_400e3),
        ("w", 604_800e3),
    ];
    if text == "0" {
        return Some(0);
    }
    let mut total = 0.0;
    let mut rest = text.trim();
    if rest.is_empty() {
        return None;
    }
    while !rest.is_empty() {
        let end = rest.find(|character: char| !character.is_ascii_digit() && character != '.')?;
        let number: f64 = rest[..end].parse().ok()?;
        rest = &rest[end..];
        let end = rest.find(|character: char| character.is_ascii_digit()).unwrap_or(rest.len());
        let (_, factor) = UNITS.iter().find(|(unit, _)| *unit == &rest[..end])?;
        total += number * factor;
        rest = &rest[end..];
    }
    round_to_u64(total)
}

/// Parses a size such as `1.5g`, `512mb` or `1024` into bytes. All units are powers of 1024.
pub(super) fn parse_bytes(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let end = text.find(|character: char| !character.is_ascii_digit() && character != '.');
    let (number, unit) = text.split_at(end.unwrap_or(text.len()));
    let number: f64 = number.parse().ok()?;
    let power = match unit.trim() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 1,
        "m" | "mb" | "mib" => 2,
        "g" | "gb" | "gib" => 3,
        "t" | "tb" | "tib" => 4,
        "p" | "pb" | "pib" => 5,
        _ => return None,
    };
    round_to_u64(number * 1024f64.powi(power))
}

/// Rounds to the nearest integer. Returns `None` if `number` is negative or too large to be exact
/// in an `f64`.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
fn round_to_u64(number: f64) -> Option<u64> {
    (0.0..9e15).contains(&number).then(|| number.round() as u64)
}

/// Splits a command line into words as Docker Compose does, honouring quotes and backslashes.
///
/// An unquoted shell operator (`;`, `&`, `|`, `<` or `>`) terminates the command. Returns the
/// words, and the ignored remainder from that operator on, which is empty if there is no operator.
pub fn split_words(text: &str) -> (Vec<String>, &str) {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut started = false;
    let mut quote = None;
    let mut escaped = false;
    for (offset, character) in text.char_indices() {
        if escaped {
            word.push(match character {
                't' => '\t',
                'n' => '\n',
                other => other,
            });
            escaped = false;
            continue;
        }
        match (quote, character) {
            (Some('\''), '\\') => word.push('\\'),
            (_, '\\') => {
                escaped = true;
                started = true;
            }
            (Some(open), close) if open == close => quote = None,
            (Some(_), inner) => word.push(inner),
            (None, '\'' | '"') => {
                quote = Some(character);
                started = true;
            }
            (None, ' ' | '\t' | '\r' | '\n') => {
                if started {
                    words.push(std::mem::take(&mut word));
                }
                started = false;
            }
            (None, ';' | '&' | '|' | '<' | '>') => {
                // The digit in `2>` belongs to the operator, not to the command.
                let is_descriptor =
                    character == '>' && word.starts_with(|first: char| first.is_ascii_digit());
                if started && !is_descriptor {
                    words.push(word);
                }
                return (words, &text[offset..]);
            }
            (None, other) => {
                word.push(other);
                started = true;
            }
        }
    }
    if started {
        words.push(word);
    }
    (words, "")
}

pub(super) const TOP_LEVEL_KEYS: &[&str] = &[
    "configs", "include", "models", "name", "networks", "secrets", "services", "version", "volumes",
];

/// The valid keys of a service, in addition to those that `engine_options` passes through to
/// Docker.
pub(super) const SERVICE_KEYS: &[&str] = &[
    "attach",
    "blkio_config",
    "build",
    "command",
    "configs",
    "container_name",
    "cpu_count",
    "cpu_percent",
    "credential_spec",
    "depends_on",
    "deploy",
    "develop",
    "entrypoint",
    "env_file",
    "environment",
    "expose",
    "extends",
    "external_links",
    "healthcheck",
    "image",
    "label_file",
    "labels",
    "links",
    "logging",
    "models",
    "network_mode",
    "networks",
    "ports",
    "post_start",
    "pre_start",
    "pre_stop",
    "profiles",
    "provider",
    "pull_policy",
    "pull_refresh_after",
    "restart",
    "scale",
    "secrets",
    "stop_grace_period",
    "stop_signal",
    "tmpfs",
    "use_api_socket",
    "volumes",
    "volumes_from",
];

pub(super) const COPY_POLICY_KEYS: &[&str] = &["copies", "every", "pause", "failover"];

impl Diagnostics {
    /// Records an error for each key of `map` that is not in `known`. Extension keys (`x-...`) are
    /// always allowed.
    pub(super) fn check_keys(&mut self, map: &Map, known: &[&str]) {
        for (key, node) in map {
            if known.contains(&key.as_str()) || key.starts_with("x-") {
                continue;
            }
            let advice = match closest_match(key, known) {
                _ if known.contains(&"deploy") && deploy::KEYS.contains(&key.as_str()) => {
                    "Move it below `deploy`".to_owned()
                }
                Some(known) => format!("Did you mean `{known}`?"),
                None if COPY_POLICY_KEYS.contains(&key.as_str()) => {
                    "Move it to the `x-raptor` of a volume, or to `x-raptor.volumes` at the top of the file".to_owned()
                }
                None => String::new(),
            };
            self.reject(node.location, format!("unknown key `{key}`"), &advice);
        }
    }

    /// Warns of each key of `map` that differs by one character from one of raptor's `extensions`.
    ///
    /// Other extension keys are ignored silently, because they belong to other tools or hold YAML
    /// anchors.
    pub(super) fn warn_of_misspelt_extensions(&mut self, map: &Map, extensions: &[&str]) {
        for (key, node) in map {
            if !key.starts_with("x-") {
                continue;
            }
            if let Some(meant) = extensions.iter().find(|own| strsim::osa_distance(key, own) == 1) {
                let advice = format!("Did you mean `{meant}`?");
                self.warn(node.location, format!("`{key}` is ignored"), &advice);
            }
        }
    }

    /// Returns `node` as a map, after recording an error for each key that is not in `known`.
    /// Returns `None` for null, and also, with an error, for any other value that is not a map.
    pub(super) fn parse_section<'n>(&mut self, node: &'n Node, known: &[&str]) -> Option<&'n Map> {
        if node.is_null() {
            return None;
        }
        let Some(map) = node.map() else {
            self.reject(node.location, "expected a map here", "");
            return None;
        };
        self.check_keys(map, known);
        Some(map)
    }
}

/// Returns the entry of `known` that `word` is most likely a typo of, by Jaro-Winkler similarity.
pub(super) fn closest_match<'k>(word: &str, known: &[&'k str]) -> Option<&'k str> {
    let scored = known.iter().map(|known| (strsim::jaro_winkler(word, known), *known));
    let best = scored.max_by(|(left, _), (right, _)| left.total_cmp(right));
    best.filter(|(score, _)| *score > 0.85).map(|(_, known)| known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_are_parsed_as_compose_does() {
        for (text, expected) in [
            ("1m30s", Some(90_000)),
            ("1.5s", Some(1_500)),
            ("1d2h", Some(93_600_000)),
            ("100ms", Some(100)),
            ("0", Some(0)),
            ("", None),
            ("5", None),
            ("1x", None),
            ("s", None),
        ] {
            assert_eq!(parse_duration(text), expected, "{text}");
        }
        for (text, expected) in [
            ("1.5g", Some(1_610_612_736)),
            ("128mb", Some(134_217_728)),
            ("64", Some(64)),
            ("2 GiB", Some(2_147_483_648)),
            ("x", None),
            ("-1", None),
        ] {
            assert_eq!(parse_bytes(text), expected, "{text}");
        }
    }

    /// The expected values were recorded from `docker-compose config`.
    #[test]
    fn words_are_those_of_compose() {
        for (text, words, rest) in [
            (r#"echo 'a b' "c\"d" e\ f && rm"#, vec!["echo", "a b", "c\"d", "e f"], "&& rm"),
            (r#"sh -c "sleep 10 && run""#, vec!["sh", "-c", "sleep 10 && run"], ""),
            (r#"a "" b"#, vec!["a", "", "b"], ""),
            ("echo hi; ls", vec!["echo", "hi"], "; ls"),
            ("  ", vec![], ""),
        ] {
            assert_eq!(
                split_words(text),
                (words.into_iter().map(str::to_owned).collect(), rest),
                "{text}"
            );
        }
    }
}
