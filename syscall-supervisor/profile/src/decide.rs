//! Whether a call that waits in a guest may go on.

use nova_proto::syscalls::never::{self, ENOSYS, EPERM};
use nova_proto::syscalls::{PendingCall, ExecFile, ExecTarget};

use super::Profile;
use super::arch::Arch;
use super::letters::is_printable_char;
use super::tables::is_always_denied;

/// ENOENT
const ENOENT: u16 = 2;
/// Calls that start programs.
pub(super) const EXEC_SYSCALLS: [&str; 2] = ["execve", "execveat"];

/// What becomes of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct SyscallDecision {
    /// 0: it goes on. Otherwise it fails with this error.
    pub errno: u16,
    /// Why.
    pub reason: SyscallReason,
}

/// Why a call goes on or fails: a closed set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SyscallReason {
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

impl SyscallReason {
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

impl SyscallDecision {
    /// Whether the call goes on.
    #[must_use]
    pub fn is_allowed(self) -> bool {
        self.errno == 0
    }

    fn allow(reason: SyscallReason) -> Self {
        Self { errno: 0, reason }
    }

    fn deny(reason: SyscallReason) -> Self {
        Self { errno: EPERM, reason }
    }
}

impl Profile {
    /// Decides a call that waits.
    pub fn decide(&self, call: &PendingCall) -> SyscallDecision {
        let arch = match precheck(call) {
            Ok(arch) if self.seccomp.architectures.contains(&arch) => arch,
            Ok(_) => return SyscallDecision::deny(SyscallReason::ForeignArch),
            Err(denial) => return denial,
        };
        if !self.seccomp.allows(arch, call.number, &call.registers) {
            return SyscallDecision::deny(SyscallReason::CallNotListed);
        }
        if is_exec(arch, call) { self.decide_exec(call.exec.as_ref()) } else { SyscallDecision::allow(SyscallReason::Listed) }
    }

    /// Every file that the kernel would read to start it must be listed.
    fn decide_exec(&self, target: Option<&ExecTarget>) -> SyscallDecision {
        let Some(target) = target else { return SyscallDecision::deny(SyscallReason::Unreadable) };
        if target.files.is_empty() {
            // Whoever looks for a program in the folders of PATH goes on to the next one for this error only.
            return SyscallDecision { errno: ENOENT, reason: SyscallReason::NoBackingFile };
        }
        let mut reasons = target.files.iter().map(|file| self.check_exec_file(file));
        match reasons.find(|reason| *reason != SyscallReason::Listed) {
            Some(reason) => SyscallDecision::deny(reason),
            None => SyscallDecision::allow(SyscallReason::Listed),
        }
    }

    fn check_exec_file(&self, file: &ExecFile) -> SyscallReason {
        let Some(sha256) = file.sha256 else {
            return if file.path.is_empty() { SyscallReason::NoBackingFile } else { SyscallReason::Unreadable };
        };
        if file.path.is_empty() {
            return SyscallReason::NoBackingFile;
        }
        let sha256 = hex::encode(sha256);
        let matches_file = |path: &str, hash: &str| path.as_bytes() == file.path && hash == sha256;
        let is_listed = self.nova.programs.iter().any(|program| matches_file(&program.path, &program.sha256));
        if is_listed { SyscallReason::Listed } else { SyscallReason::ProgramNotListed }
    }
}

/// Decides a call of an app that is being recorded: only what no profile can allow is refused.
pub fn decide_while_recording(call: &PendingCall) -> SyscallDecision {
    match precheck(call) {
        // The guest could not inspect this exec and has failed it.
        Ok(arch) if is_exec(arch, call) && call.exec.is_none() => SyscallDecision::deny(SyscallReason::Unreadable),
        Ok(_) => SyscallDecision::allow(SyscallReason::Recorded),
        Err(denial) => denial,
    }
}

/// Whether some profile could allow this call: it has a name to list, and so has every file that it would start.
#[must_use]
pub fn could_allow(call: &PendingCall) -> bool {
    let name = precheck(call).ok().and_then(|arch| arch.known_name(call.number));
    let Some(name) = name.filter(|name| !is_always_denied(name)) else { return false };
    let is_listable = |target: &ExecTarget| !target.files.is_empty() && target.files.iter().all(can_be_listed);
    !EXEC_SYSCALLS.contains(&name) || call.exec.as_ref().is_some_and(is_listable)
}

/// Profiles are plain text, and have a path and a hash of each program.
fn can_be_listed(file: &ExecFile) -> bool {
    let is_printable = std::str::from_utf8(&file.path).is_ok_and(|path| path.chars().all(is_printable_char));
    file.sha256.is_some() && !file.path.is_empty() && is_printable
}

fn is_exec(arch: Arch, call: &PendingCall) -> bool {
    arch.known_name(call.number).is_some_and(|name| EXEC_SYSCALLS.contains(&name))
}

/// The architecture of a call that is not refused whatever a profile says.
fn precheck(call: &PendingCall) -> Result<Arch, SyscallDecision> {
    let is_native = |arch: &Arch| arch.foreign_abi_start().is_none_or(|first| call.number < first);
    let arch = Arch::from_audit(call.arch).filter(is_native);
    let arch = arch.ok_or(SyscallDecision { errno: ENOSYS, reason: SyscallReason::ForeignArch })?;
    // C libraries fall back to an older syscall only on ENOSYS. A recording gets it too, so that it contains the fallback.
    if arch.known_name(call.number).is_none() {
        return Err(SyscallDecision { errno: ENOSYS, reason: SyscallReason::UnknownCall });
    }
    match never::denial_errno(call.arch, call.number, &call.registers) {
        Some(errno) => Err(SyscallDecision { errno, reason: SyscallReason::NeverAllowed }),
        None => Ok(arch),
    }
}
