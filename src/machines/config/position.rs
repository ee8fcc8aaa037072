//! Finds the line of a key in a configuration file.

use jsonc_parser::ast::Value;
use jsonc_parser::common::Ranged;
use jsonc_parser::{CollectOptions, parse_to_ast};
use raptor_model::FieldPath;

use crate::config::jsonc::SYNTAX;

/// A position in a text. Lines and columns start at 1; columns count characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub line: usize,
    pub column: usize,
}

impl Position {
    pub fn of_byte(text: &str, byte: usize) -> Self {
        let mut end = byte.min(text.len());
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        let before = &text[..end];
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        Self {
            line: before.bytes().filter(|byte| *byte == b'\n').count() + 1,
            column: before[line_start..].chars().count() + 1,
        }
    }
}

/// The position of the key (or list item) at `path`. If it does not exist, the deepest existing position on
/// the way to it. None if the text is not a configuration file.
pub fn find(text: &str, path: &FieldPath) -> Option<Position> {
    let root = parse_to_ast(text, &CollectOptions::default(), &SYNTAX).ok()?.value?;
    let (mut start, mut here) = (root.start(), &root);
    for key in path.keys() {
        let below = match here {
            // If a key occurs twice, the last one counts, as in the parser.
            Value::Object(object) => {
                let mut properties = object.properties.iter().rev();
                let property = properties.find(|property| property.name.as_str() == key);
                property.map(|property| (property.start(), &property.value))
            }
            Value::Array(array) => {
                let item = key.parse().ok().and_then(|index: usize| array.elements.get(index));
                item.map(|value| (value.start(), value))
            }
            _ => None,
        };
        let Some(below) = below else { break };
        (start, here) = below;
    }
    Some(Position::of_byte(text, start))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"{
  "a": {"b": [1, {"c": "}\"]"}], "ä\"x": 2},
  "mesh": { // "rings": 1
    "rings": 3,
  },
  "a.b": null
}"#;

    fn position(path: &str) -> (usize, usize) {
        let position = find(TEXT, &path.parse().unwrap()).unwrap();
        (position.line, position.column)
    }

    #[test]
    fn line_and_column_of_the_deepest_existing_key_are_found() {
        for (path, line, column) in [
            ("", 1, 1),
            ("a", 2, 3),
            ("a.b", 2, 9),
            ("a.b.1", 2, 18),
            ("a.b.1.c", 2, 19),
            (r#"a."ä\"x""#, 2, 34),
            ("mesh.rings", 4, 5),
            ("mesh.lissten", 3, 3),
            ("mesh.rings.deeper", 4, 5),
            (r#""a.b""#, 6, 3),
            ("nowhere", 1, 1),
        ] {
            assert_eq!(position(path), (line, column), "{path}");
        }
    }

    #[test]
    fn arbitrary_text_never_panics() {
        let path = "a.b.1".parse().unwrap();
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = find(&String::from_utf8_lossy(bytes), &path);
        });
        for end in 0..TEXT.len() {
            if TEXT.is_char_boundary(end) {
                let _ = find(&TEXT[..end], &path);
            }
        }
    }
}
