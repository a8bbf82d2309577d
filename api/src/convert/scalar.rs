//! Validation of individual values in requests.

use std::fmt;
use std::marker::PhantomData;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use chrono::DateTime;
use roster_registry::duration;
use roster_registry::limits::{
    METADATA_BYTES_MAX, METADATA_ENTRIES_MAX, REASON_BYTES_MAX, TEXT_BYTES_MAX, TTL_MS_MAX,
    TTL_MS_MIN, WEIGHT_MAX,
};
use roster_wire::scalar::{Integer, Millis, Moment, WAIT_MAX};
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use smol_str::SmolStr;

use crate::error::Invalid;

/// Checks a request's `wait` time against [`WAIT_MAX`].
pub(crate) fn wait(wait: Millis) -> Result<Duration, Invalid> {
    if wait.0 > WAIT_MAX.0 {
        return Err(Invalid::new("wait", format!("is over the limit of {WAIT_MAX}")));
    }
    Ok(Duration::from_millis(wait.0))
}

/// Checks a TTL against Roster's limits. The limits of the app's policy are checked when the
/// command is applied.
pub(crate) fn ttl(field: &'static str, named: Option<Millis>) -> Result<Option<u64>, Invalid> {
    match named {
        Some(Millis(ms)) if !(TTL_MS_MIN..=TTL_MS_MAX).contains(&ms) => {
            let min = Millis(TTL_MS_MIN);
            let max = Millis(TTL_MS_MAX);
            Err(Invalid::new(field, format!("must be between {min} and {max}")))
        }
        Some(Millis(ms)) => Ok(Some(ms)),
        None => Ok(None),
    }
}

/// Parses a time (RFC 3339), in UTC (`Z`) or with an offset such as `+08:00`.
pub(crate) fn parse_time(text: &str) -> Option<Moment> {
    if text.len() > duration::TEXT_BYTES_MAX {
        return None;
    }
    let time = DateTime::parse_from_rfc3339(text).ok()?;
    u64::try_from(time.timestamp_millis()).ok().map(Moment)
}

pub(crate) fn from_base64(field: &'static str, text: &str) -> Result<Vec<u8>, Invalid> {
    STANDARD.decode(text).map_err(|e| Invalid::new(field, format!("is not base64: {e}")))
}

/// A struct that must be given as a JSON object. A derived `Deserialize` would also accept an array
/// of the field values.
pub(crate) struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Fields<T> {
            type Value = T;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a JSON object")
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map))
            }
        }

        deserializer.deserialize_map(Fields(PhantomData)).map(Object)
    }
}

/// Checks the weight of an instance or a worker; the default is 1.
pub(crate) fn weight(named: Option<Integer<u64>>) -> Result<u16, Invalid> {
    u16::try_from(named.map_or(1, |Integer(weight)| weight))
        .ok()
        .filter(|weight| (1..=WEIGHT_MAX).contains(weight))
        .ok_or_else(|| Invalid::new("weight", format!("must be between 1 and {WEIGHT_MAX}")))
}

/// Checks the length of the reason that an operator gives for an action.
pub(crate) fn reason(text: impl Into<SmolStr>) -> Result<SmolStr, Invalid> {
    let text = text.into();
    if text.len() > REASON_BYTES_MAX {
        let why = format!("is over the limit of {REASON_BYTES_MAX} bytes");
        return Err(Invalid::new("reason", why));
    }
    Ok(text)
}

/// Checks that a short text field, such as a host name or a session's name, is within the length
/// limit and has no control characters.
pub fn short_text(field: &'static str, text: SmolStr) -> Result<SmolStr, Invalid> {
    within_short_text(field, &text)?;
    Ok(text)
}

/// Same as [`short_text`], for a borrowed string.
pub(crate) fn within_short_text<'a>(
    field: &'static str,
    text: &'a str,
) -> Result<&'a str, Invalid> {
    if text.len() > TEXT_BYTES_MAX {
        let why = format!("is {} bytes long; the limit is {TEXT_BYTES_MAX}", text.len());
        return Err(Invalid::new(field, why));
    }
    // Most strings are printable ASCII, which is quick to check.
    let is_plain = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if !is_plain && text.chars().any(char::is_control) {
        return Err(Invalid::new(field, "has a control character"));
    }
    Ok(text)
}

/// Maximum length of a host name.
const HOST_BYTES_MAX: usize = 253;

/// Returns whether a string is the wildcard address `0.0.0.0` or `::`, in any notation. Servers
/// listen on these addresses, but a client that connects to one reaches its own machine.
pub fn is_wildcard(text: &str) -> bool {
    let ip = text.split_once('%').map_or(text, |(ip, _)| ip);
    ip.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_unspecified())
}

/// Validates an instance's address, which must be an IP address, a host name, or empty.
pub fn address(text: &str) -> Result<&str, Invalid> {
    if is_wildcard(text) {
        let why = "is a wildcard address, which stands for all interfaces; specify the address at \
                   which clients can reach the instance";
        return Err(Invalid::new("ip", why));
    }
    let is_ip = match text.split_once('%') {
        // An IPv6 link-local address with its interface, such as `fe80::1%eth0`.
        Some((ip, interface)) => ip.parse::<Ipv6Addr>().is_ok() && !interface.is_empty(),
        None => text.parse::<IpAddr>().is_ok(),
    };
    if text.is_empty() || is_ip || is_host_name(text) {
        return within_short_text("ip", text);
    }
    let why = "must be an IP address without brackets, or a host name; give the port separately";
    Err(Invalid::new("ip", why))
}

/// Returns whether a string is a valid host name. Underscores are accepted because container
/// runtimes use them in service names.
fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        (1..=63).contains(&label.len())
            && label.bytes().all(is_allowed)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let text = text.strip_suffix('.').unwrap_or(text);
    let last = text.rsplit('.').next().unwrap_or_default();
    text.len() <= HOST_BYTES_MAX
        && text.split('.').all(is_label)
        // A name whose last label is a number, such as `10.0.0.256`, is a mistyped IP address and
        // not a host name.
        && !last.bytes().all(|byte| byte.is_ascii_digit())
}

pub fn metadata_within<'a>(
    metadata: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<(), Invalid> {
    let (entries, bytes) =
        metadata.fold((0, 0), |(entries, bytes), (k, v)| (entries + 1, bytes + k.len() + v.len()));
    if entries > METADATA_ENTRIES_MAX {
        let why = format!("has {entries} entries; the limit is {METADATA_ENTRIES_MAX}");
        return Err(Invalid::new("metadata", why));
    }
    if bytes > METADATA_BYTES_MAX {
        let why = format!("is {bytes} bytes; the limit is {METADATA_BYTES_MAX}");
        return Err(Invalid::new("metadata", why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_ip_addresses_or_host_names() {
        for right in [
            "",
            "10.0.0.1",
            "::1",
            "2001:db8::7",
            "fe80::1%eth0",
            "fe80::1%2",
            "::ffff:10.0.0.1",
            "localhost",
            "host-1.example.com",
            "host-1.example.com.",
            "my_service",
            "7up.example",
            "xn--bcher-kva",
        ] {
            assert_eq!(address(right), Ok(right));
        }
        let long = "a.".repeat(127) + "a";
        for wrong in [
            "999",
            "10.0.0.256",
            "10.0.0",
            "1.2.3.4.5",
            "10.0.0.1:80",
            "[::1]",
            "::g",
            "10.0.0.1%",
            "a b",
            " a",
            "a..b",
            ".",
            "-a",
            "a-",
            "http://a",
            "a/b",
            "bücher",
            "a\n",
            &long,
        ] {
            let rejected = address(wrong).expect_err(wrong);
            assert_eq!(rejected.field, "ip");
        }
    }

    #[test]
    fn times_may_have_an_offset() {
        let noon = Some(Moment(1_795_262_400_000));
        for text in [
            "2026-11-21T12:00:00Z",
            "2026-11-21t12:00:00.000z",
            "2026-11-21T20:00:00+08:00",
            "2026-11-21T06:30:00.0-05:30",
            "2026-11-22T00:00:00+12:00",
        ] {
            assert_eq!(parse_time(text), noon, "{text}");
        }
        for wrong in ["", "2h", "2026-11-21", "2026-11-21T12:00:00", "2026-11-21T12:00:00+0800x"] {
            assert_eq!(parse_time(wrong), None, "{wrong}");
        }
        assert_eq!(parse_time("1969-12-31T23:59:59Z"), None);
    }
}
