//! A call in the audit log: what was asked and what became of it. [`Event::call`] makes the call again from its line.

use std::sync::Arc;

use nova_profile::{Arch, Program};
use nova_proto::syscalls::{Call, File, Start, truncate_arguments};
use serde::{Deserialize, Serialize};

/// Bytes of a program's arguments that are kept, of all together.
const ARGUMENTS_KEPT: usize = 2048;

/// What became of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Verdict {
    /// It went on.
    Allow,
    /// It failed.
    Deny,
    /// It went on because the node records.
    Recorded,
}

impl Verdict {
    /// The audit field and the metric label.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
            Self::Recorded => "recorded",
        }
    }
}

/// What is decided, and why.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Ruling {
    /// What the call fails with; 0: it goes on.
    pub(crate) errno: u16,
    /// The same, for the log.
    pub(crate) verdict: Verdict,
    /// Why.
    pub(crate) reason: &'static str,
    /// Hash of the profile that decided; empty: none did.
    pub(crate) profile: Arc<str>,
}

/// The part of an audit line that is about the call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Event {
    /// `syscall`, `start`, `connection` or `left_out`.
    pub(crate) kind: String,
    /// Hash of the profile that decided.
    pub(crate) profile: String,
    /// Name of the call.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) call: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    number: Option<u32>,
    #[serde(skip_serializing_if = "String::is_empty")]
    arch: String,
    /// Of calls that start no program: there they are addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    registers: Option<[u64; 6]>,
    /// What the call would start.
    #[serde(skip_serializing_if = "Option::is_none")]
    program: Option<String>,
    /// What is in it; empty: it cannot be read.
    #[serde(skip_serializing_if = "String::is_empty")]
    sha256: String,
    /// What the `#!` lines of the program name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    interpreters: Vec<Program>,
    /// What the kernel executes to load the last of them.
    #[serde(skip_serializing_if = "String::is_empty")]
    loader: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    arguments: Vec<String>,
    /// What became of it.
    pub(crate) verdict: String,
    /// Why.
    pub(crate) reason: String,
    /// Memory of the app decided, which another thread may have changed since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    advisory: bool,
}

impl Event {
    /// Something of this kind, with what became of it.
    pub(crate) fn new(kind: &str, ruling: &Ruling) -> Self {
        Self {
            kind: kind.to_owned(),
            profile: ruling.profile.to_string(),
            verdict: ruling.verdict.as_str().to_owned(),
            reason: ruling.reason.to_owned(),
            ..Self::default()
        }
    }

    /// The same about a call of this number.
    pub(crate) fn numbered(self, arch: u32, number: u32) -> Self {
        Self { call: name(arch, number), number: Some(number), arch: arch_name(arch), ..self }
    }

    /// The same about this whole call.
    pub(crate) fn about(self, call: &Call) -> Self {
        let event = self.numbered(call.arch, call.number);
        let Some(Start { files, arguments, loader }) = &call.start else {
            return Self { registers: Some(call.registers), ..event };
        };
        let mut files = files.iter().map(program);
        let (program, sha256) = files.next().map(|first| (first.path, first.sha256)).unzip();
        let sha256 = sha256.unwrap_or_default();
        let (interpreters, loader, arguments) = (files.collect(), text(loader), kept(arguments));
        Self { program, sha256, interpreters, loader, arguments, advisory: true, ..event }
    }

    /// What it would start; empty: nothing.
    pub(crate) fn program(&self) -> &str {
        self.program.as_deref().unwrap_or_default()
    }

    /// The call again; `None`: the line is about something else.
    pub(crate) fn call(&self) -> Option<Call> {
        let arch = arch_number(&self.arch)?;
        let first = self.program.iter().map(|program| file(program, &self.sha256));
        let files = first.chain(self.interpreters.iter().map(|program| file(&program.path, &program.sha256)));
        let start = || Start {
            files: files.collect(),
            arguments: self.arguments.iter().map(|argument| bytes(argument)).collect(),
            loader: bytes(&self.loader),
        };
        Some(Call {
            id: 0,
            thread: 0,
            arch,
            number: self.number?,
            registers: self.registers.unwrap_or_default(),
            start: self.advisory.then(start),
        })
    }
}

fn program(file: &File) -> Program {
    Program { path: text(&file.path), sha256: file.sha256.map(hex::encode).unwrap_or_default() }
}

fn file(path: &str, sha256: &str) -> File {
    let sha256 = hex::decode(sha256).ok().and_then(|digest| digest.try_into().ok());
    File { path: bytes(path), sha256 }
}

/// The name of a call, or its number if it has none here.
pub(crate) fn name(arch: u32, number: u32) -> String {
    Arch::from_audit(arch).map_or_else(|| number.to_string(), |arch| arch.name(number))
}

/// The registers that tell one call of a name from another, as far as they do.
pub(crate) fn telling(call: &Call) -> Vec<u64> {
    let telling = nova_profile::telling(&name(call.arch, call.number)).iter();
    telling.map(|(index, mask)| call.registers.get(usize::from(*index)).map_or(0, |register| register & mask)).collect()
}

fn arch_name(arch: u32) -> String {
    Arch::from_audit(arch).map_or_else(|| format!("{arch:#x}"), |arch| arch.as_str().to_owned())
}

fn arch_number(name: &str) -> Option<u32> {
    let known = Arch::ALL.into_iter().find(|arch| arch.as_str() == name).map(Arch::audit);
    known.or_else(|| u32::from_str_radix(name.strip_prefix("0x")?, 16).ok())
}

fn kept(arguments: &[Vec<u8>]) -> Vec<String> {
    let mut arguments = arguments.to_vec();
    truncate_arguments(&mut arguments, ARGUMENTS_KEPT);
    arguments.iter().map(|argument| text(argument)).collect()
}

/// Bytes of a guest as text. What is no plain text is escaped, so that no two of them look the same.
fn text(bytes: &[u8]) -> String {
    let is_plain = |text: &&str| text.chars().all(|letter| nova_profile::is_plain(letter) && letter != '\\');
    let plain = std::str::from_utf8(bytes).ok().filter(is_plain);
    plain.map_or_else(|| bytes.escape_ascii().to_string(), str::to_owned)
}

/// The bytes that [`text`] made a text of.
fn bytes(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'\\' {
            bytes.push(byte);
            continue;
        }
        let escaped = match rest.next() {
            Some(b'n') => Some(b'\n'),
            Some(b'r') => Some(b'\r'),
            Some(b't') => Some(b'\t'),
            Some(b'x') => hex_digit(rest.next()).zip(hex_digit(rest.next())).map(|(high, low)| (high << 4) | low),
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

    fn ruling() -> Ruling {
        Ruling { errno: 1, verdict: Verdict::Deny, reason: "no_profile", profile: "".into() }
    }

    fn again(call: &Call) -> Option<Call> {
        let line = serde_json::to_string(&Event::new("syscall", &ruling()).about(call)).expect("JSON");
        assert!(line.chars().all(nova_profile::is_plain), "{line:?}");
        serde_json::from_str::<Event>(&line).expect("the same").call()
    }

    #[test]
    fn a_line_gives_back_the_call_that_it_was_written_for() {
        let file = |path: &[u8], sha256| File { path: path.to_vec(), sha256 };
        let files = vec![file(b"/a\xff\\x \"'\n", Some([7; 32])), file("/usr/bin/\u{e9}".as_bytes(), None)];
        let arguments = vec![b"-c".to_vec(), b"\x1b[2J".to_vec(), "\u{202e}".into()];
        let start = Start { files, arguments, loader: b"/lib/ld.so".to_vec() };
        for start in [None, Some(Start::default()), Some(start)] {
            let registers = if start.is_none() { [1, 2, 3, 4, 5, u64::MAX] } else { [0; 6] };
            let call = Call { id: 0, thread: 0, arch: 0xc000_003e, number: 59, registers, start };
            assert_eq!(again(&call), Some(call));
        }
    }

    #[test]
    fn long_arguments_are_cut_and_say_so() {
        let arguments = vec![vec![b'x'; 5000], vec![b'y'; 100]];
        let start = Start { arguments, ..Start::default() };
        let call = Call { id: 0, thread: 0, arch: 1, number: 59, registers: [0; 6], start: Some(start) };
        let event = Event::new("syscall", &ruling()).about(&call);
        assert_eq!(event.arguments, ["x".repeat(ARGUMENTS_KEPT - 103) + "...", "y".repeat(100)]);
    }
}
