//! The extractor for query parameters.
//!
//! It has a deserializer of its own, because that of axum's `Query` can read neither a repeated
//! parameter nor a value that is not UTF-8, such as the key of a ring.

use std::borrow::Cow;
use std::fmt::Display;

use axum::extract::FromRequestParts;
use http::request::Parts;
use percent_encoding::percent_decode;
use roster_wire::query::VALUES_MAX;
use serde::de::value::SeqDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Error as _, IntoDeserializer, MapAccess, SeqAccess, Visitor,
};
use serde::{Deserializer, forward_to_deserialize_any};

use crate::error::{ApiError, Invalid};
use crate::http::in_flight::InFlight;

/// Length in bytes from which a query counts as in flight, and the memory of each of its parameters.
const LONG_QUERY_BYTES: usize = 256;
const PARAMETER_BYTES: usize = 128;

/// The query parameters of a request. `T` is a struct with a field for each parameter, a tuple of
/// such structs, or `()` for an operation without parameters. Refuses all other parameters, such as
/// misspelt ones, and repetitions of those that are not a `Vec`.
pub struct Query<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let mut pairs = Pairs::parse(counted_query(parts)?)?;
        let params = T::deserialize(&mut pairs).map_err(Invalid::from)?;
        pairs.end()?;
        Ok(Self(params))
    }
}

/// Returns a request's query, after counting the memory that it takes once it is parsed.
pub fn counted_query(parts: &Parts) -> Result<&str, ApiError> {
    let query = parts.uri.query().unwrap_or_default();
    if query.len() >= LONG_QUERY_BYTES
        && let Some(in_flight) = parts.extensions.get::<InFlight>()
    {
        in_flight.grow(query.len() + PARAMETER_BYTES * query.split('&').count())?;
    }
    Ok(query)
}

/// Decodes the pairs of a form or a query as leniently as a servlet container: invalid UTF-8 is
/// replaced.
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

/// The names and values of the parameters that no struct has taken yet.
struct Pairs<'a>(Vec<(Part<'a>, Part<'a>)>);

impl<'a> Pairs<'a> {
    fn parse(query: &'a str) -> Result<Self, Invalid> {
        let pairs: Vec<_> = decoded_pairs(query.as_bytes()).collect();
        if pairs.iter().any(|(name, _)| str::from_utf8(name).is_err()) {
            return Err(Invalid::new("query", NOT_UTF8));
        }
        Ok(Self(pairs))
    }

    fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(given, _)| **given == *name.as_bytes())
    }

    fn take(&mut self, name: &str) -> impl Iterator<Item = Part<'a>> {
        self.0.extract_if(.., move |(given, _)| **given == *name.as_bytes()).map(|(_, value)| value)
    }

    /// Fails if a parameter is left.
    fn end(self) -> Result<(), ApiError> {
        let Some((name, value)) = self.0.first() else { return Ok(()) };
        let name = String::from_utf8_lossy(name).into_owned();
        if str::from_utf8(value).is_ok() {
            return Err(ApiError::unknown_parameter(name));
        }
        let field = if is_safe_name(&name) { name } else { "query".to_owned() };
        Err(Invalid::new(field, NOT_UTF8).into())
    }
}

/// Returns true if a parameter's name is safe to use in the error code `invalid-<name>`: only
/// lower-case letters and underscores, like the names of all known parameters.
fn is_safe_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_')
}

const NOT_UTF8: &str = "is not UTF-8";

/// The reason why a parameter is invalid, as the rest of a sentence that begins with its name.
#[derive(Debug, thiserror::Error)]
#[error("{name} {why}")]
struct Error {
    name: &'static str,
    why: String,
}

impl serde::de::Error for Error {
    fn custom<T: Display>(why: T) -> Self {
        Self { name: "query", why: why.to_string() }
    }

    fn missing_field(name: &'static str) -> Self {
        Self { name, why: "is missing".to_owned() }
    }

    fn unknown_variant(_: &str, words: &'static [&'static str]) -> Self {
        match words {
            [only] => Self::custom(format_args!("can only be {only}")),
            _ => Self::custom(format_args!("must be {}", words.join(" or "))),
        }
    }
}

impl From<Error> for Invalid {
    fn from(Error { name, why }: Error) -> Self {
        Self::new(name, why)
    }
}

impl<'de> Deserializer<'de> for &mut Pairs<'_> {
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
        visitor.visit_map(Fields { pairs: self, names: names.iter(), current: "" })
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple_struct map enum identifier ignored_any
    }
}

/// Each struct of a tuple takes its parameters from the same pairs.
impl<'de> SeqAccess<'de> for Pairs<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        seed.deserialize(self).map(Some)
    }
}

/// Goes through the fields of a struct that the query has parameters for.
struct Fields<'p, 'a> {
    pairs: &'p mut Pairs<'a>,
    names: std::slice::Iter<'static, &'static str>,
    current: &'static str,
}

impl<'de> MapAccess<'de> for Fields<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        let Some(name) = self.names.find(|name| self.pairs.has(name)) else { return Ok(None) };
        self.current = name;
        seed.deserialize(self.current.into_deserializer()).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let name = self.current;
        seed.deserialize(Values(self.pairs.take(name))).map_err(|error| Error { name, ..error })
    }
}

/// The values that a query has for one name.
struct Values<I>(I);

impl<'a, I: Iterator<Item = Part<'a>>> Values<I> {
    fn single(mut self) -> Result<Part<'a>, Error> {
        match (self.0.next(), self.0.next()) {
            (Some(value), None) => Ok(value),
            _ => Err(Error::custom("is given more than once")),
        }
    }
}

fn text(value: &[u8]) -> Result<&str, Error> {
    str::from_utf8(value).map_err(|_| Error::custom(NOT_UTF8))
}

impl<'de, 'a, I: Iterator<Item = Part<'a>>> Deserializer<'de> for Values<I> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(text(&self.single()?)?)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_byte_buf(self.single()?.into_owned())
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match text(&self.single()?)? {
            "true" | "1" => visitor.visit_bool(true),
            "false" | "0" => visitor.visit_bool(false),
            _ => Err(Error::custom("must be true or false")),
        }
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = text(&self.single()?)?.parse();
        visitor.visit_u64(number.map_err(|_| Error::custom("is not a number"))?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(text(&self.single()?)?.into_deserializer())
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let values: Vec<_> = self.0.collect();
        if values.len() > VALUES_MAX {
            let why = format!("is given {} times; the limit is {VALUES_MAX}", values.len());
            return Err(Error::custom(why));
        }
        let texts: Vec<_> = values.iter().map(|value| text(value)).collect::<Result<_, _>>()?;
        visitor.visit_seq(SeqDeserializer::new(texts.into_iter()))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 f32 f64 char str string bytes unit unit_struct tuple tuple_struct
        map struct identifier ignored_any
    }
}
