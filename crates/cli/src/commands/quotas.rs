//! Parses and formats token quotas for `roster token`.

use std::str::FromStr;

use roster_registry::quota::{Quota, Quotas};
use roster_wire::token::UsageView;

use crate::commands::target::Target;
use crate::show::table::or_dash;

/// Units for limits and sizes, largest first.
const UNITS: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

/// A parsed `--quota` argument. A limit of `None` selects the default.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct QuotaSetting(Quota, Option<u64>);

impl FromStr for QuotaSetting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, limit) =
            text.split_once('=').ok_or("expected NAME=LIMIT, such as bytes=1GiB")?;
        let quota =
            Quota::ALL.into_iter().find(|quota| quota.as_str() == name).ok_or_else(|| {
                format!(
                    "{name:?} is not a quota; the quotas are {}",
                    Quota::ALL.map(Quota::as_str).join(", ")
                )
            })?;
        if limit == "default" {
            return Ok(Self(quota, None));
        }
        let in_units =
            UNITS.iter().find_map(|(unit, size)| Some((limit.strip_suffix(unit)?, *size)));
        let (number, size) = in_units.filter(|_| is_size(name)).unwrap_or((limit, 1));
        let number = number.parse::<u64>().ok().and_then(|number| number.checked_mul(size));
        let invalid = || format!("{limit:?} is not a number, `default`, or a size such as 64MiB");
        Ok(Self(quota, Some(number.ok_or_else(invalid)?)))
    }
}

fn is_size(quota: &str) -> bool {
    [Quota::Bytes, Quota::BytesInFlight].map(Quota::as_str).contains(&quota)
}

pub(crate) fn changed(mut quotas: Quotas, settings: &[QuotaSetting]) -> Quotas {
    for QuotaSetting(quota, limit) in settings {
        match limit {
            Some(limit) => quotas.insert(*quota, *limit),
            None => quotas.remove(quota),
        };
    }
    quotas
}

/// Formats a quota's limit or usage, with a unit if the quota is measured in bytes.
fn amount_text(quota: &str, amount: u64) -> String {
    let unit = UNITS.iter().find(|(_, size)| is_size(quota) && amount >= *size);
    match unit {
        Some((unit, size)) if amount.is_multiple_of(*size) => format!("{}{unit}", amount / size),
        Some((unit, size)) => format!("{:.1}{unit}", amount as f64 / *size as f64),
        None => amount.to_string(),
    }
}

/// Formats the current usage of one quota for a table cell.
pub(crate) fn used(usage: &[UsageView], quota: Quota) -> String {
    let found = usage.iter().find(|usage| usage.quota == quota.as_str());
    or_dash(found.map(|usage| amount_text(&usage.quota, usage.used)))
}

/// Formats a table with the usage and limit of each quota.
pub(crate) fn rows(target: &Target, usage: &[UsageView]) -> String {
    let mut table = target.table(&["QUOTA", ">USED", ">LIMIT"]);
    for UsageView { quota, used, limit } in usage {
        let limit = limit.map_or_else(|| "none".into(), |limit| amount_text(quota, limit));
        table.row(&[quota, &amount_text(quota, *used), &limit]);
    }
    table.text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_number_a_size_or_the_default() {
        assert_eq!("objects=7".parse(), Ok(QuotaSetting(Quota::Objects, Some(7))));
        assert_eq!("bytes=2MiB".parse(), Ok(QuotaSetting(Quota::Bytes, Some(2 << 20))));
        assert_eq!("watches=default".parse(), Ok(QuotaSetting(Quota::Watches, None)));
        for wrong in ["objects", "apps=1", "objects=1KiB", "bytes=-1", "bytes=99999999999GiB"] {
            assert!(wrong.parse::<QuotaSetting>().is_err(), "{wrong}");
        }
    }
}
