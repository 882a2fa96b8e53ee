//! Message decoding. Every length is checked against its limit before allocating.

use super::encode::kind;
use super::{
    ExecFile, ExecTarget, LaunchPlan, MAX_ARGUMENT_BYTES, MAX_ARGUMENTS, MAX_FILES, MAX_FILTER_INSTRUCTIONS, MAX_PATHS,
    MAX_TEXT_LEN, MalformedMessageError, PendingCall, SyscallRequest, SyscallResponse,
};
use crate::ids::ImageDigest;

/// Size of a `struct sock_filter`, in bytes.
const INSTRUCTION_LEN: usize = 8;
/// Maximum number of filters in a plan.
const MAX_FILTERS: usize = 8;

type Result<T> = std::result::Result<T, MalformedMessageError>;

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(MalformedMessageError)?;
        self.0 = rest;
        Ok(taken)
    }

    fn bytes<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.take(N)?.try_into().map_err(|_| MalformedMessageError)
    }

    fn u8(&mut self) -> Result<u8> {
        self.bytes().map(u8::from_be_bytes)
    }

    fn u16(&mut self) -> Result<u16> {
        self.bytes().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Result<u32> {
        self.bytes().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Result<u64> {
        self.bytes().map(u64::from_be_bytes)
    }

    fn flag(&mut self) -> Result<bool> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(MalformedMessageError),
        }
    }

    fn text(&mut self, max_len: usize) -> Result<Vec<u8>> {
        let length = usize::from(self.u16()?);
        if length > max_len { Err(MalformedMessageError) } else { self.take(length).map(<[u8]>::to_vec) }
    }

    fn list<T>(&mut self, max_count: usize, read: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let count = usize::from(self.u16()?);
        if count > max_count { Err(MalformedMessageError) } else { (0..count).map(|_| read(self)).collect() }
    }

    fn finish<T>(self, message: T) -> Result<T> {
        if self.0.is_empty() { Ok(message) } else { Err(MalformedMessageError) }
    }
}

impl SyscallRequest {
    /// Like [`Self::decode`], but also accepts and returns the image that [`Self::encode_for`] adds.
    pub fn decode_with_image(message: &[u8]) -> Result<(Option<ImageDigest>, Self)> {
        let mut reader = Reader(message);
        if reader.u8()? != kind::FOR_IMAGE {
            return Ok((None, Self::decode(message)?));
        }
        let image = String::from_utf8(reader.text(MAX_TEXT_LEN)?).ok().and_then(|text| ImageDigest::new(text).ok());
        Ok((Some(image.ok_or(MalformedMessageError)?), Self::decode(reader.0)?))
    }

    /// Decodes a message body (without the length header), which must be exactly one valid request.
    pub fn decode(message: &[u8]) -> Result<Self> {
        let mut reader = Reader(message);
        let request = match reader.u8()? {
            kind::START => Self::Start { id: reader.u64()?, arch: reader.u32()? },
            kind::CALL => Self::Call(decode_call(&mut reader)?),
            kind::DENIED => Self::Denied {
                arch: reader.u32()?,
                number: reader.u32()?,
                timed_out: reader.flag()?,
                count: reader.u64()?,
            },
            _ => return Err(MalformedMessageError),
        };
        reader.finish(request)
    }
}

fn decode_call(reader: &mut Reader<'_>) -> Result<PendingCall> {
    let id = reader.u64()?;
    let thread = reader.u32()?;
    let arch = reader.u32()?;
    let number = reader.u32()?;

    let mut registers = [0; 6];
    for register in &mut registers {
        *register = reader.u64()?;
    }

    let exec = if reader.flag()? { Some(decode_exec_target(reader)?) } else { None };
    Ok(PendingCall { id, thread, arch, number, registers, exec })
}

fn decode_exec_target(reader: &mut Reader<'_>) -> Result<ExecTarget> {
    let files = reader.list(MAX_FILES, |reader| {
        let path = reader.text(MAX_TEXT_LEN)?;
        let sha256 = if reader.flag()? { Some(reader.bytes()?) } else { None };
        Ok(ExecFile { path, sha256 })
    })?;

    let arguments = reader.list(MAX_ARGUMENTS, |reader| reader.text(MAX_ARGUMENT_BYTES))?;
    let within_limit = arguments.iter().map(Vec::len).sum::<usize>() <= MAX_ARGUMENT_BYTES;

    // The loader is the last field, and older guests omit it.
    let has_loader = !reader.0.is_empty();
    let loader = if has_loader { reader.text(MAX_TEXT_LEN)? } else { Vec::new() };
    if within_limit && has_loader != loader.is_empty() {
        Ok(ExecTarget { files, arguments, loader })
    } else {
        Err(MalformedMessageError)
    }
}

impl SyscallResponse {
    /// Decodes a message body (without the length header), which must be exactly one valid response.
    pub fn decode(message: &[u8]) -> Result<Self> {
        let mut reader = Reader(message);
        let kind = reader.u8()?;
        let id = reader.u64()?;
        let response = match kind {
            kind::PLAN => {
                let filters =
                    reader.list(MAX_FILTERS, |reader| reader.text(MAX_FILTER_INSTRUCTIONS * INSTRUCTION_LEN))?;
                if filters.iter().any(|filter| filter.is_empty() || filter.len() % INSTRUCTION_LEN != 0) {
                    return Err(MalformedMessageError);
                }
                let executable_paths = reader.list(MAX_PATHS, |reader| reader.text(MAX_TEXT_LEN))?;
                Self::Plan { id, plan: LaunchPlan { filters, executable_paths, hold_ms: reader.u32()? } }
            }
            kind::NO_PLAN => {
                let reason = String::from_utf8(reader.text(MAX_TEXT_LEN)?).map_err(|_| MalformedMessageError)?;
                Self::NoPlan { id, reason }
            }
            kind::VERDICT => Self::Verdict { id, errno: reader.u16()? },
            _ => return Err(MalformedMessageError),
        };
        reader.finish(response)
    }
}
