//! `glob.match` with the [syntax of OPA](https://www.openpolicyagent.org/docs/policy-reference/builtins/glob).
//!
//! The built-in of regorus matches file paths, in which `/a**` does not match `/a/b`. With it, a module could pass
//! `opa test` and then deny less on a node.

use std::str::Chars;

use regorus::unstable::{BUILTINS, Expr, Ref};
use regorus::{Extension, Value};
use thiserror::Error;

#[derive(Debug, Error)]
#[error("glob.match needs a valid pattern, a list of single characters or null, and a string")]
struct GlobError;

/// Returns the function. It calls `regex.match`, which caches compiled patterns and needs a `location` for its errors.
pub(super) fn extension(location: &Ref<Expr>) -> Box<dyn Extension> {
    let locations = [location.clone(), location.clone()];

    Box::new(move |arguments: Vec<Value>| {
        let [pattern, delimiters, text] = &arguments[..] else { return Err(GlobError.into()) };
        let regex = to_regex(pattern.as_string()?, &non_delimiter(delimiters)?)?;

        let (regex_match, _) = BUILTINS.get("regex.match").ok_or(GlobError)?;
        regex_match(locations[0].span(), &locations, &[regex.into(), text.clone()], true)
    })
}

/// Returns a regular expression for one character that is none of `delimiters`.
fn non_delimiter(delimiters: &Value) -> Result<String, GlobError> {
    let delimiters = match delimiters {
        Value::Null => return Ok(".".to_owned()),
        Value::Array(items) if items.is_empty() => return Ok("[^.]".to_owned()),
        Value::Array(items) => items,
        _ => return Err(GlobError),
    };

    let mut class = "[^".to_owned();
    for delimiter in delimiters.iter() {
        let Value::String(text) = delimiter else { return Err(GlobError) };
        push_literal(&mut class, text.parse().map_err(|_| GlobError)?);
    }

    Ok(class + "]")
}

fn to_regex(glob: &str, non_delimiter: &str) -> Result<String, GlobError> {
    let mut regex = "(?s)^".to_owned();
    let mut open_braces = 0_usize;
    let mut rest = glob.chars();

    while let Some(next) = rest.next() {
        match next {
            '*' if skip(&mut rest, '*') => regex.push_str(".*"),
            '*' => regex.extend([non_delimiter, "*"]),
            '?' => regex.push_str(non_delimiter),
            '[' => push_class(&mut regex, &mut rest)?,
            '{' => {
                open_braces += 1;
                regex.push_str("(?:");
            }
            ',' if open_braces > 0 => regex.push('|'),
            '}' if open_braces > 0 => {
                open_braces -= 1;
                regex.push(')');
            }
            '\\' => push_literal(&mut regex, rest.next().ok_or(GlobError)?),
            other => push_literal(&mut regex, other),
        }
    }

    Ok(regex + "$")
}

/// Translates what follows a `[`, which is either one range or a list of characters.
fn push_class(regex: &mut String, rest: &mut Chars<'_>) -> Result<(), GlobError> {
    regex.push_str(if skip(rest, '!') { "[^" } else { "[" });
    if rest.as_str().starts_with(']') {
        return Err(GlobError);
    }

    let is_range = rest.clone().nth(1) == Some('-');
    if is_range {
        push_literal(regex, rest.next().ok_or(GlobError)?);
        regex.extend(rest.next());
        push_literal(regex, rest.next().ok_or(GlobError)?);
    }

    while !skip(rest, ']') {
        if is_range {
            return Err(GlobError);
        }

        skip(rest, '\\');
        push_literal(regex, rest.next().ok_or(GlobError)?);
    }

    regex.push(']');
    Ok(())
}

fn push_literal(regex: &mut String, literal: char) {
    if literal.is_ascii_alphanumeric() {
        regex.push(literal);
    } else {
        regex.extend(literal.escape_unicode());
    }
}

/// Consumes the next character if it is `expected`.
fn skip(rest: &mut Chars<'_>, expected: char) -> bool {
    rest.as_str().starts_with(expected) && rest.next().is_some()
}
