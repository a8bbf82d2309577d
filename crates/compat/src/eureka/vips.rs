//! VIP addresses: the names by which Eureka's clients find an instance. They are in the instance's
//! payload, as its client wrote them. Anybody may write any payload, so they count only if they are
//! the name of its app or its aliases, for which it needed grants.

use std::collections::BTreeSet;

use roster_registry::names::AppName;
use serde_json::{Map, Value};
use smol_str::SmolStr;

use crate::discovery::Member;

/// The fields of a payload that have VIP addresses.
pub(crate) const FIELDS: [&str; 2] = ["vipAddress", "secureVipAddress"];

/// The field with the time at which a client last changed its record, by the client's clock. It
/// orders the registrations of an instance. Every registration through Eureka stores it.
pub(crate) const DIRTY: &str = "lastDirtyTimestamp";

/// Returns whether Eureka's clients see an app, which they do if its name is in upper case.
pub(crate) fn is_shown(app: &AppName) -> bool {
    app.as_str().chars().all(|letter| letter.to_uppercase().eq([letter]))
}

/// Returns one of the [`FIELDS`] of an instance's parsed payload: names, separated by commas.
pub(crate) fn vips_in(payload: &Value, member: &Member<'_>, field: &str) -> Option<String> {
    let aliases = member.instance.profile.aliases();
    let is_granted = |list: &String| {
        other_services(list, member.app).all(|name| aliases.binary_search(&name).is_ok())
    };
    // Spring finds services by `vipAddress`, not by the name of the app. So instances that did not
    // register through Eureka get one, and so do those whose own one is not granted.
    let needs_one =
        field == "vipAddress" && (!payload[DIRTY].is_u64() || payload[field].is_string());
    let given = payload[field].as_str().map(str::to_owned).filter(is_granted);
    given.or_else(|| needs_one.then(|| member.app.as_str().to_lowercase()).filter(is_granted))
}

/// Returns the aliases of an instance of `app` that registers with these fields, sorted.
pub(crate) fn aliases(fields: &Map<String, Value>, app: &AppName) -> Vec<SmolStr> {
    let lists = FIELDS.into_iter().filter_map(|field| fields.get(field)?.as_str());
    Vec::from_iter(BTreeSet::from_iter(lists.flat_map(|list| other_services(list, app))))
}

/// Returns every service but `app` as which Eureka's clients would find an instance with these VIP
/// addresses. They compare names in upper case, so `cart` is returned as `CART`.
fn other_services(list: &str, app: &AppName) -> impl Iterator<Item = SmolStr> {
    let names = list.split(',').map(|name| SmolStr::from(name.trim().to_uppercase()));
    names.filter(|name| !name.is_empty() && name != app.as_str())
}
