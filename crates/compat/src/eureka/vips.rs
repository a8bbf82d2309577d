//! VIP addresses, the service names under which Eureka clients look up an instance.
//!
//! They are stored in the instance's payload exactly as the client sent them. Payloads are not
//! subject to access control, so a client could claim another service's name there. A VIP address
//! is therefore used only if it matches the app's name or one of the instance's aliases.
//! Registering an alias requires a grant.

use std::collections::BTreeSet;

use roster_registry::names::AppName;
use serde_json::{Map, Value};
use smol_str::SmolStr;

use crate::discovery::Member;

/// The payload fields that contain VIP addresses.
pub(crate) const FIELDS: [&str; 2] = ["vipAddress", "secureVipAddress"];

/// The payload field that records when a Eureka client last changed its instance record, according
/// to the client's clock. The timestamp determines which of two registrations for an instance is
/// newer. Every Eureka registration stores it.
pub(crate) const DIRTY: &str = "lastDirtyTimestamp";

/// Returns whether an app is visible to Eureka clients, which requires an upper-case name.
pub(crate) fn is_shown(app: &AppName) -> bool {
    app.as_str().chars().all(|letter| letter.to_uppercase().eq([letter]))
}

/// Returns an instance's comma-separated VIP addresses from its parsed payload. `field` is the
/// payload field to read, and must be one of [`FIELDS`].
pub(crate) fn vips_in(payload: &Value, member: &Member<'_>, field: &str) -> Option<String> {
    let aliases = member.instance.profile.aliases();
    let is_granted = |list: &String| {
        other_services(list, member.app).all(|name| aliases.binary_search(&name).is_ok())
    };
    // Spring finds services by `vipAddress`, not by app name. So default to the app name if the
    // instance did not register through Eureka, or if its `vipAddress` contains a name that is not
    // one of its aliases.
    let needs_default =
        field == "vipAddress" && (!payload[DIRTY].is_u64() || payload[field].is_string());
    let stored = payload[field].as_str().map(str::to_owned).filter(is_granted);
    stored.or_else(|| needs_default.then(|| member.app.as_str().to_lowercase()).filter(is_granted))
}

/// Returns the sorted aliases for a Eureka registration with the given fields. The aliases are the
/// VIP addresses that differ from the app name.
pub(crate) fn aliases(fields: &Map<String, Value>, app: &AppName) -> Vec<SmolStr> {
    let lists = FIELDS.into_iter().filter_map(|field| fields.get(field)?.as_str());
    Vec::from_iter(BTreeSet::from_iter(lists.flat_map(|list| other_services(list, app))))
}

/// Splits a comma-separated list of VIP addresses into service names, leaving out the app's own
/// name. Eureka clients compare names in upper case, so `cart` is returned as `CART`.
fn other_services(list: &str, app: &AppName) -> impl Iterator<Item = SmolStr> {
    let names = list.split(',').map(|name| SmolStr::from(name.trim().to_uppercase()));
    names.filter(|name| !name.is_empty() && name != app.as_str())
}
