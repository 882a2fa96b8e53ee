//! Decides syscalls that are blocked on a seccomp notification in a guest.

use nova_audit::SyscallReason;
use nova_proto::syscalls::never::{self, ENOSYS, EPERM};
use nova_proto::syscalls::{ExecFile, ExecTarget, PendingCall};

use super::Profile;
use super::arch::Arch;
use super::tables::is_always_denied;
use crate::printable::is_printable_char;

const ENOENT: u16 = 2;
/// Syscalls that execute a program.
pub(super) const EXEC_SYSCALLS: [&str; 2] = ["execve", "execveat"];

/// The verdict on a pending syscall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct SyscallDecision {
    /// The error to fail the syscall with, or 0 to allow it.
    pub errno: u16,
    /// Reason code for logs and metrics.
    pub reason: SyscallReason,
}

impl SyscallDecision {
    /// Returns whether the syscall may proceed.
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
    /// Decides a pending syscall.
    pub fn decide(&self, call: &PendingCall) -> SyscallDecision {
        let arch = match precheck(call) {
            Ok(arch) if self.seccomp.architectures.contains(&arch) => arch,
            Ok(_) => return SyscallDecision::deny(SyscallReason::ForeignArch),
            Err(denial) => return denial,
        };

        if !self.seccomp.allows(arch, call.number, &call.registers) {
            return SyscallDecision::deny(SyscallReason::CallNotListed);
        }

        if is_exec(arch, call) {
            self.decide_exec(call.exec.as_ref())
        } else {
            SyscallDecision::allow(SyscallReason::Listed)
        }
    }

    /// Allows an exec only if every file that the kernel would load for it is listed.
    fn decide_exec(&self, target: Option<&ExecTarget>) -> SyscallDecision {
        let Some(target) = target else { return SyscallDecision::deny(SyscallReason::Unreadable) };
        if target.files.is_empty() {
            // A `PATH` search moves on to the next directory on `ENOENT`, but not on `EPERM`.
            return SyscallDecision { errno: ENOENT, reason: SyscallReason::NoBackingFile };
        }

        let mut reasons = target.files.iter().map(|file| self.check_exec_file(file));
        match reasons.find(|reason| *reason != SyscallReason::Listed) {
            Some(reason) => SyscallDecision::deny(reason),
            None => SyscallDecision::allow(SyscallReason::Listed),
        }
    }

    fn check_exec_file(&self, file: &ExecFile) -> SyscallReason {
        if file.path.is_empty() {
            return SyscallReason::NoBackingFile;
        }
        let Some(sha256) = file.sha256.map(hex::encode) else { return SyscallReason::Unreadable };
        let matches_file = |path: &str, hash: &str| path.as_bytes() == file.path && hash == sha256;
        let is_listed = self.nova.programs.iter().any(|program| matches_file(&program.path, &program.sha256));
        if is_listed { SyscallReason::Listed } else { SyscallReason::ProgramNotListed }
    }
}

/// Decides a syscall in recording mode, denying only those that no profile could allow.
pub fn decide_while_recording(call: &PendingCall) -> SyscallDecision {
    match precheck(call) {
        // The guest could not inspect this exec and has failed it.
        Ok(arch) if is_exec(arch, call) && call.exec.is_none() => SyscallDecision::deny(SyscallReason::Unreadable),
        Ok(_) => SyscallDecision::allow(SyscallReason::Recorded),
        Err(denial) => denial,
    }
}

/// Returns whether any profile could allow this syscall, which requires that it and every file it executes can be
/// listed.
pub fn could_allow(call: &PendingCall) -> bool {
    let name = precheck(call).ok().and_then(|arch| arch.known_name(call.number));
    let Some(name) = name.filter(|name| !is_always_denied(name)) else { return false };
    let is_listable = |target: &ExecTarget| !target.files.is_empty() && target.files.iter().all(can_be_listed);
    !EXEC_SYSCALLS.contains(&name) || call.exec.as_ref().is_some_and(is_listable)
}

/// Returns whether the file has a hash and a printable UTF-8 path, as a profile entry needs.
fn can_be_listed(file: &ExecFile) -> bool {
    let is_printable = std::str::from_utf8(&file.path).is_ok_and(|path| path.chars().all(is_printable_char));
    file.sha256.is_some() && !file.path.is_empty() && is_printable
}

fn is_exec(arch: Arch, call: &PendingCall) -> bool {
    arch.known_name(call.number).is_some_and(|name| EXEC_SYSCALLS.contains(&name))
}

/// Applies the profile-independent denials, and returns the syscall's architecture if it passes.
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
