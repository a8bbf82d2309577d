//! Parses HCL 1 files with an HCL 2 parser. Syntax that both versions share gets its HCL 1 meaning.
//! Any other syntax produces an error that suggests a form valid in both.

use hcl_edit::Span;
use hcl_edit::expr::{Expression, ObjectKey};
use hcl_edit::parser::{Error, parse_body};
use hcl_edit::structure::{Body, Structure};
use serde_json::Value;

use super::tree::{Node, NodeKind};
use crate::file::content::At;

/// The placeholder that is substituted for the `{` in `${` and `%{` before parsing.
///
/// HCL 1 treats strings such as `${HOME:-/}` or `%{http_code}` as plain text, but the HCL 2 parser
/// would reject them as invalid templates. NUL is a safe placeholder because a valid HCL 1 file
/// cannot contain it.
const MASK: char = '\0';

/// The error message for a backslash or quote inside `${…}`. The message uses the word "backslash",
/// because the CLI would print the character itself as `\\`.
const UNESCAPED: &str = "`${…}` contains a backslash or a quote; escape every backslash and quote \
                         inside the braces, and replace the `$` with a backslash followed by \
                         `u0024`";

const UNENDED_HEREDOC: &str = "the end of this heredoc needs a line of its own";

/// Maximum number of labels on a block. Each label adds one level of nesting.
const LABELS_MAX: usize = 4;

/// Parses an HCL file, which may be nested up to 64 levels deep.
pub(super) fn parse(text: &str) -> Result<Node, At<String>> {
    if let Some(at) = text.find(MASK).or_else(|| text.find("\\u0000").or(text.find("\\U00000000")))
    {
        return Err((at, "remove the character NUL".into()));
    }
    let masked = text.replace("${", &format!("${MASK}")).replace("%{", &format!("%{MASK}"));
    let top = parse_body(&masked).map_err(|e| explain(text, &e))?;
    Ok(Node { at: 0, kind: body(text, &top)? })
}

fn start(part: &impl Span) -> usize {
    part.span().unwrap_or_default().start
}

fn body(text: &str, structures: &Body) -> Result<NodeKind, At<String>> {
    let field = |structure: &Structure| {
        let at = start(structure);
        let (key, kind) = match structure {
            Structure::Attribute(it) => (&it.key, kind(text, &it.value)?),
            Structure::Block(it) if it.labels.len() > LABELS_MAX => {
                return Err((at, format!("a block may have at most {LABELS_MAX} labels")));
            }
            // `a "b" {…}` is `a { b {…} }`.
            Structure::Block(it) => {
                let labels = it.labels.iter().map(|label| unmasked(label));
                let nest = |kind, label| NodeKind::Object(vec![(label, Node { at, kind })]);
                (&it.ident, labels.rfold(body(text, &it.body)?, nest))
            }
        };
        Ok((key.as_str().into(), Node { at, kind }))
    };
    structures.iter().map(field).collect::<Result<_, _>>().map(NodeKind::Object)
}

fn kind(text: &str, expression: &Expression) -> Result<NodeKind, At<String>> {
    let at = start(expression);
    let source = expression.span().and_then(|span| text.get(span)).unwrap_or_default();
    let value = match expression {
        Expression::Array(items) => {
            let item = |it: &Expression| Ok(Node { at: start(it), kind: kind(text, it)? });
            return items.iter().map(item).collect::<Result<_, _>>().map(NodeKind::List);
        }
        Expression::Object(entries) => {
            let mut fields = Vec::new();
            for (key, value) in entries {
                let node = Node { at: start(key), kind: kind(text, value.expr())? };
                fields.push((name(text, key)?, node));
            }
            return Ok(NodeKind::Object(fields));
        }
        Expression::Bool(value) => Ok(Value::Bool(*value.value())),
        Expression::Number(number) => match source.strip_prefix('0') {
            Some(digits) if !digits.is_empty() && digits.bytes().all(|it| it.is_ascii_digit()) => {
                let octal = u64::from_str_radix(digits, 8).map(Value::from);
                octal.map_err(|_| "a number that begins with 0 is octal; remove the 0")
            }
            _ => Ok(number.as_u64().map_or_else(|| number.as_f64().into(), Value::from)),
        },
        Expression::String(value) => string(source, value).map(Value::from),
        Expression::HeredocTemplate(it) => {
            let rest = text.get(at + source.len()..).unwrap_or_default();
            let ends_line = rest.starts_with(['\r', '\n']) || rest.is_empty();
            let value = heredoc(source, it.delimiter.as_str()).filter(|_| ends_line);
            value.map(Value::from).ok_or(UNENDED_HEREDOC)
        }
        _ => Err("expected a quoted string, a number, true, false, a list or an object"),
    };
    value.map(NodeKind::Plain).map_err(|problem| (at, problem.into()))
}

fn name(text: &str, key: &ObjectKey) -> Result<String, At<String>> {
    let source = key.span().and_then(|span| text.get(span)).unwrap_or_default();
    let name = match key {
        ObjectKey::Ident(name) => Ok(name.as_str().into()),
        ObjectKey::Expression(Expression::String(name)) => string(source, name),
        ObjectKey::Expression(_) => Err("put this key in quotes"),
    };
    name.map_err(|problem| (start(key), problem.into()))
}

fn unmasked(text: &str) -> String {
    text.replace(MASK, "{")
}

/// Returns the value of a string literal. Fails if there is a backslash or quote inside `${…}`. HCL
/// 1 treats these as ordinary characters there, but the HCL 2 parser that is used here does not.
fn string(source: &str, value: &str) -> Result<String, &'static str> {
    let mut depth = 0_usize;
    let mut before = ' ';
    for character in source.chars() {
        match character {
            '{' if depth > 0 || before == '$' => depth += 1,
            '}' => depth = depth.saturating_sub(1),
            '\\' | '"' if depth > 0 => return Err(UNESCAPED),
            _ => {}
        }
        before = character;
    }
    Ok(unmasked(value))
}

/// Returns the value of a heredoc by HCL 1's rules. With `<<-`, the closing line's indentation is
/// removed from every line, provided that all lines have it.
fn heredoc(source: &str, marker: &str) -> Option<String> {
    let source = source.replace("\r\n", "\n");
    let (head, lines) = source.strip_suffix(marker)?.split_once('\n')?;
    if !head.starts_with("<<-") {
        return Some(lines.into());
    }
    let indentation = lines.rsplit('\n').next()?;
    let without: Option<Vec<_>> =
        lines.split('\n').map(|line| line.strip_prefix(indentation)).collect();
    Some(without.map_or_else(|| lines.trim_end_matches([' ', '\t']).into(), |it| it.join("\n")))
}

/// Converts a parse error into a suggested fix. Syntax that exists only in HCL 1 is recognized from
/// the source around the error position.
fn explain(text: &str, error: &Error) -> At<String> {
    let at = error.location().offset();
    let message = error.message();
    let (before, rest) = text.split_at_checked(at).unwrap_or_default();
    let line = before.rsplit('\n').next().unwrap_or_default();
    let is_word = |it: char| it.is_alphanumeric() || it == '_';
    // If a heredoc has no end, the error is at the start of its text.
    if let Some((head, marker)) = before.rsplit_once("<<")
        && line.is_empty()
        && marker.trim_start_matches('-').trim_end().chars().all(is_word)
    {
        return (head.len(), UNENDED_HEREDOC.into());
    }
    let fix = match rest.trim_start_matches([' ', '\t']).chars().next() {
        _ if message.contains("redefined") => "this key is defined twice; merge the definitions",
        _ if message.contains("escape sequence") => {
            "write this escape with `u` and four hex digits"
        }
        _ if message.contains("object value") => {
            "write `=` after the key, even if the value starts with `{`"
        }
        _ if rest.trim_end().len() <= 1 && message.contains("`}`") => {
            return (at, "the file ends before the `}` of a block".into());
        }
        _ if line.rsplit_once("${").is_some_and(|(_, inside)| !inside.contains('}')) => UNESCAPED,
        Some('\r' | '\n') if line.trim_end().ends_with('=') => {
            "write the value on the same line as its key"
        }
        Some('x' | 'X') if before.ends_with('0') => "write this number in decimal",
        Some('\r' | '\n') if rest.trim_start().starts_with('{') => {
            "move the `{` of the next line to the end of this one"
        }
        Some(',') => "remove the comma, and give each attribute of the block a line of its own",
        Some('"' | '.') => {
            "a key in a block must not contain quotes or dots; remove them, or use the syntax \
             `NAME = { … }`, which allows any key in quotes"
        }
        Some(next) if is_word(next) || next == '{' || message.contains("newline") => {
            "put each attribute, block and closing `}` on a separate line"
        }
        _ => return (at, message.into()),
    };
    (at, format!("{fix} (Roster only accepts syntax that is valid in both HCL 1 and HCL 2)"))
}
