//! Checks that a foreign policy stays within the [subset] that regorus evaluates as OPA does.
//!
//! It is stricter than the check of site modules, which get OPA's `not` and the character classes of RE2.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use regorus::unstable::{BUILTINS, Expr, Import, Module, Ref, Span};
use thiserror::Error;

use super::regex::with_ascii_classes;
use super::subset::{self, BoundVariables, SubsetError};
use super::syntax::{Definition, components, string_literal};
use crate::REGO;

/// The names of the rules and functions in nova's own policy, whose definitions all start a line.
static OWN_RULES: LazyLock<BTreeSet<&str>> =
    LazyLock::new(|| REGO.lines().filter_map(|line| line.split([' ', '(']).next()).collect());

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
    #[error("lower converts some letters unlike OPA; use regex.match with (?i)")]
    Lower,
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
        subset::check_number(expression).map_err(|error| error_at(expression.span(), error.into()))?;
        if let Expr::Call { span, fcn, params, .. } = expression {
            check_call(&components(fcn).join("."), params).map_err(|problem| error_at(span, problem))?;
        }
    }

    // nova's own rules are tested to have a value whenever their body holds, also in the copy that a policy starts as.
    let bound = BoundVariables::new(definition, globals);
    if let Some(value) = bound.find_undefined_value(definition).filter(|_| !OWN_RULES.contains(definition.name())) {
        return Err(error_at(value.span(), SubsetError::UndefinedValue.into()));
    }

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
        "lower" => Err(ForeignProblem::Lower),
        _ => Ok(()),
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
