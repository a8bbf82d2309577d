//! The limits of a node that its settings choose.

/// Limits on the resources that all clients of a node may use together. A token's default quotas
/// are fractions of these limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLimits {
    pub connections: u64,
    /// Maximum number of concurrent watches, long polls and waiting lock requests.
    pub watches: u64,
    /// Maximum total size in bytes of the requests being served and the responses being sent.
    pub bytes_in_flight: u64,
    /// Maximum size of the state in bytes, as counted for quotas. At this size, writes that would
    /// grow the state are rejected.
    pub state_bytes: u64,
    /// Maximum number of searches and large list requests that are processed concurrently. Must be
    /// at least 1.
    pub background_tasks: u64,
}

impl Default for NodeLimits {
    fn default() -> Self {
        Self {
            connections: 50_000,
            watches: 20_000,
            bytes_in_flight: 256 << 20,
            state_bytes: 2 << 30,
            background_tasks: 2,
        }
    }
}
