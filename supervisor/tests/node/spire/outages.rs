//! SPIRE's agent or server is away for a while.

use std::time::{Duration, SystemTime};

use nova_supervisor::identity::not_after;
use nova_testkit::{wait_until, wait_until_within};

use super::support::{LONG_TTL, SHORT_TTL, get_status, call, connect, start_with_spire};

/// Whoever found nobody there pauses longer each time: SPIRE's agent and the supervisor.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
#[ignore = "interop: needs SPIRE"]
fn keeps_connections_across_agent_restart() {
    let (mut spire, node) = start_with_spire(LONG_TTL);
    let x = spire.client_config("/t/t/w/x");
    let mut established = connect(&node, &x, 21).expect("connected");
    let old_certificate = established.server_certificate();
    assert_eq!(get_status(&mut established).expect("answered"), 200);
    spire.kill_agent();
    assert_eq!(get_status(&mut established).expect("the connection stays"), 200);
    assert_eq!(call(&node, &x, 21).expect("the SVID is good for an hour"), 200);
    spire.start_agent();
    // It has forgotten the keys, so everybody gets new ones.
    wait_until_within(RECOVERY_TIMEOUT, "its SVIDs are taken again", || {
        assert_eq!(get_status(&mut established).expect("the connection stays"), 200);
        connect(&node, &x, 21).expect("nobody is refused meanwhile").server_certificate() != old_certificate
    });
    assert_eq!(get_status(&mut established).expect("the connection stays"), 200);
}

#[test]
#[ignore = "interop: needs SPIRE"]
fn recovers_after_svid_expires_in_outage() {
    let (mut spire, node) = start_with_spire(SHORT_TTL);
    let x = spire.client_config("/t/t/w/x");
    spire.stop_server();
    // What was on its way when the server ended may still come, so the end is looked at each time.
    let mut expiry = SystemTime::now() + Duration::from_secs(3600);
    wait_until_within(RECOVERY_TIMEOUT, "nobody believes its SVID any more", || {
        match connect(&node, &x, 21).and_then(|mut tls| Ok((get_status(&mut tls)?, tls.server_certificate()))) {
            Ok((status, certificate)) => {
                assert_eq!(status, 200);
                expiry = not_after(&certificate).expect("an end");
                false
            }
            Err(error) => {
                assert!(SystemTime::now() >= expiry, "it serves to the end of its SVID: {error}");
                true
            }
        }
    });
    let reason = || node.endpoint("service-a").expect("a row")["reason"].clone();
    wait_until("its endpoint says why", || reason() == "svid_expired");
    spire.start_server();
    wait_until_within(RECOVERY_TIMEOUT, "it serves again by itself", || call(&node, &x, 21).is_ok_and(|status| status == 200));
    wait_until("nothing is said any more", || reason() == "");
}
