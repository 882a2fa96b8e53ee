//! The audit representation of a syscall and its outcome. [`AuditEvent::to_call`] reconstructs the syscall for replay.

use std::sync::Arc;

use nova_profile::{Arch, Program};
use nova_proto::syscalls::{ExecFile, ExecTarget, PendingCall, truncate_arguments};
use serde::{Deserialize, Serialize};

/// Maximum total bytes of `execve` arguments kept in a record.
const MAX_ARGUMENT_BYTES: usize = 2048;

/// The outcome of a syscall.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Verdict {
    Allow,
    Deny,
    /// Allowed only because the node or the pod is in record mode.
    Recorded,
}

impl Verdict {
    /// Returns the label used in audit records and metrics.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
            Self::Recorded => "recorded",
        }
    }
}

/// A verdict together with its reason and the profile that produced it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SyscallOutcome {
    /// The errno to return, or 0 to let the syscall continue.
    pub(crate) errno: u16,
    pub(crate) verdict: Verdict,
    pub(crate) reason: &'static str,
    /// Hash of the deciding profile, or empty if there was none.
    pub(crate) profile: Arc<str>,
}

/// The syscall-specific fields of an audit record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AuditEvent {
    /// `syscall`, `start`, `connection` or `dropped`.
    pub(crate) kind: String,
    /// Hash of the deciding profile.
    pub(crate) profile: String,
    /// The syscall name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) call: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    number: Option<u32>,
    #[serde(skip_serializing_if = "String::is_empty")]
    arch: String,
    /// The argument registers. Omitted for exec calls, where they are only pointers.
    #[serde(skip_serializing_if = "Option::is_none")]
    registers: Option<[u64; 6]>,
    /// Path of the program to be executed.
    #[serde(skip_serializing_if = "Option::is_none")]
    program: Option<String>,
    /// SHA-256 of the program, or empty if it could not be read.
    #[serde(skip_serializing_if = "String::is_empty")]
    sha256: String,
    /// The interpreters named by the program's chain of `#!` lines.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    interpreters: Vec<Program>,
    /// The ELF loader that the kernel runs for the last executable in the chain.
    #[serde(skip_serializing_if = "String::is_empty")]
    loader: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    arguments: Vec<String>,
    pub(crate) verdict: String,
    pub(crate) reason: String,
    /// Whether the decision relied on the app's memory, which another thread may have changed since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    advisory: bool,
}

impl AuditEvent {
    pub(crate) fn new(kind: &str, outcome: &SyscallOutcome) -> Self {
        Self {
            kind: kind.to_owned(),
            profile: outcome.profile.to_string(),
            verdict: outcome.verdict.as_str().to_owned(),
            reason: outcome.reason.to_owned(),
            ..Self::default()
        }
    }

    /// Adds the syscall's name, number and architecture.
    pub(crate) fn with_syscall(self, arch: u32, number: u32) -> Self {
        Self { call: syscall_name(arch, number), number: Some(number), arch: arch_name(arch), ..self }
    }

    /// Adds all details of `call`.
    pub(crate) fn with_call(self, call: &PendingCall) -> Self {
        let event = self.with_syscall(call.arch, call.number);
        let Some(ExecTarget { files, arguments, loader }) = &call.exec else {
            return Self { registers: Some(call.registers), ..event };
        };

        let mut files = files.iter().map(to_program);
        let (program, sha256) = files.next().map(|first| (first.path, first.sha256)).unzip();
        let sha256 = sha256.unwrap_or_default();
        let interpreters = files.collect();
        let loader = escape(loader);
        let arguments = format_arguments(arguments);
        Self { program, sha256, interpreters, loader, arguments, advisory: true, ..event }
    }

    /// Returns the path of the program to be executed, or an empty string.
    pub(crate) fn program(&self) -> &str {
        self.program.as_deref().unwrap_or_default()
    }

    /// Reconstructs the syscall, or returns `None` if the event does not describe one.
    pub(crate) fn to_call(&self) -> Option<PendingCall> {
        let arch = arch_number(&self.arch)?;
        let first = self.program.iter().map(|program| to_exec_file(program, &self.sha256));
        let files = first.chain(self.interpreters.iter().map(|program| to_exec_file(&program.path, &program.sha256)));
        let exec = || ExecTarget {
            files: files.collect(),
            arguments: self.arguments.iter().map(|argument| unescape(argument)).collect(),
            loader: unescape(&self.loader),
        };

        let number = self.number?;
        let registers = self.registers.unwrap_or_default();
        Some(PendingCall { id: 0, thread: 0, arch, number, registers, exec: self.advisory.then(exec) })
    }
}

fn to_program(file: &ExecFile) -> Program {
    Program { path: escape(&file.path), sha256: file.sha256.map(hex::encode).unwrap_or_default() }
}

fn to_exec_file(path: &str, sha256: &str) -> ExecFile {
    let sha256 = hex::decode(sha256).ok().and_then(|digest| digest.try_into().ok());
    ExecFile { path: unescape(path), sha256 }
}

/// Returns the syscall's name, or its number if it is unknown.
pub(crate) fn syscall_name(arch: u32, number: u32) -> String {
    Arch::from_audit(arch).map_or_else(|| number.to_string(), |arch| arch.syscall_name(number))
}

/// Returns the masked argument values that distinguish variants of the same syscall.
pub(crate) fn significant_args(call: &PendingCall) -> Vec<u64> {
    let masks = nova_profile::significant_args(&syscall_name(call.arch, call.number)).iter();
    masks.map(|(index, mask)| call.registers.get(usize::from(*index)).map_or(0, |register| register & mask)).collect()
}

fn arch_name(arch: u32) -> String {
    Arch::from_audit(arch).map_or_else(|| format!("{arch:#x}"), |arch| arch.as_str().to_owned())
}

fn arch_number(name: &str) -> Option<u32> {
    let known = Arch::ALL.into_iter().find(|arch| arch.as_str() == name).map(Arch::audit_arch);
    known.or_else(|| u32::from_str_radix(name.strip_prefix("0x")?, 16).ok())
}

fn format_arguments(arguments: &[Vec<u8>]) -> Vec<String> {
    let mut arguments = arguments.to_vec();
    truncate_arguments(&mut arguments, MAX_ARGUMENT_BYTES);
    arguments.iter().map(|argument| escape(argument)).collect()
}

/// Converts guest-supplied bytes to a string, escaping anything but plain text so that distinct inputs never look
/// alike.
fn escape(bytes: &[u8]) -> String {
    let is_plain = |text: &&str| text.chars().all(|ch| nova_profile::is_printable_char(ch) && ch != '\\');
    let plain = std::str::from_utf8(bytes).ok().filter(is_plain);
    plain.map_or_else(|| bytes.escape_ascii().to_string(), str::to_owned)
}

/// Reverses [`escape`].
fn unescape(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut input = text.bytes();
    while let Some(byte) = input.next() {
        if byte != b'\\' {
            bytes.push(byte);
            continue;
        }

        let escaped = match input.next() {
            Some(b'n') => Some(b'\n'),
            Some(b'r') => Some(b'\r'),
            Some(b't') => Some(b'\t'),
            Some(b'x') => hex_digit(input.next()).zip(hex_digit(input.next())).map(|(high, low)| (high << 4) | low),
            other => other,
        };
        bytes.extend(escaped);
    }

    bytes
}

fn hex_digit(digit: Option<u8>) -> Option<u8> {
    char::from(digit?).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome() -> SyscallOutcome {
        SyscallOutcome { errno: 1, verdict: Verdict::Deny, reason: "no_profile", profile: "".into() }
    }

    fn round_trip(call: &PendingCall) -> Option<PendingCall> {
        let line = serde_json::to_string(&AuditEvent::new("syscall", &outcome()).with_call(call)).unwrap();
        assert!(line.chars().all(nova_profile::is_printable_char), "{line:?}");
        serde_json::from_str::<AuditEvent>(&line).unwrap().to_call()
    }

    #[test]
    fn round_trips_through_audit_record() {
        let file = |path: &[u8], sha256| ExecFile { path: path.to_vec(), sha256 };
        let files = vec![file(b"/a\xff\\x \"'\n", Some([7; 32])), file("/usr/bin/\u{e9}".as_bytes(), None)];

        let arguments = vec![b"-c".to_vec(), b"\x1b[2J".to_vec(), "\u{202e}".into()];
        let exec = ExecTarget { files, arguments, loader: b"/lib/ld.so".to_vec() };
        for exec in [None, Some(ExecTarget::default()), Some(exec)] {
            let registers = if exec.is_none() { [1, 2, 3, 4, 5, u64::MAX] } else { [0; 6] };
            let call = PendingCall { id: 0, thread: 0, arch: 0xc000_003e, number: 59, registers, exec };
            assert_eq!(round_trip(&call), Some(call));
        }
    }

    #[test]
    fn truncates_long_arguments() {
        let arguments = vec![vec![b'x'; 5000], vec![b'y'; 100]];
        let exec = ExecTarget { arguments, ..ExecTarget::default() };
        let call = PendingCall { id: 0, thread: 0, arch: 1, number: 59, registers: [0; 6], exec: Some(exec) };
        let event = AuditEvent::new("syscall", &outcome()).with_call(&call);
        assert_eq!(event.arguments, ["x".repeat(MAX_ARGUMENT_BYTES - 103) + "...", "y".repeat(100)]);
    }
}
