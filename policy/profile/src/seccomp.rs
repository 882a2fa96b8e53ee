//! The allowlist subset of `linux.seccomp` from the OCI runtime specification.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::arch::Arch;
use super::tables;

/// Number of syscall arguments in `struct seccomp_data`.
pub(super) const SYSCALL_ARG_COUNT: usize = 6;

/// A syscall allowlist in OCI format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Seccomp {
    /// Action for syscalls that match no rule.
    pub default_action: DefaultAction,
    /// Guest architectures that the profile applies to.
    pub architectures: Vec<Arch>,
    /// Allow rules. A syscall is allowed if any of them matches.
    pub syscalls: Vec<Rule>,
}

/// The action for syscalls that match no rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DefaultAction {
    /// Fail the syscall with an error.
    #[serde(rename = "SCMP_ACT_ERRNO")]
    Errno,
}

/// The action of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Allow the syscall.
    #[serde(rename = "SCMP_ACT_ALLOW")]
    Allow,
}

/// A set of syscalls that are allowed under the same conditions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// Syscall names, such as `openat`.
    pub names: Vec<String>,
    /// Always [`Action::Allow`].
    pub action: Action,
    /// Conditions that must all hold. If empty, any arguments are allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<Condition>,
}

/// A condition on one syscall argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Condition {
    /// Argument index, from 0 to 5.
    pub index: u8,
    /// The value to compare with, or the mask for [`Operator::MaskedEqual`].
    pub value: u64,
    /// The value to compare with for [`Operator::MaskedEqual`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub value_two: u64,
    /// Comparison operator.
    pub op: Operator,
}

/// An unsigned comparison of all 64 bits of an argument, unless [`Condition::ignores_high_bits`] applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Operator {
    /// `arg != value`
    #[serde(rename = "SCMP_CMP_NE")]
    NotEqual,
    /// `arg < value`
    #[serde(rename = "SCMP_CMP_LT")]
    Less,
    /// `arg <= value`
    #[serde(rename = "SCMP_CMP_LE")]
    AtMost,
    /// `arg == value`
    #[serde(rename = "SCMP_CMP_EQ")]
    Equal,
    /// `arg >= value`
    #[serde(rename = "SCMP_CMP_GE")]
    AtLeast,
    /// `arg > value`
    #[serde(rename = "SCMP_CMP_GT")]
    Greater,
    /// `arg & value == value_two & value`
    #[serde(rename = "SCMP_CMP_MASKED_EQ")]
    MaskedEqual,
}

fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// Alternative condition sets for one syscall, any of which allows it. An empty set always holds, and is then the only
/// entry.
pub(super) type Alternatives<'a> = Vec<&'a [Condition]>;

impl Seccomp {
    /// Creates a profile that allows nothing.
    pub(super) fn empty(architectures: Vec<Arch>) -> Self {
        Self { default_action: DefaultAction::Errno, architectures, syscalls: Vec::new() }
    }

    /// Additionally allows the syscall `name` under the conditions `args`.
    pub(super) fn add(&mut self, name: &str, args: Vec<Condition>) {
        let rule = self.syscalls.iter_mut().find(|rule| rule.args == args);
        match rule {
            Some(rule) if rule.names.iter().any(|listed| listed == name) => {}
            Some(rule) => {
                rule.names.push(name.to_owned());
                rule.names.sort();
            }
            None => self.syscalls.push(Rule { names: vec![name.to_owned()], action: Action::Allow, args }),
        }
    }

    /// Returns the allowed syscalls on `arch` by number, excluding those that are always denied.
    pub(super) fn allowed(&self, arch: Arch) -> BTreeMap<u32, Alternatives<'_>> {
        let mut allowed: BTreeMap<u32, Alternatives<'_>> = BTreeMap::new();
        if !self.architectures.contains(&arch) {
            return allowed;
        }

        for rule in self.syscalls.iter().filter(|rule| rule.args.len() <= SYSCALL_ARG_COUNT) {
            let names = rule.names.iter().filter(|name| !tables::is_always_denied(name));
            for number in names.filter_map(|name| arch.syscall_number(name)) {
                let alternatives = allowed.entry(number).or_default();
                if rule.args.is_empty() {
                    *alternatives = vec![rule.args.as_slice()];
                } else if !alternatives.iter().any(|conditions| conditions.is_empty()) {
                    alternatives.push(&rule.args);
                }
            }
        }

        allowed
    }

    /// Returns whether the syscall is allowed with these arguments.
    pub(super) fn allows(&self, arch: Arch, number: u32, registers: &[u64; SYSCALL_ARG_COUNT]) -> bool {
        let Some(name) = arch.known_name(number).filter(|name| !tables::is_always_denied(name)) else { return false };
        self.architectures.contains(&arch)
            && self.syscalls.iter().any(|rule| {
                rule.args.len() <= SYSCALL_ARG_COUNT
                    && rule.names.iter().any(|listed| listed == name)
                    && rule.args.iter().all(|condition| condition.holds(registers))
            })
    }
}

impl Condition {
    /// Returns whether the arguments satisfy the condition.
    pub fn holds(&self, registers: &[u64; SYSCALL_ARG_COUNT]) -> bool {
        let Some(register) = registers.get(usize::from(self.index)) else { return false };
        let width = if self.ignores_high_bits() { u32::MAX.into() } else { u64::MAX };
        let register = register & width;
        let value = self.value & width;
        match self.op {
            Operator::NotEqual => register != value,
            Operator::Less => register < value,
            Operator::AtMost => register <= value,
            Operator::Equal => register == value,
            Operator::AtLeast => register >= value,
            Operator::Greater => register > value,
            Operator::MaskedEqual => register & value == self.value_two & value,
        }
    }

    /// Returns whether only the low 32 bits are compared.
    ///
    /// The kernel truncates `int` arguments, so `1 << 32 | 40` would pass a 64-bit "not 40" or "above 40" and then act
    /// as 40. These comparisons therefore ignore the high bits. For a 64-bit argument that is stricter, never looser,
    /// so no table of argument types is needed. Setting high bits cannot satisfy any other comparison with a 32-bit
    /// value.
    pub fn ignores_high_bits(&self) -> bool {
        match self.op {
            Operator::NotEqual => true,
            Operator::AtLeast | Operator::Greater => self.value <= u32::MAX.into(),
            Operator::Less | Operator::AtMost | Operator::Equal | Operator::MaskedEqual => false,
        }
    }
}
