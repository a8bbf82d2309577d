//! The hash functions used for consistent hashing. Every implementation must produce bit-identical
//! results. `docs/reference/ring.md` lists the common reasons why results differ.

use twox_hash::XxHash64;

/// The increment of the SplitMix64 random number generator. The ring derives a series of hashes
/// from a single hash by adding multiples of this constant. A key lookup needs one such hash per
/// probe, and a worker needs one per virtual node.
pub const GAMMA: u64 = 0x9E37_79B9_7F4A_7C15;

/// XXH64 of raw bytes.
pub fn xxh64(bytes: &[u8], seed: u64) -> u64 {
    XxHash64::oneshot(seed, bytes)
}

/// SplitMix64's output function: a permutation of the 64-bit numbers in which each input bit
/// affects every output bit.
pub const fn mix64(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    number ^ (number >> 31)
}

/// Jump consistent hash: maps a hash to one of `0..buckets`. `buckets` must not be 0.
pub fn jump(hash: u64, buckets: u32) -> u32 {
    debug_assert!(buckets > 0, "jump hash needs at least one bucket");
    jump_consistent_hash::hash(hash, buckets as usize)
}

/// Returns the hash of one of a worker's virtual nodes, for rendezvous hashing. The virtual node's
/// score for a key is computed by mixing this hash with the key's hash.
///
/// A worker with weight `w` has `w` virtual nodes. `copy` is the zero-based index of the virtual
/// node. `id_hash` is the XXH64 hash of the worker's id, computed with the ring's seed.
pub const fn token(id_hash: u64, copy: u64) -> u64 {
    mix64(id_hash.wrapping_add(GAMMA.wrapping_mul(copy)))
}
