//! The subset of Rego that regorus evaluates as OPA does, at a cost that a client cannot multiply.
//!
//! A difference from OPA is rejected here, rather than emulated.

use std::collections::BTreeSet;

use regorus::unstable::{BUILTINS, BoolOp, Expr, Ref};
use thiserror::Error;

use super::builtins::RefusedFunctionError;
use super::regex;
use super::syntax::{Definition, operands, string_literal};

/// The available built-ins. The tests compare each with OPA, and none takes more than O(n log n) time and O(n) memory
/// in the size of its computed arguments.
///
/// This includes every built-in that nova's own policy uses, so that bundles without
/// [`Manifest::nova_rego`](nova_bundle::Manifest::nova_rego) still load.
pub const BUILT_INS: [&str; 24] = [
    "array.concat",
    "array.slice",
    "concat",
    "contains",
    "count",
    "endswith",
    "format_int",
    "lower",
    "max",
    "min",
    "net.cidr_contains",
    "net.cidr_is_valid",
    "object.get",
    "object.keys",
    "regex.match",
    "replace",
    "sort",
    "split",
    "sprintf",
    "startswith",
    "substring",
    "trim",
    "trim_prefix",
    "trim_suffix",
];

/// A form that is outside the subset.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SubsetError {
    /// The function is unknown, or is not an available built-in.
    #[error(transparent)]
    Function(RefusedFunctionError),
    /// A built-in has another number of arguments.
    #[error("{0} has the wrong number of arguments; pass {1}")]
    Arguments(String, usize),
    /// The argument at this position, counted from 1, is computed.
    #[error("argument {1} of {0} must be a string literal, which limits its cost; write the string in the call")]
    ComputedArgument(String, usize),
    /// The format of `sprintf` has a width, a flag or another verb.
    #[error("the format of sprintf has a verb that regorus prints unlike OPA; use only %s, %d, %v and %%")]
    Format,
    /// A regular expression does not compile.
    #[error("the regular expression is invalid or too large; correct it, or replace a long repetition with `count`")]
    Regex,
    /// A regular expression has this text, whose meaning differs from OPA's.
    #[error("regorus reads `{0}` in the regular expression unlike OPA; escape its special characters, or remove it")]
    RegexSyntax(String),
    /// An object is matched against a pattern.
    #[error(
        "in regorus, an object pattern also matches objects with more keys; assign with `:=`, compare with `==` or \
         `in`, and read fields as `item.key`"
    )]
    ObjectPattern,
    /// The value of a rule or function that has an `else`, or that iterates, may be undefined.
    #[error(
        "if this value is undefined, regorus skips the `else` and forgets earlier results; test and assign it in the \
         body, as in `f(x) := name if {{ x.name; name := x.name }} else := \"\"`"
    )]
    UndefinedValue,
    /// A number has a fraction or an exponent.
    #[error("regorus rounds fractions unlike OPA; use integers")]
    Fraction,
}

/// The variables that have a value wherever a definition uses them.
pub(crate) struct BoundVariables<'m>(BTreeSet<&'m str>);

impl<'m> BoundVariables<'m> {
    /// Finds those of `definition`. Scopes are ignored, so a name that is also one of `globals` may refer to that.
    pub(crate) fn new(definition: &Definition<'m>, globals: &BTreeSet<String>) -> Self {
        let locals = definition.locals.iter().copied().filter(|name| !globals.contains(*name));
        Self(locals.chain(["input"]).collect())
    }

    /// Returns a value of `definition` that causes [`SubsetError::UndefinedValue`].
    pub(crate) fn find_undefined_value(&self, definition: &Definition<'m>) -> Option<&'m Expr> {
        definition.fallible_values.iter().copied().find(|value| !self.is_defined(value))
    }

    /// Returns whether `not expression` means the same in regorus as in OPA, which evaluates most operands before the
    /// negation. Only a reference that is negated itself, or compared for equality, stays inside.
    pub(crate) fn can_negate(&self, expression: &Expr) -> bool {
        match expression {
            Expr::Var { .. } | Expr::RefDot { .. } | Expr::RefBrack { .. } => self.is_plain_reference(expression),
            Expr::BoolExpr { op: BoolOp::Eq, lhs, rhs, .. } => {
                [lhs, rhs].iter().all(|side| self.is_defined(side) || self.is_plain_reference(side))
            }
            _ => self.has_defined_operands(expression),
        }
    }

    fn is_plain_reference(&self, expression: &Expr) -> bool {
        match expression {
            Expr::Var { .. } => true,
            Expr::RefDot { refr, .. } => self.is_plain_reference(refr),
            Expr::RefBrack { refr, index, .. } => self.is_plain_reference(refr) && self.is_defined(index),
            _ => false,
        }
    }

    fn is_defined(&self, expression: &Expr) -> bool {
        match expression {
            Expr::String { .. } | Expr::RawString { .. } | Expr::Number { .. } => true,
            Expr::Bool { .. } | Expr::Null { .. } => true,
            Expr::ArrayCompr { .. } | Expr::SetCompr { .. } | Expr::ObjectCompr { .. } => true,
            Expr::Var { span, .. } => self.0.contains(span.text()),
            Expr::Array { .. } | Expr::Set { .. } | Expr::Object { .. } => self.has_defined_operands(expression),
            _ => false,
        }
    }

    fn has_defined_operands(&self, expression: &Expr) -> bool {
        operands(expression).into_iter().all(|operand| self.is_defined(operand))
    }
}

/// Checks that `expression` is not a number other than an integer.
pub(crate) fn check_number(expression: &Expr) -> Result<(), SubsetError> {
    match expression {
        Expr::Number { span, .. } if span.text().contains(['.', 'e', 'E']) => Err(SubsetError::Fraction),
        _ => Ok(()),
    }
}

/// Checks a call of the function `name`, which the Rego does not define itself.
pub(crate) fn check_call(name: &str, arguments: &[Ref<Expr>]) -> Result<(), SubsetError> {
    let arity = match BUILTINS.get(name) {
        Some((_, arity)) if BUILT_INS.contains(&name) => usize::from(*arity),
        _ => return Err(SubsetError::Function(RefusedFunctionError { name: name.to_owned() })),
    };

    // A further argument receives the result.
    if !(arity..=arity + 1).contains(&arguments.len()) {
        return Err(SubsetError::Arguments(name.to_owned(), arity));
    }

    let Some(position) = literal_position(name) else { return Ok(()) };
    let argument = &arguments[position];
    let text = string_literal(argument).ok_or_else(|| SubsetError::ComputedArgument(name.to_owned(), position + 1))?;

    match name {
        "regex.match" => check_regex(text, argument),
        "sprintf" if !is_plain_format(text) => Err(SubsetError::Format),
        _ => Ok(()),
    }
}

/// Returns the position of the argument whose size multiplies the cost of the built-in `name`.
fn literal_position(name: &str) -> Option<usize> {
    match name {
        "concat" | "regex.match" | "sprintf" => Some(0),
        "trim" => Some(1),
        "replace" => Some(2),
        _ => None,
    }
}

fn check_regex(pattern: &str, location: &Ref<Expr>) -> Result<(), SubsetError> {
    // regorus limits the size of compiled patterns, and `opa test` does not.
    if !regex::compiles(pattern, location) {
        return Err(SubsetError::Regex);
    }

    match regex::find_divergent_syntax(pattern) {
        Some(syntax) => Err(SubsetError::RegexSyntax(syntax.to_owned())),
        None => Ok(()),
    }
}

fn is_plain_format(format: &str) -> bool {
    format.replace("%%", "").split('%').skip(1).all(|rest| rest.starts_with(['s', 'd', 'v']))
}
