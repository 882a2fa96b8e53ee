//! Test vectors from the AWS SigV4 test suite and the S3 documentation.

use std::time::Duration;

use http::Request;
use nova_framing::escape_target;
use proptest::prelude::*;

use super::*;
use crate::credentials::Credential;

const KEYS: &str =
    r#"{"access_key_id": "AKIDEXAMPLE", "secret_access_key": "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY"SESSION}"#;
/// 2015-08-30T12:36:00Z
const SIGNING_TIME: Duration = Duration::from_secs(1_440_938_160);

fn credential(session: &str) -> Credential {
    let session = if session.is_empty() { String::new() } else { format!(r#", "session_token": "{session}""#) };
    Credential::parse("aws", KEYS.replace("SESSION", &session).as_bytes()).unwrap()
}

fn head(method: &str, target: &str, headers: &[(&str, &str)]) -> Parts {
    let request = Request::builder().method(method).uri(target);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    request.header("host", "example.amazonaws.com").body(()).unwrap().into_parts().0
}

/// Returns the signature over all headers, as the test suite expects.
fn sign_all_headers(mut head: Parts, session: &str, body: &[u8]) -> String {
    let credential = credential(session);
    let keys = credential.value.keys().unwrap();
    head.headers.insert(DATE, HeaderValue::from_static("20150830T123600Z"));

    if let Some(session) = &keys.session {
        head.headers.insert(TOKEN, HeaderValue::from_bytes(session).unwrap());
    }

    let (request, _) = canonical_request(&head, &PayloadHash::from_body(body), true, |_| true);
    let scope = "20150830/us-east-1/service/aws4_request";
    signature(&request, "20150830T123600Z", scope, keys)
}

#[test]
fn matches_aws_test_suite() {
    let session = "6e86291e8372ff2a2260956d9b8aae1d763fbf315fa00fa31553b73ebf194267";
    let form = [
        ("content-type", "application/x-www-form-urlencoded"),
        ("content-length", "13"),
        ("x-amz-content-sha256", "9095672bbd1f56dfc5b65f3e153adc8731a4a654192329106275f4c7b24d0b6e"),
    ];

    let unreserved = "/-._~0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let single = [("my-header1", "value1")];
    let spaces = [("my-header1", " value1"), ("my-header2", " \"a   b   c\"")];

    for (target, expected) in [
        ("/", "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"),
        ("/?Param1=value1", "a67d582fa61cc504c4bae71f336f98b97f1ea3c7a6bfe1b6e45aec72011b9aeb"),
        (
            "/?Param-3=Value3&Param=Value2&%E1%88%B4=Value1",
            "371d3713e185cc334048618a97f809c9ffe339c62934c032af5a0e595648fcac",
        ),
        ("/?%E1%88%B4=bar", "2cdec8eed098649ff3a119c94853b13c643bcf08f8b0a1d91e12c9027818dd04"),
        ("/%E1%88%B4", "8318018e0b0f223aa2bbf98705b62bb787dc9c0e678f255a891fd03141be5d85"),
        ("/example%20space/", "652487583200325589f1fba4c7e578f72c47cb61beeca81406b39ddec1366741"),
        (unreserved, "07ef7494c76fa4850883e2b006601f940f8a34d404d0cfa977f52a65bbf5f24f"),
    ] {
        assert_eq!(sign_all_headers(head("GET", target, &[]), "", b""), expected, "{target}");
    }

    for (method, headers, session, body, expected) in [
        ("GET", &spaces[..], "", "", "acc3ed3afb60bb290fc8d2dd0098b9911fcaa05412b367055dee359757a9c736"),
        ("GET", &[], session, "", "07ec1639c89043aa0e3e2de82b96708f198cceab042d4a97044c66dd9f74e7f8"),
        ("POST", &single, "", "", "c5410059b04c1ee005303aed430f6e6645f61f4dc9e1461ec8f8916fdf18852c"),
        ("POST", &form, "", "Param1=value1", "d3875051da38690788ef43de4db0d8f280229d82040bfac253562e56c3f20e0b"),
    ] {
        let signature = sign_all_headers(head(method, "/", headers), session, body.as_bytes());
        assert_eq!(signature, expected, "{method} {headers:?}");
    }
}

#[test]
fn replaces_signature_and_hides_secrets() {
    let credential = credential("SESSION-TOKEN");
    let mut head = head("GET", "/a%20b", &[("x-amz-date", "19700101T000000Z")]);
    let payload = payload_hash(&head.headers, "s3").unwrap().unwrap();
    let keys = credential.value.keys().unwrap();
    sign(&mut head, &payload, keys, "eu-west-1", "s3", SystemTime::UNIX_EPOCH + SIGNING_TIME).unwrap();
    let header_value =
        |name: &str| head.headers.get(name).map(|value| value.to_str().unwrap().to_owned()).unwrap_or_default();
    let prefix = "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/eu-west-1/s3/aws4_request, \
                 SignedHeaders=host;x-amz-content-sha256;x-amz-date;x-amz-security-token, Signature=";
    assert!(header_value("authorization").starts_with(prefix), "{}", header_value("authorization"));
    assert_eq!(header_value("x-amz-date"), "20150830T123600Z");
    assert_eq!(header_value("x-amz-content-sha256"), "UNSIGNED-PAYLOAD");
    assert_eq!(head.headers.get_all("x-amz-date").iter().count(), 1);
    assert!(head.headers["authorization"].is_sensitive() && head.headers["x-amz-security-token"].is_sensitive());

    let debug = format!("{head:?}");
    assert!(!debug.contains("wJalr") && !debug.contains("SESSION") && !debug.contains("Signature"), "{debug}");
}

#[test]
fn encodes_path_once_only_for_s3() {
    assert_eq!(canonical_path("/a%20b/c!d", true), "/a%20b/c%21d");
    assert_eq!(canonical_path("/a%20b/c", false), "/a%2520b/c");
    assert_eq!([true, false].map(|encode_once| canonical_path("//a//b/", encode_once)), ["//a//b/", "/a/b/"]);
}

#[test]
fn signs_wire_form_of_target() {
    let raw = escape_target("/a\"b`?q=\"<x>`");
    let encode = "/a%22b%60?q=%22%3Cx%3E%60";
    assert_eq!(sign_all_headers(head("GET", &raw, &[]), "", b""), sign_all_headers(head("GET", encode, &[]), "", b""));
}

#[test]
fn selects_payload_hash() {
    let with = |value: &str| head("PUT", "/", &[("x-amz-content-sha256", value)]).headers;
    let hash = sha256_hex(b"");
    for (headers, service, expected) in [
        (head("PUT", "/", &[]).headers, "s3", Ok(Some("UNSIGNED-PAYLOAD"))),
        (head("PUT", "/", &[]).headers, "dynamodb", Ok(None)),
        (with(&hash), "dynamodb", Ok(Some(hash.as_str()))),
        (with("UNSIGNED-PAYLOAD"), "s3", Ok(Some("UNSIGNED-PAYLOAD"))),
        (with("STREAMING-UNSIGNED-PAYLOAD-TRAILER"), "s3", Ok(Some("STREAMING-UNSIGNED-PAYLOAD-TRAILER"))),
        (with(SIGNED_CHUNKS[0]), "s3", Ok(Some(SIGNED_CHUNKS[0]))),
        (with("STREAMING-AWS4-HMAC-SHA256-EVENTS"), "s3", Err(InjectionError::ChunkSignatures)),
        (with("nonsense"), "s3", Err(InjectionError::ChunkSignatures)),
    ] {
        let actual = payload_hash(&headers, service).map(|payload| payload.map(|payload| payload.0));
        assert_eq!(actual, expected.map(|expected| expected.map(str::to_owned)), "{headers:?} {service}");
    }
}

proptest! {
    #[test]
    fn fuzz_smoke_query_is_canonical(pairs in prop::collection::vec(("[a-c %&=]{0,4}", "[a-c /+=&]{0,4}"), 0..5), rotation in 0..5usize) {
        let write = |pairs: &[(String, String)]| {
            let encode = |text: &str| percent_encode(text.as_bytes(), encode::ESCAPED).to_string();
            pairs.iter().map(|(name, value)| format!("{}={}", encode(name), encode(value))).collect::<Vec<_>>().join("&")
        };
        let mut rotated = pairs.clone();
        rotated.rotate_left(rotation.min(pairs.len()));
        let canonical = canonical_query(&write(&pairs));
        prop_assert_eq!(&canonical, &canonical_query(&write(&rotated)));
        prop_assert_eq!(&canonical, &canonical_query(&canonical));
    }
}
