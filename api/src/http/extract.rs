//! Extractors for a request's path parameters, conditional headers and body. An invalid value
//! results in a 4xx error that names the field.

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use axum::extract::path::ErrorKind;
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRef, FromRequest, FromRequestParts, Path, Request};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::HeaderMap;
use http::header::{ACCEPT, CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH, ORIGIN};
use http::request::Parts;
use http_body::Body as _;
use http_body_util::BodyExt;
use roster_registry::command::{Condition, Request as Once};
use roster_registry::names::{
    AppName, DocumentName, HostName, IdempotencyKey, InstanceId, InstanceKey, KeyName, LockName,
    NodeId, ShardSetName, TokenName,
};
use roster_wire::query::ReadParams;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use smol_str::{SmolStr, ToSmolStr};
use tokio::time::timeout;
use twox_hash::XxHash64;

use crate::error::{ApiError, Code, Invalid};
use crate::http::in_flight::InFlight;
use crate::registry::{Consistency, Encoding};

/// Extracts the `{app}` path parameter.
pub struct App(pub AppName);

/// Extracts the `{app}` and `{id}` path parameters, which identify an instance.
pub struct Key(pub InstanceKey);

/// Extracts the `{id}` path parameter: an instance id (without an app) or a subscriber id.
pub struct Id(pub InstanceId);

/// Extracts the `{app}` and `{name}` path parameters, which identify a document.
#[derive(Clone)]
pub(crate) struct DocumentKey {
    pub app: AppName,
    pub name: DocumentName,
}

/// Extracts the `{key}` path parameter, a key of the key-value store.
pub(crate) struct StoreKey(pub KeyName);

/// Extracts the raw `{session}` path parameter. Use `SessionIds` to parse and verify it.
pub struct Session(pub SmolStr);

/// Extracts the `{host}` path parameter.
pub struct Host(pub HostName);

/// Extracts the `{set}` path parameter, the name of a shard set.
pub(crate) struct Set(pub ShardSetName);

/// Extracts the `{name}` path parameter as the name of a lock or an election.
pub(crate) struct Lock(pub LockName);

/// Extracts the `{name}` path parameter as the name of a token.
pub(crate) struct Token(pub TokenName);

/// Extracts the `{node}` path parameter, the id of a node.
pub(crate) struct NodeNumber(pub NodeId);

/// Extracts the `{set}` and `{id}` path parameters, which identify a worker of a shard set.
pub(crate) struct SetWorker {
    pub set: ShardSetName,
    pub worker: InstanceId,
}

macro_rules! from_path {
    ($($extractor:ident($($name:ident),+) = $made:expr;)*) => {$(
        impl<S: Send + Sync> FromRequestParts<S> for $extractor {
            type Rejection = ApiError;

            async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
                let names = Path::from_request_parts(parts, state).await;
                let Path([$($name),+]): Path<[SmolStr; _]> = names.map_err(bad_path)?;
                Ok($made)
            }
        }
    )*};
}

from_path! {
    App(app) = Self(AppName::new(app).map_err(Invalid::name("app"))?);
    Key(app, id) = Self(InstanceKey {
        app: AppName::new(app).map_err(Invalid::name("app"))?,
        id: InstanceId::new(id).map_err(Invalid::name("id"))?,
    });
    Id(id) = Self(InstanceId::new(id).map_err(Invalid::name("id"))?);
    DocumentKey(app, name) = Self {
        app: AppName::new(app).map_err(Invalid::name("app"))?,
        name: DocumentName::new(name).map_err(Invalid::name("name"))?,
    };
    StoreKey(key) = Self(KeyName::new(key).map_err(Invalid::name("key"))?);
    Session(session) = Self(session);
    Host(host) = Self(HostName::new(host).map_err(Invalid::name("host"))?);
    Set(set) = Self(ShardSetName::new(set).map_err(Invalid::name("set"))?);
    Lock(name) = Self(LockName::new(name).map_err(Invalid::name("name"))?);
    Token(name) = Self(TokenName::new(name).map_err(Invalid::name("name"))?);
    NodeNumber(node) = Self(node.parse().map_err(|_| Invalid::new("node", "must be a numeric node id"))?);
    SetWorker(set, worker) = Self {
        set: ShardSetName::new(set).map_err(Invalid::name("set"))?,
        worker: InstanceId::new(worker).map_err(Invalid::name("id"))?,
    };
}

fn bad_path(rejection: PathRejection) -> ApiError {
    if let PathRejection::FailedToDeserializePathParams(failed) = &rejection
        && let ErrorKind::InvalidUtf8InPathParam { key } = failed.kind()
    {
        return Invalid::new(key.clone(), "is not UTF-8").into();
    }
    Invalid::new("path", rejection.body_text()).into()
}

/// The connection on which a request arrived. The server adds it to the request's extensions, so
/// that the event history can record the client's address as the author of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientConnection {
    /// The client's address.
    pub address: IpAddr,
    pub kind: ConnectionKind,
}

/// The transport of a client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionKind {
    /// Over TCP without TLS, on a port that also accepts TLS.
    PlaintextOnTlsPort,
    /// Over TCP, on a port without TLS.
    Plaintext,
    Tls,
    /// Over the Unix socket in the node's data directory, which only the user that runs the node can
    /// open.
    AdminSocket,
}

/// The client's IP address, or `unknown`. The event history records it as the author of a change if
/// the request has neither a token nor `?by=`.
pub struct Origin(pub SmolStr);

impl<S: Send + Sync> FromRequestParts<S> for Origin {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self(match parts.extensions.get::<ClientConnection>() {
            Some(connection) => connection.address.to_canonical().to_smolstr(),
            None => SmolStr::new_static("unknown"),
        }))
    }
}

/// Options for a linearizable read.
pub const LINEARIZABLE_READ: ReadParams =
    ReadParams { consistency: Consistency::Linearizable, min_revision: None };

/// Options for a stale read, which is served from this node's memory without asking the leader.
pub const STALE_READ: ReadParams =
    ReadParams { consistency: Consistency::Stale, min_revision: None };

/// Extracts the precondition of a write: `If-None-Match: *` or `If-Match: "r<revision>"`.
pub(crate) struct Precondition(pub Condition);

impl<S: Send + Sync> FromRequestParts<S> for Precondition {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        condition(&parts.headers).map(Self).map_err(ApiError::from)
    }
}

fn condition(headers: &HeaderMap) -> Result<Condition, Invalid> {
    match (headers.get(IF_NONE_MATCH), headers.get(IF_MATCH)) {
        (None, None) => Ok(Condition::Any),
        (Some(_), Some(_)) => {
            Err(Invalid::new("if-match", "cannot be combined with If-None-Match"))
        }
        (Some(star), None) if star == "*" => Ok(Condition::Absent),
        (Some(_), None) => Err(Invalid::new("if-none-match", "can only be *")),
        (None, Some(tag)) => tag
            .to_str()
            .ok()
            .and_then(|tag| tag.strip_prefix("\"r")?.strip_suffix('"')?.parse().ok())
            .map(Condition::Unchanged)
            .ok_or_else(|| {
                Invalid::new("if-match", "must be an ETag returned by Roster: \"r<revision>\"")
            }),
    }
}

/// Rejects conditional headers on writes that do not support them, rather than ignoring them.
pub(crate) struct Unconditional;

impl<S: Send + Sync> FromRequestParts<S> for Unconditional {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        for name in [IF_MATCH, IF_NONE_MATCH] {
            if parts.headers.contains_key(&name) {
                return Err(Invalid::new(name.as_str().to_owned(), "is not supported here").into());
            }
        }
        Ok(Self)
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Encoding {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(encoding(&parts.headers))
    }
}

/// Chooses the encoding of the response from the `Accept` header. Falls back to the encoding of the
/// request body.
fn encoding(headers: &HeaderMap) -> Encoding {
    let accepts = |wanted: fn(&str) -> bool| {
        let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|value| wanted(media_type(value)))
    };
    match (accepts(is_msgpack), accepts(is_json), kind_of(headers)) {
        (true, ..) | (false, false, Kind::Msgpack) => Encoding::Msgpack,
        (false, true, _) | (false, false, Kind::Json | Kind::Form | Kind::Other) => Encoding::Json,
    }
}

/// A request body within the size limit, with the headers needed to parse it.
pub struct Content {
    pub bytes: Bytes,
    kind: Kind,
    path: String,
    idempotency_key: Option<Vec<u8>>,
    in_flight: Option<InFlight>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Json,
    Msgpack,
    /// `application/x-www-form-urlencoded`. `curl -d` also sends JSON with this content type. The
    /// body is therefore parsed as JSON unless the operation expects a form.
    Form,
    Other,
}

/// Maximum size of a request body in bytes.
pub struct BodyLimit(pub usize);

impl<S: Send + Sync> FromRequest<S> for Content
where
    BodyLimit: FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let kind = kind_of(request.headers());
        let key = request
            .headers()
            .get(roster_wire::headers::IDEMPOTENCY_KEY)
            .map(|key| key.as_bytes().to_vec());
        // The path is only needed with an idempotency key, for the digest of the request.
        let path = key.as_ref().map(|_| request.uri().to_string()).unwrap_or_default();
        let (mut parts, body) = request.into_parts();
        let in_flight = parts.extensions.remove::<InFlight>();
        let bytes = read(body, BodyLimit::from_ref(state), in_flight.as_ref()).await?;
        Ok(Self { bytes, kind, path, idempotency_key: key, in_flight })
    }
}

/// Timeout for receiving a request body. It limits how long an incomplete body can hold memory.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Bodies of at least this many bytes take long enough to parse that they could delay heartbeats.
const COSTLY_BODY_BYTES: usize = 16 * 1024;

async fn read(
    mut body: axum::body::Body,
    BodyLimit(limit): BodyLimit,
    in_flight: Option<&InFlight>,
) -> Result<Bytes, ApiError> {
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    let reserve = |bytes: &mut Vec<u8>, more: usize| {
        let needed = bytes.len().saturating_add(more);
        if needed > limit {
            return Err(ApiError::too_large(format!(
                "the body is over the limit of {limit} bytes"
            )));
        }
        if needed > bytes.capacity() {
            let capacity = needed.max(2 * bytes.capacity()).min(limit);
            in_flight.map_or(Ok(()), |counted| counted.grow(capacity - bytes.capacity()))?;
            bytes.reserve_exact(capacity - bytes.len());
        }
        Ok(())
    };
    let mut bytes = Vec::new();
    reserve(&mut bytes, body.size_hint().lower().try_into().unwrap_or(usize::MAX))?;
    let receive = async {
        while let Some(frame) = body.frame().await {
            let cut = |e| ApiError::malformed(format!("the body is incomplete: {e}"));
            let data = frame.map_err(cut)?.into_data().unwrap_or_default();
            reserve(&mut bytes, data.len())?;
            bytes.extend_from_slice(&data);
        }
        Ok(())
    };
    timeout(BODY_TIMEOUT, receive).await.unwrap_or_else(|_| {
        let seconds = BODY_TIMEOUT.as_secs();
        Err(ApiError::malformed(format!("the body did not arrive within {seconds} s")))
    })?;
    if let Some(in_flight) = in_flight.filter(|_| bytes.len() >= COSTLY_BODY_BYTES) {
        in_flight.yield_to_others().await;
    }
    Ok(bytes.into())
}

fn kind_of(headers: &HeaderMap) -> Kind {
    let Some(value) = headers.get(CONTENT_TYPE) else { return Kind::Json };
    let media_type = media_type(value.to_str().unwrap_or("?"));
    if is_json(media_type) {
        Kind::Json
    } else if is_msgpack(media_type) {
        Kind::Msgpack
    } else if media_type.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
        Kind::Form
    } else if media_type.eq_ignore_ascii_case("text/plain") && !headers.contains_key(ORIGIN) {
        // JavaScript's `fetch` uses this content type for all string bodies. Any web page may send
        // it without a CORS preflight, but the browser then adds `Origin`.
        Kind::Json
    } else {
        Kind::Other
    }
}

/// Returns whether a msgpack value is an array.
fn is_msgpack_array(bytes: &[u8]) -> bool {
    matches!(bytes.first(), Some(0x90..=0x9f | 0xdc | 0xdd))
}

/// Returns a media type without its parameters.
fn media_type(value: &str) -> &str {
    value.split(';').next().unwrap_or_default().trim()
}

fn is_json(media_type: &str) -> bool {
    media_type.eq_ignore_ascii_case("application/json")
        || media_type.to_ascii_lowercase().ends_with("+json")
}

fn is_msgpack(media_type: &str) -> bool {
    ["application/msgpack", "application/x-msgpack", "application/vnd.msgpack"]
        .iter()
        .any(|known| media_type.eq_ignore_ascii_case(known))
}

impl Content {
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Fails if the body is larger than `limit`, for routes with a lower limit than the global one.
    /// `advice` is appended to the error message.
    pub fn limit_to(&self, limit: usize, advice: &str) -> Result<(), ApiError> {
        match self.bytes.len() {
            length if length <= limit => Ok(()),
            length => Err(ApiError::too_large(format!(
                "the body has {length} bytes, over the limit of {limit}; {advice}"
            ))),
        }
    }

    /// Reserves `bytes` of the caller's in-flight quota for the response. Call this before
    /// proposing a write, because the request cannot be rejected once the write has taken effect.
    pub fn reserve_response(&self, bytes: usize) -> Result<(), ApiError> {
        self.in_flight.as_ref().map_or(Ok(()), |in_flight| in_flight.grow(bytes))
    }

    /// Returns the encoding of the body, for operations that accept both JSON and MessagePack.
    pub fn encoding(&self) -> Result<Encoding, ApiError> {
        match self.kind {
            Kind::Json | Kind::Form => Ok(Encoding::Json),
            Kind::Msgpack => Ok(Encoding::Msgpack),
            Kind::Other => Err(ApiError::content_type("application/json or application/msgpack")),
        }
    }

    /// Returns the raw body if it is a URL-encoded form, or an empty slice for other content types.
    pub fn form(&self) -> &[u8] {
        if self.kind == Kind::Form { &self.bytes } else { b"" }
    }

    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, ApiError> {
        self.expect_json()?;
        from_json(&self.bytes)
    }

    pub fn expect_json(&self) -> Result<(), ApiError> {
        match self.kind {
            Kind::Json | Kind::Form => Ok(()),
            Kind::Msgpack | Kind::Other => Err(ApiError::content_type("application/json")),
        }
    }

    /// Parses the body as JSON; `None` on any error.
    pub fn json_if_valid<'a, T: Deserialize<'a>>(&'a self) -> Option<T> {
        self.expect_json().ok().and_then(|()| serde_json::from_slice(&self.bytes).ok())
    }

    /// Like [`Content::json`], but returns the default value if the body is empty.
    pub fn json_or_default<'a, T: Deserialize<'a> + Default>(&'a self) -> Result<T, ApiError> {
        if self.is_empty() { Ok(T::default()) } else { self.json() }
    }

    pub fn json_or_msgpack<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        match self.encoding()? {
            Encoding::Json => from_json(&self.bytes),
            Encoding::Msgpack => from_msgpack(&self.bytes),
        }
    }

    /// Like [`Content::json_or_msgpack`], but returns the default value if the body is empty.
    pub fn json_or_msgpack_or_default<T: DeserializeOwned + Default>(&self) -> Result<T, ApiError> {
        if self.is_empty() { Ok(T::default()) } else { self.json_or_msgpack() }
    }

    /// Returns the request's idempotency key, if any, and a digest of the request. The digest is
    /// used to detect that a key is reused for a different request.
    ///
    /// The key is hashed together with the caller's name. This keeps one caller from replaying
    /// another caller's response, which may contain a secret session id.
    pub fn idempotency_key(&self, caller: Option<TokenName>) -> Result<Option<Once>, Invalid> {
        let Some(key) = &self.idempotency_key else { return Ok(None) };
        let invalid = |why: String| Invalid::new("idempotency-key", why);
        let text = str::from_utf8(key).map_err(|_| invalid("is not UTF-8".into()))?;
        let key = IdempotencyKey::new(text).map_err(|e| invalid(e.to_string()))?;
        let key = match caller {
            Some(caller) => {
                let hash = URL_SAFE_NO_PAD.encode(Sha256::digest(format!("{caller} {key}")));
                IdempotencyKey::new(hash).map_err(|e| invalid(e.to_string()))?
            }
            None => key,
        };
        Ok(Some(Once { key, digest: (self.digest(1), self.digest(2)), part: 0 }))
    }

    /// Fails if the request has an idempotency key. Used for operations on which a key would have
    /// no effect. `why` is the error message.
    pub fn reject_idempotency_key(&self, why: &str) -> Result<(), Invalid> {
        match &self.idempotency_key {
            Some(_) => Err(Invalid::new("idempotency-key", why)),
            None => Ok(()),
        }
    }

    fn digest(&self, seed: u64) -> u64 {
        let mut hasher = XxHash64::with_seed(seed);
        std::hash::Hasher::write(&mut hasher, self.path.as_bytes());
        std::hash::Hasher::write(&mut hasher, &[0]);
        std::hash::Hasher::write(&mut hasher, &self.bytes);
        std::hash::Hasher::finish(&hasher)
    }
}

fn from_json<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, ApiError> {
    // Reject arrays, which serde would accept for a struct by assigning the items to the fields in
    // order.
    if bytes.trim_ascii_start().starts_with(b"[") {
        return Err(Invalid::new("body", "must be a JSON object").into());
    }
    serde_json::from_slice(bytes).map_err(|_| explain_json::<T>(bytes))
}

/// Parses an invalid body again, with a slower parser that reports where the error is.
fn explain_json<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> ApiError {
    let mut reader = serde_json::Deserializer::from_slice(bytes);
    match serde_path_to_error::deserialize::<_, T>(&mut reader) {
        Ok(_) => ApiError::malformed("there is extra data after the JSON document"),
        Err(e) if e.inner().is_data() => data_error(e.path(), &e.inner().to_string()),
        Err(e) => ApiError::malformed(format!("the body is not valid JSON: {}", e.inner())),
    }
}

fn from_msgpack<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    if is_msgpack_array(bytes) {
        return Err(Invalid::new("body", "must be a map").into());
    }
    let mut rest = bytes;
    match rmp_serde::from_read(&mut rest) {
        Ok(value) if rest.is_empty() => Ok(value),
        Ok(_) => Err(ApiError::malformed("there is extra data after the msgpack document")),
        Err(_) => Err(explain_msgpack::<T>(bytes)),
    }
}

/// Parses an invalid body again, with a slower parser that reports where the error is.
fn explain_msgpack<T: DeserializeOwned>(bytes: &[u8]) -> ApiError {
    let mut reader = rmp_serde::Deserializer::new(bytes);
    match serde_path_to_error::deserialize::<_, T>(&mut reader) {
        Ok(_) => ApiError::malformed("the body is not a valid msgpack document"),
        Err(e) => match e.inner() {
            rmp_serde::decode::Error::Syntax(why) => data_error(e.path(), why),
            why => ApiError::malformed(format!("the body is not a valid msgpack document: {why}")),
        },
    }
}

/// Creates the error for well-formed data of the wrong type. The error names the field.
pub(crate) fn data_error(path: &serde_path_to_error::Path, why: &str) -> ApiError {
    match classify_mismatch(path, why) {
        FieldMismatch::Unknown(field) => ApiError::unknown_field(field, why.to_owned()),
        FieldMismatch::Invalid(invalid) => invalid.into(),
    }
}

enum FieldMismatch {
    Unknown(String),
    Invalid(Invalid),
}

fn classify_mismatch(path: &serde_path_to_error::Path, why: &str) -> FieldMismatch {
    if let Some(field) = quoted_after(why, "unknown field ") {
        return FieldMismatch::Unknown(field);
    }
    let named =
        quoted_after(why, "missing field ").or_else(|| quoted_after(why, "duplicate field "));
    let field = named.or_else(|| last_name(path)).unwrap_or_else(|| "body".to_owned());
    FieldMismatch::Invalid(Invalid::new(field, format!("is not valid: {why}")))
}

pub(super) fn quoted_after(text: &str, before: &str) -> Option<String> {
    let rest = text.strip_prefix(before)?.strip_prefix('`')?;
    rest.split_once('`').map(|(name, _)| name.to_owned())
}

/// The fields whose keys are never reported as field names.
const OPAQUE_FIELDS: [&str; 5] = ["metadata", "scaling", "settling", "costs", "weights"];

/// Returns the name of the innermost field that contains a parse error. Does not descend into
/// [`OPAQUE_FIELDS`].
fn last_name(path: &serde_path_to_error::Path) -> Option<String> {
    let mut name = None;
    for segment in path.iter() {
        if let serde_path_to_error::Segment::Map { key } = segment
            && !key.is_empty()
        {
            name = Some(key.clone());
            if OPAQUE_FIELDS.contains(&key.as_str()) {
                break;
            }
        }
    }
    name
}

/// Parses one item of a batch. On failure, the other items of the batch are not affected.
pub(crate) fn item_from_json<'a, T: Deserialize<'a>>(raw: &'a str) -> Result<T, ApiError> {
    if raw.starts_with('[') {
        return Err(Invalid::new("item", "must be a JSON object").into());
    }
    serde_json::from_str(raw).or_else(|_| {
        // Parse the item again, with a slower parser that reports where the error is.
        let mut reader = serde_json::Deserializer::from_str(raw);
        serde_path_to_error::deserialize(&mut reader).map_err(|e| {
            match classify_mismatch(e.path(), &e.inner().to_string()) {
                FieldMismatch::Unknown(_) => {
                    ApiError::new(Code::UnknownField, e.inner().to_string())
                }
                FieldMismatch::Invalid(invalid) => invalid.into(),
            }
        })
    })
}
