//! Shared OpenAPI schemas for the strings and numbers in requests and responses.

use roster_registry::catalog::State;
use roster_registry::events::{Kind, Reason};
use roster_registry::health::{CheckStatus, HealthStatus};
use roster_registry::limits::{
    CAMPAIGN_VALUE_BYTES_MAX, CHECK_TEXT_BYTES_MAX, HEALTH_DETAIL_BYTES_MAX, ID_BYTES_MAX,
    OWNER_BYTES_MAX, PAYLOAD_BYTES_MAX, REASON_BYTES_MAX, RETRIES_MAX, RING_KEY_BYTES_MAX,
    RING_KEYS_MAX, RING_REPLICAS_MAX, RING_SEED_MAX, SHARD_COPIES_MAX, SHARD_COST_MAX,
    SHARD_ID_BYTES_MAX, SPLIT_VERSIONS_MAX, TAGS_MAX, TEXT_BYTES_MAX, TOKEN_NAME_BYTES_MAX,
    WEIGHT_MAX,
};
use roster_types::shard::{CostSource, HandoverMode};
use utoipa::openapi::schema::{ArrayBuilder, ObjectBuilder, Type};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use crate::error::Outcome;
use crate::keys::Keys;
use crate::query::{LIMIT_DEFAULT, LIMIT_MAX};
use crate::scalar::{Base64, Hex, Millis, Moment};

/// A pattern that matches strings without control characters.
const NO_CONTROLS: &str = r"^[^\u0000-\u001f\u007f-\u009f]*$";

/// A pattern that matches canonical, padded base64.
const BASE64: &str =
    r"^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$";

/// A pattern that matches a duration: either 0, or a sequence of numbers with units.
const DURATION: &str = "^0$|^ *([0-9]+ *(ns|nsec|us|usec|ms|msec|s|sec|secs|second|seconds|m|min|mins|minute|minutes|h|hr|hrs|hour|hours|d|day|days|w|week|weeks) *)+$";

/// Maximum length in bytes of a duration string such as `1m30s`.
const DURATION_BYTES_MAX: usize = 64;

macro_rules! schemas {
    ($($(#[doc = $doc:literal])+ $name:ident as $schema_name:expr, $schema:expr;)*) => {$(
        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                let description = concat!($($doc),+).trim();
                $schema.description(Some(description)).into()
            }
        }

        impl ToSchema for $name {
            fn name() -> std::borrow::Cow<'static, str> {
                $schema_name.into()
            }
        }
    )*};
}

macro_rules! described {
    ($($(#[doc = $doc:literal])+ $name:ident = $schema:expr;)*) => {
        $($(#[doc = $doc])+ pub enum $name {})*
        schemas! { $($(#[doc = $doc])+ $name as stringify!($name), $schema;)* }
    };
}

fn text() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}

fn text_up_to(bytes: usize) -> ObjectBuilder {
    text().max_length(Some(bytes))
}

fn words(words: impl IntoIterator<Item = &'static str>) -> ObjectBuilder {
    text().enum_values(Some(words))
}

fn separated_by_commas(words: &[&str]) -> ObjectBuilder {
    let one = format!("({})", words.join("|"));
    text().pattern(Some(format!("^{one}(,{one})*$")))
}

fn integer(from: u64, to: u64) -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(from)).maximum(Some(to))
}

described! {
    /// A name or an id: 1 to 1,024 bytes of UTF-8 without control characters. In a path it is a
    /// single segment, percent-encoded (`/` as `%2F`).
    Name = text_up_to(ID_BYTES_MAX).min_length(Some(1)).pattern(Some(NO_CONTROLS)).examples(["pay"]);
    /// The id of a shard: `<app>/<instance>`, where `%` and `/` in the app's name are written `%25`
    /// and `%2F`.
    ShardText = text_up_to(SHARD_ID_BYTES_MAX)
        .min_length(Some(1))
        .pattern(Some(NO_CONTROLS))
        .examples(["pay/10.0.0.1:8719"]);
    /// A session id, which is the session's number as a string. The client that opened the session
    /// gets the full id, in which the number is followed by a dot and a secret code.
    SessionText = text_up_to(37)
        .min_length(Some(1))
        .pattern(Some(r"^[0-9]{1,20}(\.[0-9a-f]{16})?$"))
        .examples(["1797907650123001.9f3c2a81b04d5e6f"]);
    /// The name of a token.
    TokenText = text_up_to(TOKEN_NAME_BYTES_MAX)
        .min_length(Some(1))
        .pattern(Some("^[a-z0-9-]{1,40}$"))
        .examples(["ci"]);
    /// A SHA-256 digest as 64 hexadecimal digits.
    Sha256Text = text().pattern(Some("^[0-9a-fA-F]{64}$"));
    /// A string of at most 1,024 bytes without control characters.
    ShortText = text_up_to(TEXT_BYTES_MAX).pattern(Some(NO_CONTROLS));
    /// An IP address or a host name; empty if there is none.
    Address = text_up_to(TEXT_BYTES_MAX).pattern(Some(NO_CONTROLS)).examples(["10.0.0.1"]);
    /// The reason for an operator's action, at most 1,024 bytes.
    ReasonText = text_up_to(REASON_BYTES_MAX).examples(["disk is replaced"]);
    /// A duration from now (`"2h"`), or a time in the future (RFC 3339).
    Expires = text().min_length(Some(1)).examples(["2h"]);
    /// Distinguishes several lock owners within one session; at most 1,024 bytes.
    OwnerText = text_up_to(OWNER_BYTES_MAX).examples(["nightly"]);
    /// The value that a candidate publishes while it leads, at most 4,096 bytes.
    CandidateValue = text_up_to(CAMPAIGN_VALUE_BYTES_MAX).examples(["10.0.0.1:8719"]);
    /// A TCP port, 0 to 65,535.
    Port = integer(0, u16::MAX.into()).examples([8719]);
    /// The relative weight of an instance, from 1 to 1,024.
    Weight = integer(1, WEIGHT_MAX.into()).examples([1]);
    /// A map of string keys to string values, at most 16 KiB in total.
    MetadataText = ObjectBuilder::new().additional_properties(Some(Schema::from(text().build())));
    /// A list of tags (labels without a value), at most 64 KiB in total. Order and duplicates are
    /// preserved.
    Tags = ArrayBuilder::new().items(text()).max_items(Some(TAGS_MAX));
    /// Up to 64 KiB of arbitrary bytes, as base64 with padding.
    Payload = text_up_to(PAYLOAD_BYTES_MAX.div_ceil(3) * 4)
        .pattern(Some(BASE64))
        .content_encoding("base64");
    /// The number of workers that hold each key, from 1 to 16. The key's owner counts as one of
    /// them.
    Replicas = integer(1, RING_REPLICAS_MAX.into());
    /// The seed for hashing keys and ids, 0 to 2^53-1.
    Seed = integer(0, RING_SEED_MAX);
    /// The number of workers per shard, from 1 to 16. One worker holds the shard. The others are
    /// standbys, which can preload the shard's data.
    Copies = integer(1, SHARD_COPIES_MAX.into());
    /// How much work a shard is, in a unit of your choice: 0 to 1,000,000, rounded to thousandths.
    ShardCost = ObjectBuilder::new()
        .schema_type(Type::Number)
        .minimum(Some(0))
        .maximum(Some(SHARD_COST_MAX));
    /// Where the costs of shards come from: all are `equal`, they are the `weight` of each instance
    /// or static shard, or they are `reported` by the workers.
    CostName = words(CostSource::ALL.map(CostSource::as_str));
    /// How a shard passes to the next worker. With `stop-first`, that worker learns of it when the
    /// holder has stopped. With `prepare`, it loads what it needs before the holder stops. With
    /// `overlap`, it starts before the holder stops.
    HandoverName = words(HandoverMode::ALL.map(HandoverMode::as_str));
    /// The percentage of an app's calls that the instances of each version get: at most 16 whole
    /// numbers that add up to 100, or none.
    VersionSplit = ObjectBuilder::new()
        .property_names(Some(text_up_to(TEXT_BYTES_MAX).pattern(Some(NO_CONTROLS))))
        .additional_properties(Some(Schema::from(integer(0, 100).build())))
        .max_properties(Some(SPLIT_VERSIONS_MAX));
    /// How often a failed call is repeated, from 0 to 4.
    Retries = integer(0, RETRIES_MAX.into());
    /// A number from 0 to 4,294,967,295.
    Count = integer(0, u32::MAX.into());
    /// The state of an instance. The states `up` and `suspect` (expired, but not evicted yet)
    /// depend on heartbeats. The other states come from the instance's reported health. An operator
    /// can also set `draining` or `maintenance` with an override, which takes precedence.
    InstanceState = words(State::ALL.map(State::as_str));
    /// An instance's self-reported health status. `starting` means that it has not been healthy
    /// yet.
    HealthWord = words(HealthStatus::ALL.map(HealthStatus::as_str));
    /// The result of a health check, at most 256 bytes.
    HealthDetail = text_up_to(HEALTH_DETAIL_BYTES_MAX).examples(["GET /health: 200 OK"]);
    /// The status of a check. With `warning`, the instance stays in service.
    CheckWord = words(CheckStatus::ALL.map(CheckStatus::as_str));
    /// A string of at most 256 bytes.
    CheckText = text_up_to(CHECK_TEXT_BYTES_MAX);
    /// The kind of object that an event is about.
    EventKind = words(Kind::VISIBLE.map(Kind::as_str));
    /// The scope of self-preservation, which slows down mass evictions. A scope covers all
    /// instances, the instances of one app, or the instances that send their heartbeats to one
    /// node.
    EvictionScope = words(["all", "app", "node"]);
    /// The type of an app, as a number. Sentinel clients report this number in the `app_type`
    /// parameter of their heartbeats. Ordinary apps have type 0.
    AppKind = ObjectBuilder::new()
        .schema_type(Type::Integer)
        .minimum(Some(i32::MIN))
        .maximum(Some(i32::MAX));
    /// The revision of an object's last change, as accepted by `If-Match`.
    Tag = text().pattern(Some("^\"r[0-9]+\"$")).examples(["\"r812\""]);
    /// A revision, which is the index of an entry in the Raft log. Incarnations, epochs (versions
    /// of rings and shard sets) and fencing tokens are revisions, too.
    Number = integer(0, u64::MAX);
    /// The size of a page.
    Limit = integer(1, LIMIT_MAX as u64).default(Some(LIMIT_DEFAULT.into()));
    /// The page size for a list that clients usually read in full.
    LongLimit = integer(1, LIMIT_MAX as u64).default(Some(LIMIT_MAX.into()));
    /// A string of 1 to 1,024 bytes without control characters.
    AuthorText = text_up_to(TEXT_BYTES_MAX).min_length(Some(1)).pattern(Some(NO_CONTROLS));
    /// A comma-separated list of instance states.
    StateList = separated_by_commas(&State::ALL.map(State::as_str));
    /// A comma-separated list of event kinds.
    KindList = separated_by_commas(&Kind::VISIBLE.map(Kind::as_str));
    /// A comma-separated list of event reasons.
    ReasonList = separated_by_commas(&Reason::CODES);
}

schemas! {
    /// A duration as a string of numbers with units (`10s`, `500ms`, `1m30s`). Responses use only
    /// `h`, `m`, `s` and `ms`.
    Millis as "Duration", text_up_to(DURATION_BYTES_MAX).pattern(Some(DURATION)).examples(["30s"]);
    /// A time, RFC 3339 with milliseconds, in UTC.
    Moment as "Moment", text()
        .pattern(Some(r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}\.[0-9]{3}Z$"))
        .examples(["2026-11-21T20:36:17.351Z"]);
    /// The outcome of a failed write: `none` (it had no effect and never will) or `unknown` (it may
    /// still take effect).
    Outcome as "WriteOutcome", words([Outcome::Nothing, Outcome::Unknown].map(Outcome::as_str));
    /// A 64-bit hash as 16 hexadecimal digits.
    Hex as "Hash", text().pattern(Some("^[0-9a-f]{16}$")).examples(["00000000000004d2"]);
    /// The keys to look up on a ring: at most 10,000 keys of up to 65,536 bytes each. In
    /// MessagePack, a key can be a string or a binary value.
    Keys as "Keys", ArrayBuilder::new()
        .items(text_up_to(RING_KEY_BYTES_MAX))
        .max_items(Some(RING_KEYS_MAX));
}

impl PartialSchema for Base64 {
    fn schema() -> RefOr<Schema> {
        Payload::schema()
    }
}

impl ToSchema for Base64 {
    fn name() -> std::borrow::Cow<'static, str> {
        Payload::name()
    }
}
