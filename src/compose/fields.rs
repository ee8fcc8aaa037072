//! The keys that a Compose file may have. Reads single values (texts, durations, sizes, commands), and
//! collects what is wrong with them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::str::FromStr;

use crate::dotenv::Variables;
use crate::yaml::{Map, Node, Place, Value};

/// A warning or a refusal about a line of a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    pub file: String,
    /// The line, from 1; 0 for the whole file.
    pub line: u32,
    pub reason: String,
    /// What to do; empty if there is nothing to do.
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

/// A file that was read, and what its values refer to.
#[derive(Debug)]
pub(super) struct Source {
    /// Its name in findings.
    pub name: String,
    /// Where its relative paths begin.
    pub folder: String,
    /// The variables of its templates.
    pub variables: Rc<Variables>,
}

/// All files, and what there is to say about them.
#[derive(Debug, Default)]
pub(super) struct Notes {
    pub sources: Vec<Source>,
    pub warnings: BTreeSet<Finding>,
    pub refusals: BTreeSet<Finding>,
}

impl Notes {
    pub(super) fn warn(&mut self, place: Place, reason: impl Into<String>, advice: &str) {
        let finding = self.finding(place, reason.into(), advice);
        self.warnings.insert(finding);
    }

    pub(super) fn refuse(&mut self, place: Place, reason: impl Into<String>, advice: &str) {
        let finding = self.finding(place, reason.into(), advice);
        self.refusals.insert(finding);
    }

    fn finding(&self, place: Place, reason: String, advice: &str) -> Finding {
        let file = self.sources.get(place.source).map(|source| source.name.clone());
        Finding {
            file: file.unwrap_or_default(),
            line: place.line,
            reason,
            advice: advice.to_owned(),
        }
    }

    /// The folder where the relative paths of a value begin.
    pub(super) fn folder(&self, place: Place) -> &str {
        self.sources.get(place.source).map_or("/", |source| &source.folder)
    }

    /// A variable, as the file of this value sees it.
    pub(super) fn variable(&self, place: Place, name: &str) -> Option<String> {
        self.sources.get(place.source)?.variables.get(name).cloned()
    }

    fn expected<T>(&mut self, node: &Node, what: &str) -> Option<T> {
        let found = match &node.value {
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a map".to_owned(),
            Value::Null => "nothing".to_owned(),
            _ => format!("{:?}", node.text().unwrap_or_default()),
        };
        self.refuse(node.place, format!("expected {what}, found {found}"), "");
        None
    }

    pub(super) fn text(&mut self, node: &Node) -> Option<String> {
        match node.text() {
            Some(text) => Some(text.to_owned()),
            None => self.expected(node, "text"),
        }
    }

    pub(super) fn flag(&mut self, node: &Node) -> Option<bool> {
        let text = node.text().unwrap_or_default().to_ascii_lowercase();
        match text.as_str() {
            "true" | "yes" | "on" | "y" | "1" => Some(true),
            "false" | "no" | "off" | "n" | "0" => Some(false),
            _ => self.expected(node, "`true` or `false`"),
        }
    }

    pub(super) fn number<T: FromStr>(&mut self, node: &Node) -> Option<T> {
        match node.text().and_then(|text| text.parse().ok()) {
            Some(number) => Some(number),
            None => self.expected(node, "a number"),
        }
    }

    /// One of the given words.
    pub(super) fn word<T: Copy>(&mut self, node: &Node, words: &[(&str, T)]) -> Option<T> {
        let text = node.text().unwrap_or_default();
        if let Some((_, value)) = words.iter().find(|(word, _)| *word == text) {
            return Some(*value);
        }
        let list: Vec<String> = words.iter().map(|(word, _)| format!("`{word}`")).collect();
        self.expected(node, &format!("one of {}", list.join(", ")))
    }

    /// Permissions: octal as text, any number as such.
    pub(super) fn mode(&mut self, node: &Node) -> Option<u32> {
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

    pub(super) fn duration_ms(&mut self, node: &Node) -> Option<u64> {
        match node.text().and_then(parse_duration) {
            Some(duration) => Some(duration),
            None => self.expected(node, "a duration such as `1m30s`"),
        }
    }

    pub(super) fn bytes(&mut self, node: &Node) -> Option<u64> {
        match node.text().and_then(parse_bytes) {
            Some(bytes) => Some(bytes),
            None => self.expected(node, "a size such as `512m`"),
        }
    }

    /// A list of texts, or one text.
    pub(super) fn strings(&mut self, node: &Node) -> Vec<String> {
        match &node.value {
            Value::List(items) => items.iter().filter_map(|item| self.text(item)).collect(),
            Value::Null => Vec::new(),
            _ => self.text(node).into_iter().collect(),
        }
    }

    /// A map, or a list of `KEY=VALUE`. None: a key without a value.
    pub(super) fn pairs(&mut self, node: &Node) -> BTreeMap<String, (Option<String>, Place)> {
        let mut pairs = BTreeMap::new();
        match &node.value {
            Value::Null => {}
            Value::List(items) => {
                for item in items {
                    let Some(text) = self.text(item) else { continue };
                    match text.split_once('=') {
                        Some((key, value)) => {
                            pairs.insert(key.to_owned(), (Some(value.to_owned()), item.place))
                        }
                        None => pairs.insert(text, (None, item.place)),
                    };
                }
            }
            Value::Map(map) => {
                for (key, value) in map {
                    if value.is_null() {
                        pairs.insert(key.clone(), (None, value.place));
                    } else if let Some(text) = self.text(value) {
                        pairs.insert(key.clone(), (Some(text), value.place));
                    }
                }
            }
            _ => {
                self.expected::<()>(node, "a map or a list");
            }
        }
        pairs
    }

    /// The same for readers that need no places; a key without a value becomes empty text.
    pub(super) fn plain_pairs(&mut self, node: &Node) -> BTreeMap<String, String> {
        let pairs = self.pairs(node).into_iter();
        pairs.map(|(key, (value, _))| (key, value.unwrap_or_default())).collect()
    }

    /// A command: a list, or one text that is split into words. None for null.
    pub(super) fn command(&mut self, node: &Node) -> Option<Vec<String>> {
        match &node.value {
            Value::Null => None,
            Value::List(_) => Some(self.strings(node)),
            _ => {
                let text = self.text(node)?;
                let (words, ignored) = split_words(&text);
                if !ignored.is_empty() {
                    let reason = format!("Compose ignores `{ignored}`, and so does raptor");
                    self.warn(node.place, reason, "No shell runs this: write `sh -c \"...\"`");
                }
                Some(words)
            }
        }
    }
}

/// `1h30m`, `1.5s`, `100ms`, `1d`.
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
    whole(total)
}

/// `1.5g`, `512mb`, `1024`.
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
    whole(number * 1024f64.powi(power))
}

/// A number that is exact enough as an integer.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
fn whole(number: f64) -> Option<u64> {
    (0.0..9e15).contains(&number).then(|| number.round() as u64)
}

/// The words, and what Compose leaves out: a shell operator ends the command.
pub fn split_words(text: &str) -> (Vec<String>, &str) {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut started = false;
    let mut quote = None;
    let mut escaped = false;
    for (place, character) in text.char_indices() {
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
            (_, '\\') => (escaped, started) = (true, true),
            (Some(open), close) if open == close => quote = None,
            (Some(_), inner) => word.push(inner),
            (None, '\'' | '"') => (quote, started) = (Some(character), true),
            (None, ' ' | '\t' | '\r' | '\n') => {
                if started {
                    words.push(std::mem::take(&mut word));
                }
                started = false;
            }
            (None, ';' | '&' | '|' | '<' | '>') => {
                // `2>` is one operator.
                let number =
                    character == '>' && word.starts_with(|first: char| first.is_ascii_digit());
                if started && !number {
                    words.push(word);
                }
                return (words, &text[place..]);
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

pub(super) const TOP: &[&str] = &[
    "configs", "include", "models", "name", "networks", "secrets", "services", "version", "volumes",
];

/// Keys of a service that `engine_options` does not know.
pub(super) const SERVICE: &[&str] = &[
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

pub(super) const COPY_POLICY: &[&str] = &["copies", "every", "pause", "failover"];

impl Notes {
    /// Refuses keys that nobody knows. Those that begin with `x-` are free.
    pub(super) fn check_keys(&mut self, map: &Map, known: &[&str]) {
        for (key, node) in map {
            if known.contains(&key.as_str()) || key.starts_with("x-") {
                continue;
            }
            let advice = match similar(key, known) {
                Some(known) => format!("Did you mean `{known}`?"),
                None if COPY_POLICY.contains(&key.as_str()) => {
                    "It belongs into `x-raptor` of a volume, or `x-raptor.volumes` at the top of the file".to_owned()
                }
                None => String::new(),
            };
            self.refuse(node.place, format!("unknown key `{key}`"), &advice);
        }
    }

    /// The keys of a map, after they were checked. Null is an empty map; anything else is refused.
    pub(super) fn section<'n>(&mut self, node: &'n Node, known: &[&str]) -> Option<&'n Map> {
        if node.is_null() {
            return None;
        }
        let Some(map) = node.map() else {
            self.refuse(node.place, "expected a map here", "");
            return None;
        };
        self.check_keys(map, known);
        Some(map)
    }
}

/// The known word that was probably meant.
pub(super) fn similar<'k>(word: &str, known: &[&'k str]) -> Option<&'k str> {
    let scored = known.iter().map(|known| (strsim::jaro_winkler(word, known), *known));
    let best = scored.max_by(|(one, _), (other, _)| one.total_cmp(other));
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

    /// Recorded from `docker-compose config`.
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
