//! The `regex` built-ins with the ASCII classes of [RE2](https://github.com/google/re2/wiki/Syntax), which OPA uses.
//!
//! In regorus, `\w` includes Unicode, so that three of them exceed its limit on the size of a compiled pattern.

use regorus::unstable::{BuiltinFcn, Expr, Ref};
use regorus::{Extension, Value};

/// Returns the position of the pattern among the arguments of the built-in `name`, if it takes one.
pub(super) fn pattern_position(name: &str) -> Option<usize> {
    match name {
        "regex.match" | "regex.split" | "regex.find_n" | "regex.find_all_string_submatch_n" => Some(0),
        "regex.replace" => Some(1),
        _ => None,
    }
}

/// Wraps a built-in whose argument at `position` is a pattern. It needs a `location` for its errors.
pub(super) fn extension((builtin, arity): BuiltinFcn, position: usize, location: &Ref<Expr>) -> Box<dyn Extension> {
    let locations = vec![location.clone(); arity.into()];

    Box::new(move |mut arguments: Vec<Value>| {
        arguments[position] = with_ascii_classes(&arguments[position]);
        builtin(locations[0].span(), &locations, &arguments, true)
    })
}

pub(super) fn with_ascii_classes(pattern: &Value) -> Value {
    let Value::String(pattern) = pattern else { return pattern.clone() };
    let mut ascii = String::with_capacity(pattern.len());
    let mut rest = pattern.chars();

    while let Some(next) = rest.next() {
        let escaped = if next == '\\' { rest.next() } else { None };
        match escaped {
            Some('d') => ascii.push_str("[0-9]"),
            Some('D') => ascii.push_str("[^0-9]"),
            Some('w') => ascii.push_str("[0-9A-Za-z_]"),
            Some('W') => ascii.push_str("[^0-9A-Za-z_]"),
            Some('s') => ascii.push_str(r"[\t\n\f\r ]"),
            Some('S') => ascii.push_str(r"[^\t\n\f\r ]"),
            Some('b') => ascii.push_str(r"(?-u:\b)"),
            Some('B') => ascii.push_str(r"(?-u:\B)"),
            Some(other) => ascii.extend([next, other]),
            None => ascii.push(next),
        }
    }

    ascii.into()
}
