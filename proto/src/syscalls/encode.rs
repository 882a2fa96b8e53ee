//! Message encoding.

use super::{ExecFile, ExecTarget, HEADER_LEN, LaunchPlan, PendingCall, SyscallRequest, SyscallResponse};
use crate::ids::ImageDigest;

/// Values of a message's leading kind byte.
pub(super) mod kind {
    pub(in crate::syscalls) const START: u8 = 1;
    pub(in crate::syscalls) const CALL: u8 = 2;
    pub(in crate::syscalls) const DENIED: u8 = 3;
    pub(in crate::syscalls) const FOR_IMAGE: u8 = 4;
    pub(in crate::syscalls) const PLAN: u8 = 16;
    pub(in crate::syscalls) const NO_PLAN: u8 = 17;
    pub(in crate::syscalls) const VERDICT: u8 = 18;
}

/// A message builder that fills in the length header on completion.
struct Writer(Vec<u8>);

impl Writer {
    fn new(kind: u8) -> Self {
        let mut bytes = vec![0; HEADER_LEN];
        bytes.push(kind);
        Self(bytes)
    }

    fn fixed<const N: usize>(mut self, bytes: [u8; N]) -> Self {
        self.0.extend_from_slice(&bytes);
        self
    }

    /// Appends a length-prefixed string, truncated to `u16::MAX` bytes. Callers stay below that limit.
    fn text(mut self, text: &[u8]) -> Self {
        let length = u16::try_from(text.len()).unwrap_or(u16::MAX);
        self.0.extend_from_slice(&length.to_be_bytes());
        self.0.extend(text.iter().take(length.into()));
        self
    }

    fn list<T>(self, items: &[T], write: impl Fn(Self, &T) -> Self) -> Self {
        let count = u16::try_from(items.len()).unwrap_or(u16::MAX);
        items.iter().take(count.into()).fold(self.fixed(count.to_be_bytes()), write)
    }

    fn finish(mut self) -> Vec<u8> {
        let length = u32::try_from(self.0.len() - HEADER_LEN).unwrap_or(u32::MAX);
        if let Some(header) = self.0.first_chunk_mut::<HEADER_LEN>() {
            *header = length.to_be_bytes();
        }
        self.0
    }
}

impl SyscallRequest {
    /// Like [`Self::encode`], for a request from a pod's container if `image` is set.
    pub fn encode_for(&self, image: Option<&ImageDigest>) -> Vec<u8> {
        let Some(image) = image else { return self.encode() };
        let mut writer = Writer::new(kind::FOR_IMAGE).text(image.as_str().as_bytes());
        writer.0.extend(self.encode().into_iter().skip(HEADER_LEN));
        writer.finish()
    }

    /// Encodes the request, including its length header.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Start { id, arch } => {
                Writer::new(kind::START).fixed(id.to_be_bytes()).fixed(arch.to_be_bytes()).finish()
            }
            Self::Call(call) => encode_call(call),
            Self::Denied { arch, number, timed_out, count } => Writer::new(kind::DENIED)
                .fixed(arch.to_be_bytes())
                .fixed(number.to_be_bytes())
                .fixed([u8::from(*timed_out)])
                .fixed(count.to_be_bytes())
                .finish(),
        }
    }
}

fn encode_call(call: &PendingCall) -> Vec<u8> {
    let writer = Writer::new(kind::CALL)
        .fixed(call.id.to_be_bytes())
        .fixed(call.thread.to_be_bytes())
        .fixed(call.arch.to_be_bytes())
        .fixed(call.number.to_be_bytes());

    let writer = call.registers.iter().fold(writer, |writer, register| writer.fixed(register.to_be_bytes()));
    match &call.exec {
        None => writer.fixed([0]).finish(),
        Some(ExecTarget { files, arguments, loader }) => {
            let writer = writer
                .fixed([1])
                .list(files, |writer, ExecFile { path, sha256 }| match sha256 {
                    Some(digest) => writer.text(path).fixed([1]).fixed(*digest),
                    None => writer.text(path).fixed([0]),
                })
                .list(arguments, |writer, argument| writer.text(argument));
            if loader.is_empty() { writer.finish() } else { writer.text(loader).finish() }
        }
    }
}

impl SyscallResponse {
    /// Encodes the response, including its length header.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Plan { id, plan: LaunchPlan { filters, executable_paths, hold_ms } } => Writer::new(kind::PLAN)
                .fixed(id.to_be_bytes())
                .list(filters, |writer, filter| writer.text(filter))
                .list(executable_paths, |writer, path| writer.text(path))
                .fixed(hold_ms.to_be_bytes())
                .finish(),
            Self::NoPlan { id, reason } => {
                Writer::new(kind::NO_PLAN).fixed(id.to_be_bytes()).text(reason.as_bytes()).finish()
            }
            Self::Verdict { id, errno } => {
                Writer::new(kind::VERDICT).fixed(id.to_be_bytes()).fixed(errno.to_be_bytes()).finish()
            }
        }
    }
}
