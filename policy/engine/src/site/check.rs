//! Static checks of a site module. In Rego, most errors make a rule undefined, and an undefined `deny` rule would
//! allow the call silently.

use std::collections::BTreeSet;

use regorus::unstable::{Expr, Module, Ref, Span};

use super::error::{SiteModuleError, SiteProblem};
use crate::input::Input;
use crate::modules::SITE_PACKAGE;
use crate::modules::subset::{self, BoundVariables, SubsetError};
use crate::modules::syntax::{Definition, DefinitionKind, components, input_field, root, variable};

const DENY: &str = "deny";
/// Maximum length of a chain of rules and functions. The interpreter recurses on the stack, without a limit of its own.
const MAX_DEPTH: usize = 16;

/// Checks `module`, and returns the names that it defines besides `deny`.
pub(super) fn check(module: &Module) -> Result<BTreeSet<String>, SiteModuleError> {
    let package = &module.package;
    if components(&package.refr) != SITE_PACKAGE {
        return Err(error_at(&package.span, SiteProblem::Package));
    }

    for import in &module.imports {
        if root(&import.refr) == "data" {
            return Err(error_at(&import.span, SiteProblem::Document));
        }
        check_field(&import.refr).map_err(|problem| error_at(&import.span, problem))?;
    }

    let definitions: Vec<_> = module.policy.iter().map(|rule| Definition::new(rule)).collect();
    if !definitions.iter().any(|definition| definition.name() == DENY) {
        return Err(error_at(&package.span, SiteProblem::Deny));
    }

    let functions = definitions.iter().filter(|definition| definition.kind == DefinitionKind::Function);
    let functions = functions.map(|function| components(function.head).join(".")).collect();
    for definition in &definitions {
        check_definition(definition, &functions)?;

        if let Some(value) = BoundVariables::new(definition, &BTreeSet::new()).find_undefined_value(definition) {
            return Err(error_at(value.span(), SubsetError::UndefinedValue.into()));
        }
    }

    check_dependencies(&definitions)?;
    Ok(definitions.iter().map(Definition::name).filter(|name| *name != DENY).map(str::to_owned).collect())
}

fn check_definition(definition: &Definition<'_>, functions: &BTreeSet<String>) -> Result<(), SiteModuleError> {
    let is_plain_set = definition.kind == DefinitionKind::Set && variable(definition.head).is_some();
    match definition.name() {
        DENY if !is_plain_set => return Err(error_at(definition.head.span(), SiteProblem::Deny)),
        "data" | "input" => return Err(error_at(definition.head.span(), SiteProblem::Document)),
        _ => {}
    }

    if let Some(modifier) = definition.modifiers.first() {
        return Err(error_at(modifier, SiteProblem::With));
    }
    if let Some(pattern) = definition.object_patterns.first() {
        return Err(error_at(pattern, SubsetError::ObjectPattern.into()));
    }

    for expression in &definition.expressions {
        let result = match expression {
            Expr::Call { fcn, params, .. } => check_call(fcn, params, functions),
            Expr::Number { .. } => subset::check_number(expression).map_err(SiteProblem::from),
            _ if variable(expression) == Some("data") => Err(SiteProblem::Document),
            _ => check_field(expression),
        };
        result.map_err(|problem| error_at(expression.span(), problem))?;
    }

    Ok(())
}

fn check_field(expression: &Expr) -> Result<(), SiteProblem> {
    match input_field(expression) {
        Some(field) if !Input::field_names().any(|name| name == field) => Err(SiteProblem::UnknownField(field.into())),
        _ => Ok(()),
    }
}

fn check_call(function: &Ref<Expr>, arguments: &[Ref<Expr>], functions: &BTreeSet<String>) -> Result<(), SiteProblem> {
    let name = components(function).join(".");
    if functions.contains(&name) {
        return Ok(());
    }

    Ok(subset::check_call(&name, arguments)?)
}

/// Checks that `deny` uses every definition, and that no chain of them is too long. A cycle is an endless chain.
fn check_dependencies(definitions: &[Definition<'_>]) -> Result<(), SiteModuleError> {
    let mut used = BTreeSet::new();
    let mut level = BTreeSet::from([DENY]);
    for _ in 0..MAX_DEPTH {
        let reached = definitions.iter().filter(|definition| level.contains(definition.name()));
        let next = reached.flat_map(dependencies).collect();
        used.append(&mut level);
        level = next;
    }

    if let Some(deep) = definitions.iter().find(|definition| level.contains(definition.name())) {
        return Err(error_at(deep.head.span(), SiteProblem::Depth(MAX_DEPTH)));
    }

    match definitions.iter().find(|definition| !used.contains(definition.name())) {
        Some(unused) => Err(error_at(unused.head.span(), SiteProblem::Unused(unused.name().to_owned()))),
        None => Ok(()),
    }
}

fn dependencies<'m>(definition: &Definition<'m>) -> Vec<&'m str> {
    let names = definition.expressions.iter().filter_map(|expression| match *expression {
        Expr::Call { fcn, .. } => Some(root(fcn)),
        other => variable(other).filter(|name| !definition.locals.contains(name)),
    });
    names.collect()
}

fn error_at(span: &Span, problem: SiteProblem) -> SiteModuleError {
    SiteModuleError { file: span.source.file().clone(), line: Some(span.line), problem }
}
