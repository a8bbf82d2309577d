//! Spelling suggestions for unknown settings ("did you mean …?").

/// Number of characters per tolerated typo. For example, a given name of nine characters gets a
/// suggestion that is at most three edits away.
const CHARS_PER_TYPO: usize = 3;

/// Returns the most similar name, or `None` if no name is similar enough.
pub(super) fn nearest<'a>(given: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let typos =
        |name: &str| strsim::damerau_levenshtein(&given.to_lowercase(), &name.to_lowercase());
    let near = names.map(|name| (typos(name), name)).min()?;
    (near.0 <= given.chars().count() / CHARS_PER_TYPO).then_some(near.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typo_finds_its_name_and_another_word_finds_none() {
        let names = ["listen", "log", "self_preservation_window"];
        let near = |given| nearest(given, names.into_iter());
        assert_eq!(near("lissten"), Some("listen"));
        assert_eq!(near("LISTNE"), Some("listen"));
        assert_eq!(near("self_preservation_windw"), Some("self_preservation_window"));
        assert_eq!(near("port"), None);
        assert_eq!(near(""), None);
    }
}
