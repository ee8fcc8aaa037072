//! Prints aligned columns.

use unicode_width::UnicodeWidthStr as _;

/// Spaces between columns.
const GAP: &str = "  ";

/// Rows below a heading. A column is as wide as its widest cell.
#[derive(Debug, Clone, Default)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub fn new<S: Into<String>>(headings: impl IntoIterator<Item = S>) -> Self {
        Self { rows: vec![headings.into_iter().map(Into::into).collect()] }
    }

    /// Adds a row. An empty cell is printed as `-`, so that programs can count the columns.
    pub fn push<S: Into<String>>(&mut self, cells: impl IntoIterator<Item = S>) {
        let dash = |cell: String| if cell.is_empty() { "-".to_owned() } else { cell };
        self.rows.push(cells.into_iter().map(|cell| dash(printable(&cell.into()))).collect());
    }

    /// One line per row, without trailing spaces. Widths are cells of a terminal, not characters.
    pub fn render(&self) -> String {
        let mut widths = vec![0; self.rows.iter().map(Vec::len).max().unwrap_or_default()];
        for row in &self.rows {
            for (cell, width) in row.iter().zip(&mut widths) {
                *width = cell.width().max(*width);
            }
        }
        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                line.extend([cell.as_str(), &" ".repeat(width - cell.width()), GAP]);
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Text from another machine on one line, without control characters for the terminal.
pub fn printable(text: &str) -> String {
    let shown = |character: char| match character {
        '\n' | '\t' => ' ',
        character if character.is_control() => '\u{fffd}',
        character => character,
    };
    text.trim_end().replace('\r', "").chars().map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_columns_are_aligned_without_trailing_spaces() {
        let mut table = Table::new(["Node", "Status"]);
        table.push(["web-1", "alive"]);
        table.push(["ü", ""]);
        assert_eq!(table.render(), "Node   Status\nweb-1  alive\nü      -\n");
    }

    #[test]
    fn wide_and_combining_characters_do_not_shift_columns() {
        let mut table = Table::new(["Note", "N"]);
        table.push(["日本語", "1"]);
        table.push(["e\u{301}", "2"]);
        assert_eq!(table.render(), "Note    N\n日本語  1\ne\u{301}       2\n");
    }

    #[test]
    fn table_cells_contain_no_terminal_control_characters() {
        let mut table = Table::new(["Node"]);
        table.push(["a\u{1b}[2J\nb"]);
        assert_eq!(table.render(), "Node\na\u{fffd}[2J b\n");
    }
}
