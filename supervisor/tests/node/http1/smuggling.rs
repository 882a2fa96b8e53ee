//! Sends the framing attacks of [`smuggling`] to a running node, and checks what the client and the app receive.

use nova_testkit::assert_all_fields;
use nova_testkit::smuggling::{self, Attack};

use super::support::{CHUNKED_HEAD, ExpectedRequest, Fixture, post};

#[test]
fn rejects_length_with_chunked() {
    let fixture = Fixture::start();
    let attacks = smuggling::length_with_chunked();
    assert_rejects(&fixture, &attacks);

    let records =
        fixture.node.expect_records(attacks.len(), &[("reason", "malformed"), ("detail", "length_and_chunked")]);
    assert_all_fields(&records, &[("kind", "connection"), ("verdict", "deny")]);
}

#[test]
fn accepts_only_single_chunked_coding() {
    let fixture = Fixture::start();
    assert_rejects(&fixture, &smuggling::transfer_codings());

    let valid = format!("{CHUNKED_HEAD}5\r\nhello\r\n0\r\n\r\n");
    fixture.assert_forwards_pipelined(&valid, ExpectedRequest::chunked_post("hello|"));
}

#[test]
fn rejects_non_decimal_content_length() {
    let fixture = Fixture::start();
    assert_rejects(&fixture, &smuggling::malformed_lengths());

    fixture.assert_forwards_pipelined(&post("Content-Length: 5\r\n", "hello"), ExpectedRequest::sized_post());
}

/// A rejection leaves the node unchanged, so these share one.
#[test]
fn rejects_malformed_headers_and_chunks() {
    let fixture = Fixture::start();

    assert_rejects(&fixture, &smuggling::multiple_lengths());
    assert_rejects(&fixture, &smuggling::underscores_in_framing_headers());
    assert_rejects(&fixture, &smuggling::malformed_header_names());
    assert_rejects(&fixture, &smuggling::bare_lf_and_cr());
    assert_rejects(&fixture, &smuggling::obs_fold());
    assert_rejects(&fixture, &smuggling::control_and_non_ascii_bytes());
    assert_rejects(&fixture, &smuggling::malformed_chunks());
}

#[track_caller]
fn assert_rejects(fixture: &Fixture, attacks: &[Attack]) {
    let mut requests = Vec::new();
    let mut bodies = Vec::new();
    for attack in attacks {
        match attack {
            Attack::Head(request, _) => requests.push(request),
            Attack::Chunks(body, _) => bodies.push(body.as_str()),
        }
    }

    if !requests.is_empty() {
        fixture.assert_malformed(&requests);
    }
    if !bodies.is_empty() {
        fixture.assert_rejects_chunks(&bodies);
    }
}
