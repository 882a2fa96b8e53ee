//! Real clients in a guest whose pod CA is replaced.

mod guest;

use libtest_mimic::Trial;
use nova_testkit::wait_until;

use self::guest::Guest;
use crate::trial::trials;

pub(crate) fn trials() -> Vec<Trial> {
    trials![new_processes_survive_ca_rotation, new_processes_recover_after_restart]
}

fn new_processes_survive_ca_rotation() {
    let guest = Guest::start("[interception]\nlifetime = \"20s\"\n");
    guest.start_long_lived_client();
    assert!(
        guest.long_lived_request().contains("GET /v1/things"),
        "the long-lived client should load its trust store before rotation"
    );
    assert!(guest.curl_succeeds() && guest.openssl_verifies());

    let read_trust_store = || std::fs::read_to_string(guest.file("trust/ca.pem")).unwrap();
    let first = read_trust_store();

    wait_until("the guest trusts both CAs", || {
        assert!(guest.curl_succeeds());
        read_trust_store().matches("BEGIN CERTIFICATE").count() == 2
    });
    assert!(guest.long_lived_request().contains("GET /v1/things"), "the old trust store should still work");

    wait_until("the first CA is removed", || {
        assert!(guest.curl_succeeds());
        !read_trust_store().contains(&first)
    });
    assert!(guest.openssl_verifies());

    let result = guest.long_lived_request();
    assert!(result.starts_with("failed: "), "the old CA should have expired: {result}");
}

fn new_processes_recover_after_restart() {
    let mut guest = Guest::start("");
    guest.start_long_lived_client();
    assert!(guest.long_lived_request().contains("GET /v1/things"));
    assert!(guest.curl_succeeds() && guest.openssl_verifies());

    guest.node.restart();
    wait_until("curl succeeds again", || guest.curl_succeeds());
    assert!(guest.openssl_verifies());

    let result = guest.long_lived_request();
    assert!(result.starts_with("failed: "), "a client with only the old CA should fail: {result}");

    let remedy = "restart it if it loaded its trust store before";
    let has_remedy = |record: &serde_json::Value| record["detail"].to_string().contains(remedy);
    wait_until("the audit log includes the remedy", || guest.node.audit_records().iter().any(has_remedy));
}
