//! SPIRE's agent or server is away for a while.

use std::time::{Duration, SystemTime};

use nova_supervisor::identity::not_after;
use nova_testkit::{until, until_within};

use super::support::{LONG, SHORT, ask, call, connect, stand};

/// Whoever found nobody there pauses longer each time: SPIRE's agent and the supervisor.
const AGAIN: Duration = Duration::from_secs(90);

#[test]
#[ignore = "interop: needs SPIRE"]
fn an_agent_that_restarts_drops_no_connection() {
    let (mut spire, node) = stand(LONG);
    let x = spire.caller("/t/t/w/x");
    let mut open = connect(&node, &x, 21).expect("connected");
    let before = open.server_certificate();
    assert_eq!(ask(&mut open).expect("answered"), 200);
    spire.kill_agent();
    assert_eq!(ask(&mut open).expect("the connection stays"), 200);
    assert_eq!(call(&node, &x, 21).expect("the SVID is good for an hour"), 200);
    spire.start_agent();
    // It has forgotten the keys, so everybody gets new ones.
    until_within(AGAIN, "its SVIDs are taken again", || {
        assert_eq!(ask(&mut open).expect("the connection stays"), 200);
        connect(&node, &x, 21).expect("nobody is refused meanwhile").server_certificate() != before
    });
    assert_eq!(ask(&mut open).expect("the connection stays"), 200);
}

#[test]
#[ignore = "interop: needs SPIRE"]
fn a_server_that_is_away_longer_than_a_rotation() {
    let (mut spire, node) = stand(SHORT);
    let x = spire.caller("/t/t/w/x");
    spire.stop_server();
    // What was on its way when the server ended may still come, so the end is looked at each time.
    let mut end = SystemTime::now() + Duration::from_secs(3600);
    until_within(AGAIN, "nobody believes its SVID any more", || {
        match connect(&node, &x, 21).and_then(|mut tls| Ok((ask(&mut tls)?, tls.server_certificate()))) {
            Ok((status, certificate)) => {
                assert_eq!(status, 200);
                end = not_after(&certificate).expect("an end");
                false
            }
            Err(error) => {
                assert!(SystemTime::now() >= end, "it serves to the end of its SVID: {error}");
                true
            }
        }
    });
    let reason = || node.endpoint("service-a").expect("a row")["reason"].clone();
    until("its endpoint says why", || reason() == "svid_expired");
    spire.start_server();
    until_within(AGAIN, "it serves again by itself", || call(&node, &x, 21).is_ok_and(|status| status == 200));
    until("nothing is said any more", || reason() == "");
}
