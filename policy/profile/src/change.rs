//! Compares profiles and determines which roles must approve the differences.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::seccomp::{Condition, Operator};
use super::tables::{RISKY_SYSCALLS, SHELLS, WRITABLE_DIRS, is_always_denied};
use super::{Profile, Program};

/// A role that can approve profile changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// The owner of the app.
    Owner,
    /// The security team.
    Security,
}

impl Role {
    /// Returns the lowercase role name.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The part of a profile that a change affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum ChangeKind {
    /// An allowed syscall.
    Call,
    /// An allowed program.
    Program,
    /// A path in which execution is permitted.
    Execute,
}

impl ChangeKind {
    /// Returns the name used in JSON.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A permission that was added or removed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Change {
    /// True if the permission was added, false if it was removed.
    pub added: bool,
    /// The affected part of the profile.
    pub kind: ChangeKind,
    /// Human-readable description of the permission.
    pub description: String,
    /// The reason that security approval is needed. If empty, the app's owner may approve.
    pub risk: String,
}

impl Change {
    /// Returns the role that must approve this change. Removals need no approval.
    pub fn role(&self) -> Option<Role> {
        match (self.added, self.risk.is_empty()) {
            (false, _) => None,
            (true, true) => Some(Role::Owner),
            (true, false) => Some(Role::Security),
        }
    }
}

/// Returns the differences between `live` and `next`. Without a live profile, everything in `next` is an addition.
pub fn compare(live: Option<&Profile>, next: &Profile) -> Vec<Change> {
    let before = live.map(grants).unwrap_or_default();
    let after = grants(next);
    let added = after.iter().filter(|grant| !grant.is_covered_by(&before)).map(|grant| grant.to_change(true));
    let removed = before.iter().filter(|grant| !grant.is_covered_by(&after)).map(|grant| grant.to_change(false));
    added.chain(removed).collect()
}

/// Returns the roles that must approve `changes`.
pub(super) fn required_roles(changes: &[Change]) -> BTreeSet<Role> {
    changes.iter().filter_map(Change::role).collect()
}

/// A single permission in a profile.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Grant<'a> {
    Call(&'a str, &'a [Condition]),
    Program(&'a Program),
    Execute(&'a str),
    ExecuteAnywhere,
}

fn grants(profile: &Profile) -> BTreeSet<Grant<'_>> {
    let rules = profile.seccomp.syscalls.iter();
    let calls = rules.flat_map(|rule| rule.names.iter().map(move |name| Grant::Call(name, &rule.args)));
    let calls = calls.filter(|grant| !matches!(grant, Grant::Call(name, _) if is_always_denied(name)));
    let programs = profile.nova.programs.iter().map(Grant::Program);
    let execute = profile.nova.execute.iter().map(|path| Grant::Execute(path));
    let anywhere = profile.nova.execute.is_empty().then_some(Grant::ExecuteAnywhere);
    calls.chain(programs).chain(execute).chain(anywhere).collect()
}

impl Grant<'_> {
    fn is_covered_by(&self, grants: &BTreeSet<Self>) -> bool {
        let has_wider_grant = match self {
            Self::Call(name, _) => grants.contains(&Grant::Call(name, &[])),
            Self::Execute(path) => grants.iter().any(|wider| match wider {
                Grant::Execute(dir) => Path::new(path).starts_with(dir),
                Grant::ExecuteAnywhere => true,
                Grant::Call(..) | Grant::Program(_) => false,
            }),
            Self::Program(_) | Self::ExecuteAnywhere => false,
        };
        has_wider_grant || grants.contains(self)
    }

    fn to_change(&self, added: bool) -> Change {
        let (kind, description) = match self {
            Self::Call(name, conditions) => (ChangeKind::Call, format_syscall(name, conditions)),
            Self::Program(Program { path, sha256 }) => (ChangeKind::Program, format!("{path} sha256:{sha256}")),
            Self::Execute(path) => (ChangeKind::Execute, (*path).to_owned()),
            Self::ExecuteAnywhere => (ChangeKind::Execute, "anywhere".to_owned()),
        };
        Change { added, kind, description, risk: self.risk().unwrap_or_default().to_owned() }
    }

    fn risk(&self) -> Option<&'static str> {
        match self {
            Self::Call("socket", conditions) => {
                let reason = "also allows other socket types, such as raw, MPTCP, SCTP or netlink";
                (!is_common_socket(conditions)).then_some(reason)
            }
            Self::Call(name, _) => RISKY_SYSCALLS.iter().find(|(call, _)| call == name).map(|(_, reason)| *reason),
            Self::Program(program) => is_shell(&program.path).then_some("can run arbitrary commands"),
            Self::Execute(path) => is_writable(path).then_some("may be writable by the app"),
            Self::ExecuteAnywhere => Some("a program can be replaced between the check and its execution"),
        }
    }
}

/// Returns whether the conditions only allow common sockets: Unix, TCP, UDP, ping, or the netlink route queries that
/// libc makes.
fn is_common_socket(conditions: &[Condition]) -> bool {
    let argument = |index| conditions.iter().find(|condition| condition.index == index);
    let Some(family) = argument(0).filter(|condition| condition.op == Operator::Equal) else { return false };

    let Some(kind) = argument(1).filter(|kind| kind.op == Operator::MaskedEqual && kind.value & 0xf == 0xf) else {
        return false;
    };

    let protocol = argument(2).filter(|condition| condition.op == Operator::Equal).map(|condition| condition.value);
    matches!(
        (family.value, kind.value_two & 0xf, protocol),
        // AF_UNIX with SOCK_STREAM, SOCK_DGRAM or SOCK_SEQPACKET.
        (1, 1 | 2 | 5, _)
            // AF_INET and AF_INET6 with TCP.
            | (2 | 10, 1, Some(0 | 6))
            // AF_INET and AF_INET6 with UDP, or with ICMP or ICMPv6 for ping.
            | (2 | 10, 2, Some(0 | 17 | 1 | 58))
            // AF_NETLINK with NETLINK_ROUTE.
            | (16, _, Some(0))
    )
}

/// Returns whether `path` is in or under a commonly writable directory. `/` only matches itself.
pub(super) fn is_writable(path: &str) -> bool {
    WRITABLE_DIRS.iter().any(|dir| path == *dir || *dir != "/" && Path::new(path).starts_with(dir))
}

fn is_shell(path: &str) -> bool {
    let file = path.rsplit('/').next().unwrap_or_default();
    let name = file.split(|c: char| !c.is_ascii_alphabetic()).next().unwrap_or_default();
    SHELLS.contains(&name)
}

/// Formats a syscall with its conditions, as in `socket(0 == 2, 1 & 0xf == 1)`.
fn format_syscall(name: &str, conditions: &[Condition]) -> String {
    if conditions.is_empty() {
        return name.to_owned();
    }
    let formatted: Vec<String> = conditions.iter().map(format_condition).collect();
    format!("{name}({})", formatted.join(", "))
}

fn format_condition(condition: &Condition) -> String {
    let Condition { index, value, value_two, op } = condition;
    let operator = match op {
        Operator::NotEqual => "!=",
        Operator::Less => "<",
        Operator::AtMost => "<=",
        Operator::Equal => "==",
        Operator::AtLeast => ">=",
        Operator::Greater => ">",
        Operator::MaskedEqual => return format!("{index} & {value:#x} == {value_two:#x}"),
    };
    format!("{index} {operator} {value}")
}
