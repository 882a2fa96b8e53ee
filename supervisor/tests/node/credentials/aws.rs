//! AWS Signature Version 4 injection, verified by recomputing the signature from the bytes the upstream received.

use aws_lc_rs::{digest, hmac};
use nova_testkit::{Node, POD_X, header, read_head, read_response};

use super::support::{AWS, SESSION, get, plan, post, upstream};

pub(super) fn sha256(text: &str) -> String {
    hex::encode(digest::digest(&digest::SHA256, text.as_bytes()))
}

/// Computes the expected `Authorization` header for `request`, following the SigV4 specification.
pub(super) fn expected_authorization(request: &str, payload: &str, service: &str, path: &str, query: &str) -> String {
    let field = |name: &str| header(request, name).unwrap_or_default();
    let authorization = field("authorization");
    let signed_headers = authorization.split("SignedHeaders=").nth(1).and_then(|rest| rest.split(',').next()).unwrap();
    let canonical_headers: String = signed_headers.split(';').map(|name| format!("{name}:{}\n", field(name))).collect();
    let method = request.split(' ').next().unwrap();
    let canonical = format!("{method}\n{path}\n{query}\n{canonical_headers}\n{signed_headers}\n{payload}");
    let time = field("x-amz-date");
    let scope = format!("{}/eu-west-1/{service}/aws4_request", &time[..8]);
    let string_to_sign = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(&canonical));
    let signature = sign(&scope, &string_to_sign);
    format!("AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/{scope}, SignedHeaders={signed_headers}, Signature={signature}")
}

fn sign(scope: &str, string_to_sign: &str) -> String {
    let mut key = format!("AWS4{AWS}").into_bytes();
    for part in scope.split('/').chain([string_to_sign]) {
        key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec();
    }
    hex::encode(key)
}

#[test]
fn streams_s3_upload_with_unsigned_payload() {
    let node = Node::start_with(plan());
    let upstream = upstream(&node, "aws");

    let mut link = node.connect_proxy(POD_X);
    link.send(
        "PUT http://aws.test:9443/v1/a%20b?x=1&b=%2f HTTP/1.1\r\nHost: aws.test:9443\r\nAuthorization: AWS4-HMAC-SHA256 own\r\n\
         X-Amz-Meta-A:  two   words \r\nX-Amz-Security-Token: own\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
    );
    assert_eq!(read_response(&mut link).unwrap().status, 200);

    let request = upstream.received().remove(0);
    let authorization = header(&request, "authorization").unwrap();
    assert!(
        authorization.contains("SignedHeaders=host;x-amz-content-sha256;x-amz-date;x-amz-meta-a,"),
        "{authorization}"
    );
    assert_eq!(header(&request, "x-amz-content-sha256").as_deref(), Some("UNSIGNED-PAYLOAD"));
    assert_eq!(header(&request, "x-amz-security-token"), None, "the app's session token should be removed");

    let trimmed = request.replace("two   words", "two words");
    assert_eq!(authorization, expected_authorization(&trimmed, "UNSIGNED-PAYLOAD", "s3", "/v1/a%20b", "b=%2F&x=1"));
}

#[test]
fn signs_buffered_body_for_other_services() {
    let node = Node::start_with(plan());
    let upstream = upstream(&node, "db");
    let json = "Content-Type: application/x-amz-json-1.0\r\nX-Amz-Target: T.Get\r\n";
    let response = node.send_egress(post("db.test", json, r#"{"TableName": "t"}"#));
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(node.send_egress(get("db.test", "/v1/x", "")).status, 200);

    for (request, body) in upstream.received().iter().zip([r#"{"TableName": "t"}"#, ""]) {
        assert_eq!(header(request, "x-amz-security-token").as_deref(), Some(SESSION));
        let expected = expected_authorization(request, &sha256(body), "dynamodb", "/v1/x", "");
        assert_eq!(header(request, "authorization"), Some(expected), "{request}");
        assert!(request.ends_with(&format!("\r\n\r\n{body}")), "{request}");
    }

    let events = "X-Amz-Content-Sha256: STREAMING-AWS4-HMAC-SHA256-EVENTS\r\n";
    assert_eq!(node.send_egress(post("db.test", events, "x")).status, 403);

    node.expect_record(&[("detail", "credential_chunk_signatures"), ("credential", "db")]);
    assert_eq!(upstream.received().len(), 2);
}

#[test]
fn signs_large_bodies_up_to_the_limit() {
    let node = Node::start_with(plan());
    let upstream = upstream(&node, "db");
    let image = "x".repeat(2 << 20);
    assert_eq!(node.send_egress(post("db.test", "", &image)).status, 200);

    let request = upstream.received().remove(0);
    let expected = expected_authorization(&request, &sha256(&image), "dynamodb", "/v1/x", "");
    assert_eq!(header(&request, "authorization"), Some(expected), "{request}");

    let response = node.send_egress(post("db.test", "", "").replace("Length: 0", "Length: 40000000"));
    assert!(response.status == 413 && response.text().contains("max_buffered_body_bytes"), "{response:?}");
    node.expect_record(&[("verdict", "deny"), ("reason", "body_too_large")]);
}

#[test]
fn announced_length_allocates_nothing() {
    let node = Node::start_with(plan());
    let mut link = node.connect_proxy(POD_X);
    link.send(post("db.test", "Expect: 100-continue\r\n", "").replace("Length: 0", "Length: 30000000"));
    assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 100"));
    let memory = node.endpoint("x").and_then(|endpoint| endpoint["memory"].as_u64()).unwrap();
    assert!(memory < 4 << 20, "{memory} bytes");
}

#[test]
fn replaces_presigned_url_signature() {
    let node = Node::start_with(plan());
    let upstream = upstream(&node, "aws");
    for query in [
        "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=nova_credential_aws&versionId=1&X-Amz-Signature=00",
        "versionId=1&AWSAccessKeyId=dummy&Signature=00&Expires=1",
    ] {
        assert_eq!(node.send_egress(get("aws.test", &format!("/v1/a?{query}"), "")).status, 200);
        let request = upstream.received().pop().unwrap();
        assert!(request.starts_with("GET /v1/a?versionId=1 "), "{request}");
        let expected = expected_authorization(&request, "UNSIGNED-PAYLOAD", "s3", "/v1/a", "versionId=1");
        assert_eq!(header(&request, "authorization"), Some(expected), "{request}");
    }
}

#[test]
fn replaces_chunk_signatures() {
    const PAYLOAD: &str = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD";
    let node = Node::start_with(plan());
    let upstream = upstream(&node, "aws");
    let body =
        |first: &str, last: &str| format!("5;chunk-signature={first}\r\nhello\r\n0;chunk-signature={last}\r\n\r\n");
    let headers = format!("X-Amz-Content-Sha256: {PAYLOAD}\r\n");
    let dummy = "0".repeat(64);
    assert_eq!(node.send_egress(post("aws.test", &headers, &body(&dummy, &dummy))).status, 200);
    let request = upstream.received().remove(0);
    let authorization = expected_authorization(&request, PAYLOAD, "s3", "/v1/x", "");
    assert_eq!(header(&request, "authorization").as_ref(), Some(&authorization));
    let time = header(&request, "x-amz-date").unwrap();
    let scope = format!("{}/eu-west-1/s3/aws4_request", &time[..8]);
    let chunk = |previous: &str, data: &str| {
        let empty = sha256("");
        let data = sha256(data);
        sign(&scope, &format!("AWS4-HMAC-SHA256-PAYLOAD\n{time}\n{scope}\n{previous}\n{empty}\n{data}"))
    };
    let first = chunk(&authorization[authorization.len() - 64..], "hello");
    assert!(request.ends_with(&body(&first, &chunk(&first, ""))), "{request}");

    assert_eq!(node.send_egress(post("aws.test", &headers, "not chunks\r\n")).status, 403);
    node.expect_record(&[("detail", "credential_chunk_signatures")]);
}
