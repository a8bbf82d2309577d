//! Basic types shared by Roster's nodes and clients: names, limits, health, and the arithmetic of
//! hash rings.

pub mod duration;
pub mod health;
pub mod limits;
pub mod names;
pub mod quota;
pub mod ring;
pub mod shard;
