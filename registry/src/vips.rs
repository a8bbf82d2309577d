//! Eureka's VIP addresses: further names by which its clients find an instance. They are in the
//! instance's payload, and need a grant like the name of its app.

use serde_json::Value;

use crate::names::AppName;

/// The fields of a payload that have VIP addresses.
pub const FIELDS: [&str; 2] = ["vipAddress", "secureVipAddress"];

/// The field with the time at which a client last changed its record, by the client's clock. It
/// orders the registrations of an instance. Every registration through Eureka stores it.
pub const DIRTY: &str = "lastDirtyTimestamp";

/// Returns whether Eureka's clients see an app, which they do if its name is in upper case.
pub fn is_shown(app: &AppName) -> bool {
    app.as_str().chars().all(|letter| letter.to_uppercase().eq([letter]))
}

/// Returns one of the [`FIELDS`] of a parsed payload: names, separated by commas.
pub fn vips_in(payload: &Value, app: &AppName, field: &str) -> Option<String> {
    // Spring finds services by `vipAddress`, not by the name of the app. So instances that did not
    // register through Eureka get one.
    let needs_one = field == "vipAddress" && !payload[DIRTY].is_u64();
    let given = payload[field].as_str().map(str::to_owned);
    given.or_else(|| needs_one.then(|| app.as_str().to_lowercase()))
}

/// Returns every service as which Eureka's clients would find an instance of `app` with this payload.
/// They compare names in upper case, so `cart` is returned as `CART`.
pub(crate) fn services(app: &AppName, payload: &[u8]) -> Vec<String> {
    if !is_shown(app) {
        return Vec::new();
    }
    let payload: Value = serde_json::from_slice(payload).unwrap_or_default();
    let lists = FIELDS.map(|field| vips_in(&payload, app, field));
    let names = lists.iter().flatten().flat_map(|list| list.split(',')).map(str::trim);
    names.filter(|name| !name.is_empty()).map(str::to_uppercase).collect()
}
