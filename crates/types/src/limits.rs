//! Defines Roster's limits and explains why each one exists. Times are in milliseconds, and sizes
//! are in bytes.
//!
//! A request that exceeds a limit gets a 4xx response that names the offending field. The error
//! codes are documented on the constants below.

/// Maximum length of instance ids, idempotency keys, and the names of apps, documents, shard sets,
/// locks and elections. Error if exceeded: `invalid-<field>`.
pub const ID_BYTES_MAX: usize = 1024;

/// Maximum length of an instance's `ip`, `hostname`, `version` and `zone` fields. Also applies to
/// session names and document authors.
pub const TEXT_BYTES_MAX: usize = 1024;

/// Maximum total size of the keys and values in an instance's metadata. This limit ensures that a
/// list of 10,000 instances is small enough for a client to read.
pub const METADATA_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of entries in an instance's metadata. It bounds the cost of a filter that loops
/// over them.
pub const METADATA_ENTRIES_MAX: usize = 256;

/// Maximum number of tags per instance. It bounds the cost of a filter that loops over them.
pub const TAGS_MAX: usize = 256;

/// Maximum total size of an instance's tags. It keeps lists of instances small enough for a client
/// to read, and leaves room for frameworks that describe their endpoints in tags.
pub const TAGS_BYTES_MAX: usize = 64 * 1024;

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

/// Maximum nesting depth of arrays and objects in a document. A deeper document is rejected with
/// `invalid-value`.
///
/// Common JSON parsers allow only 128 levels, and responses wrap the document in a few extra
/// levels.
pub const DOCUMENT_DEPTH_MAX: usize = 100;

/// Maximum length of the reason that an operator gives for an action, such as draining an instance.
pub const REASON_BYTES_MAX: usize = 1024;

/// Maximum length of the `detail` string of an instance's health.
pub const HEALTH_DETAIL_BYTES_MAX: usize = 256;

/// Maximum number of checks of an instance, including those of its host. Error if exceeded:
/// `invalid-checks`.
pub const CHECK_RESULTS_MAX: usize = 64;

/// Maximum length of a check's name, kind, notes and output. Error if exceeded: `invalid-checks`.
pub const CHECK_TEXT_BYTES_MAX: usize = 256;

/// The TTL of a persistent instance, which needs no heartbeats and never expires.
pub const TTL_MS_PERSISTENT: u64 = 0;

/// The minimum TTL. With a shorter TTL, instances could expire during a single Raft election.
pub const TTL_MS_MIN: u64 = 1_000;

/// The longest TTL.
pub const TTL_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// The TTL for instances and sessions that do not specify one.
pub const TTL_MS_DEFAULT: u64 = 15_000;

/// Minimum length of the default grace period after a restore from a backup.
///
/// During the grace period, the cluster grants no locks or shards. Clients may have acquired locks
/// or shards after the backup was made, and the restored cluster does not know about these clients.
/// The grace period lets their leases expire, provided that their TTL is at most twice
/// [`TTL_MS_DEFAULT`].
pub const GRACE_MS_MIN: u64 = 2 * TTL_MS_DEFAULT;

/// Number of heartbeats that a client is asked to send within one TTL.
pub const HEARTBEATS_PER_TTL: u64 = 3;

/// The largest weight of an instance; the smallest is 1.
pub const WEIGHT_MAX: u16 = 1024;

/// Maximum number of instances, lock requests and held keys attached to one session. Ending the
/// session removes all of them in one log entry, whose work must stay bounded. Error if exceeded:
/// 429 `rate-limited`.
pub const SESSION_ATTACHMENTS_MAX: usize = 10_000;

/// Maximum number of sessions that one `Evict` command ends; the rest go into the next command.
pub const EVICTION_SESSIONS_MAX: usize = 1_000;

/// Maximum number of instances that one `Evict` command removes; the rest go into the next command.
pub const EVICTION_INSTANCES_MAX: usize = 10_000;

/// Maximum number of sessions that one `Suspect` command marks or unmarks as suspect; the rest go
/// into the next command.
pub const SUSPECT_CHANGES_MAX: usize = 1_000;

/// Maximum size of an encoded command. A batch that exceeds this size is split. Other commands that
/// exceed it are rejected as `too-large`.
pub const COMMAND_BYTES_MAX: usize = 256 * 1024;

/// Maximum number of items in one `POST /v1/instances:batch`.
pub const BATCH_ITEMS_MAX: usize = 5_000;

/// How long the response to a request with an idempotency key is cached for retries. Time in which
/// the cluster has no leader does not count.
pub const IDEMPOTENCY_MS: u64 = 10 * 60 * 1000;

/// Maximum total size of the responses cached for idempotency keys, including the keys.
///
/// To keep a single token from filling the cache, each token is limited as well. Once a token's
/// responses take up at least as much space as remains free, it cannot add more. Requests that
/// exceed a limit are rejected with 429 `rate-limited`.
pub const IDEMPOTENCY_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Each cached response counts as at least this many bytes towards `IDEMPOTENCY_BYTES_MAX`. This
/// limits the number of cached responses to 262,144. A batch request that is split into several log
/// entries has one response per entry.
pub const IDEMPOTENCY_BYTES_COUNTED_MIN: u64 = 1024;

/// Maximum number of timers that fire while one log entry is applied. The limit keeps each entry
/// fast to apply. Any other timers that are due fire with the next entry. Timers are used, for
/// example, to remove cached responses and to end an instance's `draining` state.
pub const TIMERS_PER_ENTRY_MAX: usize = 1_000;

/// Writes that change at most this many records are applied directly on Raft's threads. This is
/// about a millisecond of work.
pub const SMALL_WORK_MAX: usize = 256;

/// A write is *large* if it could change at least this many records. Large writes count against the
/// `work_percent` quota of the sender's access token.
///
/// This number also limits how many smaller writes can run at once. Together, they may change at
/// most this many records per token and node.
pub const LARGE_WORK: usize = 4_096;

/// Number of log entries between two recorded checksums of the state. All nodes record theirs at
/// the log indexes divisible by this number, so that the checksums can be compared.
pub const STATE_HASH_EVERY: u64 = 1_024;

/// Number of recent state hashes that a node keeps for comparison with other nodes.
pub const STATE_HASHES_RETAINED: usize = 64;

// Limits of rings.

/// Maximum length in raw bytes of a key in a hash ring lookup. Keys are hashed, not stored, so this
/// limit only bounds the size of the request. Error if exceeded: `invalid-key`.
pub const RING_KEY_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of keys whose owners one request may look up on a ring, so that the response
/// stays bounded. Error if exceeded: `too-large`.
pub const RING_KEYS_MAX: usize = 10_000;

/// Maximum number of owners per key on a ring. The minimum is 1. Values outside this range are
/// rejected with `invalid-replicas`.
pub const RING_REPLICAS_MAX: u8 = 16;

/// Maximum total weight of the instances on a ring. An instance that would exceed the limit does
/// not join the ring. Each unit of weight takes one slot in the ring's table. At the limit, the
/// table uses 4 MiB on every node and in every client.
pub const RING_SLOTS_MAX: usize = 1 << 20;

/// Maximum value of a ring's seed. This is the largest integer that all JSON parsers read exactly.
/// Larger values are rejected with `invalid-seed`.
pub const RING_SEED_MAX: u64 = (1 << 53) - 1;

/// Maximum number of apps with per-app metrics enabled, each of which adds time series to
/// `/metrics`. Error if exceeded: 429 `rate-limited`.
pub const APPS_WITH_METRICS_MAX: usize = 10_000;

/// How long an app that nobody has configured may have no instances before it is deleted, in
/// milliseconds. It is longer than a weekend.
pub const IMPLICIT_APP_EMPTY_MS: u64 = 72 * 60 * 60 * 1000;

/// Maximum warm-up period for an app's instances, in milliseconds. Larger values are rejected with
/// `invalid-warm_up`.
pub const WARM_UP_MS_MAX: u64 = 60 * 60 * 1000;

/// Maximum value of an app's `settle` setting, in milliseconds. Larger values are rejected with
/// `invalid-settle`.
///
/// Some clients cannot acknowledge that an instance was drained (taken out of service). `settle` is
/// how long the drain waits for those clients to stop using the instance.
pub const SETTLE_MS_MAX: u64 = 10 * 60 * 1000;

/// Maximum number of versions in an app's split. Error if exceeded: `invalid-split`.
pub const SPLIT_VERSIONS_MAX: usize = 16;

/// Maximum of an app's `retries`. gRPC makes at most five attempts. Error if exceeded:
/// `invalid-retries`.
pub const RETRIES_MAX: u8 = 4;

/// Maximum of an app's `call_timeout`, in milliseconds. Error if exceeded: `invalid-call_timeout`.
pub const CALL_TIMEOUT_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// How long an app's size at an operator's drain is remembered, in milliseconds. Within this time,
/// instances that have left are expected to register again.
pub const RECENT_SIZE_MS: u64 = 60 * 60 * 1000;

/// Maximum number of apps that the rejection of a drain names. Further apps are only counted.
pub const REJECTION_APPS_MAX: usize = 20;

// Limits of hosts.

/// How long a token owns a host after its last agent there has stopped, in milliseconds.
pub const HOST_OWNED_MS: u64 = 72 * 60 * 60 * 1000;

/// Maximum number of hosts that are remembered for one token. Beyond it, the host that would expire
/// first is forgotten, unless it is drained. Containers often have a new host name at every start.
pub const HOST_RECORDS_PER_TOKEN_MAX: usize = 25_000;

/// Maximum number of drained hosts with the same address that are searched when an instance
/// registers itself with that address.
pub const HOSTS_PER_ADDRESS_MAX: usize = 16;

// Limits of shard sets.

/// Maximum number of static shards in a set. Error if exceeded: `invalid-shards`.
pub const STATIC_SHARDS_MAX: u32 = 100_000;

/// Maximum length of a shard id, `<app>/<instance id>`. Escaping can turn each byte of the app name
/// into three, such as `%2F`.
pub const SHARD_ID_BYTES_MAX: usize = 3 * ID_BYTES_MAX + 1 + ID_BYTES_MAX;

/// Maximum number of workers per shard: its holder, plus those that stand by to take it over. Error
/// if exceeded: `invalid-value`.
pub const SHARD_COPIES_MAX: u8 = 16;

/// Maximum number of shard sets per cluster. Each has its own metrics, and may have to be updated
/// whenever an instance changes. Error if exceeded: 429 `rate-limited`.
pub const SHARD_SETS_MAX: usize = 1_000;

/// Maximum number of apps in a shard set's configuration. Error if exceeded: `invalid-apps`.
pub const SHARD_SET_APPS_MAX: usize = 1_000;

/// Maximum number of shards that one request may release. Error if exceeded: `too-large`.
pub const RELEASES_MAX: usize = 10_000;

/// Maximum cost of one shard. Error if exceeded: `invalid-costs` or `invalid-weights`.
pub const SHARD_COST_MAX: u32 = 1_000_000;

/// Maximum length of the error with which a worker releases a shard. A longer one is truncated.
pub const SHARD_ERROR_BYTES_MAX: usize = 256;

/// Maximum of a shard set's timeouts and delays. Error if exceeded: `invalid-value`.
pub const SHARD_DELAY_MS_MAX: u64 = 24 * 60 * 60 * 1_000;

/// Maximum number of steps that one rebalance may spend searching for standbys. A standby is a
/// worker that is prepared to take over a shard.
///
/// A rebalance prefers to move a shard to one of its standbys. Once this limit is reached, the
/// remaining shards go to any worker that has less than its share of the shards.
///
/// The search takes `sum of weights + workers * standbys^2` steps per shard. For example, with
/// 10,000 workers of weight 1 and one standby per shard, the limit is enough for 500 shards.
///
/// Rebalances run in the state machine, so they must be quick, and all nodes must use the same
/// limit.
pub const STANDBY_SEARCH_STEPS_MAX: u64 = 10_000_000;

// Limits of locks and elections.

/// Maximum length of the `owner` name in a lock request. The name lets one session make several
/// independent requests. A longer name is rejected with `invalid-owner`.
pub const OWNER_BYTES_MAX: usize = 1024;

/// Maximum size of the value that a candidate in an election publishes, such as its address. Error
/// if exceeded: `invalid-value`.
pub const CAMPAIGN_VALUE_BYTES_MAX: usize = 4 * 1024;

/// Maximum number of holders and waiters of one lock or election. Error if exceeded: 429
/// `rate-limited`.
pub const LOCK_REQUESTS_MAX: usize = 10_000;

// Limits of the key-value store.

/// Maximum size of a key's value. Error if exceeded: `too-large`.
pub const VALUE_BYTES_MAX: usize = 512 * 1024;

/// Maximum number of operations in a transaction. Error if exceeded: `too-large`.
pub const TRANSACTION_OPERATIONS_MAX: usize = 128;

/// Maximum size of an encoded transaction. It replaces `COMMAND_BYTES_MAX`, which is too small for
/// the largest value. Error if exceeded: `too-large`.
pub const TRANSACTION_BYTES_MAX: usize = 640 * 1024;

/// Maximum size of the keys and values that a transaction returns. They are sent between nodes, and
/// cached for retries. Error if exceeded: `too-large`.
pub const TRANSACTION_RESULT_BYTES_MAX: usize = 1024 * 1024;

/// How long the response to a transaction with an idempotency key is cached. It is shorter than
/// `IDEMPOTENCY_MS`, so that the cache has room for thousands of writes a second.
pub const TRANSACTION_IDEMPOTENCY_MS: u64 = 30 * 1000;

/// Maximum number of deleted keys that are remembered. Beyond it they are all forgotten, and every
/// prefix counts as changed once.
pub const TOMBSTONES_MAX: usize = 4_096;

/// Maximum time for which the keys of an ended session cannot be acquired.
pub const LOCK_DELAY_MS_MAX: u64 = 60 * 1000;

/// The longest TTL of a session that was opened through another registry's protocol.
pub const FOREIGN_TTL_MS_MAX: u64 = 2 * TTL_MS_MAX;

// Limits of tokens.

/// Maximum length of a token's name.
pub const TOKEN_NAME_BYTES_MAX: usize = 40;

/// Maximum number of tokens in a cluster. Error if exceeded: 429 `rate-limited`.
pub const TOKENS_MAX: usize = 20_000;

/// Maximum number of grants per token. Error if exceeded: `invalid-grants`.
pub const GRANTS_MAX: usize = 64;

/// Maximum number of valid secrets per token. A token has more than one during a rotation. Error
/// if exceeded: 429 `rate-limited`.
pub const TOKEN_SECRETS_MAX: usize = 8;

/// Default quota for the number of objects that a token may store. Error if exceeded: 429
/// `rate-limited`.
pub const QUOTA_OBJECTS_DEFAULT: u64 = 100_000;

/// Default quota for the number of bytes that a token may store. A write that would exceed the
/// quota is rejected with 429 `rate-limited`.
pub const QUOTA_BYTES_DEFAULT: u64 = 64 * 1024 * 1024;

/// Default quota for the number of shard sets per token. Error if exceeded: 429 `rate-limited`.
pub const QUOTA_SHARD_SETS_DEFAULT: u64 = 100;

/// Maximum number of matching apps that a case-insensitive name lookup returns.
pub const CASE_VARIANTS_MAX: usize = 8;
