//! Helpers that feed raw bytes to a validator, without hyper.

use http::Method;
use nova_framing::{FeedProgress, MessageLimits, RejectReason, Validator};
use proptest::sample::Index;

/// The released bytes, the head count, the complete message count and any rejection.
type Outcome = (Vec<u8>, usize, usize, Option<RejectReason>);

pub(crate) fn feed_in_chunks(mut validator: Validator, input: &[u8], chunk_size: usize) -> Outcome {
    let mut buffered = Vec::new();
    let mut released = Vec::new();

    let mut heads = 0;
    let mut completed = 0;
    for chunk in input.chunks(chunk_size.max(1)) {
        buffered.extend_from_slice(chunk);
        let FeedProgress { release, heads: new_heads, messages: new_messages, rejection } = validator.feed(&buffered);
        released.extend(buffered.drain(..release));
        heads += new_heads;
        completed += new_messages;

        if rejection.is_some() {
            return (released, heads, completed, rejection);
        }
    }

    (released, heads, completed, None)
}

pub(crate) fn request_validator() -> Validator {
    Validator::requests(MessageLimits::default())
}

pub(crate) fn feed_requests(input: &[u8]) -> Outcome {
    feed_in_chunks(request_validator(), input, usize::MAX)
}

pub(crate) fn feed_responses(method: Method, input: &[u8]) -> Outcome {
    let mut validator = Validator::responses(MessageLimits::default());
    validator.expect_response_to(&method);
    feed_in_chunks(validator, input, usize::MAX)
}

/// Asserts that `input` is rejected with `reason` and that none of it is released to the parser.
#[track_caller]
pub(crate) fn assert_rejected(input: &str, reason: RejectReason) {
    assert_eq!(feed_requests(input.as_bytes()), (Vec::new(), 0, 0, Some(reason)), "{input:?}");
}

/// Asserts that `head` is released but the message is rejected with `reason` before it completes.
#[track_caller]
pub(crate) fn assert_body_rejected(head: &str, body: &str, reason: RejectReason) {
    let (released, heads, completed, actual) = feed_requests(format!("{head}{body}").as_bytes());
    assert_eq!((heads, completed, actual), (1, 0, Some(reason)), "{body:?}");
    assert!(released.starts_with(head.as_bytes()), "{body:?}");
}

#[track_caller]
pub(crate) fn assert_accepted(input: &str, messages: usize) {
    assert_eq!(feed_requests(input.as_bytes()), (input.as_bytes().to_vec(), messages, messages, None), "{input:?}");
}

pub(crate) const CHUNKED_HEAD: &str = "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";

/// Applies each edit, which replaces (0), inserts (1) or removes (2) one byte.
pub(crate) fn mutate(text: String, edits: Vec<(Index, u8, u8)>) -> Vec<u8> {
    let mut bytes = text.into_bytes();
    for (position, kind, byte) in edits {
        let position = position.index(bytes.len());
        match kind {
            0 => bytes[position] = byte,
            1 => bytes.insert(position, byte),
            _ => drop(bytes.remove(position)),
        }
    }

    bytes
}
