//! Generates the metadata of the benchmark's instances, using as little CPU time as possible.

/// Bytes of metadata per instance.
pub const METADATA_BYTES: usize = 200;

/// Appends realistic metadata: some is the same for many instances, most is not. Avoids `format!`,
/// which would take 5% of the machine's CPU time during registration.
pub fn metadata(text: &mut String, number: usize) {
    let start = text.len();
    let (day, second) = (number % 28 + 1, number % 60);
    text.push_str(r#"{"build":""#);
    decimal(text, 4_700 + number % 10, 0);
    text.push_str(r#"","team":"payments","pod":"fleet-7c9f8d-"#);
    decimal(text, number, 7);
    text.push_str(r#"","image":"sha256:"#);
    for half in [number, number ^ 0x5555, number, number ^ 0x5555] {
        digits::<16>(text, hashed(half), 16);
    }
    text.push_str(r#"","started":"2026-01-"#);
    decimal(text, day, 2);
    text.push_str("T10:00:");
    decimal(text, second, 2);
    text.push_str(r#"Z","n":""#);
    let rest = (METADATA_BYTES + PUNCTUATION).saturating_sub(text.len() - start + r#""}"#.len());
    digits::<10>(text, hashed(number + 1), rest);
    text.push_str(r#""}"#);
}

/// Appends a number with at least `width` digits.
pub fn decimal(text: &mut String, number: usize, width: usize) {
    digits::<10>(text, number as u64, width);
}

fn digits<const RADIX: u64>(text: &mut String, mut number: u64, width: usize) {
    let mut reversed = [b'0'; 64];
    let mut length = 0;
    while number > 0 || length == 0 {
        reversed[length] = b"0123456789abcdef"[(number % RADIX) as usize];
        (number, length) = (number / RADIX, length + 1);
    }
    let width = width.clamp(length, reversed.len());
    text.extend(reversed[..width].iter().rev().map(|digit| char::from(*digit)));
}

/// Number of bytes of JSON punctuation (braces, quotes, colons and commas) in one instance's
/// metadata. They do not count towards [`METADATA_BYTES`].
const PUNCTUATION: usize = 2 + 6 * 5 + 5;

/// Returns a hash of the number, evenly distributed.
pub fn hashed(number: usize) -> u64 {
    fastrand::Rng::with_seed(number as u64).u64(..)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn each_instance_has_the_exact_amount_of_metadata() {
        for number in [0, 7, 999_999, 1_000_000] {
            let mut text = String::new();
            metadata(&mut text, number);
            let entries: BTreeMap<String, String> = serde_json::from_str(&text).expect("JSON");
            let bytes: usize = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
            assert_eq!(bytes, METADATA_BYTES, "{entries:?}");
            assert_eq!(entries["pod"], format!("fleet-7c9f8d-{number:07}"));
            assert!(entries["image"].contains(&format!("sha256:{:016x}", hashed(number))));
        }
    }
}
