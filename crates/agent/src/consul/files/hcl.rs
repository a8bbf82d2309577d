//! HCL 1, as far as a parser of HCL 2 takes it. What both have gets the meaning that it has in HCL 1,
//! and any other form is an error that says what to write for both.

use hcl_edit::Span;
use hcl_edit::expr::{Expression, ObjectKey};
use hcl_edit::parser::{Error, parse_body};
use hcl_edit::structure::{Body, Structure};
use serde_json::Value;

use super::tree::{Node, Shape};
use crate::file::At;

/// HCL 1 has no templates, and `${HOME:-/}` or `%{http_code}` are no valid ones of HCL 2. So the parser
/// sees this character, which HCL 1 rejects, in place of their `{`.
const MASK: char = '\0';

/// It shows no backslash, since the command line would double it.
const UNESCAPED: &str = "`${…}` has a backslash or a quote; escape each of them, and write its `$` \
                         as a backslash and `u0024`";

/// Maximum number of labels of a block. Each is one more level.
const LABELS_MAX: usize = 4;

/// Parses a file, which may have 64 levels.
pub(super) fn parse(text: &str) -> Result<Node, At<String>> {
    if let Some(at) = text.find(MASK).or_else(|| text.find("\\u0000").or(text.find("\\U00000000")))
    {
        return Err((at, "remove the character NUL".into()));
    }
    let masked = text.replace("${", &format!("${MASK}")).replace("%{", &format!("%{MASK}"));
    let top = parse_body(&masked).map_err(|e| explain(text, &e))?;
    Ok(Node { at: 0, shape: body(text, &top)? })
}

fn start(part: &impl Span) -> usize {
    part.span().unwrap_or_default().start
}

fn body(text: &str, structures: &Body) -> Result<Shape, At<String>> {
    let field = |structure: &Structure| {
        let at = start(structure);
        let (key, shape) = match structure {
            Structure::Attribute(it) => (&it.key, shape(text, &it.value)?),
            Structure::Block(it) if it.labels.len() > LABELS_MAX => {
                return Err((at, format!("a block may have {LABELS_MAX} labels")));
            }
            // `a "b" {…}` is `a { b {…} }`.
            Structure::Block(it) => {
                let labels = it.labels.iter().map(|label| unmasked(label));
                let nest = |shape, label| Shape::Object(vec![(label, Node { at, shape })]);
                (&it.ident, labels.rfold(body(text, &it.body)?, nest))
            }
        };
        Ok((key.as_str().into(), Node { at, shape }))
    };
    structures.iter().map(field).collect::<Result<_, _>>().map(Shape::Object)
}

fn shape(text: &str, expression: &Expression) -> Result<Shape, At<String>> {
    let at = start(expression);
    let source = expression.span().and_then(|span| text.get(span)).unwrap_or_default();
    let value = match expression {
        Expression::Array(items) => {
            let item = |it: &Expression| Ok(Node { at: start(it), shape: shape(text, it)? });
            return items.iter().map(item).collect::<Result<_, _>>().map(Shape::List);
        }
        Expression::Object(entries) => {
            let mut fields = Vec::new();
            for (key, value) in entries {
                let node = Node { at: start(key), shape: shape(text, value.expr())? };
                fields.push((name(text, key)?, node));
            }
            return Ok(Shape::Object(fields));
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
            value.map(Value::from).ok_or("the end of this heredoc needs a line of its own")
        }
        _ => Err("write a text in quotes, a number, true, false, a list or an object"),
    };
    value.map(Shape::Plain).map_err(|problem| (at, problem.into()))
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

/// Between `${` and its `}`, HCL 1 knows no escapes, and a quote does not end the text.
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

/// HCL 1 removes the indentation of the last line, if the first one has `<<-` and all others have it.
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

/// Tells the forms that only HCL 1 has by the text at which the parser has stopped.
fn explain(text: &str, error: &Error) -> At<String> {
    let at = error.location().offset();
    let message = error.message();
    let (before, rest) = text.split_at_checked(at).unwrap_or_default();
    let line = before.rsplit('\n').next().unwrap_or_default();
    let is_word = |it: char| it.is_alphanumeric() || it == '_';
    let mend = match rest.trim_start_matches([' ', '\t']).chars().next() {
        _ if message.contains("redefined") => "this key is given twice; join them into one",
        _ if message.contains("escape sequence") => {
            "write this escape with `u` and four hex digits"
        }
        _ if message.contains("object value") => "write `=` after the key, also before a `{`",
        _ if rest.trim_end().len() <= 1 && message.contains("`}`") => {
            return (at, "the file ends before the `}` of a block".into());
        }
        _ if line.rsplit_once("${").is_some_and(|(_, inside)| !inside.contains('}')) => UNESCAPED,
        Some('\r' | '\n') if line.trim_end().ends_with('=') => {
            "write the value on the line of its key"
        }
        Some('x' | 'X') if before.ends_with('0') => "write this number in decimal",
        Some('\r' | '\n') if rest.trim_start().starts_with('{') => {
            "move the `{` of the next line to the end of this one"
        }
        Some(',') => "remove the comma, and give each attribute of the block a line of its own",
        Some('"' | '.') => {
            "a key in a block can have no quotes or dots; remove them, or write the block as \
             `NAME = { … }` with such keys in quotes"
        }
        Some(next) if is_word(next) || next == '{' || message.contains("newline") => {
            "give each attribute, each block and the `}` of a block a line of its own"
        }
        _ => return (at, message.into()),
    };
    (at, format!("{mend} (Roster reads the forms that HCL 1 and 2 share)"))
}
