//! The colours of states, and text in a colour.

/// A colour of the terminal, with its ANSI code.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Colour {
    Red = 31,
    Green = 32,
    Yellow = 33,
    Blue = 34,
}

/// Returns the colour of a state, role or result, chosen by its first word.
pub(crate) fn state_colour(text: &str) -> Option<Colour> {
    match text.split([' ', ',', ':']).next().unwrap_or_default() {
        "up" | "ok" | "leader" | "held" | "registered" | "deregistered" | "released" => {
            Some(Colour::Green)
        }
        "suspect" | "unhealthy" | "unassigned" | "unreachable" | "deleted" | "failed"
        | "expired" => Some(Colour::Red),
        "starting" | "draining" | "moving" | "candidate" | "standby" => Some(Colour::Yellow),
        "maintenance" => Some(Colour::Blue),
        _ => None,
    }
}

/// Returns the text, between the escape sequences of its colour if it has one.
pub(crate) fn painted(text: &str, colour: Option<Colour>) -> String {
    match colour {
        Some(colour) => format!("\x1b[{}m{text}\x1b[0m", colour as u8),
        None => text.to_owned(),
    }
}
