//! Text tables with columns as wide as their contents.

use std::fmt::Write as _;

use serde_json::Value;

use crate::event_lines::escaped;

/// The style of a table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableStyle {
    /// Also show the columns for `-o wide`.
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
    /// Right-aligned, for numbers.
    right: bool,
    wide_only: bool,
}

impl Column {
    fn parse(text: &'static str) -> Self {
        let name = text.trim_start_matches(['+', '>']);
        let signs = &text[..text.len() - name.len()];
        Self { name, right: signs.contains('>'), wide_only: signs.contains('+') }
    }
}

impl Table {
    /// Creates a table. A `>` before a column's name aligns it to the right, a `+` shows it only in
    /// wide tables.
    pub fn new(columns: &[&'static str]) -> Self {
        Self::with(columns, TableStyle::default())
    }

    /// Creates a table with a style; for the columns see [`Table::new`].
    pub fn with(columns: &[&'static str], style: TableStyle) -> Self {
        let columns: Vec<_> = columns.iter().map(|text| Column::parse(text)).collect();
        let widths = vec![0; columns.len()];
        Self { columns, rows: Vec::new(), style, begun: false, widths }
    }

    /// Adds a row. `cells` has a cell for every column, including those that only `-o wide` shows.
    pub fn row(&mut self, cells: &[&dyn std::fmt::Display]) {
        self.rows.push(cells.iter().map(|cell| escaped(&cell.to_string())).collect());
    }

    /// Adds rows taken from a table with the same columns.
    pub fn add(&mut self, rows: Vec<Vec<String>>) {
        self.rows.extend(rows);
    }

    /// The number of rows that have not been printed yet.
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

    /// Formats the rows added since the last call; `None` if there is nothing to print. The first
    /// call includes the header. Columns never get narrower between calls.
    pub fn next_text(&mut self) -> Option<String> {
        let rows = self.take_rows();
        let header = (self.style.headers && !self.begun).then(|| self.header());
        self.begun = true;
        for row in header.iter().chain(&rows) {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = columns(cell).max(*width);
            }
        }
        let header = header.iter().map(|row| self.line(row, false));
        let lines: Vec<String> =
            header.chain(rows.iter().map(|row| self.line(row, true))).collect();
        (!lines.is_empty()).then(|| lines.join("\n"))
    }

    fn header(&self) -> Vec<String> {
        self.columns.iter().map(|column| column.name.to_owned()).collect()
    }

    fn line(&self, row: &[String], is_data: bool) -> String {
        let mut line = String::new();
        for ((cell, width), column) in row.iter().zip(&self.widths).zip(&self.columns) {
            if column.wide_only && !self.style.wide {
                continue;
            }
            let separator = if line.is_empty() { "" } else { "  " };
            let space = " ".repeat(width - columns(cell));
            let colour = (is_data && self.style.colours).then(|| colour_of(column.name, cell));
            let cell = match colour.flatten() {
                Some(colour) => format!("\x1b[{colour}m{cell}\x1b[0m"),
                None => cell.clone(),
            };
            // Writing to a String cannot fail.
            let _ = match column.right {
                true => write!(line, "{separator}{space}{cell}"),
                false => write!(line, "{separator}{cell}{space}"),
            };
        }
        line.trim_end().to_owned()
    }
}

/// Returns the text of a JSON string, or "-" for any other JSON value.
pub(crate) fn str_or_dash(value: &Value) -> &str {
    value.as_str().unwrap_or("-")
}

/// Returns the address of an instance, with the port if there is one, and "-" if there is no
/// address.
pub(crate) fn address(instance: &Value) -> String {
    let ip = instance["ip"].as_str().filter(|ip| !ip.is_empty());
    match (ip, instance["port"].as_u64().filter(|port| *port > 0)) {
        (Some(ip), Some(port)) if ip.contains(':') => format!("[{ip}]:{port}"),
        (Some(ip), Some(port)) => format!("{ip}:{port}"),
        (Some(ip), None) => ip.to_owned(),
        (None, _) => "-".into(),
    }
}

/// Returns the width of a text in terminal columns.
fn columns(text: &str) -> usize {
    text.chars().map(columns_of).sum()
}

/// Returns the width of a character: 2 for most East Asian characters and emoji, 1 for all others.
pub(crate) fn columns_of(c: char) -> usize {
    match u32::from(c) {
        0x1100..=0x115f
        | 0x2e80..=0xa4cf
        | 0xac00..=0xd7a3
        | 0xf900..=0xfaff
        | 0xfe30..=0xfe6f
        | 0xff00..=0xff60
        | 0xffe0..=0xffe6
        | 0x1f300..=0x1faff
        | 0x20000..=0x3fffd => 2,
        _ => 1,
    }
}

const GREEN: u8 = 32;
const RED: u8 = 31;
const YELLOW: u8 = 33;
const BLUE: u8 = 34;

/// Returns the ANSI colour code for a cell in one of the state columns.
fn colour_of(column: &str, cell: &str) -> Option<u8> {
    if !["STATE", "HEALTH", "ROLE", "RESULT"].contains(&column) {
        return None;
    }
    state_colour(cell)
}

/// Returns the ANSI colour code for a state, role or result, chosen by its first word.
pub(crate) fn state_colour(text: &str) -> Option<u8> {
    let first = text.split([' ', ',', ':']).next().unwrap_or_default();
    match first {
        "up" | "ok" | "leader" | "held" | "registered" | "deregistered" | "released" => Some(GREEN),
        "suspect" | "unassigned" | "unreachable" | "deleted" | "failed" | "expired" => Some(RED),
        "draining" | "moving" | "candidate" | "standby" => Some(YELLOW),
        "maintenance" => Some(BLUE),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_nothing_reaches_the_terminal_as_it_is() {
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
    fn wide_columns_headers_and_colours_are_shown_as_they_are_wanted() {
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
