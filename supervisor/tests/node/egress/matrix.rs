//! Runs every L7 case in every egress mode against every kind of destination, since rules must apply equally in all
//! modes.

use nova_testkit::has_fields;
use strum::IntoEnumIterator;

use super::cases::{self, Case, Outcome};
use super::fixture::{Fixture, Target};
use super::modes::{EgressMode, TestResponse};

fn run_matrix(target: Target) {
    let fixture = Fixture::start();
    for mode in EgressMode::all_for(target) {
        for case in cases::all_cases(mode, target) {
            check_case(&fixture, mode, target, &case);
        }
    }
    fixture.node.wait_idle(&["x"]);
}

#[test]
fn enforces_rules_for_plaintext_host() {
    run_matrix(Target::Plain);
}

#[test]
fn enforces_rules_with_tls_origination() {
    run_matrix(Target::Originate);
}

#[test]
fn enforces_rules_with_tls_interception() {
    run_matrix(Target::Intercept);
}

#[test]
fn enforces_rules_for_workload() {
    run_matrix(Target::Workload);
}

#[test]
fn covers_every_mode_and_target() {
    let modes: Vec<_> = EgressMode::iter().collect();
    assert!(modes.iter().all(|mode| modes.iter().filter(|other| other == &mode).count() == 1), "{modes:?}");
    assert_eq!((modes.len(), Target::iter().count()), (11, 4));
}

fn check_case(fixture: &Fixture, mode: EgressMode, target: Target, case: &Case) {
    let context = format!("{} on {mode:?} to {target:?}", case.name);
    let before = fixture.requests().len();
    let accepted = fixture.accepted();

    let response = mode.open(fixture, target).request(target, &case.request);
    let forwarded = fixture.requests().split_off(before);
    match &case.expected {
        Outcome::Forwarded(expected_parts) => {
            assert_eq!(response.status(), Some(200), "{context}: {response:?}");
            let [request] = forwarded.as_slice() else {
                panic!("{context}: expected one forwarded request, got {forwarded:#?}")
            };
            assert_forwarded(&context, expected_parts, request);
            assert_response_sanitized(&context, &response);
        }
        Outcome::Denied(status, reason) => {
            assert_eq!(response.status(), Some(*status), "{context}: {response:?}");
            assert!(response.text().contains(&format!("\"status\":{status}")), "{context}: {response:?}");
            assert_denial_audited(fixture, &context, &response, reason);
            assert_not_forwarded(fixture, &context, &forwarded, accepted);
        }
        Outcome::GrpcDenied(status, reason) => {
            assert_eq!(response.status(), Some(200), "{context}: {response:?}");
            assert_eq!(response.header("grpc-status"), Some(status.to_string()), "{context}: {response:?}");
            assert_denial_audited(fixture, &context, &response, reason);
            assert_not_forwarded(fixture, &context, &forwarded, accepted);
        }
        Outcome::Reset => {
            assert!(matches!(response, TestResponse::Closed), "{context}: {response:?}");
            assert_not_forwarded(fixture, &context, &forwarded, accepted);
        }
    }
}

fn assert_forwarded(context: &str, expected_parts: &[String], request: &str) {
    // The supervisor itself adds `Connection: close` when the server might not read the body.
    let lower = request.to_ascii_lowercase().replace("\r\nconnection: close\r\n", "\r\n");
    let expects_evil = expected_parts.iter().any(|part| part.contains("evil"));
    assert!(expects_evil || !lower.contains("evil"), "{context}: {request}");
    assert_eq!(lower.matches("\r\nhost: ").count(), 1, "{context}: {request}");

    for stripped in ["upgrade:", "http2-settings:", "proxy-", "keep-alive:", "connection:"] {
        assert!(!lower.contains(stripped), "{context}: {stripped} in {request}");
    }

    for part in expected_parts {
        assert!(lower.contains(&part.to_ascii_lowercase()), "{context}: no {part:?} in {request}");
    }
}

/// Asserts that `Alt-Svc` and forged supervisor headers are stripped from the response.
fn assert_response_sanitized(context: &str, response: &TestResponse) {
    assert_eq!(response.header("x-kept").as_deref(), Some("1"), "{context}: {response:?}");
    for stripped in ["alt-svc", "x-nova-decision-id"] {
        assert_eq!(response.header(stripped), None, "{context}: {response:?}");
    }
}

fn assert_denial_audited(fixture: &Fixture, context: &str, response: &TestResponse, reason: &str) {
    let id =
        response.header("x-nova-decision-id").unwrap_or_else(|| panic!("{context}: no decision ID in {response:?}"));
    let record = fixture.node.wait_for_record(|record| record["decision_id"] == *id);
    assert!(
        has_fields(&record, &[("kind", "request"), ("verdict", "deny"), ("reason", reason)]),
        "{context}: {record}"
    );
    assert!(record["dest_addr"].is_null(), "{context}: the upstream was dialed: {record}");
}

fn assert_not_forwarded(fixture: &Fixture, context: &str, forwarded: &[String], accepted: usize) {
    assert!(forwarded.is_empty(), "{context}: {forwarded:#?}");
    assert_eq!(fixture.accepted(), accepted, "{context}: a denied request opened an upstream connection");
}
