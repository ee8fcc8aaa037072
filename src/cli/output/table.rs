//! Renders tables that fit the width of the terminal.
//!
//! If a table is too wide, the columns that may be shortened shrink first. The last columns then
//! move below their row, so that names and reasons are never cut off. In a pipe, each row is always
//! one complete line.

use std::io::{self, IsTerminal as _};
use std::net::Ipv6Addr;

use raptor_model::display::printable;
use unicode_width::UnicodeWidthStr as _;

use crate::cli::output::colour::Colour;
use crate::cli::terminal;

const GAP: &str = "  ";

/// The placeholder for an empty cell, so that scripts can split a row at whitespace.
const EMPTY: &str = "-";

/// The minimum width of a shortened column, which fits an abbreviated address such as
/// `fc16:…:fd12`.
const WIDTH_MIN: usize = 11;

/// The headings of the columns whose cells are coloured by state.
const STATE_HEADINGS: [&str; 4] = ["Status", "State", "Ready", "RESULT"];

/// A table of text with a row of headings. Widths are measured in terminal columns, not in
/// characters.
#[derive(Debug, Clone, Default)]
pub struct Table {
    /// All rows, starting with the headings.
    rows: Vec<Vec<String>>,
    /// The headings of the columns that may be shortened.
    shortened: &'static [&'static str],
}

impl Table {
    pub fn new<S: Into<String>>(headings: impl IntoIterator<Item = S>) -> Self {
        Self { rows: vec![headings.into_iter().map(Into::into).collect()], shortened: &[] }
    }

    /// Allows the columns with these headings to be shortened. Use this only for values that users
    /// do not need to type.
    pub fn with_shortenable_columns(self, shortened: &'static [&'static str]) -> Self {
        Self { shortened, ..self }
    }

    pub fn push<S: Into<String>>(&mut self, cells: impl IntoIterator<Item = S>) {
        let dash = |cell: String| if cell.is_empty() { EMPTY.to_owned() } else { cell };
        self.rows.push(cells.into_iter().map(|cell| dash(printable(&cell.into()))).collect());
    }

    /// Renders the table for standard output, without trailing spaces.
    pub fn render(&self) -> String {
        let is_terminal = !cfg!(test) && io::stdout().is_terminal();
        let limit = if is_terminal { usize::from(terminal::size().1) } else { usize::MAX };
        self.lay_out(limit, Colour::of_stdout())
    }

    /// Renders the table so that it fits into `limit` terminal columns.
    fn lay_out(&self, limit: usize, colour: Colour) -> String {
        let Some(headings) = self.rows.first() else { return String::new() };
        let allowed = self.fit(headings, limit);
        let cut = |row: &Vec<String>| -> Vec<String> {
            row.iter().zip(&allowed).map(|(cell, width)| shorten(cell, *width)).collect()
        };
        let shown: Vec<Vec<String>> = self.rows.iter().map(cut).collect();
        let widths = widths_of(&shown);

        let mut text = String::new();
        for (number, (cells, whole)) in shown.iter().zip(&self.rows).enumerate() {
            let mut line = String::new();
            for ((cell, width), heading) in cells.iter().zip(&widths).zip(headings) {
                let is_state = STATE_HEADINGS.contains(&heading.as_str());
                let painted = match number {
                    0 => colour.paint(anstyle::Style::new().bold(), cell),
                    _ if is_state => colour.paint_state(cell),
                    _ => cell.clone(),
                };
                line.extend([painted.as_str(), &" ".repeat(width - cell.width()), GAP]);
            }
            text.extend([line.trim_end(), "\n"]);

            // The cells that do not fit follow on indented lines below their row.
            let moved = headings.iter().zip(whole).skip(cells.len());
            let moved = moved.filter(|(_, cell)| number > 0 && cell.as_str() != EMPTY);
            let labelled = |(heading, cell): (&String, &String)| match heading.as_str() {
                "DESCRIPTION" => cell.clone(),
                _ => format!("{heading}: {cell}"),
            };
            let moved: Vec<String> = moved.map(labelled).collect();
            text.push_str(&indented(&moved.join(", "), limit));
        }
        text
    }

    /// Returns the widths of the leading columns that fit into `limit`. The remaining columns move
    /// below the row.
    fn fit(&self, headings: &[String], limit: usize) -> Vec<usize> {
        let is_too_wide = |widths: &[usize]| {
            widths.iter().map(|width| width + GAP.len()).sum::<usize>().saturating_sub(GAP.len())
                > limit
        };
        let mut widths = widths_of(&self.rows);
        let mut minimums = widths.clone();
        for (minimum, heading) in minimums.iter_mut().zip(headings) {
            if self.shortened.contains(&heading.as_str()) {
                *minimum = WIDTH_MIN.min(*minimum);
            }
        }

        while minimums.len() > 1 && is_too_wide(&minimums) {
            minimums.pop();
        }
        widths.truncate(minimums.len());
        while is_too_wide(&widths) {
            let spare = (0..widths.len()).filter(|column| widths[*column] > minimums[*column]);
            let Some(widest) = spare.max_by_key(|column| widths[*column]) else { break };
            widths[widest] -= 1;
        }
        widths
    }
}

fn widths_of(rows: &[Vec<String>]) -> Vec<usize> {
    let mut widths = vec![0; rows.iter().map(Vec::len).max().unwrap_or_default()];
    for row in rows {
        for (cell, width) in row.iter().zip(&mut widths) {
            *width = cell.width().max(*width);
        }
    }
    widths
}

fn shorten(cell: &str, width: usize) -> String {
    if cell.width() <= width {
        return cell.to_owned();
    }
    if cell.parse::<Ipv6Addr>().is_ok()
        && let Some(((first, _), (_, last))) = cell.split_once(':').zip(cell.rsplit_once(':'))
    {
        return format!("{first}:…:{last}");
    }
    let mut kept: String = cell.chars().take(width).collect();
    while kept.width() >= width && kept.pop().is_some() {}
    kept + "…"
}

/// Wraps `text` at word boundaries into indented lines of at most `limit` columns.
fn indented(text: &str, limit: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.width() + word.width() < limit => line.extend([" ", word]),
            _ => lines.push(format!("{GAP}{word}")),
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_shortened_only_if_it_must_be_and_a_name_never() {
        let mut table =
            Table::new(["Node", "Address", "Status"]).with_shortenable_columns(&["Address"]);
        table.push(["web-1", "fc16:1111:2222:3333:4444:5555:6666:fd12", "alive"]);
        assert_eq!(table.lay_out(54, Colour(false)), table.render());
        assert_eq!(
            table.lay_out(53, Colour(false)),
            "Node   Address      Status\nweb-1  fc16:…:fd12  alive\n"
        );
        assert_eq!(
            table.lay_out(3, Colour(false)),
            "Node\nweb-1\n  Address:\n  fc16:1111:2222:3333:4444:5555:6666:fd12,\n  Status:\n  alive\n"
        );
    }

    #[test]
    fn reason_that_does_not_fit_moves_below_its_row() {
        let mut table = Table::new(["App", "On", "Note"]).with_shortenable_columns(&["On"]);
        table.push(["shop", "日本語,web-2,web-3,web-4", "web: exited 1, 3 times"]);
        table.push(["blog", "web-1", ""]);
        assert_eq!(
            table.lay_out(20, Colour(false)),
            "App   On\nshop  日本語,web-2,…\n  Note: web: exited\n  1, 3 times\nblog  web-1\n"
        );
    }

    #[test]
    fn colour_does_not_shift_columns() {
        let mut table = Table::new(["Node", "Status", "DC"]);
        table.push(["failed", "alive", "a"]);
        let coloured = table.lay_out(80, Colour(true));
        assert!(coloured.contains("\nfailed  \x1b[32malive"), "{coloured:?}");
        assert_eq!(anstream::adapter::strip_str(&coloured).to_string(), table.render());
    }
}
