use std::time::Duration;

use super::*;

const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;

fn frame(kind: u8, flags: u8, length: u8) -> Vec<u8> {
    let mut bytes = vec![0, 0, length, kind, flags, 0, 0, 0, 1];
    bytes.resize(FRAME_HEADER_LEN + usize::from(length), 0xff);
    bytes
}

fn client_tracker(now: Instant) -> FrameTracker {
    let mut frames = FrameTracker::new(PeerRole::Client, now);
    frames.on_received(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", now).unwrap();
    frames
}

/// Repeats `frame` until a budget is exhausted, and returns how many were accepted.
fn count_until_flood(frames: &mut FrameTracker, frame: &[u8], now: Instant) -> (u32, FloodReason) {
    for count in 0..100_000 {
        if let Err(flood) = frames.on_received(frame, now) {
            return (count, flood);
        }
    }
    unreachable!("no budget was exhausted")
}

#[test]
fn enforces_each_budget_exactly() {
    let now = Instant::now();
    let cases = [
        (frame(SETTINGS, 0, 6), SETTINGS_BURST, FloodReason::Settings),
        (frame(RST_STREAM, 0, 4), StreamBudget::DEFAULT.max_streams, FloodReason::Resets),
        (frame(PING, 0, 8), CONTROL_BURST, FloodReason::Control),
        (frame(PING, ACK, 8), CONTROL_BURST, FloodReason::Control),
        (frame(2, 0, 5), CONTROL_BURST, FloodReason::Control),
        (frame(8, 0, 4), CONTROL_BURST, FloodReason::Control),
        (frame(DATA, 0, 0), CONTROL_BURST, FloodReason::Control),
        (frame(9, 0, 0), CONTROL_BURST, FloodReason::Control),
        (frame(0xee, 0, 0), CONTROL_BURST, FloodReason::Control),
    ];

    for (bytes, burst, flood) in cases {
        assert_eq!(count_until_flood(&mut client_tracker(now), &bytes, now), (burst, flood), "{bytes:?}");

        // The budget refills over time, up to its capacity.
        let mut frames = client_tracker(now);
        for _ in 0..burst {
            frames.on_received(&bytes, now).unwrap();
        }

        frames.on_received(&bytes, now + Duration::from_secs(2)).unwrap();
        let (refilled, _) = count_until_flood(&mut frames, &bytes, now + Duration::from_secs(1_000_000));
        assert!((burst..=burst + 200).contains(&refilled), "{bytes:?}: {refilled}");
    }
}

#[test]
fn limits_resets_of_authenticated_client() {
    let start = Instant::now();
    let reset = frame(RST_STREAM, 0, 4);
    let mut frames = client_tracker(start);
    frames.set_stream_budget(StreamBudget::for_client(1000, true));

    for millis in 0..10_000 {
        frames.on_received(&reset, start + Duration::from_millis(millis)).unwrap();
    }

    let (count, flood) = count_until_flood(&mut frames, &reset, start + Duration::from_secs(10));
    assert!(count <= 2000 && flood == FloodReason::Resets, "{count}");
}

/// Returns a frame of `kind` for each of `count` streams, of which the first is the `first` one of its connection.
fn for_streams(kind: u8, flags: u8, first: u32, count: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    for index in first..first + count {
        let mut frame = frame(kind, flags, 4);
        frame[5..FRAME_HEADER_LEN].copy_from_slice(&(2 * index + 1).to_be_bytes());
        bytes.extend(frame);
    }
    bytes
}

/// Opens and resets all 4,096 streams of a client ten times. Each waits for `age`, and may get a response meanwhile.
fn reset_in_rounds(age: Duration, is_answered: bool) -> Result<(), FloodReason> {
    const STREAMS: u32 = 4096;
    let mut now = Instant::now();
    let mut frames = client_tracker(now);
    frames.set_stream_budget(StreamBudget::for_client(STREAMS, false));

    for first in (0..10).map(|round| round * STREAMS) {
        frames.on_received(&for_streams(HEADERS, END_HEADERS, first, STREAMS), now)?;
        if is_answered {
            frames.on_sent(&for_streams(HEADERS, END_HEADERS, first, STREAMS));
        }

        now += age;
        frames.on_received(&for_streams(WINDOW_UPDATE, 0, first, STREAMS), now)?;
        frames.on_received(&for_streams(RST_STREAM, 0, first, STREAMS), now)?;
    }

    Ok(())
}

#[test]
fn delays_reads_only_while_backlog_shrinks() {
    let now = Instant::now();
    let mut frames = client_tracker(now);
    frames.set_stream_budget(StreamBudget::for_client(100, false));
    frames.on_received(&for_streams(HEADERS, END_HEADERS, 0, 101), now).unwrap();
    frames.on_received(&frame(PING, 0, 8), now).unwrap();

    frames.mark_delivered(1);
    assert!(frames.should_delay_read());
    assert!(!frames.should_delay_read(), "h2 may never deliver the others");

    frames.mark_delivered(3);
    assert!(!frames.should_delay_read());
}

#[test]
fn counts_only_rapid_resets() {
    assert_eq!(reset_in_rounds(MIN_STREAM_AGE, false), Ok(()));
    assert_eq!(reset_in_rounds(Duration::ZERO, true), Ok(()));
    assert_eq!(reset_in_rounds(MIN_STREAM_AGE / 2, false), Err(FloodReason::Resets));
}

#[test]
fn tolerates_keepalive_pings() {
    let start = Instant::now();
    let mut frames = client_tracker(start);
    for second in 0..86_400 {
        frames.on_received(&frame(PING, 0, 8), start + Duration::from_secs(second)).unwrap();
    }
}

#[test]
fn samples_server_activity() {
    let now = Instant::now();
    let mut frames = FrameTracker::new(PeerRole::Server, now);
    frames.on_sent(&[&[0; PREFACE_LEN][..], &frame(HEADERS, END_HEADERS, 3)].concat());
    let quiet = PeerActivity::default();
    assert_eq!([(); 2].map(|()| frames.take_activity()), [PeerActivity { owes_reply: true, ..quiet }; 2]);

    for (kind, sent_payload) in [(PING, false), (DATA, true)] {
        frames.on_received(&frame(kind, 0, 8), now).unwrap();
        assert_eq!(frames.take_activity(), PeerActivity { sent_bytes: true, sent_payload, ..quiet });
        assert_eq!(frames.take_activity(), quiet);
    }
}

#[test]
fn payload_earns_control_frames() {
    let now = Instant::now();
    let mut frames = client_tracker(now);
    for _ in 0..10_000 {
        frames.on_sent(&frame(DATA, 0, 9));
        for kind in [8, 8, PING] {
            frames.on_received(&frame(kind, 0, 4), now).unwrap();
        }
    }

    for stream in (1..20_000_u32).step_by(2) {
        let mut request = [frame(HEADERS, END_HEADERS, 3), frame(DATA, END_STREAM, 0)];
        request.iter_mut().for_each(|frame| frame[5..FRAME_HEADER_LEN].copy_from_slice(&stream.to_be_bytes()));
        frames.on_received(&[request.concat(), frame(PING, 0, 8).repeat(8)].concat(), now).unwrap();
    }
}

#[test]
fn closed_streams_earn_no_control_frames() {
    let now = Instant::now();
    let reset = frame(RST_STREAM, 0, 4);
    let end = frame(DATA, END_STREAM, 0);
    for (sent, received) in [(&reset[..], &[][..]), (&[], &reset), (&[], &end)] {
        for filler in [&end, &frame(DATA, 0, 1), &frame(HEADERS, END_HEADERS, 1)] {
            let mut frames = client_tracker(now);
            frames.on_received(&[&frame(HEADERS, END_HEADERS, 3), received].concat(), now).unwrap();
            frames.on_sent(sent);
            let (count, flood) = count_until_flood(&mut frames, &[&filler[..], &frame(PING, 0, 8)].concat(), now);
            assert!(count <= CONTROL_BURST && flood == FloodReason::Control, "{count} after {filler:?}");
        }
    }
}

#[test]
fn upstream_data_earns_control_frames_until_reset() {
    let now = Instant::now();
    let mut frames = FrameTracker::new(PeerRole::Server, now);
    frames.on_sent(&[&[0; PREFACE_LEN][..], &frame(HEADERS, END_HEADERS | END_STREAM, 3)].concat());
    let unit = [frame(DATA, 0, 1), frame(PING, 0, 8)].concat();
    frames.on_received(&unit.repeat(10_000), now).unwrap();
    frames.on_sent(&frame(RST_STREAM, 0, 4));
    assert_eq!(count_until_flood(&mut frames, &unit, now), (CONTROL_BURST - 1, FloodReason::Control));
}

#[test]
fn reports_each_rejected_stream_once() {
    let now = Instant::now();
    let mut frames = client_tracker(now);

    let stream_frame = |kind, stream: u8, payload: &[u8]| {
        let length = u8::try_from(payload.len()).unwrap();
        [&[0, 0, length, kind, 4, 0, 0, 0, stream], payload].concat()
    };

    for stream in [1, 3, 5, 7, 1] {
        frames.on_received(&stream_frame(HEADERS, stream, b"xyz"), now).unwrap();
    }

    frames.mark_delivered(1);
    for stream in [1, 5, 7, 7] {
        for byte in stream_frame(RST_STREAM, stream, &[0, 0, 0, stream]) {
            frames.on_sent(&[byte]);
        }
    }

    // A response, followed by a reset because the client is still sending.
    frames.on_sent(&[stream_frame(HEADERS, 3, b"431"), stream_frame(RST_STREAM, 3, &[0, 0, 0, 1])].concat());

    // Stream 7 was delivered after all, but its reset was observed first.
    frames.mark_delivered(7);
    let rejections = [(); 3].map(|()| frames.pop_rejection());
    assert_eq!(rejections, [Some(StreamRejection::Reset(5)), Some(StreamRejection::Responded), None]);
}

#[test]
fn reports_undelivered_streams_on_close() {
    let now = Instant::now();
    let mut frames = client_tracker(now);

    let headers = |flags, stream: u8| [&[0, 0, 3, HEADERS, flags, 0, 0, 0, stream], &b"xyz"[..]].concat();
    let continuation = |flags, stream: u8| [&[0, 0, 1, CONTINUATION, flags, 0, 0, 0, stream], &b"x"[..]].concat();
    let bytes = [
        headers(END_HEADERS, 1),
        headers(END_HEADERS, 3),
        // A header block split over two frames, a stream that the client resets, and trailers on an earlier stream.
        headers(0, 5),
        continuation(END_HEADERS, 5),
        headers(END_HEADERS, 7),
        vec![0, 0, 4, RST_STREAM, 0, 0, 0, 0, 7, 0, 0, 0, 8],
        headers(END_HEADERS, 3),
        // A header block that is missing its last byte.
        headers(0, 9),
        continuation(END_HEADERS, 9)[..9].to_vec(),
    ]
    .concat();

    for byte in bytes {
        frames.on_received(&[byte], now).unwrap();
    }

    frames.mark_delivered(1);
    assert_eq!([(); 4].map(|()| frames.pop_dropped()), [Some(3), Some(5), Some(7), None]);

    // Complete that header block.
    frames.on_received(b"x", now).unwrap();
    assert_eq!(frames.pop_dropped(), Some(9));
}

#[test]
fn reports_rejection_during_partial_frame() {
    let now = Instant::now();
    let mut frames = client_tracker(now);
    frames.on_received(&[&frame(HEADERS, END_HEADERS, 3)[..], &[0]].concat(), now).unwrap();
    frames.on_sent(&frame(RST_STREAM, 0, 4));
    assert_eq!(frames.rejected.len(), 1);
}

#[test]
fn limits_response_headers_per_request() {
    let now = Instant::now();
    let mut frames = FrameTracker::new(PeerRole::Server, now);
    frames.on_sent(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    frames.on_sent(&[frame(SETTINGS, 0, 6), frame(HEADERS, 4, 7), frame(HEADERS, 4, 7)].concat());
    let flood = count_until_flood(&mut frames, &frame(HEADERS, 4, 3), now);
    assert_eq!(flood, (2 * HEADERS_PER_REQUEST + CONTROL_BURST, FloodReason::Headers));
}

#[test]
fn counts_independently_of_read_size() {
    let now = Instant::now();
    let flood = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(PING, 0, 8).repeat(1001)].concat();
    for chunk_size in [1, 2, 7, 9, 17, 1000, flood.len()] {
        let mut frames = FrameTracker::new(PeerRole::Client, now);
        let mut chunks = flood.chunks(chunk_size);
        let rejected_at = chunks.position(|chunk| frames.on_received(chunk, now).is_err());
        // The flood is detected at the last PING's frame header, whose final byte is nine bytes from the end.
        assert_eq!(rejected_at, Some((flood.len() - 9) / chunk_size), "{chunk_size}");
    }
}
