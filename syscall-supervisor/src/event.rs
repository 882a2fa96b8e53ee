//! The audit representation of a syscall and its outcome. [`to_call`] reconstructs the syscall for replay.

use std::sync::Arc;

use nova_audit::{Interpreter, SyscallEvent, SyscallKind, SyscallReason, Verdict};
use nova_profile::Arch;
use nova_proto::syscalls::{ExecFile, ExecTarget, PendingCall, truncate_arguments};

/// Maximum total bytes of `execve` arguments kept in a record.
const MAX_ARGUMENT_BYTES: usize = 2048;

/// A verdict together with its reason and the profile that produced it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SyscallOutcome {
    /// The errno to return, or 0 to let the syscall continue.
    pub(crate) errno: u16,
    pub(crate) verdict: Verdict,
    pub(crate) reason: SyscallReason,
    /// Hash of the deciding profile, or empty if there was none.
    pub(crate) profile: Arc<str>,
}

impl SyscallOutcome {
    /// Returns an event with this outcome, and without a syscall.
    pub(crate) fn to_event(&self, kind: SyscallKind) -> SyscallEvent {
        SyscallEvent {
            kind: kind.into(),
            profile: self.profile.to_string(),
            verdict: self.verdict.into(),
            reason: self.reason.into(),
            ..SyscallEvent::default()
        }
    }
}

/// Adds the syscall's name, number and architecture.
pub(crate) fn with_syscall(event: SyscallEvent, arch: u32, number: u32) -> SyscallEvent {
    SyscallEvent { call: syscall_name(arch, number), number: Some(number), arch: arch_name(arch), ..event }
}

/// Adds all details of `call`.
pub(crate) fn with_call(event: SyscallEvent, call: &PendingCall) -> SyscallEvent {
    let mut event = with_syscall(event, call.arch, call.number);
    let Some(ExecTarget { files, arguments, loader }) = &call.exec else {
        return SyscallEvent { registers: Some(call.registers), ..event };
    };

    if let Some((program, interpreters)) = files.split_first() {
        event.program = Some(escape(&program.path));
        event.sha256 = format_hash(program);
        event.interpreters = interpreters.iter().map(to_interpreter).collect();
    }

    SyscallEvent { loader: escape(loader), arguments: format_arguments(arguments), advisory: true, ..event }
}

/// Reconstructs the syscall, or returns `None` if the event does not describe one.
pub(crate) fn to_call(event: &SyscallEvent) -> Option<PendingCall> {
    let arch = arch_number(&event.arch)?;
    let number = event.number?;
    let registers = event.registers.unwrap_or_default();
    let exec = if event.advisory { Some(to_exec_target(event)) } else { None };
    Some(PendingCall { id: 0, thread: 0, arch, number, registers, exec })
}

fn to_exec_target(event: &SyscallEvent) -> ExecTarget {
    let program = event.program.iter().map(|path| to_exec_file(path, &event.sha256));
    let interpreters = event.interpreters.iter().map(|file| to_exec_file(&file.path, &file.sha256));
    ExecTarget {
        files: program.chain(interpreters).collect(),
        arguments: event.arguments.iter().map(|argument| unescape(argument)).collect(),
        loader: unescape(&event.loader),
    }
}

fn to_interpreter(file: &ExecFile) -> Interpreter {
    Interpreter { path: escape(&file.path), sha256: format_hash(file) }
}

fn format_hash(file: &ExecFile) -> String {
    file.sha256.map(hex::encode).unwrap_or_default()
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
        SyscallOutcome { errno: 1, verdict: Verdict::Deny, reason: SyscallReason::NoProfile, profile: "".into() }
    }

    fn round_trip(call: &PendingCall) -> Option<PendingCall> {
        let line = serde_json::to_string(&with_call(outcome().to_event(SyscallKind::Syscall), call)).unwrap();
        assert!(line.chars().all(nova_profile::is_printable_char), "{line:?}");
        to_call(&serde_json::from_str(&line).unwrap())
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

    /// Covers the fields that are too rare for the integration tests.
    #[test]
    fn schema_lists_every_event_field() {
        let schema: serde_json::Value =
            serde_json::from_str(include_str!("../../docs/schemas/audit.schema.json")).unwrap();
        let file = ExecFile { path: b"/a".to_vec(), sha256: Some([7; 32]) };
        let exec = ExecTarget { files: vec![file; 2], arguments: vec![b"-c".to_vec()], loader: b"/ld.so".to_vec() };

        for exec in [None, Some(exec)] {
            let call = PendingCall { id: 0, thread: 0, arch: 1, number: 59, registers: [0; 6], exec };
            let event = serde_json::json!(with_call(outcome().to_event(SyscallKind::Syscall), &call));
            for name in event.as_object().unwrap().keys() {
                assert!(schema["$defs"]["syscall"]["properties"][name].is_object(), "{name}");
            }
        }
    }

    #[test]
    fn truncates_long_arguments() {
        let arguments = vec![vec![b'x'; 5000], vec![b'y'; 100]];
        let exec = ExecTarget { arguments, ..ExecTarget::default() };
        let call = PendingCall { id: 0, thread: 0, arch: 1, number: 59, registers: [0; 6], exec: Some(exec) };
        let event = with_call(outcome().to_event(SyscallKind::Syscall), &call);
        assert_eq!(event.arguments, ["x".repeat(MAX_ARGUMENT_BYTES - 103) + "...", "y".repeat(100)]);
    }
}
