//! What a profile allows that another one does not, for whoever must approve it.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::seccomp::{Condition, Operator};
use super::tables::{RISKS, SHELLS, WRITABLE, is_never};
use super::{Profile, Program};

/// Who must approve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Whoever answers for the app.
    Owner,
    /// Whoever answers for security.
    Security,
}

impl Role {
    /// Its name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Owner => "owner",
            Self::Security => "security",
        }
    }
}

/// What a change is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A system call.
    Call,
    /// A program that may be started.
    Program,
    /// Where programs may be executed at all.
    Execute,
}

impl Kind {
    /// Its name, as in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Call => "call",
            Self::Program => "program",
            Self::Execute => "execute",
        }
    }
}

/// Something that becomes allowed, or is so no more.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Change {
    /// Whether it becomes allowed.
    pub added: bool,
    /// What it is about.
    pub kind: Kind,
    /// What exactly, for people.
    pub what: String,
    /// Why somebody responsible for security must approve it; empty: the app's owner may.
    pub risk: String,
}

impl Change {
    /// Who must approve it; none for what is taken away.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        match (self.added, self.risk.is_empty()) {
            (false, _) => None,
            (true, true) => Some(Role::Owner),
            (true, false) => Some(Role::Security),
        }
    }
}

/// Everything in which `next` differs from `live`; without a live one, everything that it allows.
#[must_use]
pub fn compare(live: Option<&Profile>, next: &Profile) -> Vec<Change> {
    let (before, after) = (live.map(grants).unwrap_or_default(), grants(next));
    let added = after.iter().filter(|grant| !grant.is_within(&before)).map(|grant| grant.change(true));
    let removed = before.iter().filter(|grant| !grant.is_within(&after)).map(|grant| grant.change(false));
    added.chain(removed).collect()
}

/// The roles that must approve these changes.
pub(super) fn roles(changes: &[Change]) -> BTreeSet<Role> {
    changes.iter().filter_map(Change::role).collect()
}

/// One thing that a profile allows.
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
    let calls = calls.filter(|grant| !matches!(grant, Grant::Call(name, _) if is_never(name)));
    let programs = profile.nova.programs.iter().map(Grant::Program);
    let execute = profile.nova.execute.iter().map(|path| Grant::Execute(path));
    let anywhere = profile.nova.execute.is_empty().then_some(Grant::ExecuteAnywhere);
    calls.chain(programs).chain(execute).chain(anywhere).collect()
}

impl Grant<'_> {
    fn is_within(&self, all: &BTreeSet<Self>) -> bool {
        let by_a_wider_one = match self {
            Self::Call(name, _) => all.contains(&Grant::Call(name, &[])),
            Self::Execute(path) => all.iter().any(|wider| match wider {
                Grant::Execute(folder) => Path::new(path).starts_with(folder),
                Grant::ExecuteAnywhere => true,
                Grant::Call(..) | Grant::Program(_) => false,
            }),
            Self::Program(_) | Self::ExecuteAnywhere => false,
        };
        by_a_wider_one || all.contains(self)
    }

    fn change(&self, added: bool) -> Change {
        let (kind, what) = match self {
            Self::Call(name, conditions) => (Kind::Call, shown(name, conditions)),
            Self::Program(Program { path, sha256 }) => (Kind::Program, format!("{path} sha256:{sha256}")),
            Self::Execute(path) => (Kind::Execute, (*path).to_owned()),
            Self::ExecuteAnywhere => (Kind::Execute, "anywhere".to_owned()),
        };
        Change { added, kind, what, risk: self.risk().unwrap_or_default().to_owned() }
    }

    fn risk(&self) -> Option<&'static str> {
        match self {
            Self::Call("socket", conditions) => {
                let why = "makes sockets of other kinds too: raw, MPTCP, SCTP or netlink ones";
                (!is_usual_socket(conditions)).then_some(why)
            }
            Self::Call(name, _) => RISKS.iter().find(|(call, _)| call == name).map(|(_, why)| *why),
            Self::Program(program) => is_shell(&program.path).then_some("runs whatever it is told to"),
            Self::Execute(path) => is_writable(path).then_some("the app may be able to write there"),
            Self::ExecuteAnywhere => {
                Some("another program may take the place of one that was checked, between check and start")
            }
        }
    }
}

/// Streams and datagrams between processes and over IP, and questions to the kernel about addresses, which C libraries ask.
fn is_usual_socket(conditions: &[Condition]) -> bool {
    let of = |index| conditions.iter().find(|condition| condition.index == index);
    let Some(family) = of(0).filter(|condition| condition.op == Operator::Equal) else { return false };
    let Some(kind) = of(1).filter(|kind| kind.op == Operator::MaskedEqual && kind.value & 0xf == 0xf) else {
        return false;
    };
    let protocol = of(2).filter(|condition| condition.op == Operator::Equal).map(|condition| condition.value);
    matches!(
        (family.value, kind.value_two & 0xf, protocol),
        // AF_UNIX with SOCK_STREAM, SOCK_DGRAM or SOCK_SEQPACKET.
        (1, 1 | 2 | 5, _)
            // AF_INET and AF_INET6 with TCP.
            | (2 | 10, 1, Some(0 | 6))
            // The same with UDP, or ICMP and ICMPv6 for ping.
            | (2 | 10, 2, Some(0 | 17 | 1 | 58))
            // AF_NETLINK with NETLINK_ROUTE.
            | (16, _, Some(0))
    )
}

/// Whether a path is one of the folders, or below one. Everything is below the root, which counts only as itself.
pub(super) fn is_writable(path: &str) -> bool {
    WRITABLE.iter().any(|folder| path == *folder || *folder != "/" && Path::new(path).starts_with(folder))
}

fn is_shell(path: &str) -> bool {
    let file = path.rsplit('/').next().unwrap_or_default();
    let name = file.split(|letter: char| !letter.is_ascii_alphabetic()).next().unwrap_or_default();
    SHELLS.contains(&name)
}

/// A call as people write it: `socket(0 == 2, 1 & 0xf == 1)`.
fn shown(name: &str, conditions: &[Condition]) -> String {
    if conditions.is_empty() {
        return name.to_owned();
    }
    let all: Vec<String> = conditions.iter().map(condition).collect();
    format!("{name}({})", all.join(", "))
}

fn condition(condition: &Condition) -> String {
    let Condition { index, value, value_two, op } = condition;
    let sign = match op {
        Operator::NotEqual => "!=",
        Operator::Less => "<",
        Operator::AtMost => "<=",
        Operator::Equal => "==",
        Operator::AtLeast => ">=",
        Operator::Greater => ">",
        Operator::MaskedEqual => return format!("{index} & {value:#x} == {value_two:#x}"),
    };
    format!("{index} {sign} {value}")
}
