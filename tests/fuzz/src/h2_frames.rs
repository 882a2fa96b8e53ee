//! The HTTP/2 frame limiter.
//!
//! Input: one byte for the peer (lowest bit) and the size of each read, then steps. A step is one byte for the
//! direction (lowest bit: sent) and the number of repetitions, one byte for a length, and that many bytes.

use std::collections::BTreeSet;
use std::time::Instant;

use nova_framing::{FloodReason, FrameTracker, PeerRole, StreamRejection};

use crate::{HEADERS, PREFACE_LEN, frames};

const DATA: u8 = 0;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
/// END_STREAM on DATA and HEADERS, ACK on SETTINGS.
const FIRST_FLAG: u8 = 1;
/// Bounds the time for one input, in bytes after repetition.
const MAX_BYTES: usize = 128 * 1024;

/// The limiter's reports and the bytes that it accepted.
#[derive(Debug, Default, PartialEq)]
struct Outcome {
    flood: Option<FloodReason>,
    rejected: Vec<StreamRejection>,
    dropped: Vec<u32>,
    highest: u32,
    received: Vec<u8>,
    sent: Vec<u8>,
}

/// Checks that the outcome does not depend on the read size, that the documented budgets hold, and that no stream is
/// reported twice.
pub fn check(data: &[u8]) {
    let Some((&first, steps)) = data.split_first() else { return };
    let peer = if first & 1 == 0 { PeerRole::Client } else { PeerRole::Server };
    let outcome = run(peer, steps, usize::MAX);
    assert_eq!(run(peer, steps, usize::from(first >> 1).max(1)), outcome);

    let mut pings = 0;
    let mut settings = 0;
    let mut opened = BTreeSet::new();
    let mut ended = BTreeSet::new();
    let mut payloads = frames(&outcome.sent).filter(|frame| matches!(frame.kind, DATA | HEADERS)).count();
    for frame in frames(&outcome.received) {
        let has_flag = frame.flags & FIRST_FLAG != 0;
        match frame.kind {
            PING => pings += 1,
            SETTINGS if !has_flag => settings += 1,
            DATA | HEADERS if !ended.contains(&frame.stream) => payloads += 1,
            _ => {}
        }

        if frame.kind == HEADERS && peer == PeerRole::Client {
            opened.insert(frame.stream);
        }
        if matches!(frame.kind, DATA | HEADERS) && has_flag && opened.contains(&frame.stream) {
            ended.insert(frame.stream);
        }
    }
    assert!(pings <= 1000 + 4 * payloads, "{pings} PINGs for {payloads} frames with payload");
    assert!(settings <= 32, "{settings} SETTINGS");
    // The step that triggers a flood may also open streams.
    assert!(outcome.flood.is_some() || outcome.rejected.len() + outcome.dropped.len() <= opened.len());
}

/// Runs the steps until the first flood, on a fixed clock.
fn run(peer: PeerRole, mut steps: &[u8], read_size: usize) -> Outcome {
    let now = Instant::now();
    let mut limiter = FrameTracker::new(peer, now);
    let mut outcome = Outcome::default();

    match peer {
        PeerRole::Client => assert_eq!(limiter.on_received(&[0; PREFACE_LEN], now), Ok(())),
        PeerRole::Server => limiter.on_sent(&[0; PREFACE_LEN]),
    }

    while let [step, length, rest @ ..] = steps
        && outcome.received.len() + outcome.sent.len() < MAX_BYTES
    {
        let (unit, rest) = rest.split_at(rest.len().min(usize::from(*length)));
        let bytes = unit.repeat(usize::from(step >> 1) + 1);
        if step & 1 == 1 {
            bytes.chunks(read_size).for_each(|write| limiter.on_sent(write));
            outcome.rejected.extend(std::iter::from_fn(|| limiter.pop_rejection()));
            outcome.sent.extend(bytes);
        } else if let Err(flood) = bytes.chunks(read_size).try_for_each(|read| limiter.on_received(read, now)) {
            outcome.flood = Some(flood);
            break;
        } else {
            outcome.received.extend(bytes);
        }

        steps = rest;
    }

    outcome.dropped.extend(std::iter::from_fn(|| limiter.pop_dropped()));
    Outcome { highest: limiter.highest_stream_id(), ..outcome }
}
