//! Terminal colours for states, roles and results.

/// A terminal colour. The discriminant is its ANSI code.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Colour {
    Red = 31,
    Green = 32,
    Yellow = 33,
    Blue = 34,
}

/// Returns the colour in which to print a state, role or result. Only the first word of `text`
/// determines the colour.
pub(crate) fn state_colour(text: &str) -> Option<Colour> {
    match text.split([' ', ',', ':']).next().unwrap_or_default() {
        "up" | "ok" | "passing" | "leader" | "held" | "registered" | "deregistered"
        | "released" => Some(Colour::Green),
        "suspect" | "unhealthy" | "critical" | "unassigned" | "unreachable" | "deleted"
        | "failed" | "expired" => Some(Colour::Red),
        "starting" | "warning" | "draining" | "moving" | "candidate" | "standby" => {
            Some(Colour::Yellow)
        }
        "maintenance" => Some(Colour::Blue),
        _ => None,
    }
}

/// Wraps `text` in the ANSI escape sequences for `colour`, if there is one.
pub(crate) fn painted(text: &str, colour: Option<Colour>) -> String {
    match colour {
        Some(colour) => format!("\x1b[{}m{text}\x1b[0m", colour as u8),
        None => text.to_owned(),
    }
}
