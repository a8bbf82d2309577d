//! Values that JSON represents as strings: durations, times, bytes and numeric ids.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use roster_types::duration::{self, InvalidDuration};
use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::{SmolStr, SmolStrBuilder};

/// A duration as a string: `"10s"`, `"500ms"`, `"1m30s"`. Numbers are rejected, since their unit
/// would be ambiguous.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millis(pub u64);

/// Maximum time that a long poll or a lock request may wait. A longer `wait` fails with
/// `invalid-wait`.
pub const WAIT_MAX: Millis = Millis(10 * 60 * 1000);

impl Millis {
    /// Converts to a [`Duration`].
    pub fn duration(self) -> Duration {
        Duration::from_millis(self.0)
    }

    /// Formats the duration as a string. Avoids `fmt`, which is slower, because every heartbeat
    /// response contains two durations.
    fn format(self) -> SmolStr {
        let seconds = self.0 / 1000;
        let ms = self.0 % 1000;
        let parts =
            [(seconds / 3600, "h"), (seconds / 60 % 60, "m"), (seconds % 60, "s"), (ms, "ms")];
        let mut text = SmolStrBuilder::new();
        for (count, unit) in parts.into_iter().filter(|(count, _)| *count > 0) {
            text.push_str(itoa::Buffer::new().format(count));
            text.push_str(unit);
        }
        if self.0 == 0 { SmolStr::new_static("0s") } else { text.finish() }
    }
}

/// Rounds down to whole milliseconds.
impl From<Duration> for Millis {
    fn from(duration: Duration) -> Self {
        Self(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.format())
    }
}

impl Serialize for Millis {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.format())
    }
}

impl<'de> Deserialize<'de> for Millis {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct DurationVisitor;
        impl Visitor<'_> for DurationVisitor {
            type Value = Millis;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a duration as text, such as \"10s\" or \"500ms\"")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Millis, E> {
                parse_millis(text).map_err(E::custom)
            }
        }
        deserializer.deserialize_str(DurationVisitor)
    }
}

/// The error for a string that cannot be parsed as [`Millis`]. The message is meant to follow the
/// name of a field.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("must be a duration such as \"10s\" or \"500ms\": {0}")]
pub struct InvalidMillis(pub InvalidDuration);

/// Parses a duration, within the limits of [`duration::parse`].
pub fn parse_millis(text: &str) -> Result<Millis, InvalidMillis> {
    let span = duration::parse(text).map_err(InvalidMillis)?;
    Ok(Millis(span.as_millis() as u64))
}

/// A point in time. It is stored as milliseconds since 1970, and serialized as an RFC 3339 string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(pub u64);

/// The latest time that RFC 3339 can represent (the end of the year 9999), in Unix milliseconds.
const LAST_MS: u64 = 253_402_300_799_999;

impl Moment {
    /// Converts to a [`SystemTime`].
    pub fn time(self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0.min(LAST_MS))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", humantime::format_rfc3339_millis(self.time()))
    }
}

impl Serialize for Moment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Moment {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let time = duration::parse_utc(&String::deserialize(deserializer)?);
        let since = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        let since = since.ok_or_else(|| D::Error::custom("expected a time (RFC 3339) in UTC"))?;
        Ok(Self(Millis::from(since).0))
    }
}

/// Bytes, written as base64.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Base64(pub Vec<u8>);

impl fmt::Display for Base64 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        base64::display::Base64Display::new(&self.0, &STANDARD).fmt(f)
    }
}

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map(Self).map_err(D::Error::custom)
    }
}

/// A numeric id, written as a string because many JSON parsers lose digits of large numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Text<T>(pub T);

impl<T: fmt::Display> fmt::Display for Text<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<T: fmt::Display> Serialize for Text<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de, T: FromStr<Err: fmt::Display>> Deserialize<'de> for Text<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map(Self).map_err(D::Error::custom)
    }
}

/// 2^53 - 1. An `f64` represents every integer up to this one exactly.
const EXACT_MAX: f64 = 9_007_199_254_740_991.0;

/// An integer in a request. `5.0` is accepted as well: JSON has only one type of number, and some
/// libraries write all numbers with a decimal point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Integer<T>(pub T);

impl<'de, T: TryFrom<i128>> Deserialize<'de> for Integer<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Number;

        impl Visitor<'_> for Number {
            type Value = i128;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an integer")
            }

            fn visit_u64<E>(self, number: u64) -> Result<i128, E> {
                Ok(number.into())
            }

            fn visit_i64<E>(self, number: i64) -> Result<i128, E> {
                Ok(number.into())
            }

            fn visit_f64<E: Error>(self, number: f64) -> Result<i128, E> {
                if number.fract() == 0.0 && number.abs() <= EXACT_MAX {
                    return Ok(number as i128);
                }
                Err(E::invalid_type(Unexpected::Float(number), &self))
            }
        }

        let number = deserializer.deserialize_any(Number)?;
        let out_of_range = |_| D::Error::custom(format_args!("{number} is out of range"));
        T::try_from(number).map(Self).map_err(out_of_range)
    }
}

/// A hash, written as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hex(pub u64);

impl fmt::Display for Hex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Serialize for Hex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Hex {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let digits = String::deserialize(deserializer)?;
        u64::from_str_radix(&digits, 16).map(Self).map_err(D::Error::custom)
    }
}

/// Deserializes an optional field for which null means the default.
pub(crate) fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    field: D,
) -> Result<T, D::Error> {
    Option::deserialize(field).map(Option::unwrap_or_default)
}

/// Deserializes a field as `Some` even if its value is null, so that null can be told apart from an
/// absent field, which defaults to `None`.
pub(crate) fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    d: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(d).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_trip() {
        for (ms, text) in [
            (15_000, "15s"),
            (500, "500ms"),
            (90_000, "1m30s"),
            (86_400_000, "24h"),
            (1_333, "1s333ms"),
            (0, "0s"),
        ] {
            assert_eq!(Millis(ms).to_string(), text);
            assert_eq!(parse_millis(text), Ok(Millis(ms)));
        }
        for wrong in
            ["", "10", "ten", "-1s", "10 bananas", "000000000001s", "99999999999999999999h"]
        {
            assert!(parse_millis(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn integers_may_have_a_decimal_point() {
        let read = |text: &str| serde_json::from_str::<Integer<u16>>(text).map(|number| number.0);
        for (text, number) in
            [("5", 5), ("5.0", 5), ("0", 0), ("-0.0", 0), ("65535.00", 65_535), ("1e3", 1_000)]
        {
            assert_eq!(read(text).expect(text), number);
        }
        for wrong in ["5.5", "-1", "-1.0", "65536", "65536.0", "1e300", "\"5\"", "null", "true"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
        // Above 2^53, a number with a decimal point may have lost digits.
        assert!(serde_json::from_str::<Integer<u64>>("9007199254740993.0").is_err());
    }

    #[test]
    fn times_after_the_year_9999_are_clamped() {
        let text = |ms| serde_json::to_string(&Moment(ms)).expect("encodes");
        assert_eq!(text(1_795_293_377_350), "\"2026-11-21T20:36:17.350Z\"");
        assert_eq!(text(u64::MAX), "\"9999-12-31T23:59:59.999Z\"");
    }
}
