//! The colours of states, and styled lines as text for output that is printed line by line.

use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};

/// Returns the style of a state, role or result, chosen by its first word.
pub(crate) fn state_style(text: &str) -> Style {
    let plain = Style::new();
    match text.split([' ', ',', ':']).next().unwrap_or_default() {
        "up" | "ok" | "leader" | "held" | "registered" | "deregistered" | "released" => {
            plain.green()
        }
        "suspect" | "unhealthy" | "unassigned" | "unreachable" | "deleted" | "failed"
        | "expired" => plain.red(),
        "starting" | "draining" | "moving" | "candidate" | "standby" => plain.yellow(),
        "maintenance" => plain.blue(),
        _ => plain,
    }
}

/// Returns the text of a line without spaces at its end. With `colours`, the styles of its spans
/// are written as escape sequences.
pub(crate) fn text_of(line: &Line<'_>, colours: bool) -> String {
    let styled = |span: &Span<'_>| match ansi_code(span.style).filter(|_| colours) {
        Some(code) => format!("\x1b[{code}m{span}\x1b[0m"),
        None => span.to_string(),
    };
    line.iter().map(styled).collect::<String>().trim_end().to_owned()
}

/// Returns the ANSI code of one of the styles that the commands use.
fn ansi_code(style: Style) -> Option<u8> {
    match style.fg {
        Some(Color::Red) => Some(31),
        Some(Color::Green) => Some(32),
        Some(Color::Yellow) => Some(33),
        Some(Color::Blue) => Some(34),
        _ => style.add_modifier.contains(Modifier::BOLD).then_some(1),
    }
}
