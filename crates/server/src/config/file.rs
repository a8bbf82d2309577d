//! Reads settings from a TOML file. Errors show the offending line and how to fix it.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;
use std::path::Path;

use serde::de::IgnoredAny;
use toml::Spanned;

use super::nearest::nearest;
use super::settings::{ConfigError, Settings, wrong};

impl Settings {
    /// Reads a TOML file. Unknown keys are errors.
    pub fn from_file(path: &Path) -> Result<Self, ConfigError> {
        let name = format!("--config {}", path.display());
        let source = std::fs::read_to_string(path)
            .map_err(|e| wrong(&name, format!("cannot read the file: {e}")))?;
        Self::from_toml(&source).map_err(|problem| wrong(&name, problem))
    }

    fn from_toml(source: &str) -> Result<Self, String> {
        let describe = |e: toml::de::Error| describe(source, e.span(), e.message());
        let keys: BTreeMap<Spanned<String>, IgnoredAny> =
            toml::from_str(source).map_err(describe)?;
        let known = Self::keys();
        let unknown: Vec<_> = keys
            .keys()
            .filter(|key| !known.contains(key.get_ref()))
            .map(|key| (key.span(), unknown_key(key.get_ref(), &known)))
            .collect();
        if !unknown.is_empty() {
            return Err(describe_all(source, unknown));
        }
        toml::from_str(source).map_err(describe)
    }
}

fn unknown_key(key: &str, known: &[String]) -> String {
    match nearest(key, known.iter().map(String::as_str)) {
        Some(name) => format!("there is no setting `{key}`; did you mean `{name}`?"),
        None => format!("there is no setting `{key}`; `roster serve --help` lists all of them"),
    }
}

/// Joins the problems into one message, sorted by line.
fn describe_all(source: &str, mut problems: Vec<(Range<usize>, String)>) -> String {
    problems.sort_by_key(|(span, _)| span.start);
    let all: Vec<_> = problems
        .into_iter()
        .map(|(span, problem)| describe(source, Some(span), &problem))
        .collect();
    all.join("\n")
}

/// Formats an error message for the configuration file. The message shows the offending line, with
/// a `^` under the position of the error.
fn describe(source: &str, span: Option<Range<usize>>, problem: &str) -> String {
    let Some(before) = span.and_then(|span| source.get(..span.start)) else {
        return problem.into();
    };
    let number = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count();
    let line = source.lines().nth(number - 1).unwrap_or_default();
    let mut message = format!("line {number}: {}", problem.trim_end().replace('\n', ", "));
    // The `^` would point to the wrong place if the line cannot be printed as it is.
    if !line.is_empty() && !line.contains(char::is_control) {
        // Writing to a string cannot fail.
        let _ = write!(message, "\n  {number} | {line}");
        let _ = write!(message, "\n  {:1$} | {2:column$}^", "", number.to_string().len(), "");
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(source: &str) -> String {
        Settings::from_toml(source).expect_err(source)
    }

    #[test]
    fn invalid_toml_is_reported_with_its_line() {
        let problem = problem("node_id = 1\nlisten = \n");
        assert!(problem.starts_with("line 2: "), "{problem}");
        assert!(problem.contains("\n  2 | listen = \n"), "{problem}");
        assert!(problem.ends_with('^'), "{problem}");
    }

    #[test]
    fn unknown_keys_are_reported_with_their_lines_and_the_nearest_names() {
        let problem = problem("node_id = 1\nlissten = \"127.0.0.1:1\"\nqwertz = 2\n");
        assert_eq!(
            problem,
            "line 2: there is no setting `lissten`; did you mean `listen`?\n  \
             2 | lissten = \"127.0.0.1:1\"\n    | ^\n\
             line 3: there is no setting `qwertz`; `roster serve --help` lists all of them\n  \
             3 | qwertz = 2\n    | ^"
        );
    }

    #[test]
    fn a_value_of_the_wrong_type_is_reported_with_its_line() {
        for value in ["\"yes\"", "1", "\"true\""] {
            let problem = problem(&format!("allow_unauthenticated = {value}\n"));
            assert!(problem.contains("expected a boolean"), "{problem}");
            assert!(problem.starts_with("line 1: "), "{problem}");
        }
        let problem = problem("request_timeout = \"soon\"\n");
        assert!(problem.contains("\"soon\" is not a duration"), "{problem}");
    }
}
