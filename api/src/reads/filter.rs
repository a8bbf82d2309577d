//! Filters for lists: `?filter=` (a CEL expression over the fields of an instance), `?q=` (a
//! plain-text search) and `?state=`.
//!
//! Filters are untrusted, so their cost is bounded before they run. The length is checked before
//! parsing, the nesting while parsing, and size, depth and cost afterwards. Nested
//! loops (`all`, `exists`, ...) are rejected. Filters run only on the background threads. The parser is recursive, so it runs on its own thread with a large
//! stack. Unknown names and functions are reported with their position. If the evaluation fails for
//! an instance, for example because a metadata key is missing, the instance does not match.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use cel::common::ast::{EntryExpr, Expr, IdedExpr, SourceInfo};
use cel::common::types::{CelInt, CelMap, CelMapKey, CelString};
use cel::common::value::{CowVal, Val};
use cel::context::VariableResolver;
use cel::{Context, Env, ParseError, ParseErrors, Value};
use roster_registry::catalog::{Instance, State};
use roster_registry::limits::METADATA_ENTRIES_MAX;
use roster_registry::names::{AppName, InstanceId};

use crate::error::{ApiError, Invalid};
use crate::state::Api;

/// Maximum length in bytes of a `?filter=` expression.
const FILTER_BYTES_MAX: usize = 1024;

/// Maximum nesting of brackets and conditionals, which bounds the recursion of the parser.
const FILTER_NESTING_MAX: u16 = 16;

/// Maximum depth of a filter's syntax tree.
const FILTER_DEPTH_MAX: usize = 48;

/// Maximum number of nodes in the syntax tree, which bounds the work per instance.
const FILTER_NODES_MAX: usize = 256;

/// Maximum length in bytes of the search text in `?q=`.
const SEARCH_BYTES_MAX: usize = 256;

/// Stack size of the parsing thread: enough for every filter within [`FILTER_BYTES_MAX`] and
/// [`FILTER_NESTING_MAX`], even in unoptimized builds.
const PARSER_STACK_BYTES: usize = 16 * 1024 * 1024;

/// Maximum cost of a filter for one instance with the largest possible metadata. An operator or an
/// operand costs 1, and those in a loop (`all`, `exists`, ...) as much for each iteration.
const FILTER_COST_MAX: usize = 10_000;

/// Cost of reading one value of the metadata, which may be long.
const VALUE_COST: usize = 8;

/// Cost of `+`, which may copy long texts.
const ADDITION_COST: usize = 64;

const METADATA: &str = "metadata";

const FIELDS: [&str; 10] =
    ["app", "id", "ip", "port", "hostname", "version", "zone", "weight", "metadata", "state"];

/// The CEL functions that a filter may call, besides operators.
const FUNCTIONS: [&str; 12] = [
    "contains",
    "startsWith",
    "endsWith",
    "size",
    "int",
    "uint",
    "double",
    "string",
    "bool",
    "type",
    "dyn",
    "@not_strictly_false",
];

const OPERATORS: [&str; 19] = [
    "_?_:_", "_&&_", "_||_", "!_", "_-_", "_+_", "_*_", "_/_", "_%_", "_==_", "_!=_", "_>=_",
    "_<=_", "_>_", "_<_", "-_", "_[_]", "@in", "_in_",
];

/// Parses `?state=`: states, separated by commas.
pub(crate) fn states(text: &str) -> Result<Vec<State>, Invalid> {
    let named = |word: &str| {
        State::ALL.into_iter().find(|state| state.as_str() == word).ok_or_else(|| {
            let words = State::ALL.map(State::as_str).join(", ");
            Invalid::new("state", format!("{word:?} is not known; there are {words}"))
        })
    };
    text.split(',').map(named).collect()
}

/// Selects instances by filter, search text and state.
#[derive(Default)]
pub struct Wanted {
    filter: Option<IdedExpr>,
    search: Option<String>,
    states: Option<Vec<State>>,
}

impl Wanted {
    pub fn new(filter: Option<&str>, search: Option<&str>) -> Result<Self, Invalid> {
        let search = search.filter(|text| !text.is_empty()).map(search_text).transpose()?;
        Ok(Self { filter: filter.map(compile).transpose()?, search, states: None })
    }

    /// Like [`Self::new`], but parses a filter in the background, since that takes milliseconds.
    pub async fn parse(
        api: &Api,
        filter: Option<&str>,
        search: Option<&str>,
    ) -> Result<Self, ApiError> {
        let Some(filter) = filter else { return Ok(Self::new(None, search)?) };
        let (filter, search) = (filter.to_owned(), search.map(str::to_owned));
        let parse = async move { Self::new(Some(&filter), search.as_deref()) };
        Ok(api.run_when_free(parse).await??)
    }

    /// Selects only instances in these states, as in `?state=`.
    pub fn in_states(self, text: Option<&str>) -> Result<Self, Invalid> {
        Ok(Self { states: text.map(states).transpose()?, ..self })
    }

    /// Returns true if every instance matches.
    pub fn is_all(&self) -> bool {
        self.filter.is_none() && self.search.is_none() && self.states.is_none()
    }

    /// Returns true if [`Self::matches`] must not run on a thread that serves heartbeats.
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
            && self.filter.as_ref().is_none_or(|filter| {
                holds(filter, &Fields { app, id, instance, state, metadata: OnceLock::new() })
            })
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
    let own = [
        app.as_str(),
        id.as_str(),
        profile.ip(),
        profile.hostname(),
        profile.zone(),
        profile.version(),
    ];
    let metadata = profile.metadata().flat_map(|(key, value)| [key, value]);
    own.into_iter().chain(metadata).any(|hay| contains_folded(hay, text))
}

/// Returns true if `hay` contains the lower-case `needle`, ignoring case.
fn contains_folded(hay: &str, needle: &str) -> bool {
    if hay.len() <= SEARCH_BYTES_MAX && hay.is_ascii() {
        let (hay, needle) = (hay.as_bytes(), needle.as_bytes());
        return hay.len() >= needle.len()
            && hay.windows(needle.len()).any(|window| window.eq_ignore_ascii_case(needle));
    }
    hay.to_lowercase().contains(needle)
}

fn compile(source: &str) -> Result<IdedExpr, Invalid> {
    let invalid = |why: String| Invalid::new("filter", why);
    if source.len() > FILTER_BYTES_MAX {
        return Err(invalid(format!("is over the limit of {FILTER_BYTES_MAX} bytes")));
    }
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .name("filter-parser".into())
            .stack_size(PARSER_STACK_BYTES)
            .spawn_scoped(scope, || parse(source))
            .map_err(|e| invalid(format!("cannot be parsed now: {e}")))?
            .join()
            .unwrap_or_else(|_| Err("cannot be parsed".into()))
            .map_err(invalid)
    })
}

fn parse(source: &str) -> Result<IdedExpr, String> {
    let parser = standard().parser().max_recursion_depth(FILTER_NESTING_MAX);
    let (filter, positions) = parser.parse_with_source_info(source).map_err(describe)?;
    let mut check = Check { source: &positions, nodes: 0, cost: 0, loop_variables: Vec::new() };
    check.expression(&filter, 1)?;
    if check.cost > FILTER_COST_MAX {
        return Err(format!(
            "costs {} steps for an instance with much metadata; the limit is {FILTER_COST_MAX}. Use \
             fewer or shorter loops",
            check.cost
        ));
    }
    Ok(filter)
}

fn describe(ParseErrors { errors }: ParseErrors) -> String {
    let Some(ParseError { pos: (line, column), msg, .. }) = errors.first() else {
        return "cannot be parsed".into();
    };
    if msg.contains("Recursion limit") {
        format!("is nested too deep at position {column}; the limit is {FILTER_NESTING_MAX}")
    } else {
        format!("is wrong at line {line}, position {column}: {msg}")
    }
}

fn standard() -> Arc<Env> {
    static STANDARD: OnceLock<Arc<Env>> = OnceLock::new();
    STANDARD.get_or_init(|| Arc::new(Env::stdlib().with_optional_support(false))).clone()
}

/// Checks a parsed expression: names, functions, size, depth and loops.
struct Check<'a> {
    source: &'a SourceInfo,
    nodes: usize,
    /// See [`FILTER_COST_MAX`].
    cost: usize,
    /// The variables bound by the CEL loop (`all`, `exists`, ...) that is being checked; empty
    /// outside a loop.
    loop_variables: Vec<&'a str>,
}

impl<'a> Check<'a> {
    fn expression(&mut self, expression: &'a IdedExpr, depth: usize) -> Result<(), String> {
        self.nodes += 1;
        self.cost += 1;
        if self.nodes > FILTER_NODES_MAX {
            return Err(format!(
                "is too complex: the limit is {FILTER_NODES_MAX} operators and operands"
            ));
        }
        if depth > FILTER_DEPTH_MAX {
            return self.wrong(expression, "it is nested too deep");
        }
        match &expression.expr {
            Expr::Unspecified => self.wrong(expression, "an expression is missing here"),
            Expr::Literal(_) => Ok(()),
            Expr::Ident(name) => self.name(expression, name),
            Expr::Select(select) => self.operand(&select.operand, depth + 1),
            Expr::List(list) => self.all(list.elements.iter(), depth),
            Expr::Call(call) => {
                let name = call.func_name.as_str();
                if !FUNCTIONS.contains(&name) && !OPERATORS.contains(&name) {
                    return self.wrong(expression, &format!("there is no function {name:?}"));
                }
                // `exists_one` counts with an addition of its own.
                let is_count =
                    |it: &IdedExpr| matches!(&it.expr, Expr::Ident(name) if name.starts_with('@'));
                if name == "_+_" && !call.args.first().is_some_and(is_count) {
                    self.cost += ADDITION_COST;
                }
                match (name, &call.args[..]) {
                    ("_[_]", [operand, index]) => {
                        self.operand(operand, depth + 1)?;
                        self.expression(index, depth + 1)
                    }
                    _ => self.all(call.target.as_deref().into_iter().chain(&call.args), depth),
                }
            }
            Expr::Map(map) => {
                for entry in &map.entries {
                    match &entry.expr {
                        EntryExpr::MapEntry(entry) => {
                            self.all([&entry.key, &entry.value].into_iter(), depth)?;
                        }
                        EntryExpr::StructField(_) => {
                            return self.wrong(expression, "there are no structs here");
                        }
                    }
                }
                Ok(())
            }
            Expr::Struct(_) => self.wrong(expression, "there are no structs here"),
            Expr::Comprehension(_) if !self.loop_variables.is_empty() => {
                self.wrong(expression, "a loop cannot be in a loop")
            }
            Expr::Comprehension(c) if matches!(c.accu_init.expr, Expr::List(_)) => {
                self.wrong(expression, "a loop cannot make a list; use exists or all")
            }
            Expr::Comprehension(c) => {
                self.expression(&c.iter_range, depth + 1)?;
                let is_literal = |item: &IdedExpr| matches!(item.expr, Expr::Literal(_));
                let iterations = match &c.iter_range.expr {
                    Expr::Ident(name) if name == METADATA => METADATA_ENTRIES_MAX,
                    Expr::List(list) if list.elements.iter().all(is_literal) => list.elements.len(),
                    _ => {
                        let why = "a loop can run only over metadata or a list of constants";
                        return self.wrong(expression, why);
                    }
                };
                let before = self.cost;
                self.loop_variables = vec![&c.iter_var, &c.accu_var];
                self.loop_variables.extend(c.iter_var2.as_deref());
                let parts = [&c.accu_init, &c.loop_cond, &c.loop_step, &c.result];
                let result = self.all(parts.into_iter(), depth);
                self.loop_variables.clear();
                self.cost = before + (self.cost - before) * iterations;
                result
            }
        }
    }

    /// Checks the expression before a `.` or `[`, such as `metadata` in `metadata.zone`.
    fn operand(&mut self, expression: &'a IdedExpr, depth: usize) -> Result<(), String> {
        match &expression.expr {
            Expr::Ident(name) if name == METADATA => {
                self.nodes += 1;
                self.cost += VALUE_COST;
                Ok(())
            }
            _ => self.expression(expression, depth),
        }
    }

    fn all(
        &mut self,
        parts: impl Iterator<Item = &'a IdedExpr>,
        depth: usize,
    ) -> Result<(), String> {
        for part in parts {
            self.expression(part, depth + 1)?;
        }
        Ok(())
    }

    fn name(&mut self, expression: &IdedExpr, name: &str) -> Result<(), String> {
        // A CEL loop may only read single entries of `metadata`, because using the whole map would
        // copy it in each iteration.
        if name == METADATA && !self.loop_variables.is_empty() {
            return self.wrong(expression, "a loop can use only a part of metadata: metadata[key]");
        }
        if name == METADATA {
            self.cost += METADATA_ENTRIES_MAX;
        }
        if FIELDS.contains(&name) || self.loop_variables.contains(&name) {
            return Ok(());
        }
        let known = FIELDS.join(", ");
        self.wrong(expression, &format!("there is no field {name:?}; there are {known}"))
    }

    fn wrong(&self, expression: &IdedExpr, why: &str) -> Result<(), String> {
        let start = self.source.offset_for(expression.id).map_or(0, |(start, _)| start);
        Err(format!("is wrong at position {}: {why}", start + 1))
    }
}

/// The fields of one instance, converted to CEL values on demand.
struct Fields<'a> {
    app: &'a AppName,
    id: &'a InstanceId,
    instance: &'a Instance,
    state: &'static str,
    /// The metadata as a CEL map. Converted only once, since a loop reads it in every iteration.
    metadata: OnceLock<CelMap<'a>>,
}

impl<'a> Fields<'a> {
    fn metadata(&self) -> &CelMap<'a> {
        self.metadata.get_or_init(|| {
            let entries = self.instance.profile.metadata().map(|(key, value)| {
                let value: Box<dyn Val + 'a> = Box::new(CelString::from(value));
                (CelMapKey::from(key), value)
            });
            CelMap::from(entries.collect::<HashMap<_, _>>())
        })
    }
}

impl VariableResolver for Fields<'_> {
    fn resolve<'b>(&'b self, variable: &str) -> Option<CowVal<'b, 'b>> {
        let profile = &self.instance.profile;
        let text = match variable {
            "app" => self.app.as_str(),
            "id" => self.id.as_str(),
            "ip" => profile.ip(),
            "hostname" => profile.hostname(),
            "version" => profile.version(),
            "zone" => profile.zone(),
            "state" => self.state,
            "port" => return Some(CowVal::owned(CelInt::from(i64::from(profile.port())))),
            "weight" => return Some(CowVal::owned(CelInt::from(i64::from(profile.weight())))),
            "metadata" => return Some(CowVal::Borrowed(self.metadata())),
            _ => return None,
        };
        Some(CowVal::owned(CelString::from(text)))
    }
}

fn holds(filter: &IdedExpr, fields: &Fields<'_>) -> bool {
    let evaluated = catch_unwind(AssertUnwindSafe(|| {
        let mut context = Context::with_env(standard());
        context.set_variable_resolver(fields);
        Value::resolve(filter, &context)
    }));
    matches!(evaluated, Ok(Ok(Value::Bool(true))))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use roster_registry::command::Profile;
    use roster_registry::names::{Incarnation, Revision, SessionId};

    use super::*;

    fn instance() -> Instance {
        let metadata = [("version", "2.4"), ("team", "Checkout"), ("9", "x")];
        let metadata = metadata.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
        Instance {
            profile: Profile {
                ip: "10.0.0.1".into(),
                port: 8719,
                hostname: "Häuschen-1".into(),
                zone: "a".into(),
                weight: 5,
                metadata: Arc::new(metadata),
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
        let wanted = Wanted::new(filter, search).map_err(|e| e.why)?;
        let (app, id) = ("pay".parse().expect("app"), "10.0.0.1:8719".parse().expect("id"));
        Ok(wanted.matches(&app, &id, &instance(), "up"))
    }

    #[test]
    fn a_filter_is_cel_over_the_fields_of_an_instance() {
        for (filter, expected) in [
            ("zone == \"a\" && metadata.version.startsWith(\"2.\")", true),
            ("metadata['version'] == '2.5'", false),
            ("port == 8719 && weight >= 5 && weight < 10", true),
            ("app == 'pay' && id.endsWith(':8719') && ip.contains('.0.') && state == 'up'", true),
            ("zone in ['a', 'b']", true),
            ("has(metadata.team) && !has(metadata.nothing)", true),
            ("'team' in metadata", true),
            ("metadata.exists(key, key == 'team')", true),
            ("metadata.all(key, metadata[key] != 'y')", true),
            ("hostname.startsWith('Häus') ? port > 1 : false", true),
            ("size(metadata) == 3", true),
            ("['team', 'version'].all(key, metadata[key] + id != '')", true),
            ("metadata.exists_one(key, metadata[key].startsWith('2'))", true),
        ] {
            assert_eq!(matched(Some(filter), None), Ok(expected), "{filter}");
        }
    }

    #[test]
    fn a_filter_that_fails_for_an_instance_does_not_match_it() {
        for filter in
            ["metadata.nothing == 'x'", "zone > 1", "1 / 0 == 1", "zone", "port + 'a' == 'b'"]
        {
            assert_eq!(matched(Some(filter), None), Ok(false), "{filter}");
        }
    }

    #[test]
    fn an_error_names_its_position() {
        insta::assert_snapshot!(matched(Some("zone = 'a'"), None).unwrap_err(), @"is wrong at line 1, position 6: Syntax error: token recognition error at: '= '");
        insta::assert_snapshot!(matched(Some("zone == 'a' && rack == 'b'"), None).unwrap_err(), @r#"is wrong at position 16: there is no field "rack"; there are app, id, ip, port, hostname, version, zone, weight, metadata, state"#);
        insta::assert_snapshot!(matched(Some("zone.matches('a')"), None).unwrap_err(), @r#"is wrong at position 13: there is no function "matches""#);
        insta::assert_snapshot!(
            matched(Some("metadata.all(a, metadata.all(b, a == b))"), None).unwrap_err(), @"is wrong at position 29: a loop cannot be in a loop");
        insta::assert_snapshot!(matched(Some(""), None).unwrap_err(), @"is wrong at line 1, position 1: Syntax error: mismatched input '<EOF>' expecting {'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}");
    }

    #[test]
    fn expensive_filters_are_refused() {
        for filter in [
            "[".repeat(12),
            "!".repeat(1023) + "a",
            "zone".to_owned() + &".a".repeat(510),
            "zone".to_owned() + &"[0]".repeat(340),
            "1".to_owned() + &"+1".repeat(500),
            "true".to_owned() + &"&&true".repeat(150),
            "((((((((((((1".to_owned(),
            "x".repeat(1025),
            "size(metadata.map(key, metadata)) > 0".to_owned(),
            "size(metadata.map(key, key)) > 0".to_owned(),
            "metadata.all(key, metadata == metadata)".to_owned(),
            "[metadata, metadata].all(one, one == one)".to_owned(),
            "metadata.all(key, metadata.team + metadata.team != key)".to_owned(),
            ["metadata.all(key, metadata[key] != 'y')"; 3].join(" && "),
            format!("metadata.all(key, key != ''{})", " && key != ''".repeat(20)),
        ] {
            assert!(matched(Some(&filter), None).is_err(), "{filter}");
        }
        let brackets_in_text = format!("zone != '{}'", "(".repeat(100));
        assert_eq!(matched(Some(&brackets_in_text), None), Ok(true));
        let nested = |depth: usize| "(".repeat(depth) + "port" + &")".repeat(depth) + " == 8719";
        let limit = usize::from(FILTER_NESTING_MAX);
        assert_eq!(matched(Some(&nested(limit)), None), Ok(true));
        insta::assert_snapshot!(matched(Some(&nested(limit + 1)), None).unwrap_err(), @"is nested too deep at position 18; the limit is 16");
    }

    #[test]
    fn a_search_finds_text_in_any_case_in_names_addresses_and_metadata() {
        for found in ["PAY", "8719", "häuschen", "HÄUS", "checkout", "TEAM", "2.4", ""] {
            assert_eq!(matched(None, Some(found)), Ok(true), "{found}");
        }
        assert_eq!(matched(None, Some("nowhere")), Ok(false));
        assert_eq!(matched(Some("zone == 'b'"), Some("pay")), Ok(false));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,60}") {
            let _ = matched(Some(&text), Some(&text));
        }

        #[test]
        fn random_cel_tokens_never_panic(
            words in prop::collection::vec(prop::sample::select(vec![
                "zone", "metadata", ".", "(", ")", "[", "]", "'a'", "1", "9223372036854775807", "==",
                "+", "-", "*", "/", "%", "&&", "!", "?", ":", ",", "{", "}", "in", "has", "size",
                "exists", "map", "x", "1u", "1e9", "b'a'", "null", "true", "r'", "\\", "`a`", ".?",
            ]), 0..24)
        ) {
            let text = words.join(" ");
            let _ = matched(Some(&text), None);
            let _ = matched(Some(&words.concat()), None);
        }
    }
}
