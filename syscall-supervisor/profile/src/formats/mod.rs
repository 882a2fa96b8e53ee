//! The seccomp part of a profile in the files of others: the OCI runtime specification, Docker's default profile, and the
//! `SeccompProfile` of the Security Profiles Operator.

mod export;
mod foreign;

use std::collections::BTreeSet;

use nova_daemon::report::Mistake;

use super::arch::{Arch, is_call};
use super::error::ProfileError;
use super::seccomp::Seccomp;
use super::tables;
use foreign::{Effect, ForeignRule, ForeignSeccomp};

pub use export::{export_oci, export_spo};

/// What was read of a foreign profile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Imported {
    /// What it allows.
    pub seccomp: Seccomp,
    /// What of it has no place in a profile, for people.
    pub left_out: BTreeSet<String>,
}

/// Reads a foreign profile: JSON or YAML, alone, in a container's `config.json`, or in a `SeccompProfile`. Docker's default is taken as
/// for a container without capabilities, on a kernel that is new enough for all of it. `name` selects a profile in multi-document YAML by
/// its `metadata.name`.
///
/// # Errors
/// When it is none of these, or refuses nothing by itself.
pub fn import(file: &str, text: &str, name: Option<&str>) -> Result<Imported, ProfileError> {
    let ForeignSeccomp { default_action, default_errno_ret, architectures, arch_map, syscalls, base_profile_name } =
        foreign::read(file, text, name)?;
    if foreign::effect(&default_action) != Some(Effect::Refuse) {
        let problem = format!("{default_action} lets through what no rule names");
        let remedy = "a list of what is refused cannot become one of what is allowed: record the app instead";
        return Err(ProfileError::Mistakes(vec![Mistake::new("defaultAction", problem, remedy)]));
    }
    let mut left_out = BTreeSet::new();
    if !base_profile_name.is_empty() {
        left_out.insert(format!("what profile {base_profile_name} allows: import and merge that one too"));
    }
    let named = architectures.into_iter().chain(arch_map.into_iter().map(|row| row.architecture)).collect::<Vec<_>>();
    let ours = Arch::ALL.into_iter().filter(|arch| named.is_empty() || named.contains(&foreign::name(*arch)));
    let mut seccomp = Seccomp::empty(ours.collect());
    let rules = syscalls.into_iter().filter(ForeignRule::is_for_us);
    let (allowing, others): (Vec<_>, Vec<_>) =
        rules.partition(|rule| foreign::effect(&rule.action) == Some(Effect::Allow));
    // Runtimes pass over what happens anyway. Any other rule may win over one that allows the same call.
    let others: Vec<_> = others.iter().filter(|rule| !rule.does(&default_action, default_errno_ret)).collect();
    for rule in others.iter().filter(|rule| foreign::effect(&rule.action).is_none()) {
        left_out.insert(format!("rules with {}: {}", rule.action, rule.all_names().join(", ")));
    }
    for rule in &allowing {
        import_rule(rule, &others, &mut seccomp, &mut left_out);
    }
    Ok(Imported { seccomp, left_out })
}

fn import_rule(rule: &ForeignRule, others: &[&ForeignRule], seccomp: &mut Seccomp, left_out: &mut BTreeSet<String>) {
    // The rest are names of 32-bit architectures.
    for name in rule.all_names().into_iter().filter(|name| is_call(name)) {
        if tables::is_never(&name) {
            left_out.insert(format!("{name}, which is refused whatever a profile says"));
        } else if others.iter().any(|other| other.all_names().contains(&name) && other.can_hold_with(rule)) {
            left_out.insert(format!("{name}, which one rule allows and another does not"));
        } else {
            for mut args in rule.ways() {
                args.retain(|condition| !export::is_said_already(&name, condition));
                seccomp.add(&name, args);
            }
        }
    }
}
