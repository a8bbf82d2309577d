//! The position of a lease in the lease table, by which indexes and caches refer to it.

/// Number of partitions of the lease table. Each has its own lock, so that registrations and
/// heartbeats of different sessions do not wait for each other, and a growing partition blocks only
/// its own sessions.
pub const PARTS: u64 = 256;

/// Position of a lease in the table: the number of its partition in the low bits, and its index in
/// that partition in the high bits. Once a session has ended, another one may get its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeasePosition(pub(super) u32);

impl LeasePosition {
    pub(super) fn new(part: u64, number: u32) -> Self {
        Self((number * PARTS as u32) | part as u32)
    }

    pub(super) fn part(self) -> usize {
        (self.0 % PARTS as u32) as usize
    }

    pub(super) fn number(self) -> u32 {
        self.0 / PARTS as u32
    }
}
