//! The seccomp part of a profile for container runtimes. Nobody there refuses what [`never`] lists, so the file has to.

use nova_daemon::report::InvalidFieldError;
use nova_proto::syscalls::never::{self, GUARDS, ArgumentCondition};
use serde_json::{Value as Json, json};

use crate::arch::Arch;
use crate::error::ProfileError;
use crate::seccomp::{Condition, Operator, SYSCALL_ARG_COUNT, Seccomp};
use crate::{Profile, tables};

/// The seccomp part for `linux.seccomp` of a container, and for `docker run --security-opt seccomp=FILE`.
///
/// # Errors
/// When a runtime could not keep a condition together with what no profile can allow.
pub fn export_oci(profile: &Profile) -> Result<String, ProfileError> {
    Ok(format!("{:#}\n", to_oci_json(&profile.seccomp)?))
}

/// The seccomp part as a `SeccompProfile` of the Security Profiles Operator.
///
/// # Errors
/// The same, and when a condition has a number that the operator cannot write.
pub fn export_spo(profile: &Profile) -> Result<String, ProfileError> {
    let conditions = profile.seccomp.syscalls.iter().flat_map(|rule| &rule.args);
    if let Some(large) = conditions.flat_map(|args| [args.value, args.value_two]).find(|value| i64::try_from(*value).is_err())
    {
        let message = format!("{large} is too large for a SeccompProfile");
        let remedy = "compare the lower bits only, with SCMP_CMP_MASKED_EQ";
        return Err(ProfileError::Diagnostics(vec![InvalidFieldError::new("seccomp.syscalls.args.value", message, remedy)]));
    }
    let document: Json = json!({
        "apiVersion": "security-profiles-operator.x-k8s.io/v1",
        "kind": "SeccompProfile",
        "metadata": {"name": profile.workload},
        "spec": to_oci_json(&profile.seccomp)?,
    });
    Ok(format!("{document:#}\n"))
}

fn to_oci_json(seccomp: &Seccomp) -> Result<Json, ProfileError> {
    let mut allowed = Seccomp::empty(seccomp.architectures.clone());
    for rule in &seccomp.syscalls {
        for name in rule.names.iter().filter(|name| !tables::is_always_denied(name)) {
            let args = apply_guard(name, &rule.args)?;
            if let Some(condition) = args.iter().find(|condition| condition.ignores_high_bits()) {
                let message = format!(
                    "runtimes compare all 64 bits of register {} of {name}, which an app can bypass",
                    condition.index
                );
                return Err(inexpressible_error(message));
            }
            allowed.add(name, args);
        }
    }
    // Not refused like the rest: C libraries take `clone` only where `clone3` is absent.
    let enosys_rules = GUARDS
        .iter()
        .filter(|guard| guard.condition == ArgumentCondition::Always)
        .map(|guard| json!({"names": [guard.call.name], "action": "SCMP_ACT_ERRNO", "errnoRet": guard.errno}));
    let rules: Vec<Json> = allowed.syscalls.iter().map(|rule| json!(rule)).chain(enosys_rules).collect();
    Ok(json!({"defaultAction": allowed.default_action, "architectures": allowed.architectures, "syscalls": rules}))
}

/// Conditions under which a call is allowed, and its guard does not refuse it.
fn apply_guard(call: &str, args: &[Condition]) -> Result<Vec<Condition>, ProfileError> {
    let mut conditions = args.to_vec();
    let Some(guard) = guard_condition(call) else { return Ok(conditions) };
    // Runtimes take two conditions on one register for alternatives.
    let existing = conditions.iter_mut().find(|existing| existing.index == guard.index);
    match existing {
        Some(existing) => *existing = intersect(call, *existing, guard).ok_or_else(|| guard_conflict_error(call, guard.index))?,
        None => conditions.push(guard),
    }
    Ok(conditions)
}

/// What a guard leaves of a call.
fn guard_condition(call: &str) -> Option<Condition> {
    let guard = GUARDS.iter().find(|guard| guard.call.name == call)?;
    match guard.condition {
        ArgumentCondition::Always => None,
        ArgumentCondition::AnyBit { register, mask } => {
            Some(Condition { index: register, value: mask.into(), value_two: 0, op: Operator::MaskedEqual })
        }
        // Not all other numbers: runtimes compare 64 bits, and the kernel takes 32 of them.
        ArgumentCondition::Equal { register, value } => {
            Some(Condition { index: register, value: value.into(), value_two: 0, op: Operator::Less })
        }
    }
}

/// One condition for two on the same register; `None`: there is none.
fn intersect(call: &str, existing: Condition, guard: Condition) -> Option<Condition> {
    let is_denied = |value| {
        let number = Arch::X86_64.syscall_number(call);
        number.is_some_and(|number| never::denial_errno(never::X86_64, number, &[value; SYSCALL_ARG_COUNT]).is_some())
    };
    match (existing.op, guard.op) {
        (Operator::Equal, _) if !is_denied(existing.value) => Some(existing),
        (Operator::AtMost, Operator::Less) if existing.value < guard.value => Some(existing),
        (Operator::Less, Operator::Less) => Some(Condition { value: existing.value.min(guard.value), ..existing }),
        (Operator::NotEqual, Operator::Less) if existing.value == guard.value => Some(guard),
        (Operator::MaskedEqual, Operator::MaskedEqual) if existing.value & existing.value_two & guard.value == 0 => {
            Some(Condition { value: existing.value | guard.value, value_two: existing.value & existing.value_two, ..existing })
        }
        _ => None,
    }
}

fn guard_conflict_error(call: &str, register: u8) -> ProfileError {
    let message = format!("a condition on register {register} of {call} would let through what no profile can allow");
    inexpressible_error(message)
}

fn inexpressible_error(message: String) -> ProfileError {
    let remedy = "write a rule with SCMP_CMP_EQ for each value that the app needs";
    ProfileError::Diagnostics(vec![InvalidFieldError::new("seccomp.syscalls.args", message, remedy)])
}

/// Whether a condition says only what a guard says of every profile.
pub(super) fn is_implied_by_guard(call: &str, condition: &Condition) -> bool {
    // A limit for numbers keeps out more than its guard.
    condition.op == Operator::MaskedEqual && guard_condition(call) == Some(*condition)
}
