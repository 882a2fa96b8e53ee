//! What ends streams and connections before their peers do.

use std::time::Duration;

use nova_testkit::h2::{CANCEL, END_HEADERS, END_STREAM, Event, HEADERS, NO_ERROR, frame, head};
use nova_testkit::{A, Node, hpack_of, is, read_request, rows, until};
use serde_json::json;

use super::support::{as_x, endless, plan};

#[test]
fn a_revoked_stream_is_reset_alone_and_a_revoked_pair_is_closed() {
    let node = Node::with(plan());
    node.guest(A).serve(endless);
    let mut h2 = as_x(&node);
    h2.request(1, "GET", "/v1/orders/endless");
    h2.headers(3, &head("POST", "/v1/orders/endless"), true);
    for _ in 0..4 {
        let event = h2.event().expect("both begin");
        assert!(matches!(event, Event::Headers { .. } | Event::Data { .. }), "{event:?}");
    }
    // The same rules again: nothing happens. Without POST: one stream goes.
    let rules = plan().rules;
    node.publish(&rules);
    node.publish(&rows::edit_rule(&rules, "x-to-a", json!({"http": {"methods": ["GET"]}})));
    assert_eq!(h2.event().expect("goes on"), Event::Reset { stream: 3, code: CANCEL });
    assert_eq!(h2.ask(5, "GET", "/v1/orders/short").status(), 200);
    let cut = node.audited_once(|line| is(line, &[("kind", "request"), ("method", "POST")]));
    assert!(is(&cut, &[("verdict", "allow"), ("close", "policy_revoked")]), "{cut}");
    // Without the pair: all of it goes.
    node.publish(&rows::edit_rule(&rules, "x-to-a", json!({"from": {"workload": "b"}})));
    assert_eq!(h2.goaway(), Some(NO_ERROR));
    assert_eq!(h2.goaway(), None, "and then the end");
    let closed = node.audited_once(|line| is(line, &[("kind", "connection"), ("direction", "ingress")]));
    assert_eq!(closed["close"], "policy_revoked");
}

#[test]
fn who_is_told_to_go_and_answers_no_ping_must_go_all_the_same_however_much_it_asks() {
    let limits = json!({"limits": {"max_lifetime_ms": 500, "close_at_max_lifetime": true}});
    let node = Node::with(plan().edit_endpoint("service-a", limits));
    let mut h2 = as_x(&node);
    let fields = hpack_of(&head("GET", "/v1/orders/1"));
    let mut streams = (1..).step_by(2);
    until("it is closed", || {
        // What comes back is never read, and a ping neither.
        let ask = frame(HEADERS, END_HEADERS | END_STREAM, streams.next().expect("a number"), &fields);
        let _ = h2.try_bytes(&ask);
        std::thread::sleep(Duration::from_millis(50));
        node.audit().iter().any(|line| is(line, &[("kind", "connection"), ("close", "max_lifetime")]))
    });
    let refused = [("kind", "request"), ("reason", "max_lifetime"), ("detail", "unserved")];
    assert!(node.audit().iter().any(|line| is(line, &refused)));
}

#[test]
fn a_drain_says_goaway_and_lets_streams_finish() {
    let node = Node::with(plan());
    node.guest(A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.saw(&request);
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 12\r\n\r\nfirst ");
            // Ends 3 s later.
            std::thread::sleep(Duration::from_secs(3));
            link.send("second");
        }
    });
    let mut h2 = as_x(&node);
    let mut idle = as_x(&node);
    assert_eq!(idle.ask(1, "DELETE", "/v1/orders/1").status(), 403);
    h2.request(1, "GET", "/v1/orders/1");
    let event = h2.event().expect("the answer begins");
    assert!(matches!(event, Event::Headers { .. }), "{event:?}");
    node.drain("service-a");
    assert_eq!(idle.goaway(), Some(NO_ERROR));
    let mut body = Vec::new();
    let mut said_goodbye = false;
    loop {
        match h2.event() {
            Ok(Event::Data { bytes, .. }) => body.extend(bytes),
            Ok(Event::GoAway { code: NO_ERROR, .. }) => said_goodbye = true,
            Ok(other) => unreachable!("{other:?}"),
            Err(_) => break,
        }
    }
    assert!(said_goodbye);
    assert_eq!(body, b"first second", "every byte of the answer in progress arrives");
    until("nothing is left open", || node.connections().is_empty());
}
