//! The input line of `raptor chat`. Bytes go in, lines and what to draw come out; it does no I/O.

use unicode_width::UnicodeWidthChar as _;

const PROMPT: &str = "> ";

/// Moves to the start of the row, and erases it.
pub const CLEAR_ROW: &str = "\r\x1b[K";

/// More characters are dropped. It is more than a note may have, so such a line is refused.
const LENGTH_MAX: usize = 8_192;

/// Longest escape sequence, in bytes.
const SEQUENCE_SIZE_MAX: usize = 16;

#[derive(Debug, PartialEq, Eq)]
pub enum Input {
    /// Enter. The line stays until [`LineEditor::clear`], so that one that is refused can be changed.
    Line(String),
    /// Ctrl-D on an empty line.
    End,
    /// Ctrl-C.
    Interrupt,
}

#[derive(Debug, Default)]
pub struct LineEditor {
    line: Vec<char>,
    cursor: usize,
    /// The start of a character or of an escape sequence.
    pending: Vec<u8>,
}

impl LineEditor {
    pub fn clear(&mut self) {
        self.line.clear();
        self.cursor = 0;
    }

    /// Takes one byte from the terminal. The keys are those of readline.
    pub fn push(&mut self, byte: u8) -> Option<Input> {
        // A control key ends what is incomplete, so that Ctrl-C always works.
        if byte.is_ascii_control() {
            self.pending.clear();
        }
        self.pending.push(byte);
        if !is_complete(&self.pending) {
            return None;
        }
        let (cursor, length) = (self.cursor, self.line.len());
        match std::mem::take(&mut self.pending).as_slice() {
            b"\r" | b"\n" => return Some(Input::Line(self.line.iter().collect())),
            b"\x03" => return Some(Input::Interrupt),
            b"\x04" if length == 0 => return Some(Input::End),
            b"\x04" | b"\x1b[3~" => self.delete(cursor, length.min(cursor + 1)),
            b"\x08" | b"\x7f" => self.delete(cursor.saturating_sub(1), cursor),
            b"\x15" => self.delete(0, cursor),
            b"\x0b" => self.delete(cursor, length),
            b"\x17" => {
                let word_end = self.line[..cursor].iter().rposition(|it| *it != ' ').unwrap_or(0);
                let gap = self.line[..word_end].iter().rposition(|it| *it == ' ');
                self.delete(gap.map_or(0, |gap| gap + 1), cursor);
            }
            b"\x01" | b"\x1b[H" | b"\x1bOH" | b"\x1b[1~" => self.cursor = 0,
            b"\x05" | b"\x1b[F" | b"\x1bOF" | b"\x1b[4~" => self.cursor = length,
            b"\x02" | b"\x1b[D" | b"\x1bOD" => self.cursor = cursor.saturating_sub(1),
            b"\x06" | b"\x1b[C" | b"\x1bOC" => self.cursor = length.min(cursor + 1),
            b"\t" => self.insert(' '),
            other => {
                let first = String::from_utf8_lossy(other).chars().next();
                first.into_iter().filter(|it| !it.is_control()).for_each(|it| self.insert(it));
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

    /// Draws the row. A long line scrolls sideways, because only one row can be erased safely.
    pub fn draw(&self, columns: usize) -> String {
        let mut room = columns.saturating_sub(PROMPT.len() + 1);
        let mut fits = |character: &&char| {
            let left = room.checked_sub(character.width().unwrap_or(0));
            room = left.unwrap_or(0);
            left.is_some()
        };
        let (before, after) = self.line.split_at(self.cursor);
        let start = before.len() - before.iter().rev().take_while(&mut fits).count();
        let before: String = before[start..].iter().collect();
        let after: String = after.iter().take_while(fits).collect();
        // Writing the start again leaves the cursor in its place.
        let back = if after.is_empty() { String::new() } else { format!("\r{PROMPT}{before}") };
        format!("{CLEAR_ROW}{PROMPT}{before}{after}{back}")
    }
}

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

    fn typed(keys: &str) -> (LineEditor, Option<Input>) {
        let mut editor = LineEditor::default();
        let input = keys.bytes().find_map(|byte| editor.push(byte));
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
            assert_eq!(typed(keys).1, Some(Input::Line(line.to_owned())), "{keys:?}");
        }
        assert_eq!(typed("\x04").1, Some(Input::End));
        assert_eq!(typed("a\x1b[\x03").1, Some(Input::Interrupt));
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
                    editor.push(byte);
                }
                for row in editor.draw(columns)[CLEAR_ROW.len()..].split('\r') {
                    let width: usize = row.chars().map(|it| it.width().unwrap_or(0)).sum();
                    prop_assert!(width < columns && !row.contains(char::is_control), "{row:?}");
                }
            }
        }
    }
}
