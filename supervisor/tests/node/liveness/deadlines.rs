//! Calls that miss their deadline in large numbers, beside calls that do not.

use std::io::{Read, Write};
use std::time::Duration;

use nova_testkit::http::h2::{CANCEL, ENHANCE_YOUR_CALM, H2Conn, RST_STREAM, encode_frame};
use nova_testkit::{Node, POD_A};

use super::support::{Channel, RPC, SLOW, options, serve_grpc};

/// Runs `cancel_batch` repeatedly on one connection of the app, and checks that its other calls succeed.
///
/// In total, the batches stay within the burst of an authenticated client, so the outcome does not depend on speed.
fn assert_other_calls_succeed(batches: usize, cancel_batch: impl Fn(&mut Channel)) {
    let node = Node::start_with(options());
    node.guest(POD_A).serve(|link, app| {
        serve_grpc(link, |resets| {
            if resets == 200 {
                app.record("as many resets on one connection as Netty allows");
            }
        });
    });

    let mut channel = Channel::open(&node, RPC);
    let mut patient = Vec::new();
    for _ in 0..batches {
        patient.push(channel.start(SLOW));
        cancel_batch(&mut channel);
        assert_eq!(channel.call(), "0");
    }

    for stream in patient {
        assert_eq!(channel.finish(stream), "0");
    }

    assert_eq!(node.guest(POD_A).app.requests(), [""; 0]);
    assert_eq!(node.audit_matching(|record| record["reason"] == "malformed"), Vec::<serde_json::Value>::new());
}

#[test]
fn expired_deadlines_spare_other_calls() {
    assert_other_calls_succeed(12, |channel| {
        let streams = [(); 80].map(|()| channel.start(SLOW));
        // Once a later call has completed, these have been forwarded.
        assert_eq!(channel.call(), "0");
        streams.into_iter().for_each(|stream| channel.h2.reset(stream, CANCEL));
    });
}

#[test]
fn very_short_deadlines_spare_other_calls() {
    for deadline in [Duration::ZERO, Duration::from_millis(5)] {
        assert_other_calls_succeed(12, |channel| {
            for _ in 0..4 {
                let streams = [(); 20].map(|()| channel.start(SLOW));
                std::thread::sleep(deadline);
                streams.into_iter().for_each(|stream| channel.h2.reset(stream, CANCEL));
            }
        });
    }
}

fn assert_stops_reset_flood(h2: &mut H2Conn<impl Read + Write>) {
    h2.request(1, "GET", "/");
    // The supervisor may send GOAWAY before all frames are written.
    let _ = h2.try_send_raw(&encode_frame(RST_STREAM, 0, 1, &CANCEL.to_be_bytes()).repeat(100_000));
    assert_eq!(h2.read_goaway(), Some(ENHANCE_YOUR_CALM));
}

#[test]
fn stops_reset_flood_of_authenticated_clients() {
    let node = Node::start_with(options());
    assert_stops_reset_flood(&mut Channel::open(&node, RPC).h2);
    assert_stops_reset_flood(&mut node.connect_h2(&node.svid("x"), 50051));
    node.expect_records(2, &[("detail", "reset_flood")]);
}
