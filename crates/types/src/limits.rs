//! All limits, each with its reason. Times are in milliseconds, sizes in bytes. A request that
//! exceeds a limit gets a 4xx response that names the field. The comments give the error code of
//! that response.

/// Maximum length of instance ids, idempotency keys, and the names of apps, documents, shard sets,
/// locks and elections. Error if exceeded: `invalid-<field>`.
pub const ID_BYTES_MAX: usize = 1024;

/// Maximum length of `ip`, `hostname`, `version`, `zone`, a session's `name` and a document's
/// author.
pub const TEXT_BYTES_MAX: usize = 1024;

/// Maximum total size of the keys and values in an instance's metadata. It keeps a list of 10,000
/// instances small enough for a client to read.
pub const METADATA_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of entries in an instance's metadata. It bounds the cost of a filter that loops
/// over them.
pub const METADATA_ENTRIES_MAX: usize = 256;

/// Maximum number and total size of an instance's tags, for the same reasons as those of its metadata.
pub const TAGS_MAX: usize = 256;
pub const TAGS_BYTES_MAX: usize = 16 * 1024;

/// Maximum size of an instance's payload after base64 decoding.
pub const PAYLOAD_BYTES_MAX: usize = 64 * 1024;

/// Maximum size of a document as sent by its writer. The limit is below `COMMAND_BYTES_MAX`, so
/// that a document always fits into a log entry. Error if exceeded: `too-large`.
pub const DOCUMENT_BYTES_MAX: usize = 128 * 1024;

/// Maximum total size of an app's documents, so that a list of them fits into one response. Error
/// if exceeded: `too-large`.
pub const DOCUMENTS_BYTES_MAX: u64 = 1024 * 1024;

/// A document counts as at least this many bytes towards `DOCUMENTS_BYTES_MAX`, even if it is
/// smaller. This limits an app to 8,192 documents. Their number must be bounded, because deleting
/// the app emits an event for each of them in a single log entry.
pub const DOCUMENT_BYTES_COUNTED_MIN: u64 = 128;

/// Maximum nesting depth of arrays and objects in a document: common JSON parsers stop at 128, and
/// responses wrap the document in a few more levels. Error if exceeded: `invalid-value`.
pub const DOCUMENT_DEPTH_MAX: usize = 100;

/// Maximum length of the reason that an operator gives for an action, such as draining an instance.
pub const REASON_BYTES_MAX: usize = 1024;

/// Maximum length of the text that goes with an instance's health.
pub const HEALTH_DETAIL_BYTES_MAX: usize = 256;

/// The TTL of a persistent instance, which needs no heartbeats and never expires.
pub const TTL_MS_PERSISTENT: u64 = 0;

/// The shortest TTL. With less, instances could expire during a single Raft election.
pub const TTL_MS_MIN: u64 = 1_000;

/// The longest TTL.
pub const TTL_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// TTL of instances and sessions that request none.
pub const TTL_MS_DEFAULT: u64 = 15_000;

/// The shortest default of the grace period after a restore. It covers holders that the backup does
/// not know, if their TTL is at most twice the default.
pub const GRACE_MS_MIN: u64 = 2 * TTL_MS_DEFAULT;

/// Number of heartbeats that a client is asked to send within one TTL.
pub const HEARTBEATS_PER_TTL: u64 = 3;

/// The largest weight of an instance; the smallest is 1.
pub const WEIGHT_MAX: u16 = 1024;

/// Maximum number of instances and lock requests attached to one session. Ending the session
/// removes all of them in one log entry, whose work must stay bounded. Error if exceeded: 429
/// `rate-limited`.
pub const SESSION_ATTACHMENTS_MAX: usize = 10_000;

/// Maximum number of sessions that one `Evict` command ends; the rest go into the next command.
pub const EVICTION_SESSIONS_MAX: usize = 1_000;

/// Maximum number of instances that one `Evict` command removes; the rest go into the next command.
pub const EVICTION_INSTANCES_MAX: usize = 10_000;

/// Maximum number of sessions that one `Suspect` command marks or unmarks as suspect; the rest go
/// into the next command.
pub const SUSPECT_CHANGES_MAX: usize = 1_000;

/// Maximum size of an encoded command. Larger batches are split; any other larger command is
/// rejected as `too-large`.
pub const COMMAND_BYTES_MAX: usize = 256 * 1024;

/// Maximum number of items in one `POST /v1/instances:batch`.
pub const BATCH_ITEMS_MAX: usize = 5_000;

/// Time for which the response to a request with an idempotency key is kept for retries. Time in
/// which the cluster has no leader does not count.
pub const IDEMPOTENCY_MS: u64 = 10 * 60 * 1000;

/// Maximum total size of the responses kept for idempotency keys, including the keys. A token gets
/// no more of it than is still free, so it always leaves room for the others. Error if exceeded: 429
/// `rate-limited`.
pub const IDEMPOTENCY_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// A response counts as at least this many bytes towards `IDEMPOTENCY_BYTES_MAX`, which limits their
/// number to 262,144. A batch request that is split into several log entries has one per entry.
pub const IDEMPOTENCY_BYTES_COUNTED_MIN: u64 = 1024;

/// Maximum number of timers that fire while one log entry is applied, so that no entry takes long.
/// Other due timers wait for the next entry. Timers expire things such as cached responses and an
/// instance's `draining` state.
pub const TIMERS_PER_ENTRY_MAX: usize = 1_000;

/// Maximum number of records whose change is applied on Raft's threads: about a millisecond of work.
pub const SMALL_WORK_MAX: usize = 256;

/// Number of records that a write may change from which it is large, and counts towards its token's
/// quota `work_percent`. A token's other writes through one node change at most this many at a time.
pub const LARGE_WORK: usize = 4_096;

/// Number of log entries between two recorded checksums of the state. All nodes record theirs at
/// the log indexes divisible by this number, so that the checksums can be compared.
pub const STATE_HASH_EVERY: u64 = 1_024;

/// Number of recent state hashes that a node keeps for comparison with other nodes.
pub const STATE_HASHES_RETAINED: usize = 64;

// Limits of rings.

/// Maximum length of a key whose owner a client looks up, as raw bytes. Keys are hashed, not
/// stored, so this limit only bounds the request. Error if exceeded: `invalid-key`.
pub const RING_KEY_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of keys whose owners one request may look up on a ring, so that the response
/// stays bounded. Error if exceeded: `too-large`.
pub const RING_KEYS_MAX: usize = 10_000;

/// The largest number of owners of a key; the smallest is 1. Error if exceeded: `invalid-replicas`.
pub const RING_REPLICAS_MAX: u8 = 16;

/// Maximum total weight of the instances on a ring. Each unit of weight takes one slot in the
/// ring's table, and this many slots take 4 MiB on every node and in every client. An instance that
/// would exceed the limit does not join the ring.
pub const RING_SLOTS_MAX: usize = 1 << 20;

/// The largest seed of a ring: the largest integer that all JSON parsers read exactly. Error if
/// exceeded: `invalid-seed`.
pub const RING_SEED_MAX: u64 = (1 << 53) - 1;

/// Maximum number of apps with per-app metrics enabled, each of which adds time series to
/// `/metrics`. Error if exceeded: 429 `rate-limited`.
pub const APPS_WITH_METRICS_MAX: usize = 200;

/// Maximum warm-up of an app's instances, in milliseconds. Error if exceeded: `invalid-warm_up`.
pub const WARM_UP_MS_MAX: u64 = 60 * 60 * 1000;

/// Maximum settling time of an app's subscribers, in milliseconds. Error if exceeded: `invalid-settle`.
pub const SETTLE_MS_MAX: u64 = 10 * 60 * 1000;

// Limits of shard sets.

/// Maximum number of static shards in a set. Error if exceeded: `invalid-shards`.
pub const STATIC_SHARDS_MAX: u32 = 100_000;

/// Maximum length of a shard id, `<app>/<instance id>`. Escaping can turn each byte of the app name
/// into three, such as `%2F`.
pub const SHARD_ID_BYTES_MAX: usize = 3 * ID_BYTES_MAX + 1 + ID_BYTES_MAX;

/// Maximum number of workers per shard: its holder, plus those that stand by to take it over. Error
/// if exceeded: `invalid-value`.
pub const SHARD_COPIES_MAX: u8 = 16;

/// Maximum number of shard sets per cluster. The limit is low because every change of an instance
/// checks all sets. Error if exceeded: 429 `rate-limited`.
pub const SHARD_SETS_MAX: usize = 64;

/// Maximum number of apps that a shard set may list. Error if exceeded: `invalid-apps`.
pub const SHARD_SET_APPS_MAX: usize = 1_000;

/// Maximum number of shards that one request may release. Error if exceeded: `too-large`.
pub const RELEASES_MAX: usize = 10_000;

/// Limit on the work that one rebalance spends on looking up standbys, the workers that are
/// prepared to take a shard over. A shard that moves goes to one of its standbys if possible. Past
/// the limit, it goes to any worker that has less than its share.
///
/// One lookup costs `sum of weights + workers * standbys^2` steps. With 10,000 workers of weight 1
/// and one standby per shard, the limit allows 500 lookups. Rebalances run in the state machine, so
/// they must be quick, and all nodes must use the same limit.
pub const STANDBY_SEARCH_STEPS_MAX: u64 = 10_000_000;

// Limits of locks and elections.

/// Maximum length of a lock request's `owner`, a name that distinguishes the requests of one
/// session. Error if exceeded: `invalid-owner`.
pub const OWNER_BYTES_MAX: usize = 1024;

/// Maximum size of the value that a candidate in an election publishes, such as its address. Error
/// if exceeded: `invalid-value`.
pub const CAMPAIGN_VALUE_BYTES_MAX: usize = 4 * 1024;

/// Maximum number of holders and waiters of one lock or election. Error if exceeded: 429
/// `rate-limited`.
pub const LOCK_REQUESTS_MAX: usize = 10_000;

/// Maximum length of a token's name.
pub const TOKEN_NAME_BYTES_MAX: usize = 40;

/// Maximum number of tokens in a cluster. Error if exceeded: 429 `rate-limited`.
pub const TOKENS_MAX: usize = 1_000;

/// Maximum number of grants of one token. Error if exceeded: `invalid-grants`.
pub const GRANTS_MAX: usize = 64;

/// Maximum number of secrets of one token that are valid at the same time, as during a rotation.
pub const TOKEN_SECRETS_MAX: usize = 2;

/// Number of objects that a token may store, unless it has another quota. Error if exceeded: 429
/// `rate-limited`.
pub const QUOTA_OBJECTS_DEFAULT: u64 = 25_000;

/// Bytes that a token may store, unless it has another quota. Error if exceeded: 429 `rate-limited`.
pub const QUOTA_BYTES_DEFAULT: u64 = 64 * 1024 * 1024;

/// Number of shard sets that a token may have, unless it has another quota. Error if exceeded: 429
/// `rate-limited`.
pub const QUOTA_SHARD_SETS_DEFAULT: u64 = SHARD_SETS_MAX as u64 / 4;

/// Maximum number of apps that are found by one name in different cases.
pub const CASE_VARIANTS_MAX: usize = 8;

/// Maximum length in bytes of a name that is found in any case. The search takes its square.
pub const SPELLED_BYTES_MAX: usize = 128;
