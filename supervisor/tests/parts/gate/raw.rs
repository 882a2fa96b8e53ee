//! The gate on raw bytes: what it releases, and why it stops.

use http::Method;
use nova_supervisor::protocol::framing::{Gate, MessageLimits, FeedProgress, RejectReason};

/// Everything that a gate releases of `input`, and the refusal, when it comes in pieces of `cut` bytes.
pub(crate) fn feed_in_chunks(mut gate: Gate, input: &[u8], chunk_size: usize) -> (Vec<u8>, usize, usize, Option<RejectReason>) {
    let (mut buffered, mut released) = (Vec::new(), Vec::new());
    let (mut heads, mut completed) = (0, 0);
    for chunk in input.chunks(chunk_size.max(1)) {
        buffered.extend_from_slice(chunk);
        let FeedProgress { release, heads: new_heads, messages: new_messages, rejection } = gate.feed(&buffered);
        released.extend(buffered.drain(..release));
        (heads, completed) = (heads + new_heads, completed + new_messages);
        if rejection.is_some() {
            return (released, heads, completed, rejection);
        }
    }
    (released, heads, completed, None)
}

pub(crate) fn feed_requests(input: &[u8]) -> (Vec<u8>, usize, usize, Option<RejectReason>) {
    feed_in_chunks(Gate::requests(MessageLimits::default()), input, usize::MAX)
}

pub(crate) fn feed_responses(method: Method, input: &[u8]) -> (Vec<u8>, usize, usize, Option<RejectReason>) {
    let mut gate = Gate::responses(MessageLimits::default());
    gate.expect_response_to(&method);
    feed_in_chunks(gate, input, usize::MAX)
}

/// Nothing of it may reach the parser, and the reason is this one.
#[track_caller]
pub(crate) fn assert_rejected(input: &str, reason: RejectReason) {
    assert_eq!(feed_requests(input.as_bytes()), (Vec::new(), 0, 0, Some(reason)), "{input:?}");
}

/// The head may reach the parser, but nothing behind it.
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
