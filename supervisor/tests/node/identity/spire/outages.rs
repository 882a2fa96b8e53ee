//! Temporary outages of the SPIRE agent or server.

use std::time::{Duration, SystemTime};

use nova_identity::not_after;
use nova_testkit::{wait_until, wait_until_within};

use super::support::{LONG_TTL, SHORT_TTL, call, connect, get_status, start_with_spire};

/// Generous, because both the SPIRE agent and the supervisor reconnect with increasing backoff.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
#[ignore = "needs SPIRE"]
fn keeps_connections_across_agent_restart() {
    let (mut spire, node) = start_with_spire(LONG_TTL);
    let x = spire.client_config("/t/t/w/x");
    let mut established = connect(&node, &x, 21).unwrap();
    let old_certificate = established.server_certificate();
    assert_eq!(get_status(&mut established).unwrap(), 200);

    spire.kill_agent();
    assert_eq!(get_status(&mut established).unwrap(), 200);
    assert_eq!(call(&node, &x, 21).unwrap(), 200);

    spire.start_agent();

    // The restarted agent has lost its keys, so every workload gets a new SVID.
    wait_until_within(RECOVERY_TIMEOUT, "the new SVIDs are active", || {
        assert_eq!(get_status(&mut established).unwrap(), 200);
        connect(&node, &x, 21).unwrap().server_certificate() != old_certificate
    });
    assert_eq!(get_status(&mut established).unwrap(), 200);
}

#[test]
#[ignore = "needs SPIRE"]
fn recovers_after_svid_expires_in_outage() {
    let (mut spire, node) = start_with_spire(SHORT_TTL);
    let x = spire.client_config("/t/t/w/x");
    spire.stop_server();

    // A renewal may have been in flight when the server stopped, so read the expiry on every attempt.
    let mut expiry = SystemTime::now() + Duration::from_secs(3600);
    wait_until_within(RECOVERY_TIMEOUT, "the SVID expires", || {
        match connect(&node, &x, 21).and_then(|mut tls| Ok((get_status(&mut tls)?, tls.server_certificate()))) {
            Ok((status, certificate)) => {
                assert_eq!(status, 200);
                expiry = not_after(&certificate).unwrap();
                false
            }
            Err(error) => {
                assert!(SystemTime::now() >= expiry, "failed before the SVID expired: {error}");
                true
            }
        }
    });

    let reason = || node.endpoint("service-a").unwrap()["reason"].clone();
    wait_until("the endpoint reports the expiry", || reason() == "svid_expired");
    spire.start_server();
    wait_until_within(RECOVERY_TIMEOUT, "the endpoint recovers", || {
        call(&node, &x, 21).is_ok_and(|status| status == 200)
    });
    wait_until("the reason is cleared", || reason() == "");
}
