//! Parses YAML into a tree of nodes that know their file and line. Supports anchors, merge keys
//! (`<<`) and Compose's tags. The size and depth of the tree are bounded for any input.
//!
//! Plain scalars are resolved and printed as Compose does: `0440` is 288, `1.10` is `1.1`, and `no`
//! is a string. Unquoted dates are YAML timestamps, which Compose prints in Go's format.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScalarStyle, Span, Tag};

const DEPTH_MAX: usize = 64;
/// The maximum number of YAML nodes in one file, including the copies that aliases create.
pub(super) const NODES_MAX: usize = 100_000;
/// The maximum size in bytes of a file, and also of all the text that its aliases repeat.
const TEXT_SIZE_MAX: usize = 4 * 1024 * 1024;

/// The parser's messages for an under-indented line between brackets.
///
/// Compose accepts any indentation between brackets or quotes, and many files close them at the
/// column of the key. Our parser is strict, so raptor indents the offending line and parses again.
/// This does not change any value.
const FLOW_INDENTATION: [&str; 2] =
    [": invalid indentation", ": invalid indentation in flow construct"];
/// The parser's message for an under-indented line between quotes. The error points at the opening
/// quote.
const QUOTE_INDENTATION: &str = ": invalid indentation in quoted scalar";
/// The padding added to an under-indented line. It is deeper than any realistic nesting.
const INDENTATION: &str = "                                                                ";
/// The maximum number of indentation repairs per file. Each repair parses the whole file again.
const INDENTED_LINES_MAX: usize = 200;
/// The maximum number of bytes that the repairs of one file may parse again.
const REPARSED_BYTES_MAX: usize = 4 * TEXT_SIZE_MAX;

/// The file and line at which a value was written. The default refers to the first Compose file as
/// a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Location {
    /// The index of the file in `Diagnostics::sources`.
    pub source: usize,
    pub line: u32,
}

/// A YAML value with its location. A value in a map has the location of its key.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Node {
    pub value: Value,
    pub location: Location,
    pub tag: Option<MergeTag>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeTag {
    /// `!reset` removes the key that an earlier file defined.
    Reset,
    /// `!override` replaces an earlier file's value instead of being merged with it.
    Override,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Null,
    Bool(bool),
    /// A number, as Compose prints it.
    Number(String),
    Text(String),
    List(Vec<Node>),
    Map(Map),
}

pub(super) type Map = BTreeMap<String, Node>;

impl Node {
    pub(super) fn new(value: Value, location: Location) -> Self {
        Self { value, location, tag: None }
    }

    /// Returns a scalar as the string that Compose would put into a variable, or `None` for null,
    /// lists and maps.
    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Bool(true) => Some("true"),
            Value::Bool(false) => Some("false"),
            Value::Number(text) | Value::Text(text) => Some(text),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    pub(super) fn map(&self) -> Option<&Map> {
        if let Value::Map(map) = &self.value { Some(map) } else { None }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        self.map()?.get(key)
    }

    pub(super) fn is_null(&self) -> bool {
        self.value == Value::Null
    }

    /// Returns whether the node has a value. Compose treats null and the empty string, which an
    /// unset variable expands to, as a missing key.
    pub(super) fn is_set(&self) -> bool {
        !self.is_null() && self.text() != Some("")
    }

    /// Returns the items of a list. Null counts as an empty list, and any other value as a list of
    /// one item.
    pub(super) fn items(&self) -> &[Self] {
        match &self.value {
            Value::List(items) => items,
            Value::Null => &[],
            _ => std::slice::from_ref(self),
        }
    }

    /// Returns the total length of all keys and scalars in this tree.
    pub(super) fn text_bytes(&self) -> usize {
        weigh(self).text_bytes
    }

    /// Returns the number of nodes in this tree, including the node itself.
    pub(super) fn count_nodes(&self) -> usize {
        1 + match &self.value {
            Value::List(items) => items.iter().map(Self::count_nodes).sum(),
            Value::Map(map) => map.values().map(Self::count_nodes).sum(),
            _ => 0,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct YamlError {
    pub line: u32,
    /// The column of the error, counted in characters from 0.
    column: usize,
    pub reason: String,
    /// What the user should do about the error. It is empty if `reason` already says that.
    pub advice: &'static str,
}

/// Parses all YAML documents in `text`. `source` is the file's index, which is stored in each
/// node's location.
pub(super) fn parse(text: &str, source: usize) -> Result<Vec<Node>, YamlError> {
    if text.len() > TEXT_SIZE_MAX {
        let reason = "the file is larger than 4 MiB".to_owned();
        return Err(YamlError { line: 0, column: 0, reason, advice: "" });
    }
    let mut result = parse_strictly(text, source);
    let mut indented = text.to_owned();
    for _ in 0..INDENTED_LINES_MAX.min(REPARSED_BYTES_MAX / text.len().max(1)) {
        let Err(error) = &result else { break };
        let Some(more) = indent(&indented, error) else { break };
        indented = more;
        result = parse_strictly(&indented, source);
    }
    result
}

/// Returns `text` with the indentation repaired where `error` points, or `None` if it is no
/// indentation error.
fn indent(text: &str, error: &YamlError) -> Option<String> {
    let start = line_start(text, error.line)?;
    if error.reason.ends_with(QUOTE_INDENTATION) {
        let (quote, _) = text[start..].char_indices().nth(error.column)?;
        let (before, rest) = text.split_at(start + quote);
        let (quoted, after) = rest.split_at(quoted_length(rest)?);
        let quoted = quoted.replace('\n', &format!("\n{INDENTATION}"));
        return Some([before, &quoted, after].concat());
    }
    let is_flow = FLOW_INDENTATION.iter().any(|reason| error.reason.ends_with(reason));
    if !is_flow {
        return None;
    }
    Some([&text[..start], INDENTATION, &text[start..]].concat())
}

/// Returns the length in bytes of the quoted string that starts `text`, including the quotes, or
/// `None` if there is no complete quoted string.
fn quoted_length(text: &str) -> Option<usize> {
    let quote = text.chars().next().filter(|quote| ['"', '\''].contains(quote))?;
    let mut characters = text.char_indices().skip(1).peekable();
    while let Some((offset, character)) = characters.next() {
        let is_next = |next: Option<&(usize, char)>| next.is_some_and(|(_, next)| *next == quote);
        match character {
            '\\' if quote == '"' => {
                characters.next();
            }
            '\'' if quote == character && is_next(characters.peek()) => {
                characters.next();
            }
            _ if quote == character => return Some(offset + 1),
            _ => {}
        }
    }
    None
}

fn line_start(text: &str, line: u32) -> Option<usize> {
    let before = usize::try_from(line).ok()?.checked_sub(1)?;
    let ends = text.match_indices('\n').map(|(offset, _)| offset + 1);
    std::iter::once(0).chain(ends).nth(before)
}

fn parse_strictly(text: &str, source: usize) -> Result<Vec<Node>, YamlError> {
    let mut builder = TreeBuilder { source, ..TreeBuilder::default() };
    let mut parser = Parser::new_from_str(text);
    while let Some(event) = parser.next_event() {
        let (event, span) = event.map_err(|error| YamlError {
            line: line(error.marker().line()),
            column: error.marker().col(),
            reason: format!("not valid YAML: {}", error.info()),
            advice: syntax_advice(text, error.marker().line()),
        })?;
        builder.add(event, span)?;
    }
    Ok(builder.documents)
}

/// Returns advice for a syntax error in line `number`. The cause is often in the line before.
fn syntax_advice(text: &str, number: usize) -> &'static str {
    let mut nearby = text.lines().take(number).skip(number.saturating_sub(2));
    if nearby.any(|line| line.contains('\u{a0}')) {
        "This line or the one before has a no-break space (U+00A0), as text from a web page often does: replace it with a space"
    } else {
        "Check the indentation (spaces, not tabs), quotes and colons on and around this line"
    }
}

fn line(line: usize) -> u32 {
    u32::try_from(line).unwrap_or(u32::MAX)
}

/// Assembles the parser's events into trees, and enforces the limits on size and depth.
#[derive(Default)]
struct TreeBuilder {
    source: usize,
    documents: Vec<Node>,
    open: Vec<OpenCollection>,
    anchors: BTreeMap<usize, Anchor>,
    nodes: usize,
    repeated_text: usize,
}

/// A value with a YAML anchor, and how much each alias of it counts towards the limits on size and
/// depth.
struct Anchor {
    node: Node,
    nodes: usize,
    text: usize,
    depth: usize,
}

/// A list or map whose end the parser has not reached yet.
struct OpenCollection {
    anchor: usize,
    tag: Option<MergeTag>,
    location: Location,
    content: CollectionContent,
}

enum CollectionContent {
    List(Vec<Node>),
    Map {
        map: Map,
        /// The key whose value the parser reports next, or `None` if a key comes next.
        key: Option<(String, Location)>,
        /// The values of the map's merge keys (`<<`), which are applied when the map is complete.
        merged: Vec<Node>,
    },
}

impl TreeBuilder {
    fn add(&mut self, event: Event<'_>, span: Span) -> Result<(), YamlError> {
        let location = Location { source: self.source, line: line(span.start.line()) };
        match event {
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd => Ok(()),
            Event::Alias(anchor) => {
                let Some(known) = self.anchors.get(&anchor) else {
                    return fail(location, "an alias refers to the value that contains it");
                };
                let too_deep = self.open.len() + known.depth > DEPTH_MAX;
                let node = Node { location, ..known.node.clone() };
                self.count(location, known.nodes, known.text, too_deep)?;
                self.put(node, location)
            }
            Event::Scalar(text, style, anchor, tag) => {
                let tag = tag.as_deref();
                let is_text = style != ScalarStyle::Plain
                    || tag.is_some_and(|tag| tag.is_yaml_core_schema() && tag.suffix == "str");
                // Only an unquoted `<<` is a merge key.
                if style == ScalarStyle::Plain && text == "<<" && self.expects_key() {
                    return self.put_key("<<".to_owned(), location);
                }
                if self.expects_key() {
                    if text == "<<" {
                        return fail(location, "the key \"<<\" is reserved");
                    }
                    return self.put_key(text.into_owned(), location);
                }
                let value = if is_text {
                    Value::Text(text.into_owned())
                } else {
                    resolve_plain_scalar(&text)
                };
                self.finish(Node { value, location, tag: merge_tag(tag) }, anchor)
            }
            Event::SequenceStart(anchor, tag) => {
                self.open(anchor, tag.as_deref(), location, CollectionContent::List(Vec::new()))
            }
            Event::MappingStart(anchor, tag) => {
                let content =
                    CollectionContent::Map { map: Map::new(), key: None, merged: Vec::new() };
                self.open(anchor, tag.as_deref(), location, content)
            }
            Event::SequenceEnd | Event::MappingEnd => self.close(),
        }
    }

    fn count(
        &mut self,
        location: Location,
        nodes: usize,
        text: usize,
        too_deep: bool,
    ) -> Result<(), YamlError> {
        self.nodes += nodes;
        self.repeated_text += text;
        if too_deep {
            return fail(location, "nested deeper than 64 levels");
        }
        if self.nodes > NODES_MAX {
            return fail(
                location,
                "the file has more than 100,000 values, counting those of aliases",
            );
        }
        if self.repeated_text > TEXT_SIZE_MAX {
            return fail(location, "the file's anchors and aliases repeat more than 4 MiB of text");
        }
        Ok(())
    }

    fn expects_key(&self) -> bool {
        matches!(
            self.open.last(),
            Some(OpenCollection { content: CollectionContent::Map { key: None, .. }, .. })
        )
    }

    fn open(
        &mut self,
        anchor: usize,
        tag: Option<&Tag>,
        location: Location,
        content: CollectionContent,
    ) -> Result<(), YamlError> {
        if self.expects_key() {
            return fail(location, "a key must be plain text");
        }
        self.count(location, 0, 0, self.open.len() >= DEPTH_MAX)?;
        self.open.push(OpenCollection { anchor, tag: merge_tag(tag), location, content });
        Ok(())
    }

    fn close(&mut self) -> Result<(), YamlError> {
        let Some(frame) = self.open.pop() else { return Ok(()) };
        let value = match frame.content {
            CollectionContent::List(items) => Value::List(items),
            CollectionContent::Map { mut map, merged, .. } => {
                for node in merged {
                    merge_keys(&mut map, node)?;
                }
                Value::Map(map)
            }
        };
        self.finish(Node { value, location: frame.location, tag: frame.tag }, frame.anchor)
    }

    /// Adds a complete value to its parent, and remembers it for aliases if it has an anchor
    /// (`anchor` is not 0).
    fn finish(&mut self, node: Node, anchor: usize) -> Result<(), YamlError> {
        let location = node.location;
        self.count(location, 1, 0, false)?;
        if anchor > 0 {
            let TreeSize { text_bytes: text, depth } = weigh(&node);
            let nodes = node.count_nodes();
            // The copy that is kept for aliases uses as much memory as an alias does.
            self.count(location, nodes, text, false)?;
            self.anchors.insert(anchor, Anchor { node: node.clone(), nodes, text, depth });
        }
        self.put(node, location)
    }

    fn put_key(&mut self, text: String, location: Location) -> Result<(), YamlError> {
        if let Some(OpenCollection { content: CollectionContent::Map { map, key, .. }, .. }) =
            self.open.last_mut()
        {
            if let Some(first) = map.get(&text) {
                let line = first.location.line;
                return fail(location, &format!("the key {text:?} is already on line {line}"));
            }
            *key = Some((text, location));
        }
        Ok(())
    }

    fn put(&mut self, node: Node, location: Location) -> Result<(), YamlError> {
        match self.open.last_mut().map(|frame| &mut frame.content) {
            None => self.documents.push(node),
            Some(CollectionContent::List(items)) => items.push(node),
            Some(CollectionContent::Map { map, key, merged }) => match key.take() {
                Some((name, _)) if name == "<<" => merged.push(node),
                Some((name, location)) => {
                    map.insert(name, Node { location, ..node });
                }
                None => match node.text() {
                    Some(text) => return self.put_key(text.to_owned(), location),
                    None => return fail(location, "a key must be plain text"),
                },
            },
        }
        Ok(())
    }
}

/// Adds the entries of a `<<` merge key's value to `map`. Keys that are already present take
/// precedence.
fn merge_keys(map: &mut Map, node: Node) -> Result<(), YamlError> {
    match node.value {
        Value::Map(other) => {
            for (key, value) in other {
                map.entry(key).or_insert(value);
            }
        }
        Value::List(items) => {
            for item in items {
                if !matches!(item.value, Value::Map(_)) {
                    return fail(item.location, "`<<` can only merge maps");
                }
                merge_keys(map, item)?;
            }
        }
        _ => return fail(node.location, "`<<` can only merge maps"),
    }
    Ok(())
}

/// The size of a YAML tree, as far as it counts towards the parser's limits.
struct TreeSize {
    /// The total length of all keys and scalars.
    text_bytes: usize,
    /// The number of nested lists and maps; 0 for a scalar.
    depth: usize,
}

fn weigh(node: &Node) -> TreeSize {
    let mut total = TreeSize { text_bytes: 0, depth: 1 };
    let mut add = |key_bytes: usize, child: &Node| {
        let weight = weigh(child);
        total.text_bytes += key_bytes + weight.text_bytes;
        total.depth = total.depth.max(weight.depth + 1);
    };

    match &node.value {
        Value::List(items) => {
            for item in items {
                add(0, item);
            }
        }
        Value::Map(map) => {
            for (key, child) in map {
                add(key.len(), child);
            }
        }
        _ => return TreeSize { text_bytes: node.text().map_or(0, str::len), depth: 0 },
    }
    total
}

fn merge_tag(tag: Option<&Tag>) -> Option<MergeTag> {
    match tag?.suffix.as_str() {
        "reset" => Some(MergeTag::Reset),
        "override" => Some(MergeTag::Override),
        _ => None,
    }
}

fn fail<T>(location: Location, reason: &str) -> Result<T, YamlError> {
    Err(YamlError { line: location.line, column: 0, reason: reason.to_owned(), advice: "" })
}

/// Interprets an unquoted scalar as null, a boolean, a number, a timestamp or a string, as Compose
/// does.
pub(super) fn resolve_plain_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Null,
        "true" | "True" | "TRUE" => return Value::Bool(true),
        "false" | "False" | "FALSE" => return Value::Bool(false),
        _ => {}
    }
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return Value::Text(text.to_owned());
    }
    let digits = text.replace('_', "");
    format_go_timestamp(text)
        .or_else(|| integer(&digits))
        .or_else(|| float(&digits))
        .map_or_else(|| Value::Text(text.to_owned()), Value::Number)
}

fn integer(text: &str) -> Option<String> {
    let (sign, digits) = match text.as_bytes().first()? {
        b'-' => ("-", &text[1..]),
        b'+' => ("", &text[1..]),
        _ => ("", text),
    };
    if !digits.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }
    let lower = digits.to_ascii_lowercase();
    let value = if let Some(digits) = lower.strip_prefix("0x") {
        u64::from_str_radix(digits, 16)
    } else if let Some(digits) = lower.strip_prefix("0b") {
        u64::from_str_radix(digits, 2)
    } else if let Some(digits) = lower.strip_prefix("0o") {
        u64::from_str_radix(digits, 8)
    } else if lower.len() > 1 && lower.starts_with('0') {
        u64::from_str_radix(&lower[1..], 8)
    } else {
        lower.parse()
    };
    value.ok().map(|value| format!("{sign}{value}"))
}

fn float(text: &str) -> Option<String> {
    let mantissa = text.trim_start_matches(['+', '-']);
    let looks_right = text.len() - mantissa.len() <= 1
        && mantissa.bytes().any(|byte| byte.is_ascii_digit())
        && mantissa.bytes().all(|byte| byte.is_ascii_digit() || b".eE+-".contains(&byte));
    if !looks_right {
        return None;
    }
    let value: f64 = text.parse().ok()?;
    value.is_finite().then(|| print_float(value))
}

/// Formats a float as Go does: with the fewest digits, and with an exponent below 1e-4 and from
/// 1e6.
fn print_float(value: f64) -> String {
    let scientific = format!("{value:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if value == 0.0 || (-4..6).contains(&exponent) {
        return format!("{value}");
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{mantissa}e{sign}{:02}", exponent.abs())
}

/// Formats a YAML timestamp as Go does: `2024-01-01` becomes `2024-01-01 00:00:00 +0000 UTC`.
/// Returns `None` if `text` is not a timestamp.
pub(super) fn format_go_timestamp(text: &str) -> Option<String> {
    let (year, rest) = text.split_once('-')?;
    let (month, rest) = rest.split_once('-')?;
    let end = rest.find(|character: char| !character.is_ascii_digit()).unwrap_or(rest.len());
    let (day, rest) = rest.split_at(end);
    let year = number(year, 4, 4)?;
    let month = number(month, 1, 2)?;
    let day = number(day, 1, 2)?;
    if !(1..=12).contains(&month) || !(1..=days_in_month(year, month)).contains(&day) {
        return None;
    }

    let date = format!("{year:04}-{month:02}-{day:02}");
    let Some(separator) = rest.chars().next() else {
        return Some(format!("{date} 00:00:00 +0000 UTC"));
    };
    let (time, zone) = match separator {
        'T' | 't' => {
            let start = rest.find(['Z', '+', '-'])?;
            (&rest[1..start], zone(&rest[start..])?)
        }
        ' ' => (&rest[1..], "+0000 UTC".to_owned()),
        _ => return None,
    };
    Some(format!("{date} {} {zone}", print_time_of_day(time)?))
}

/// Normalises a time of day such as `21:59:43.10`, removing trailing zeros from the fraction.
fn print_time_of_day(text: &str) -> Option<String> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let mut parts = whole.split(':');
    let mut part = |limit: u32| number(parts.next()?, 1, 2).filter(|part| *part < limit);
    let hour = part(24)?;
    let minute = part(60)?;
    let second = part(60)?;
    number(fraction, 1, 9)?;
    let fraction = fraction.trim_end_matches('0');
    let point = if fraction.is_empty() { "" } else { "." };
    let is_complete = parts.next().is_none();
    is_complete.then(|| format!("{hour:02}:{minute:02}:{second:02}{point}{fraction}"))
}

/// Converts a UTC offset such as `Z` or `-05:00` to Go's format, such as `+0000 UTC` or
/// `-0500 -0500`.
fn zone(text: &str) -> Option<String> {
    if text == "Z" || text == "+00:00" || text == "-00:00" {
        return Some("+0000 UTC".to_owned());
    }
    let (sign, rest) = text.split_at_checked(1)?;
    let (hours, minutes) = rest.split_once(':')?;
    let hours = number(hours, 2, 2)?;
    let minutes = number(minutes, 2, 2)?;
    let offset = format!("{sign}{hours:02}{minutes:02}");
    (hours <= 24 && minutes < 60).then(|| format!("{offset} {offset}"))
}

/// Parses a decimal number that has between `digits_min` and `digits_max` digits.
fn number(text: &str, digits_min: usize, digits_max: usize) -> Option<u32> {
    let is_number = (digits_min..=digits_max).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { text.parse().ok() } else { None }
}

fn days_in_month(year: u32, month: u32) -> u32 {
    match month {
        2 if year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400)) => {
            29
        }
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The expected values were recorded from `docker-compose config`.
    #[test]
    fn numbers_are_printed_as_compose_prints_them() {
        for (text, printed) in [
            ("1.10", "1.1"),
            ("0440", "288"),
            ("1_000", "1000"),
            ("0x10", "16"),
            ("1e3", "1000"),
            ("100000000000000000000000", "1e+23"),
            ("0080", "80"),
            ("+5", "5"),
            (".5", "0.5"),
            ("1e30", "1e+30"),
            ("-0", "-0"),
            ("12345678.9", "1.23456789e+07"),
            ("0o17", "15"),
            ("0b11", "3"),
        ] {
            assert_eq!(resolve_plain_scalar(text), Value::Number(printed.to_owned()), "{text}");
        }
        for text in ["no", "Yes", "on", "22:22", "127.0.0.1", "1.2.3", "-", ".", "10m", "+-1", "."]
        {
            assert_eq!(resolve_plain_scalar(text), Value::Text(text.to_owned()), "{text}");
        }
    }

    /// The expected values were recorded from `docker-compose config`.
    #[test]
    fn dates_are_printed_as_compose_prints_them() {
        for (text, printed) in [
            ("2024-01-01", "2024-01-01 00:00:00 +0000 UTC"),
            ("2024-2-29", "2024-02-29 00:00:00 +0000 UTC"),
            ("2001-12-14t21:59:43.10-05:00", "2001-12-14 21:59:43.1 -0500 -0500"),
            ("2001-12-14T21:59:43Z", "2001-12-14 21:59:43 +0000 UTC"),
            ("2001-12-14 21:59:43", "2001-12-14 21:59:43 +0000 UTC"),
        ] {
            assert_eq!(format_go_timestamp(text).as_deref(), Some(printed), "{text}");
        }
        for text in ["2023-02-29", "2024-13-01", "24-01-01", "2024-01", "2024-01-01x", "1-2-3"] {
            assert_eq!(format_go_timestamp(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "2024-1-1[0-9tTZ:.+ é-]{0,20}") {
            let _ = format_go_timestamp(&text);
        }
    }
}
