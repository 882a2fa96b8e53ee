//! Sans-io framing of an NRI connection: two ttrpc byte streams inside NRI's multiplexer. Integers are big endian.
//!
//! ```text
//! multiplexer   channel (u32)  length (u32)  a part of that channel's byte stream
//! ttrpc         length (u32)  stream ID (u32)  type (u8)  flags (u8)  protobuf message
//! ```

const MUX_HEADER_LEN: usize = 8;
const TTRPC_HEADER_LEN: usize = 10;
/// ttrpc's limit. containerd splits a Synchronize request that would exceed it.
const MAX_MESSAGE_LEN: usize = 4 << 20;
/// containerd fails with `ENOMEM` on a part that is larger than its read buffer.
const MAX_SENT_PART_LEN: usize = 4096;
const REQUEST: u8 = 1;
const RESPONSE: u8 = 2;

/// A multiplexed connection, named after the side that serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Channel {
    Plugin = 1,
    Runtime = 2,
}

/// One ttrpc request or response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) channel: Channel,
    pub(crate) stream: u32,
    pub(crate) message: Vec<u8>,
}

/// A violation of the framing, after which the connection is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("unknown NRI channel {0}")]
    Channel(u32),
    #[error("NRI message of {0} bytes is too long")]
    TooLong(usize),
}

/// Reassembles frames from received bytes.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    input: Vec<u8>,
    plugin: Vec<u8>,
    runtime: Vec<u8>,
}

impl Frame {
    /// Encodes the frame as the plugin sends it: a response on its own channel, or a request on the runtime's.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes();
        let kind = if self.channel == Channel::Plugin { RESPONSE } else { REQUEST };
        let ttrpc = [&length(&self.message)[..], &self.stream.to_be_bytes(), &[kind, 0], &self.message].concat();

        let mut encoded = Vec::new();
        for part in ttrpc.chunks(MAX_SENT_PART_LEN) {
            encoded.extend_from_slice(&(self.channel as u32).to_be_bytes());
            encoded.extend_from_slice(&length(part));
            encoded.extend_from_slice(part);
        }
        encoded
    }
}

impl Decoder {
    /// Consumes `bytes` and returns the frames that they complete.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<Vec<Frame>, FrameError> {
        self.input.extend_from_slice(bytes);
        let mut frames = Vec::new();
        while let Some((id, length)) = two_words(&self.input) {
            let (channel, pending) = match id {
                1 => (Channel::Plugin, &mut self.plugin),
                2 => (Channel::Runtime, &mut self.runtime),
                _ => return Err(FrameError::Channel(id)),
            };

            let Some(part) = take(&mut self.input, MUX_HEADER_LEN, length)? else { break };
            pending.extend(part);

            while let Some((length, stream)) = two_words(pending) {
                let Some(message) = take(pending, TTRPC_HEADER_LEN, length)? else { break };
                frames.push(Frame { channel, stream, message });
            }
        }

        Ok(frames)
    }
}

fn two_words(bytes: &[u8]) -> Option<(u32, u32)> {
    let (first, rest) = bytes.split_first_chunk()?;
    let second = rest.first_chunk()?;
    Some((u32::from_be_bytes(*first), u32::from_be_bytes(*second)))
}

/// Removes a header and its payload from `buffer` once both are complete, and returns the payload.
fn take(buffer: &mut Vec<u8>, header_len: usize, length: u32) -> Result<Option<Vec<u8>>, FrameError> {
    let length = length as usize;
    if length > MAX_MESSAGE_LEN + TTRPC_HEADER_LEN {
        return Err(FrameError::TooLong(length));
    }

    let end = header_len + length;
    if buffer.len() < end {
        return Ok(None);
    }
    Ok(Some(buffer.drain(..end).skip(header_len).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_wire_format() {
        let frame = Frame { channel: Channel::Runtime, stream: 3, message: vec![7] };
        assert_eq!(frame.encode(), [0, 0, 0, 2, 0, 0, 0, 11, 0, 0, 0, 1, 0, 0, 0, 3, REQUEST, 0, 7]);
    }

    #[test]
    fn reassembles_interleaved_parts() {
        let long = Frame { channel: Channel::Plugin, stream: 1, message: vec![9; 3 * MAX_SENT_PART_LEN] };
        let short = Frame { channel: Channel::Runtime, stream: 1, message: Vec::new() };

        let encoded = long.encode();
        let (first, rest) = encoded.split_at(MUX_HEADER_LEN + MAX_SENT_PART_LEN);
        let bytes = [first, &short.encode(), rest].concat();
        for step in [1, 7, bytes.len()] {
            let mut decoder = Decoder::default();
            let frames: Vec<Frame> = bytes.chunks(step).flat_map(|chunk| decoder.push(chunk).unwrap()).collect();
            assert_eq!(frames, [short.clone(), long.clone()]);
        }
    }

    #[test]
    fn rejects_bad_headers() {
        let push = |bytes: &[u8]| Decoder::default().push(bytes);
        assert_eq!(push(&[0, 0, 0, 3, 0, 0, 0, 0]), Err(FrameError::Channel(3)));
        assert_eq!(push(&[0, 0, 0, 1, 1, 0, 0, 0]), Err(FrameError::TooLong(1 << 24)));
        assert_eq!(push(&[0, 0, 0, 1, 0, 0, 0, 8, 1, 0, 0, 0, 0, 0, 0, 1]), Err(FrameError::TooLong(1 << 24)));
    }
}
