//! The part of a profile that is `linux.seccomp` of the OCI runtime specification: what is allowed, and nothing else.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::arch::Arch;
use super::tables;

/// Registers that a call has.
pub(super) const SYSCALL_ARG_COUNT: usize = 6;

/// Calls that are allowed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Seccomp {
    /// What becomes of every other call.
    pub default_action: DefaultAction,
    /// Architectures of the guests that the profile is for.
    pub architectures: Vec<Arch>,
    /// What is allowed.
    pub syscalls: Vec<Rule>,
}

/// What becomes of calls that no rule names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DefaultAction {
    /// They fail.
    #[serde(rename = "SCMP_ACT_ERRNO")]
    Errno,
}

/// What a rule does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// It lets the call through.
    #[serde(rename = "SCMP_ACT_ALLOW")]
    Allow,
}

/// Calls that are allowed under the same conditions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// Their names.
    pub names: Vec<String>,
    /// Allowed.
    pub action: Action,
    /// What must all hold; none: whatever the registers have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<Condition>,
}

/// What is asked of one register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Condition {
    /// Which one, from 0.
    pub index: u8,
    /// What it is compared with; the mask of [`Operator::MaskedEqual`].
    pub value: u64,
    /// What [`Operator::MaskedEqual`] compares with.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub value_two: u64,
    /// How.
    pub op: Operator,
}

/// An unsigned comparison of a register: of all 64 bits, unless [`Condition::ignores_high_bits`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Operator {
    /// It is another value.
    #[serde(rename = "SCMP_CMP_NE")]
    NotEqual,
    /// It is less.
    #[serde(rename = "SCMP_CMP_LT")]
    Less,
    /// It is less or equal.
    #[serde(rename = "SCMP_CMP_LE")]
    AtMost,
    /// It is equal.
    #[serde(rename = "SCMP_CMP_EQ")]
    Equal,
    /// It is greater or equal.
    #[serde(rename = "SCMP_CMP_GE")]
    AtLeast,
    /// It is greater.
    #[serde(rename = "SCMP_CMP_GT")]
    Greater,
    /// The bits of the mask are equal.
    #[serde(rename = "SCMP_CMP_MASKED_EQ")]
    MaskedEqual,
}

fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// The ways in which a call is allowed: each is a list of conditions that hold together. An empty one always holds, and is then the only one.
pub(super) type Alternatives<'a> = Vec<&'a [Condition]>;

impl Seccomp {
    /// Nothing is allowed yet.
    pub(super) fn empty(architectures: Vec<Arch>) -> Self {
        Self { default_action: DefaultAction::Errno, architectures, syscalls: Vec::new() }
    }

    /// Allows a call under these conditions too.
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

    /// What is allowed on an architecture, by number; never what no profile can allow.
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

    /// Whether a call is allowed with these registers.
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
    /// Whether it holds.
    #[must_use]
    pub fn holds(&self, registers: &[u64; SYSCALL_ARG_COUNT]) -> bool {
        let Some(register) = registers.get(usize::from(self.index)) else { return false };
        let width = if self.ignores_high_bits() { u32::MAX.into() } else { u64::MAX };
        let (register, value) = (register & width, self.value & width);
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
    /// The kernel truncates `int` arguments, so `1 << 32 | 40` would pass a 64-bit "not 40" or "above 40" and then act as 40. These
    /// comparisons therefore ignore the high bits. For a 64-bit argument that is stricter, never looser, so no table of argument types
    /// is needed. Setting high bits cannot satisfy any other comparison with a 32-bit value.
    #[must_use]
    pub fn ignores_high_bits(&self) -> bool {
        match self.op {
            Operator::NotEqual => true,
            Operator::AtLeast | Operator::Greater => self.value <= u32::MAX.into(),
            Operator::Less | Operator::AtMost | Operator::Equal | Operator::MaskedEqual => false,
        }
    }
}
