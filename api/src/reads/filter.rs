//! Filters for lists: `?filter=` (a label selector), `?q=` (a plain-text search) and `?state=`.

use roster_registry::catalog::{Instance, State};
use roster_registry::names::{AppName, InstanceId};

use crate::error::Invalid;
use crate::reads::selector::Selector;

/// Maximum length in bytes of the search text in `?q=`.
const SEARCH_BYTES_MAX: usize = 256;

/// Parses `?state=`, a comma-separated list of instance states.
pub(crate) fn states(text: &str) -> Result<Vec<State>, Invalid> {
    let named = |word: &str| {
        State::ALL.into_iter().find(|state| state.as_str() == word).ok_or_else(|| {
            let words = State::ALL.map(State::as_str).join(", ");
            Invalid::new("state", format!("{word:?} is not known; valid values are {words}"))
        })
    };
    text.split(',').map(named).collect()
}

/// A filter that selects instances by label selector, search string and state.
#[derive(Default)]
pub struct InstanceFilter {
    filter: Option<Selector>,
    search: Option<String>,
    states: Option<Vec<State>>,
}

impl InstanceFilter {
    pub fn new(filter: Option<&str>, search: Option<&str>) -> Result<Self, Invalid> {
        let search = search.filter(|text| !text.is_empty()).map(search_text).transpose()?;
        Ok(Self { filter: filter.map(Selector::parse).transpose()?, search, states: None })
    }

    /// Selects only instances in these states, as in `?state=`.
    pub fn in_states(self, text: Option<&str>) -> Result<Self, Invalid> {
        Ok(Self { states: text.map(states).transpose()?, ..self })
    }

    /// Returns true if every instance matches.
    pub fn is_all(&self) -> bool {
        self.filter.is_none() && self.search.is_none() && self.states.is_none()
    }

    /// Returns true if [`Self::matches`] is too expensive to run on a thread that serves
    /// heartbeats.
    pub fn is_costly(&self) -> bool {
        self.filter.is_some() || self.search.is_some()
    }

    pub fn matches(
        &self,
        app: &AppName,
        id: &InstanceId,
        instance: &Instance,
        state: &'static str,
    ) -> bool {
        self.states.as_ref().is_none_or(|states| states.iter().any(|one| one.as_str() == state))
            && self.search.as_ref().is_none_or(|text| found(text, app, id, instance))
            && self.filter.as_ref().is_none_or(|filter| filter.matches(app, id, instance, state))
    }
}

fn search_text(text: &str) -> Result<String, Invalid> {
    if text.len() > SEARCH_BYTES_MAX {
        return Err(Invalid::new("q", format!("is over the limit of {SEARCH_BYTES_MAX} bytes")));
    }
    Ok(text.to_lowercase())
}

fn found(text: &str, app: &AppName, id: &InstanceId, instance: &Instance) -> bool {
    let profile = &instance.profile;
    let fields = [
        app.as_str(),
        id.as_str(),
        profile.ip(),
        profile.hostname(),
        profile.zone(),
        profile.version(),
    ];
    let metadata = profile.metadata().flat_map(|(key, value)| [key, value]);
    let tags = profile.tags().iter().map(|tag| tag.as_str());
    fields.into_iter().chain(metadata).chain(tags).any(|hay| contains_folded(hay, text))
}

/// Returns true if `hay` contains the lower-case `needle`, ignoring case.
fn contains_folded(hay: &str, needle: &str) -> bool {
    if hay.len() <= SEARCH_BYTES_MAX && hay.is_ascii() {
        let hay = hay.as_bytes();
        let needle = needle.as_bytes();
        return hay.len() >= needle.len()
            && hay.windows(needle.len()).any(|window| window.eq_ignore_ascii_case(needle));
    }
    hay.to_lowercase().contains(needle)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use roster_registry::command::Profile;
    use roster_registry::names::{Incarnation, Revision, SessionId};

    use super::*;

    fn instance() -> Instance {
        let metadata = [("version", "2.4"), ("team", "Checkout"), ("canary", "")];
        let metadata = metadata.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
        Instance {
            profile: Profile {
                ip: "10.0.0.1".into(),
                port: 8719,
                hostname: "Häuschen-1".into(),
                zone: "a".into(),
                weight: 5,
                metadata: Arc::new(metadata),
                tags: vec!["primary".into(), "v1.2".into()],
                ..Profile::default()
            }
            .into(),
            session: SessionId(1),
            incarnation: Incarnation(1),
            revision: Revision(1),
            registered_at_ms: 0,
        }
    }

    fn matched(filter: Option<&str>, search: Option<&str>) -> Result<bool, String> {
        let wanted = InstanceFilter::new(filter, search).map_err(|e| e.why)?;
        let app = "pay".parse().expect("app");
        let id = "10.0.0.1:8719".parse().expect("id");
        Ok(wanted.matches(&app, &id, &instance(), "up"))
    }

    fn assert_selected(selected: &[&str], excluded: &[&str]) {
        for (filters, expected) in [(selected, true), (excluded, false)] {
            for filter in filters {
                assert_eq!(matched(Some(filter), None), Ok(expected), "{filter}");
            }
        }
    }

    #[test]
    fn a_filter_selects_by_any_of_the_tags() {
        assert_selected(
            &["tag", "tag=primary,tag=v1.2", "tag in (v1.2,v2)", "tag!=replica", "!metadata.tag"],
            &["!tag", "tag=Primary", "tag!=v1.2", "tag notin (primary,v2)", "primary"],
        );
        assert_eq!(matched(None, Some("PRIM")), Ok(true));
    }

    #[test]
    fn a_filter_selects_by_fields_and_metadata() {
        assert_selected(
            &[
                "",
                "app=pay,id==10.0.0.1:8719,ip=10.0.0.1,port=8719,weight=5,state=up",
                " hostname = Häuschen-1 , zone != b ",
                "zone in (b, a),team notin(checkout),team",
                "canary,canary=,canary in (),canary in (x,)",
            ],
            &["zone=a,weight=6", "zone!=a", "zone in (b,ab)", "zone notin (b,a)", "!canary"],
        );
    }

    #[test]
    fn an_absent_key_matches_only_negations() {
        assert_selected(
            &["!rack", "rack!=a", "rack!=", "rack notin (a,b)"],
            &["rack", "rack=a", "rack=", "rack in (a,)"],
        );
    }

    #[test]
    fn a_field_shadows_metadata_of_the_same_name_even_if_it_is_empty() {
        assert_selected(
            &["metadata.version=2.4", "metadata.team=Checkout", "!version", "version!=", "zone"],
            &["version=2.4", "version", "version=", "metadata.zone"],
        );
    }

    #[test]
    fn an_error_names_its_position() {
        let error = |filter| matched(Some(filter), None).unwrap_err();
        insta::assert_snapshot!(error("zone == \"a\" && weight > 1"), @r#"is invalid at position 9: found `"`, expected a value without quotes. Use the Kubernetes label selector syntax, such as `zone=a,version in (1,2),!canary`"#);
        for (filter, begin) in [
            (
                "zone==ä&&weight==1",
                "is invalid at position 8: found `&`, expected a comma or the end",
            ),
            ("weight > 1", "is invalid at position 8: found `>`, expected =, !=, in, notin"),
            ("id.endsWith('7')", "is invalid at position 12: found `(`, expected =, !=, in, notin"),
            ("zone inside (a)", "is invalid at position 6: found `i`, expected =, !=, in, notin"),
            (
                "zone in ['a']",
                "is invalid at position 9: found `[`, expected values in round brackets",
            ),
            ("zone!=[a]", "is invalid at position 7: found `[`, expected a comma or the end"),
            ("zone!=a*", "is invalid at position 8: found `*`, expected a comma or the end"),
            ("zone~=a", "is invalid at position 5: found `~`, expected =, !=, in, notin"),
            ("port!=80.0", "is invalid at position 7: found `8`, expected a whole number"),
            ("state notin (up,DOWN)", "is invalid at position 17: found `D`, expected a state"),
            (
                "zone in (a",
                "is invalid at position 11: found the end, expected a comma or a closing bracket",
            ),
            ("zone=a,", "is invalid at position 8: found the end, expected a key"),
            ("!zone=a", "is invalid at position 6: found `=`, expected a comma or the end"),
        ] {
            assert!(error(filter).starts_with(begin), "{filter}: {}", error(filter));
        }
    }

    #[test]
    fn the_size_of_a_filter_is_limited() {
        assert_selected(&[&["zone"; 16].join(",")], &[&"x".repeat(1024)]);
        let error = |filter: String| matched(Some(&filter), None).unwrap_err();
        assert_eq!(error(["zone"; 17].join(",")), "is over the limit of 16 requirements");
        assert_eq!(error("x".repeat(1025)), "is over the limit of 1024 bytes");
    }

    #[test]
    fn a_search_matches_names_addresses_and_metadata_case_insensitively() {
        for found in ["PAY", "8719", "häuschen", "HÄUS", "checkout", "TEAM", "2.4", ""] {
            assert_eq!(matched(None, Some(found)), Ok(true), "{found}");
        }
        assert_eq!(matched(None, Some("nowhere")), Ok(false));
        assert_eq!(matched(Some("zone=b"), Some("pay")), Ok(false));
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,60}") {
            let _ = matched(Some(&text), Some(&text));
        }

        #[test]
        fn random_tokens_never_panic(
            words in prop::collection::vec(prop::sample::select(vec![
                "zone", "metadata.", "ä", "(", ")", ",", "=", "==", "!=", "!", "in", "notin", "'",
            ]), 0..12)
        ) {
            let text = words.join(" ");
            let _ = matched(Some(&text), None);
            let _ = matched(Some(&words.concat()), None);
        }
    }
}
