//! The extractor for query parameters.
//!
//! `serde_html_form` parses each group of parameters. This module adds support for several groups
//! in one query, rejects unknown parameters and invalid UTF-8, and names the offending parameter in
//! errors.

use std::borrow::Cow;
use std::collections::BTreeMap;

use axum::extract::FromRequestParts;
use http::Uri;
use http::request::Parts;
use percent_encoding::percent_decode;
use roster_wire::query::{BINARY_PARAMETER, VALUES_MAX};
use serde::de::{DeserializeOwned, DeserializeSeed, SeqAccess, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_html_form::de::Error;

use crate::error::{ApiError, Invalid};
use crate::http::extract::quoted_after;
use crate::http::in_flight::InFlight;

/// Query strings of at least this many bytes are charged to the caller's in-flight quota.
const LONG_QUERY_BYTES: usize = 256;

/// Estimated memory per parsed query parameter, in bytes.
const PARAMETER_BYTES: usize = 128;

/// Extracts the query parameters of a request. `T` is a struct with a field for each parameter, a
/// tuple of such structs, or `()` for an operation without parameters. Rejects unknown parameters,
/// such as misspelt ones, and duplicate parameters unless their field is a `Vec`.
pub struct Query<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let (params, groups) = read(parts)?;
        groups.check_rest()?;
        Ok(Self(params))
    }
}

/// Like [`Query`], but ignores unknown parameters, as the servers of some other protocols do.
pub struct LenientQuery<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for LenientQuery<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        read(parts).map(|(params, _)| Self(params))
    }
}

fn read<T: DeserializeOwned>(parts: &Parts) -> Result<(T, Groups<'_>), ApiError> {
    let mut groups = Groups::of(counted_query(parts)?);
    let params = T::deserialize(&mut groups)
        .map_err(|error| groups.explain(&error, |alone| T::deserialize(alone).err()))?;
    Ok((params, groups))
}

/// Returns the raw bytes of the [`BINARY_PARAMETER`] query parameter. [`Query`] cannot be used for
/// this, because it preserves only valid UTF-8.
pub(crate) fn binary_parameter(uri: &Uri) -> Option<Cow<'_, [u8]>> {
    let mut pairs = decoded_pairs(uri.query()?.as_bytes());
    pairs.find(|(name, _)| **name == *BINARY_PARAMETER.as_bytes()).map(|(_, value)| value)
}

/// Returns a request's query string. If the string is long, first counts the memory needed to parse
/// it against the caller's quota.
pub fn counted_query(parts: &Parts) -> Result<&str, ApiError> {
    let query = parts.uri.query().unwrap_or_default();
    if query.len() >= LONG_QUERY_BYTES
        && let Some(in_flight) = parts.extensions.get::<InFlight>()
    {
        in_flight.grow(query.len() + PARAMETER_BYTES * query.split('&').count())?;
    }
    Ok(query)
}

/// Decodes the name-value pairs in a form body or query string. Invalid UTF-8 is replaced instead
/// of rejected, as in Java servlet containers.
pub fn form_pairs(raw: &[u8]) -> impl Iterator<Item = (String, String)> + '_ {
    let text = |part: &[u8]| String::from_utf8_lossy(part).into_owned();
    decoded_pairs(raw).map(move |(name, value)| (text(&name), text(&value)))
}

/// A decoded name or value.
type Part<'a> = Cow<'a, [u8]>;

fn decoded_pairs(raw: &[u8]) -> impl Iterator<Item = (Part<'_>, Part<'_>)> {
    raw.split(|b| *b == b'&').filter(|pair| !pair.is_empty()).map(|pair| {
        let end = pair.iter().position(|b| *b == b'=').unwrap_or(pair.len());
        (decoded(&pair[..end]), decoded(pair.get(end + 1..).unwrap_or_default()))
    })
}

/// Decodes bytes from a form or a query, where `+` is a space.
fn decoded(raw: &[u8]) -> Part<'_> {
    if !raw.contains(&b'+') {
        return percent_decode(raw).into();
    }
    let spaced: Vec<u8> = raw.iter().map(|b| if *b == b'+' { b' ' } else { *b }).collect();
    percent_decode(&spaced).collect()
}

/// A deserializer for a struct or a tuple of structs, each of which is parsed from the entire query
/// string.
struct Groups<'a> {
    query: &'a str,
    /// The field names of the structs deserialized so far.
    known: Vec<&'static [&'static str]>,
}

impl<'a> Groups<'a> {
    fn of(query: &'a str) -> Self {
        Self { query, known: Vec::new() }
    }

    /// Rejects unknown parameters, invalid UTF-8, and parameters that occur more than
    /// [`VALUES_MAX`] times. Deserialization does not check for any of these.
    fn check_rest(&self) -> Result<(), ApiError> {
        let mut counts = BTreeMap::new();
        for (name, value) in decoded_pairs(self.query.as_bytes()) {
            let name = str::from_utf8(&name).map_err(|_| Invalid::new("query", NOT_UTF8))?;
            let known = self.known.iter().copied().flatten().find(|known| **known == name);
            if name != BINARY_PARAMETER && str::from_utf8(&value).is_err() {
                return Err(Invalid::new(*known.unwrap_or(&"query"), NOT_UTF8).into());
            }
            let name = *known.ok_or_else(|| ApiError::unknown_parameter(name.to_owned()))?;
            let count = counts.entry(name).or_insert(0);
            *count += 1;
            if *count > VALUES_MAX {
                let why = format!("is given more than {VALUES_MAX} times");
                return Err(Invalid::new(name, why).into());
            }
        }
        Ok(())
    }

    /// Finds the parameter that caused `error`, by calling `read` on each parameter in isolation
    /// until it fails with the same error.
    fn explain(&self, error: &Error, read: fn(&mut Groups<'_>) -> Option<Error>) -> Invalid {
        if let Some(name) = quoted_after(&error.to_string(), "missing field ") {
            return Invalid::new(name, "is missing");
        }
        let fails = |query: &str| read(&mut Groups::of(query)).as_ref() == Some(error);
        for name in self.known.last().copied().unwrap_or_default() {
            let has_name = |pair: &&str| form_pairs(pair.as_bytes()).any(|(own, _)| own == *name);
            let pairs: Vec<_> = self.query.split('&').filter(has_name).collect();
            if pairs.iter().any(|pair| fails(pair)) {
                return Invalid::new(*name, format!("is not valid: {error}"));
            }
            if fails(&pairs.join("&")) {
                return Invalid::new(*name, "is given more than once");
            }
        }
        Invalid::new("query", format!("is not valid: {error}"))
    }
}

const NOT_UTF8: &str = "is not UTF-8";

impl<'de> Deserializer<'de> for &mut Groups<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.known.push(names);
        serde_html_form::Deserializer::from_bytes(self.query.as_bytes()).deserialize_map(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple_struct map enum identifier ignored_any
    }
}

impl<'de> SeqAccess<'de> for Groups<'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        seed.deserialize(self).map(Some)
    }
}
