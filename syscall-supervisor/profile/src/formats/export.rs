//! The seccomp part of a profile for container runtimes. Nobody there refuses what [`never`] lists, so the file has to.

use nova_daemon::report::Mistake;
use nova_proto::syscalls::never::{self, GUARDS, When};
use serde_json::{Value as Json, json};

use crate::arch::Arch;
use crate::error::ProfileError;
use crate::seccomp::{Condition, Operator, REGISTERS, Seccomp};
use crate::{Profile, tables};

/// The seccomp part for `linux.seccomp` of a container, and for `docker run --security-opt seccomp=FILE`.
///
/// # Errors
/// When a runtime could not keep a condition together with what no profile can allow.
pub fn export_oci(profile: &Profile) -> Result<String, ProfileError> {
    Ok(format!("{:#}\n", for_runtimes(&profile.seccomp)?))
}

/// The seccomp part as a `SeccompProfile` of the Security Profiles Operator.
///
/// # Errors
/// The same, and when a condition has a number that the operator cannot write.
pub fn export_spo(profile: &Profile) -> Result<String, ProfileError> {
    let all = profile.seccomp.syscalls.iter().flat_map(|rule| &rule.args);
    if let Some(large) = all.flat_map(|args| [args.value, args.value_two]).find(|value| i64::try_from(*value).is_err())
    {
        let problem = format!("{large} is too large for a SeccompProfile");
        let remedy = "compare the lower bits only, with SCMP_CMP_MASKED_EQ";
        return Err(ProfileError::Mistakes(vec![Mistake::new("seccomp.syscalls.args.value", problem, remedy)]));
    }
    let document: Json = json!({
        "apiVersion": "security-profiles-operator.x-k8s.io/v1",
        "kind": "SeccompProfile",
        "metadata": {"name": profile.workload},
        "spec": for_runtimes(&profile.seccomp)?,
    });
    Ok(format!("{document:#}\n"))
}

fn for_runtimes(seccomp: &Seccomp) -> Result<Json, ProfileError> {
    let mut allowed = Seccomp::empty(seccomp.architectures.clone());
    for rule in &seccomp.syscalls {
        for name in rule.names.iter().filter(|name| !tables::is_never(name)) {
            let args = guarded(name, &rule.args)?;
            if let Some(condition) = args.iter().find(|condition| condition.ignores_high_bits()) {
                let problem = format!(
                    "runtimes compare all 64 bits of register {} of {name}, which an app can bypass",
                    condition.index
                );
                return Err(inexpressible(problem));
            }
            allowed.add(name, args);
        }
    }
    // Not refused like the rest: C libraries take `clone` only where `clone3` is absent.
    let absent = GUARDS
        .iter()
        .filter(|guard| guard.when == When::Always)
        .map(|guard| json!({"names": [guard.call.name], "action": "SCMP_ACT_ERRNO", "errnoRet": guard.errno}));
    let rules: Vec<Json> = allowed.syscalls.iter().map(|rule| json!(rule)).chain(absent).collect();
    Ok(json!({"defaultAction": allowed.default_action, "architectures": allowed.architectures, "syscalls": rules}))
}

/// Conditions under which a call is allowed, and its guard does not refuse it.
fn guarded(call: &str, args: &[Condition]) -> Result<Vec<Condition>, ProfileError> {
    let mut all = args.to_vec();
    let Some(limit) = limit(call) else { return Ok(all) };
    // Runtimes take two conditions on one register for alternatives.
    let own = all.iter_mut().find(|own| own.index == limit.index);
    match own {
        Some(own) => *own = both(call, *own, limit).ok_or_else(|| inseparable(call, limit.index))?,
        None => all.push(limit),
    }
    Ok(all)
}

/// What a guard leaves of a call.
fn limit(call: &str) -> Option<Condition> {
    let guard = GUARDS.iter().find(|guard| guard.call.name == call)?;
    match guard.when {
        When::Always => None,
        When::AnyBit { register, mask } => {
            Some(Condition { index: register, value: mask.into(), value_two: 0, op: Operator::MaskedEqual })
        }
        // Not all other numbers: runtimes compare 64 bits, and the kernel takes 32 of them.
        When::Equal { register, value } => {
            Some(Condition { index: register, value: value.into(), value_two: 0, op: Operator::Less })
        }
    }
}

/// One condition for two on the same register; `None`: there is none.
fn both(call: &str, own: Condition, limit: Condition) -> Option<Condition> {
    let is_refused = |value| {
        let number = Arch::X86_64.number(call);
        number.is_some_and(|number| never::refusal(never::X86_64, number, &[value; REGISTERS]).is_some())
    };
    match (own.op, limit.op) {
        (Operator::Equal, _) if !is_refused(own.value) => Some(own),
        (Operator::AtMost, Operator::Less) if own.value < limit.value => Some(own),
        (Operator::Less, Operator::Less) => Some(Condition { value: own.value.min(limit.value), ..own }),
        (Operator::NotEqual, Operator::Less) if own.value == limit.value => Some(limit),
        (Operator::MaskedEqual, Operator::MaskedEqual) if own.value & own.value_two & limit.value == 0 => {
            Some(Condition { value: own.value | limit.value, value_two: own.value & own.value_two, ..own })
        }
        _ => None,
    }
}

fn inseparable(call: &str, register: u8) -> ProfileError {
    let problem = format!("a condition on register {register} of {call} would let through what no profile can allow");
    inexpressible(problem)
}

fn inexpressible(problem: String) -> ProfileError {
    let remedy = "write a rule with SCMP_CMP_EQ for each value that the app needs";
    ProfileError::Mistakes(vec![Mistake::new("seccomp.syscalls.args", problem, remedy)])
}

/// Whether a condition says only what a guard says of every profile.
pub(super) fn is_said_already(call: &str, condition: &Condition) -> bool {
    // A limit for numbers keeps out more than its guard.
    condition.op == Operator::MaskedEqual && limit(call) == Some(*condition)
}
