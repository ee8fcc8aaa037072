//! The editor for the input line of `raptor chat`. It turns key presses into lines and screen
//! output, without I/O.

use unicode_width::UnicodeWidthChar as _;

const PROMPT: &str = "> ";

/// The escape sequence that moves the cursor to the start of the row and erases the row.
pub const CLEAR_ROW: &str = "\r\x1b[K";

/// The maximum number of characters in a line. Further input is dropped. The limit is higher than
/// that of a note, so a truncated line is rejected instead of being sent.
const LENGTH_MAX: usize = 8_192;

/// The maximum length of an escape sequence, in bytes.
const SEQUENCE_SIZE_MAX: usize = 16;

/// A key press that the caller of [`LineEditor::handle_byte`] must act on.
#[derive(Debug, PartialEq, Eq)]
pub enum KeyAction {
    /// The user pressed Enter. The editor keeps the line until [`LineEditor::clear`], so a rejected
    /// line can be edited.
    Line(String),
    /// The user pressed Ctrl-D on an empty line.
    End,
    /// The user pressed Ctrl-C.
    Interrupt,
}

#[derive(Debug, Default)]
pub struct LineEditor {
    line: Vec<char>,
    cursor: usize,
    /// The bytes of an incomplete UTF-8 character or escape sequence.
    pending: Vec<u8>,
}

impl LineEditor {
    pub fn clear(&mut self) {
        self.line.clear();
        self.cursor = 0;
    }

    /// Processes one byte from the terminal, with readline's key bindings. Returns `None` if it
    /// only edits the line.
    pub fn handle_byte(&mut self, byte: u8) -> Option<KeyAction> {
        // A control key discards an incomplete sequence, so that Ctrl-C always works.
        if byte.is_ascii_control() {
            self.pending.clear();
        }
        self.pending.push(byte);
        if !is_complete(&self.pending) {
            return None;
        }

        let cursor = self.cursor;
        let length = self.line.len();
        match std::mem::take(&mut self.pending).as_slice() {
            b"\r" | b"\n" => return Some(KeyAction::Line(self.line.iter().collect())),
            b"\x03" => return Some(KeyAction::Interrupt),
            b"\x04" if length == 0 => return Some(KeyAction::End),
            b"\x04" | b"\x1b[3~" => self.delete(cursor, length.min(cursor + 1)),
            b"\x08" | b"\x7f" => self.delete(cursor.saturating_sub(1), cursor),
            b"\x15" => self.delete(0, cursor),
            b"\x0b" => self.delete(cursor, length),
            b"\x17" => {
                let word_end = self.line[..cursor]
                    .iter()
                    .rposition(|character| *character != ' ')
                    .unwrap_or(0);
                let gap = self.line[..word_end].iter().rposition(|character| *character == ' ');
                self.delete(gap.map_or(0, |gap| gap + 1), cursor);
            }
            b"\x01" | b"\x1b[H" | b"\x1bOH" | b"\x1b[1~" => self.cursor = 0,
            b"\x05" | b"\x1b[F" | b"\x1bOF" | b"\x1b[4~" => self.cursor = length,
            b"\x02" | b"\x1b[D" | b"\x1bOD" => self.cursor = cursor.saturating_sub(1),
            b"\x06" | b"\x1b[C" | b"\x1bOC" => self.cursor = length.min(cursor + 1),
            b"\t" => self.insert(' '),
            other => {
                if let Some(character) = String::from_utf8_lossy(other).chars().next()
                    && !character.is_control()
                {
                    self.insert(character);
                }
            }
        }
        None
    }

    fn insert(&mut self, character: char) {
        if self.line.len() < LENGTH_MAX {
            self.line.insert(self.cursor, character);
            self.cursor += 1;
        }
    }

    fn delete(&mut self, start: usize, end: usize) {
        self.line.drain(start..end);
        self.cursor = start;
    }

    /// Returns the output that redraws the input row. A long line scrolls sideways, because only
    /// one row can be erased safely.
    pub fn draw(&self, columns: usize) -> String {
        let mut free_columns = columns.saturating_sub(PROMPT.len() + 1);
        let mut fits = |character: &&char| {
            let left = free_columns.checked_sub(character.width().unwrap_or(0));
            free_columns = left.unwrap_or(0);
            left.is_some()
        };
        let (before, after) = self.line.split_at(self.cursor);
        let start = before.len() - before.iter().rev().take_while(&mut fits).count();
        let before: String = before[start..].iter().collect();
        let after: String = after.iter().take_while(fits).collect();
        // Writing the start of the line again moves the cursor back to its position.
        let back = if after.is_empty() { String::new() } else { format!("\r{PROMPT}{before}") };
        format!("{CLEAR_ROW}{PROMPT}{before}{after}{back}")
    }
}

/// Returns whether `key` needs no further bytes to form a character or an escape sequence.
fn is_complete(key: &[u8]) -> bool {
    match key {
        _ if key.len() >= SEQUENCE_SIZE_MAX => true,
        b"\x1b" | b"\x1b[" | b"\x1bO" => false,
        [0x1b, b'[', .., last] => (0x40..=0x7e).contains(last),
        _ => std::str::from_utf8(key).err().is_none_or(|error| error.error_len().is_some()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn typed(keys: &str) -> (LineEditor, Option<KeyAction>) {
        let mut editor = LineEditor::default();
        let input = keys.bytes().find_map(|byte| editor.handle_byte(byte));
        (editor, input)
    }

    #[test]
    fn keys_edit_the_line_as_in_a_shell() {
        for (keys, line) in [
            ("añ日\x7f\x7fb\r", "ab"),
            ("ac\x1b[Db\x1b[Cd\x01>\x05<\n", ">abcd<"),
            ("one two  \x17three\r", "one three"),
            ("abcd\x02\x02\x15\x06\x0b\r", "c"),
            ("ab\x1b[H\x04\x1b[3~\x1b[3~\x7fc\r", "c"),
            ("a\x1b[A\x1b[1;5C\x07\u{9b}b\r", "ab"),
        ] {
            assert_eq!(typed(keys).1, Some(KeyAction::Line(line.to_owned())), "{keys:?}");
        }
        assert_eq!(typed("\x04").1, Some(KeyAction::End));
        assert_eq!(typed("a\x1b[\x03").1, Some(KeyAction::Interrupt));
    }

    #[test]
    fn a_long_line_scrolls_with_the_cursor() {
        assert_eq!(typed("abcdef日").0.draw(8), "\r\x1b[K> def日");
        assert_eq!(typed("abcdefg\x01\x06").0.draw(8), "\r\x1b[K> abcde\r> a");
    }

    proptest! {
        #[test]
        fn any_bytes_are_drawn_on_one_row(bytes: Vec<u8>, columns in 3..40usize) {
            let mut editor = LineEditor::default();
            // Random bytes seldom make a wide character, or end with a control character.
            for keys in [bytes, vec![0x07], "日".repeat(columns).into_bytes()] {
                for byte in keys {
                    editor.handle_byte(byte);
                }
                for row in editor.draw(columns)[CLEAR_ROW.len()..].split('\r') {
                    let width: usize = row.chars().map(|character| character.width().unwrap_or(0)).sum();
                    prop_assert!(width < columns && !row.contains(char::is_control), "{row:?}");
                }
            }
        }
    }
}
