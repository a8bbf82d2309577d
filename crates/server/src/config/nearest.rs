//! Spelling suggestions for unknown settings ("did you mean …?").

/// Limits how different a suggestion may be from the input: one edit is allowed for every this many
/// characters. For example, a nine-character name may be up to three edits away.
const CHARS_PER_TYPO: usize = 3;

/// Returns the most similar name, or `None` if no name is similar enough.
pub(super) fn nearest<'a>(input: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let typos =
        |name: &str| strsim::damerau_levenshtein(&input.to_lowercase(), &name.to_lowercase());
    let near = names.map(|name| (typos(name), name)).min()?;
    (near.0 <= input.chars().count() / CHARS_PER_TYPO).then_some(near.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typo_finds_its_name_and_another_word_finds_none() {
        let names = ["listen", "log", "self_preservation_window"];
        let near = |input| nearest(input, names.into_iter());
        assert_eq!(near("lissten"), Some("listen"));
        assert_eq!(near("LISTNE"), Some("listen"));
        assert_eq!(near("self_preservation_windw"), Some("self_preservation_window"));
        assert_eq!(near("port"), None);
        assert_eq!(near(""), None);
    }
}
