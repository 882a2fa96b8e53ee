//! Whether a call that waits in a guest may go on.

use nova_proto::syscalls::never::{self, ABSENT, REFUSED};
use nova_proto::syscalls::{Call, File, Start};

use super::Profile;
use super::arch::Arch;
use super::letters::is_plain;
use super::tables::is_never;

/// ENOENT
const NOT_FOUND: u16 = 2;
/// Calls that start programs.
pub(super) const STARTS: [&str; 2] = ["execve", "execveat"];

/// What becomes of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct Decision {
    /// 0: it goes on. Otherwise it fails with this error.
    pub errno: u16,
    /// Why.
    pub reason: Reason,
}

/// Why a call goes on or fails: a closed set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// The profile allows it.
    Listed,
    /// The app is being recorded.
    Recorded,
    /// The profile does not name the call, or not with these registers.
    CallNotListed,
    /// The profile does not have the program, or an interpreter of it, with this path and content.
    ProgramNotListed,
    /// What would be started is no file: it is in memory, deleted, or was not found.
    NoBackingFile,
    /// What would be started could not be read, or nobody said what it is.
    Unreadable,
    /// No profile can allow it.
    NeverAllowed,
    /// The profile is for another architecture, or the call is not one of the guest's own.
    ForeignArch,
    /// This build has no name for the syscall, so no profile can list it.
    UnknownCall,
}

impl Reason {
    /// All of them.
    pub const ALL: [Self; 9] = [
        Self::Listed,
        Self::Recorded,
        Self::CallNotListed,
        Self::ProgramNotListed,
        Self::NoBackingFile,
        Self::Unreadable,
        Self::NeverAllowed,
        Self::ForeignArch,
        Self::UnknownCall,
    ];

    /// The label of logs and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Listed => "listed",
            Self::Recorded => "recorded",
            Self::CallNotListed => "call_not_listed",
            Self::ProgramNotListed => "program_not_listed",
            Self::NoBackingFile => "no_backing_file",
            Self::Unreadable => "unreadable",
            Self::NeverAllowed => "never_allowed",
            Self::ForeignArch => "foreign_arch",
            Self::UnknownCall => "unknown_call",
        }
    }
}

impl Decision {
    /// Whether the call goes on.
    #[must_use]
    pub fn is_allowed(self) -> bool {
        self.errno == 0
    }

    fn allow(reason: Reason) -> Self {
        Self { errno: 0, reason }
    }

    fn refuse(reason: Reason) -> Self {
        Self { errno: REFUSED, reason }
    }
}

impl Profile {
    /// Decides a call that waits.
    pub fn decide(&self, call: &Call) -> Decision {
        let arch = match possible(call) {
            Ok(arch) if self.seccomp.architectures.contains(&arch) => arch,
            Ok(_) => return Decision::refuse(Reason::ForeignArch),
            Err(refused) => return refused,
        };
        if !self.seccomp.allows(arch, call.number, &call.registers) {
            return Decision::refuse(Reason::CallNotListed);
        }
        if is_start(arch, call) { self.decide_start(call.start.as_ref()) } else { Decision::allow(Reason::Listed) }
    }

    /// Every file that the kernel would read to start it must be listed.
    fn decide_start(&self, start: Option<&Start>) -> Decision {
        let Some(start) = start else { return Decision::refuse(Reason::Unreadable) };
        if start.files.is_empty() {
            // Whoever looks for a program in the folders of PATH goes on to the next one for this error only.
            return Decision { errno: NOT_FOUND, reason: Reason::NoBackingFile };
        }
        let mut reasons = start.files.iter().map(|file| self.judge(file));
        match reasons.find(|reason| *reason != Reason::Listed) {
            Some(reason) => Decision::refuse(reason),
            None => Decision::allow(Reason::Listed),
        }
    }

    fn judge(&self, file: &File) -> Reason {
        let Some(sha256) = file.sha256 else {
            return if file.path.is_empty() { Reason::NoBackingFile } else { Reason::Unreadable };
        };
        if file.path.is_empty() {
            return Reason::NoBackingFile;
        }
        let sha256 = hex::encode(sha256);
        let is_it = |path: &str, hash: &str| path.as_bytes() == file.path && hash == sha256;
        let is_listed = self.nova.programs.iter().any(|program| is_it(&program.path, &program.sha256));
        if is_listed { Reason::Listed } else { Reason::ProgramNotListed }
    }
}

/// Decides a call of an app that is being recorded: only what no profile can allow is refused.
pub fn decide_while_recording(call: &Call) -> Decision {
    match possible(call) {
        // The guest could not inspect this exec and has failed it.
        Ok(arch) if is_start(arch, call) && call.start.is_none() => Decision::refuse(Reason::Unreadable),
        Ok(_) => Decision::allow(Reason::Recorded),
        Err(refused) => refused,
    }
}

/// Whether some profile could allow this call: it has a name to list, and so has every file that it would start.
#[must_use]
pub fn could_allow(call: &Call) -> bool {
    let name = possible(call).ok().and_then(|arch| arch.known_name(call.number));
    let Some(name) = name.filter(|name| !is_never(name)) else { return false };
    let can_start = |start: &Start| !start.files.is_empty() && start.files.iter().all(can_be_listed);
    !STARTS.contains(&name) || call.start.as_ref().is_some_and(can_start)
}

/// Profiles are plain text, and have a path and a hash of each program.
fn can_be_listed(file: &File) -> bool {
    let is_text = std::str::from_utf8(&file.path).is_ok_and(|path| path.chars().all(is_plain));
    file.sha256.is_some() && !file.path.is_empty() && is_text
}

fn is_start(arch: Arch, call: &Call) -> bool {
    arch.known_name(call.number).is_some_and(|name| STARTS.contains(&name))
}

/// The architecture of a call that is not refused whatever a profile says.
fn possible(call: &Call) -> Result<Arch, Decision> {
    let is_native = |arch: &Arch| arch.foreign_from().is_none_or(|first| call.number < first);
    let arch = Arch::from_audit(call.arch).filter(is_native);
    let arch = arch.ok_or(Decision { errno: ABSENT, reason: Reason::ForeignArch })?;
    // C libraries fall back to an older syscall only on ENOSYS. A recording gets it too, so that it contains the fallback.
    if arch.known_name(call.number).is_none() {
        return Err(Decision { errno: ABSENT, reason: Reason::UnknownCall });
    }
    match never::refusal(call.arch, call.number, &call.registers) {
        Some(errno) => Err(Decision { errno, reason: Reason::NeverAllowed }),
        None => Ok(arch),
    }
}
