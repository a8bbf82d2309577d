//! Plain-text tables whose column widths fit their contents.

use std::fmt::Display;

use unicode_width::UnicodeWidthStr;

use crate::show::colour::{Colour, painted, state_colour};
use crate::show::escape::escaped;

/// The style of a table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableStyle {
    /// Whether to include the columns that only `-o wide` shows.
    pub wide: bool,
    pub headers: bool,
    pub colours: bool,
}

impl Default for TableStyle {
    fn default() -> Self {
        Self { wide: false, headers: true, colours: false }
    }
}

/// A table with a header. Cells may contain any text; control characters are escaped.
pub(crate) struct Table {
    columns: Vec<Column>,
    rows: Vec<Vec<String>>,
    style: TableStyle,
    /// True once `next_text` has been called, so that the header is printed only once.
    begun: bool,
    widths: Vec<usize>,
}

struct Column {
    name: &'static str,
    /// Whether the column is right-aligned, as columns of numbers are.
    right: bool,
    wide_only: bool,
}

impl Column {
    fn parse(text: &'static str) -> Self {
        let name = text.trim_start_matches(['+', '>']);
        let signs = &text[..text.len() - name.len()];
        Self { name, right: signs.contains('>'), wide_only: signs.contains('+') }
    }

    /// Returns the colour of a cell in this column. Only cells that show a state are coloured.
    fn colour_of(&self, cell: &str) -> Option<Colour> {
        let has_states = ["STATE", "HEALTH", "ROLE", "RESULT"].contains(&self.name);
        state_colour(cell).filter(|_| has_states)
    }
}

impl Table {
    /// Creates a table with the given column names. Prefix a name with `>` to right-align the
    /// column, or with `+` to show the column only with `-o wide`.
    pub fn new(columns: &[&'static str]) -> Self {
        Self::with(columns, TableStyle::default())
    }

    /// Creates a table with the given style. See [`Table::new`] for the syntax of the column names.
    pub fn with(columns: &[&'static str], style: TableStyle) -> Self {
        let columns: Vec<_> = columns.iter().map(|text| Column::parse(text)).collect();
        let widths = vec![0; columns.len()];
        Self { columns, rows: Vec::new(), style, begun: false, widths }
    }

    /// Adds a row. `cells` has a cell for every column, including those that only `-o wide` shows.
    pub fn row(&mut self, cells: &[&dyn Display]) {
        self.rows.push(cells.iter().map(|cell| escaped(&cell.to_string())).collect());
    }

    /// Adds rows taken from a table with the same columns.
    pub fn add(&mut self, rows: Vec<Vec<String>>) {
        self.rows.extend(rows);
    }

    /// Returns the number of rows that have not been printed yet.
    pub fn rows(&self) -> usize {
        self.rows.len()
    }

    /// Removes all rows and returns their cells.
    pub fn take_rows(&mut self) -> Vec<Vec<String>> {
        std::mem::take(&mut self.rows)
    }

    /// Returns the header and all rows, one per line, without a final line break.
    pub fn text(mut self) -> String {
        self.next_text().unwrap_or_default()
    }

    /// Formats the rows added since the last call. The first call includes the header. Columns
    /// never get narrower between calls. Returns `None` if there is nothing to print.
    pub fn next_text(&mut self) -> Option<String> {
        let mut rows = self.take_rows();
        if self.style.headers && !self.begun {
            rows.insert(0, self.header());
        }
        self.begun = true;
        for row in &rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.width().max(*width);
            }
        }
        let lines: Vec<_> = rows.iter().map(|row| self.line(row)).collect();
        (!lines.is_empty()).then(|| lines.join("\n"))
    }

    fn header(&self) -> Vec<String> {
        self.columns.iter().map(|column| column.name.to_owned()).collect()
    }

    fn line(&self, row: &[String]) -> String {
        let mut cells = Vec::new();
        for ((cell, width), column) in row.iter().zip(&self.widths).zip(&self.columns) {
            if column.wide_only && !self.style.wide {
                continue;
            }
            let space = " ".repeat(width - cell.width());
            let cell = painted(cell, column.colour_of(cell).filter(|_| self.style.colours));
            cells.push(if column.right { space + &cell } else { cell + &space });
        }
        cells.join("  ").trim_end().to_owned()
    }
}

/// Replaces an empty string with "-". This keeps table cells non-empty, so that scripts can split
/// rows at whitespace.
pub(crate) fn dash_if_empty(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

/// Formats a value, or returns "-" for `None`.
pub(crate) fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

/// Formats an instance's address, including the port if there is one. Returns "-" if the instance
/// has no address.
pub(crate) fn address(ip: &str, port: u32) -> String {
    match (ip, port) {
        ("", _) => "-".into(),
        (_, 0) => ip.to_owned(),
        _ if ip.contains(':') => format!("[{ip}]:{port}"),
        _ => format!("{ip}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_control_characters_are_escaped() {
        let mut table = Table::new(&["WORKER", ">SHARDS", "ZONE"]);
        table.row(&[&"f1", &7, &"a"]);
        table.row(&[&"fetcher\u{1b}", &1200, &""]);
        let lines =
            ["WORKER         SHARDS  ZONE", "f1                  7  a", r"fetcher\u{1b}    1200"];
        assert_eq!(table.text(), lines.join("\n"));
    }

    #[test]
    fn columns_are_aligned_beside_wide_characters() {
        let mut table = Table::new(&["APP", "STATE"]);
        table.row(&[&"应用", &"up"]);
        table.row(&[&"pay", &"up"]);
        assert_eq!(table.text(), "APP   STATE\n应用  up\npay   up");
    }

    #[test]
    fn a_table_that_comes_in_parts_has_one_header_and_stays_aligned() {
        let mut table = Table::new(&["ID", "STATE"]);
        table.row(&[&"a-long-one", &"up"]);
        assert_eq!(table.next_text().as_deref(), Some("ID          STATE\na-long-one  up"));
        table.row(&[&"b", &"up"]);
        assert_eq!(table.next_text().as_deref(), Some("b           up"));
        assert_eq!(table.next_text(), None);
    }

    #[test]
    fn wide_columns_headers_and_colours_depend_on_the_style() {
        let row = |style| {
            let mut table = Table::with(&["ID", "STATE", "+>TTL"], style);
            table.row(&[&"a", &"suspect", &"30s"]);
            table.text()
        };
        let bare = TableStyle { headers: false, ..TableStyle::default() };
        assert_eq!(row(bare), "a  suspect");
        assert_eq!(row(TableStyle { wide: true, ..bare }), "a  suspect  30s");
        assert_eq!(row(TableStyle { colours: true, ..bare }), "a  \u{1b}[31msuspect\u{1b}[0m");
    }
}
