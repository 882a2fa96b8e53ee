//! Validates a bundle's Rego modules with regorus, the engine that will evaluate them.

mod builtins;
mod complexity;
pub(crate) mod foreign;
pub(crate) mod regex;
pub(crate) mod subset;
pub(crate) mod syntax;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nova_bundle::{BundleError, Manifest, VerifiedBundle};

pub use self::builtins::RefusedFunctionError;
pub(crate) use self::builtins::is_impure;
pub(crate) use self::complexity::ComplexityBudget;
use crate::data::SiteSources;
use crate::{REGO, WASM, WASM_FILE};

/// The directory of a bundle into which `nova-policy` writes site modules.
pub const SITE_DIR: &str = "nova/site/";
/// Maximum number of site modules that `nova-policy` writes into a bundle.
pub const MAX_SITE_MODULES: usize = 32;
/// The package of site modules.
pub(crate) const SITE_PACKAGE: [&str; 2] = ["nova", "site"];
/// The package of [`REGO`], as a path below `data`.
const BUILT_IN_PACKAGE: &str = "nova/authz";

/// Returns whether `modules` consists of [`REGO`] alone.
pub(crate) fn is_built_in(modules: &[(String, String)]) -> bool {
    matches!(modules, [(_, text)] if text == REGO)
}

/// Returns whether `modules` consists of the unchanged policy of this or another release, which that release has tested
/// against OPA. The manifest is as trusted as the policy, because one signature covers both.
pub(crate) fn is_from_release(modules: &[(String, String)], manifest: &Manifest) -> bool {
    let [(_, text)] = modules else { return false };
    text == REGO || manifest.nova_rego() == Some(&rego_digest(text))
}

/// Returns the value of [`Manifest::nova_rego`] for the policy `text`.
pub fn rego_digest(text: &str) -> String {
    STANDARD.encode(digest(&SHA256, text.as_bytes()))
}

/// Returns whether `bundle` has only the Rego and the Wasm of this release, and no site modules. Any other policy can
/// read a request in any way.
pub(crate) fn has_only_built_in(bundle: &VerifiedBundle) -> bool {
    let has_other_wasm = bundle.files().get(WASM_FILE).is_some_and(|wasm| wasm[..] != *WASM);
    is_built_in(bundle.modules()) && !has_other_wasm
}

/// Parses every module and checks its package against the manifest's roots.
pub(super) fn check(modules: &[(String, String)], manifest: &Manifest) -> Result<(), BundleError> {
    let mut engine = regorus::Engine::new();
    let mut budget = ComplexityBudget::default();
    let mut site_budgets = std::iter::repeat_with(ComplexityBudget::default).take(MAX_SITE_MODULES);
    let built_in = modules.iter().position(|(_, text)| text == REGO);

    for (index, (name, text)) in modules.iter().enumerate() {
        if Some(index) == built_in && manifest.permits(BUILT_IN_PACKAGE) {
            continue;
        }

        // Site modules are approved one by one, so those that are valid alone must be valid together.
        let mut own_budget = if name.starts_with(SITE_DIR) { site_budgets.next() } else { None };
        let budget = own_budget.as_mut().unwrap_or(&mut budget);
        budget.charge(text).map_err(|error| BundleError::Module(name.clone(), error.to_string()))?;

        let package = engine
            .add_policy(name.clone(), text.clone())
            .map_err(|error| BundleError::Module(name.clone(), summarize(&error)))?;
        let path = package.strip_prefix("data.").unwrap_or(&package).replace('.', "/");
        if !manifest.permits(&path) {
            return Err(BundleError::OutsideRoots(format!("package {path} in {name}")));
        }
    }

    Ok(())
}

/// Removes and returns the modules that are meant as site modules, even if they are invalid as such. The modules must
/// have passed [`check`].
pub(crate) fn take_site_modules(modules: &mut Vec<(String, String)>) -> SiteSources {
    let mut sources = SiteSources::new();
    for (path, text) in modules.extract_if(.., |(path, text)| path.starts_with(SITE_DIR) || is_in_site_package(text)) {
        // The slash keeps a file elsewhere from replacing one in the directory.
        let name = path.strip_prefix(SITE_DIR).map_or_else(|| format!("/{path}"), str::to_owned);
        sources.insert(name, text);
    }

    sources
}

/// Returns whether the module is in `nova.site` or below it.
fn is_in_site_package(text: &str) -> bool {
    if text == REGO {
        return false;
    }

    let package = regorus::Engine::new().add_policy(String::new(), text.to_owned());
    package.is_ok_and(|package| package.split('.').skip(1).take(SITE_PACKAGE.len()).eq(SITE_PACKAGE))
}

/// Reduces an error of regorus, which quotes the source over several lines, to its line number and its cause.
pub(crate) fn summarize(error: &dyn std::fmt::Display) -> String {
    let text = error.to_string();
    let cause = text.lines().map(str::trim).rfind(|line| !line.is_empty()).unwrap_or_default();
    let cause: String = cause.trim_start_matches("error: ").chars().take(200).collect();

    match text.lines().find_map(|line| line.strip_prefix("--> ")?.rsplit(':').nth(1)) {
        Some(line) => format!("line {line}: {cause}"),
        None => cause,
    }
}
