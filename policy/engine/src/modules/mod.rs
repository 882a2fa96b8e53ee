//! Validates a bundle's Rego modules with regorus, the engine that will evaluate them.

mod complexity;

use nova_bundle::{BundleError, Manifest};

use crate::REGO;
use crate::modules::complexity::ComplexityBudget;

/// The package of [`REGO`], as a path below `data`.
const BUILT_IN_PACKAGE: &str = "nova/authz";

/// Returns whether `modules` consists of [`REGO`] alone.
pub(crate) fn is_built_in(modules: &[(String, String)]) -> bool {
    matches!(modules, [(_, text)] if text == REGO)
}

/// Parses every module and checks its package against the manifest's roots.
pub(super) fn check(modules: &[(String, String)], manifest: &Manifest) -> Result<(), BundleError> {
    if is_built_in(modules) && manifest.permits(BUILT_IN_PACKAGE) {
        return Ok(());
    }

    let mut engine = regorus::Engine::new();
    let mut budget = ComplexityBudget::default();
    for (name, text) in modules {
        budget.charge(text).map_err(|error| BundleError::Module(name.clone(), error.to_string()))?;
        let package = engine
            .add_policy(name.clone(), text.clone())
            .map_err(|error| BundleError::Module(name.clone(), first_line(&error)))?;
        let path = package.strip_prefix("data.").unwrap_or(&package).replace('.', "/");
        if !manifest.permits(&path) {
            return Err(BundleError::OutsideRoots(format!("package {path} in {name}")));
        }
    }

    Ok(())
}

fn first_line(error: &impl std::fmt::Display) -> String {
    let text = error.to_string();
    let line = text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default();
    line.chars().take(200).collect()
}
