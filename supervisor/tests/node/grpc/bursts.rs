//! Bursts of tiny DATA frames that stay within the flow control window while the reader takes nothing.

use nova_testkit::h2::{ACK, DATA, Event, H2, PING, frame};
use nova_testkit::{A, Node, until};

use super::support::{GET, WATCH, as_x, decoded, head, plan, serve};

const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;
/// More than h2 buffers by default, and less than the initial window of 65,535 bytes.
const FRAMES: usize = 60_000;

/// Sends the burst and a PING, and returns whether the peer acknowledges it.
fn survives_burst(h2: &mut H2<impl std::io::Read + std::io::Write>, stream: u32) -> bool {
    let burst = [frame(DATA, 0, stream, b"x").repeat(FRAMES), frame(PING, 0, 0, &[0; 8])].concat();
    h2.try_bytes(&burst).is_ok()
        && std::iter::from_fn(|| h2.frame().ok()).any(|frame| (frame.kind, frame.flags) == (PING, ACK))
}

#[test]
fn buffers_small_frames_for_slow_app() {
    let node = Node::with(plan());
    node.guest(A).serve(|link, app| {
        let Ok(mut h2) = H2::server(link) else { return };
        h2.credits = false;
        h2.settings(&[(SETTINGS_INITIAL_WINDOW_SIZE, 0)]);
        while h2.event().is_ok() {
            app.saw("a request");
        }
    });
    let mut h2 = as_x(&node);
    h2.headers(1, &head(GET, &[]), false);
    until("the app has the request", || !decoded(&node).is_empty());
    assert!(survives_burst(&mut h2, 1));
}

#[test]
fn buffers_small_frames_for_slow_client() {
    let node = Node::with(plan());
    serve(&node, |h2, event, app| {
        let Event::Headers { stream, .. } = event else { return };
        h2.headers(stream, &[(":status", "200"), ("content-type", "application/grpc")], false);
        app.saw(if survives_burst(h2, stream) { "open" } else { "closed" });
    });
    let mut h2 = as_x(&node);
    h2.settings(&[(SETTINGS_INITIAL_WINDOW_SIZE, 0)]);
    h2.headers(1, &head(WATCH, &[]), true);
    until("the burst is over", || decoded(&node).len() == 2);
    assert_eq!(decoded(&node)[1], "open");
}
