//! Checks that a foreign policy stays within the [subset](super::subset) that regorus evaluates as OPA does.
//!
//! It is stricter than the check of site modules, which get OPA's `not` and the character classes of RE2.

use std::collections::BTreeSet;

use regorus::unstable::{BUILTINS, BoolOp, Expr, Import, Module, Ref, Span};
use thiserror::Error;

use super::regex::with_ascii_classes;
use super::subset::{self, SubsetError};
use super::syntax::{Definition, components, operands, string_literal};

/// A form with which regorus could allow a call that OPA denies.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "{file}:{line}: {problem}. To keep the Rego as it is, select the Wasm engine with `opa build -t wasm -e \
     nova/authz/decision`"
)]
pub struct ForeignRegoError {
    file: String,
    line: u32,
    problem: ForeignProblem,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
enum ForeignProblem {
    #[error(transparent)]
    Subset(#[from] SubsetError),
    #[error(
        "in regorus, this `not` is true if an operand is undefined, but in OPA it is not; assign each operand to a new \
         variable first, as in `peer := input.peer; not blocked(peer)`"
    )]
    Negation,
    #[error(r"in regorus, \d, \w, \s and \b include Unicode; write a class such as [0-9]")]
    UnicodeClass,
    #[error("sprintf prints some values unlike OPA; use concat and format_int")]
    Sprintf,
}

/// Returns the first form in `modules` that is outside the subset.
pub(crate) fn check(modules: &[Ref<Module>]) -> Result<(), ForeignRegoError> {
    let rules = modules.iter().flat_map(|module| &module.policy);
    let definitions: Vec<_> = rules.map(|rule| Definition::new(rule)).collect();

    let imports = modules.iter().flat_map(|module| &module.imports);
    let mut globals: BTreeSet<_> = imports.filter_map(imported_name).collect();
    globals.extend(definitions.iter().map(|definition| definition.name().to_owned()));

    definitions.iter().try_for_each(|definition| check_definition(definition, &globals))
}

fn check_definition(definition: &Definition<'_>, globals: &BTreeSet<String>) -> Result<(), ForeignRegoError> {
    if let Some(pattern) = definition.object_patterns.first() {
        return Err(error_at(pattern, SubsetError::ObjectPattern.into()));
    }

    for expression in &definition.expressions {
        if let Expr::Call { span, fcn, params, .. } = expression {
            check_call(&components(fcn).join("."), params).map_err(|problem| error_at(span, problem))?;
        }
    }

    // `locals` ignores scopes, so a name that is also a rule's may refer to that rule.
    let locals = definition.locals.iter().copied().filter(|name| !globals.contains(*name));
    let bound = BoundVariables(locals.chain(["input"]).collect());
    match definition.negations.iter().find(|negation| !bound.can_negate(negation.expression)) {
        Some(negation) => Err(error_at(negation.span, ForeignProblem::Negation)),
        None => Ok(()),
    }
}

fn check_call(name: &str, arguments: &[Ref<Expr>]) -> Result<(), ForeignProblem> {
    // The compiler has already rejected any other function that the policy does not define.
    if !BUILTINS.contains_key(name) {
        return Ok(());
    }

    subset::check_call(name, arguments)?;
    let first = arguments.first().and_then(|argument| string_literal(argument)).unwrap_or_default();
    match name {
        "regex.match" if with_ascii_classes(first) != first => Err(ForeignProblem::UnicodeClass),
        "sprintf" => Err(ForeignProblem::Sprintf),
        _ => Ok(()),
    }
}

/// The variables that have a value wherever a definition uses them.
struct BoundVariables<'m>(BTreeSet<&'m str>);

impl BoundVariables<'_> {
    /// Returns whether `not expression` means the same in regorus as in OPA, which evaluates most operands before the
    /// negation. Only a reference that is negated itself, or compared for equality, stays inside.
    fn can_negate(&self, expression: &Expr) -> bool {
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
            Expr::Var { span, .. } => self.0.contains(span.text()),
            Expr::Array { .. } | Expr::Set { .. } | Expr::Object { .. } => self.has_defined_operands(expression),
            _ => false,
        }
    }

    fn has_defined_operands(&self, expression: &Expr) -> bool {
        operands(expression).into_iter().all(|operand| self.is_defined(operand))
    }
}

fn imported_name(import: &Import) -> Option<String> {
    match &import.r#as {
        Some(alias) => Some(alias.text().to_owned()),
        None => components(&import.refr).pop(),
    }
}

fn error_at(span: &Span, problem: ForeignProblem) -> ForeignRegoError {
    ForeignRegoError { file: span.source.file().clone(), line: span.line, problem }
}
