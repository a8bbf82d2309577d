//! What Roster's nodes and clients have in common below their messages: names, limits, health, and
//! the arithmetic of rings.

pub mod duration;
pub mod health;
pub mod limits;
pub mod names;
pub mod quota;
pub mod ring;
