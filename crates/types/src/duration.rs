//! Parsing and formatting of durations and timestamps. This module parses all durations and
//! timestamps in requests, responses, settings and command-line arguments. Before parsing a string,
//! it checks limits such as the maximum length.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// Maximum length in bytes of a duration or timestamp string.
pub const TEXT_BYTES_MAX: usize = 64;

/// Maximum number of digits per number in a duration. Enough for three years in milliseconds.
const DIGITS_MAX: usize = 11;

/// The reason why a string could not be parsed as a duration.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum InvalidDuration {
    #[error("it is longer than {TEXT_BYTES_MAX} bytes")]
    TextTooLong,
    #[error("it may only contain numbers, units and spaces")]
    Character,
    #[error("a number is too large; use a larger unit or a shorter duration")]
    TooLarge,
    #[error("{0}")]
    Syntax(String),
}

/// Parses a duration such as `500ms` or `1h 30m`. The result is guaranteed to fit into a `u64` of
/// milliseconds.
pub fn parse(text: &str) -> Result<Duration, InvalidDuration> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(InvalidDuration::TextTooLong);
    }
    if !text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, ' ' | '.' | 'µ')) {
        return Err(InvalidDuration::Character);
    }
    let mut numbers = text.split(|c: char| c.is_alphabetic() || c == '.');
    if numbers.any(|number| number.bytes().filter(u8::is_ascii_digit).count() > DIGITS_MAX) {
        return Err(InvalidDuration::TooLarge);
    }
    let duration =
        humantime::parse_duration(text).map_err(|why| InvalidDuration::Syntax(why.to_string()))?;
    u64::try_from(duration.as_millis()).map(|_| duration).map_err(|_| InvalidDuration::TooLarge)
}

/// Parses a timestamp in the API's format: RFC 3339, in UTC.
pub fn parse_utc(text: &str) -> Option<SystemTime> {
    let is_plain = text.len() <= TEXT_BYTES_MAX
        && text.bytes().all(|byte| byte.is_ascii_digit() || b"-T:.Z".contains(&byte));
    is_plain.then(|| humantime::parse_rfc3339(text).ok()).flatten()
}

/// A duration that is serialized as a string, such as `500ms`, `10s` or `5m`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Span(pub Duration);

impl From<Span> for String {
    fn from(span: Span) -> Self {
        // humantime writes `7days`; settings files use `7d`.
        humantime::format_duration(span.0).to_string().replace("days", "d").replace("day", "d")
    }
}

/// The error for a string that cannot be parsed as a [`Span`].
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub struct InvalidSpan {
    pub text: String,
    pub reason: InvalidDuration,
}

impl fmt::Display for InvalidSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is not a duration such as 500ms, 10s or 5m", self.text)?;
        match &self.reason {
            InvalidDuration::Syntax(_) => Ok(()),
            limit => write!(f, ": {limit}"),
        }
    }
}

impl FromStr for Span {
    type Err = InvalidSpan;

    fn from_str(text: &str) -> Result<Self, InvalidSpan> {
        parse(text).map(Self).map_err(|reason| InvalidSpan { text: text.into(), reason })
    }
}

impl TryFrom<String> for Span {
    type Error = InvalidSpan;

    fn try_from(text: String) -> Result<Self, InvalidSpan> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_beyond_our_limits_is_rejected() {
        for (text, ms) in
            [("1h 30m", 5_400_000), ("1.5s", 1_500), ("31536000000ms", 31_536_000_000)]
        {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        assert_eq!(parse(&"1s".repeat(33)), Err(InvalidDuration::TextTooLong));
        assert_eq!(parse("1h\t30m"), Err(InvalidDuration::Character));
        for text in ["000000000001s", "000 000 000 001s", "1000000000y"] {
            assert_eq!(parse(text), Err(InvalidDuration::TooLarge), "{text}");
        }
        assert!("000000000001s".parse::<Span>().is_err());
    }

    #[test]
    fn a_time_is_read_only_as_the_api_writes_it() {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_500);
        assert_eq!(parse_utc("1970-01-01T00:00:01.500Z"), Some(time));
        assert_eq!(parse_utc("1970-01-01T00:00:01+00:00"), None);
    }
}
