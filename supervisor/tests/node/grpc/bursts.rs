//! Bursts of tiny DATA frames that stay within the flow control window while the receiver is stalled.

use nova_testkit::http::h2::{ACK, DATA, Event, H2Conn, PING, encode_frame};
use nova_testkit::{Node, POD_A, wait_until};

use super::support::{GET, OK_HEAD, WATCH, connect_as_x, head, options, received_heads, serve};

const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;
/// More than h2 buffers by default, and less than the initial window of 65,535 bytes.
const FRAMES: usize = 60_000;

/// Sends the burst followed by a PING, and returns whether the peer acknowledges the PING.
fn survives_burst(h2: &mut H2Conn<impl std::io::Read + std::io::Write>, stream: u32) -> bool {
    let burst = [encode_frame(DATA, 0, stream, b"x").repeat(FRAMES), encode_frame(PING, 0, 0, &[0; 8])].concat();
    h2.try_send_raw(&burst).is_ok()
        && std::iter::from_fn(|| h2.read_frame().ok()).any(|frame| (frame.kind, frame.flags) == (PING, ACK))
}

#[test]
fn buffers_small_frames_for_slow_app() {
    let node = Node::start_with(options());
    node.guest(POD_A).serve(|link, app| {
        let Ok(mut h2) = H2Conn::server(link) else { return };
        h2.auto_window_update = false;
        h2.settings(&[(SETTINGS_INITIAL_WINDOW_SIZE, 0)]);
        while h2.next_event().is_ok() {
            app.record("request");
        }
    });

    let mut h2 = connect_as_x(&node);
    h2.headers(1, &head(GET, &[]), false);
    wait_until("the app receives the request", || !received_heads(&node).is_empty());
    assert!(survives_burst(&mut h2, 1));
}

#[test]
fn buffers_small_frames_for_slow_client() {
    let node = Node::start_with(options());
    serve(&node, |h2, event, app| {
        let Event::Headers { stream, .. } = event else { return };
        h2.headers(stream, OK_HEAD, false);
        app.record(if survives_burst(h2, stream) { "open" } else { "closed" });
    });

    let mut h2 = connect_as_x(&node);
    h2.settings(&[(SETTINGS_INITIAL_WINDOW_SIZE, 0)]);
    h2.headers(1, &head(WATCH, &[]), true);
    wait_until("the burst completes", || received_heads(&node).len() == 2);
    assert_eq!(received_heads(&node)[1], "open");
}
