//! Exports seccomp profiles for container runtimes. Runtimes do not enforce the [`mod@never`] list, so the exported
//! rules must encode it.

use nova_proto::syscalls::never::{self, ArgumentCondition, GUARDS};
use serde_json::{Value as Json, json};

use crate::arch::Arch;
use crate::error::ProfileError;
use crate::seccomp::{Condition, Operator, SYSCALL_ARG_COUNT, Seccomp};
use crate::{Profile, tables};

/// Exports the profile for a container's `linux.seccomp` or for `docker run --security-opt seccomp=FILE`.
///
/// # Errors
/// Fails if a runtime could not safely enforce a condition together with the [`mod@never`] list.
pub fn export_oci(profile: &Profile) -> Result<String, ProfileError> {
    Ok(format!("{:#}\n", to_oci_json(&profile.seccomp)?))
}

/// Exports the profile as a `SeccompProfile` for the Security Profiles Operator.
///
/// # Errors
/// Fails like [`export_oci`], and also if a condition's value does not fit in an `i64`.
pub fn export_spo(profile: &Profile) -> Result<String, ProfileError> {
    check_signed_values(&profile.seccomp, "SeccompProfile")?;
    let document: Json = json!({
        "apiVersion": "security-profiles-operator.x-k8s.io/v1",
        "kind": "SeccompProfile",
        "metadata": {"name": profile.workload},
        "spec": to_oci_json(&profile.seccomp)?,
    });
    Ok(format!("{document:#}\n"))
}

/// Exports the whole profile as one of nova's `SyscallProfile` resources, without a namespace.
///
/// # Errors
/// Fails if a condition's value does not fit in an `i64`.
pub fn export_kubernetes(profile: &Profile, service_account: &str) -> Result<String, ProfileError> {
    check_signed_values(&profile.seccomp, "SyscallProfile")?;
    let Profile { image, seccomp, nova, .. } = profile;
    let short_digest: String = image.as_str().trim_start_matches("sha256:").chars().take(12).collect();
    let document: Json = json!({
        "apiVersion": "nova.io/v1alpha1",
        "kind": "SyscallProfile",
        "metadata": {"name": format!("{service_account}-{short_digest}")},
        "spec": {"serviceAccount": service_account, "image": image, "seccomp": seccomp, "nova": nova},
    });
    Ok(format!("{document:#}\n"))
}

/// Checks that all values are within the range of the API server's integers.
fn check_signed_values(seccomp: &Seccomp, kind: &str) -> Result<(), ProfileError> {
    let conditions = seccomp.syscalls.iter().flat_map(|rule| &rule.args);
    let mut values = conditions.flat_map(|args| [args.value, args.value_two]);
    let Some(large) = values.find(|value| i64::try_from(*value).is_err()) else { return Ok(()) };
    let remedy = "compare the lower bits only, with SCMP_CMP_MASKED_EQ";

    Err(ProfileError::invalid_field(
        "seccomp.syscalls.args.value",
        format!("{large} is too large for a {kind}"),
        remedy,
    ))
}

fn to_oci_json(seccomp: &Seccomp) -> Result<Json, ProfileError> {
    let mut allowed = Seccomp::empty(seccomp.architectures.clone());
    for rule in &seccomp.syscalls {
        for name in rule.names.iter().filter(|name| !tables::is_always_denied(name)) {
            let args = apply_guard(name, &rule.args)?;
            if let Some(Condition { index, .. }) = args.iter().find(|condition| condition.ignores_high_bits()) {
                let message =
                    format!("runtimes compare all 64 bits of argument {index} of {name}, which an app can bypass");
                return Err(inexpressible_error(message));
            }
            allowed.add(name, args);
        }
    }

    // These need their own errno: libc falls back to `clone` only if `clone3` appears unimplemented.
    let enosys_rules = GUARDS
        .iter()
        .filter(|guard| guard.condition == ArgumentCondition::Always)
        .map(|guard| json!({"names": [guard.call.name], "action": "SCMP_ACT_ERRNO", "errnoRet": guard.errno}));

    let rules: Vec<Json> = allowed.syscalls.iter().map(|rule| json!(rule)).chain(enosys_rules).collect();
    Ok(json!({"defaultAction": allowed.default_action, "architectures": allowed.architectures, "syscalls": rules}))
}

/// Adds the syscall's guard to `args`, so that the rule cannot allow anything that the guard denies.
fn apply_guard(call: &str, args: &[Condition]) -> Result<Vec<Condition>, ProfileError> {
    let mut conditions = args.to_vec();
    let Some(guard) = guard_condition(call) else { return Ok(conditions) };

    // Runtimes OR two conditions on the same argument, so they must be merged into one.
    match conditions.iter_mut().find(|existing| existing.index == guard.index) {
        Some(existing) => {
            *existing = intersect(call, *existing, guard).ok_or_else(|| guard_conflict_error(call, guard.index))?
        }
        None => conditions.push(guard),
    }

    Ok(conditions)
}

/// Returns a condition that excludes the arguments denied by the syscall's guard.
fn guard_condition(call: &str) -> Option<Condition> {
    let guard = GUARDS.iter().find(|guard| guard.call.name == call)?;
    match guard.condition {
        ArgumentCondition::Always => None,
        ArgumentCondition::AnyBit { register, mask } => {
            Some(Condition { index: register, value: mask.into(), value_two: 0, op: Operator::MaskedEqual })
        }
        // `NotEqual` could be bypassed: runtimes compare 64 bits, but the kernel only uses 32.
        ArgumentCondition::Equal { register, value } => {
            Some(Condition { index: register, value: value.into(), value_two: 0, op: Operator::Less })
        }
    }
}

/// Combines two conditions on the same argument, if their conjunction can be expressed as one.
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
            let value = existing.value | guard.value;
            let value_two = existing.value & existing.value_two;
            Some(Condition { value, value_two, ..existing })
        }
        _ => None,
    }
}

fn guard_conflict_error(call: &str, register: u8) -> ProfileError {
    let message = format!("a condition on argument {register} of {call} would allow values that are always denied");
    inexpressible_error(message)
}

fn inexpressible_error(message: String) -> ProfileError {
    let remedy = "add a rule with SCMP_CMP_EQ for each value that the app needs";
    ProfileError::invalid_field("seccomp.syscalls.args", message, remedy)
}

/// Returns whether `condition` merely repeats a guard that applies to every profile.
pub(super) fn is_implied_by_guard(call: &str, condition: &Condition) -> bool {
    // A `Less` bound excludes more than its guard does, so it is not redundant.
    condition.op == Operator::MaskedEqual && guard_condition(call) == Some(*condition)
}
