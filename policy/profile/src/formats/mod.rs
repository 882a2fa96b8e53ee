//! Import and export of third-party seccomp formats: the OCI runtime specification, Docker's default profile, and the
//! Security Profiles Operator's `SeccompProfile`.

mod export;
mod foreign;

use std::collections::BTreeSet;

use super::arch::{Arch, is_syscall};
use super::error::ProfileError;
use super::seccomp::Seccomp;
use super::tables;
use foreign::{Effect, ForeignRule, ForeignSeccomp};

pub use export::{export_kubernetes, export_oci, export_spo};

/// The result of importing a third-party seccomp profile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedSeccomp {
    /// The allowed syscalls.
    pub seccomp: Seccomp,
    /// Human-readable descriptions of the parts that could not be imported.
    pub skipped: BTreeSet<String>,
}

/// Imports a seccomp profile in JSON or YAML, either standalone or within a container's `config.json` or a
/// `SeccompProfile`.
///
/// Docker's default profile is evaluated for a container without capabilities on a sufficiently recent kernel. `name`
/// selects a profile in multi-document YAML by its `metadata.name`.
///
/// # Errors
/// Fails if the format is not recognized, or if the default action does not deny.
pub fn import(file: &str, text: &str, name: Option<&str>) -> Result<ImportedSeccomp, ProfileError> {
    let ForeignSeccomp { default_action, default_errno_ret, architectures, arch_map, syscalls, base_profile_name } =
        foreign::parse(file, text, name)?;
    if foreign::effect(&default_action) != Some(Effect::Deny) {
        let message = format!("{default_action} allows unlisted syscalls");
        let remedy = "a denylist cannot be converted to an allowlist: record the app instead";
        return Err(ProfileError::invalid_field("defaultAction", message, remedy));
    }

    let mut skipped = BTreeSet::new();
    if !base_profile_name.is_empty() {
        skipped.insert(format!("base profile {base_profile_name}: import and merge it too"));
    }

    let listed: Vec<_> = architectures.into_iter().chain(arch_map.into_iter().map(|row| row.architecture)).collect();
    let is_listed = |arch: &Arch| listed.is_empty() || listed.iter().any(|name| name == foreign::oci_arch_name(*arch));
    let mut seccomp = Seccomp::empty(Arch::ALL.into_iter().filter(is_listed).collect());
    let rules = syscalls.into_iter().filter(ForeignRule::is_applicable);
    let (allow_rules, other_rules): (Vec<_>, Vec<_>) =
        rules.partition(|rule| foreign::effect(&rule.action) == Some(Effect::Allow));

    // Runtimes skip rules that repeat the default action. Any other rule may override one that allows the same syscall.
    let other_rules: Vec<_> =
        other_rules.iter().filter(|rule| !rule.has_action(&default_action, default_errno_ret)).collect();
    for rule in other_rules.iter().filter(|rule| foreign::effect(&rule.action).is_none()) {
        skipped.insert(format!("rules with {}: {}", rule.action, rule.all_names().join(", ")));
    }

    for rule in &allow_rules {
        import_rule(rule, &other_rules, &mut seccomp, &mut skipped);
    }

    Ok(ImportedSeccomp { seccomp, skipped })
}

fn import_rule(
    rule: &ForeignRule,
    other_rules: &[&ForeignRule],
    seccomp: &mut Seccomp,
    skipped: &mut BTreeSet<String>,
) {
    // Unknown names belong to 32-bit architectures.
    for name in rule.all_names().into_iter().filter(|name| is_syscall(name)) {
        if tables::is_always_denied(&name) {
            skipped.insert(format!("{name}, which is always denied"));
        } else if other_rules.iter().any(|other| other.all_names().contains(&name) && other.may_overlap(rule)) {
            skipped.insert(format!("{name}, which one rule allows and another does not"));
        } else {
            for mut args in rule.alternatives() {
                args.retain(|condition| !export::is_implied_by_guard(&name, condition));
                seccomp.add(&name, args);
            }
        }
    }
}
