use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use nova_engine::data::InjectionPoints;
use proptest::prelude::*;

use super::*;

fn secret_for(file: &str, form: &CredentialForm) -> Option<Arc<Secret>> {
    Credential::parse("key", file.as_bytes()).unwrap().injected_secret(form)
}

fn query() -> CredentialForm {
    CredentialForm::Query { parameter: "key".to_owned() }
}

fn header() -> CredentialForm {
    CredentialForm::Header { header: "x-api-key".to_owned() }
}

fn is_detected(file: &str, form: &CredentialForm, text: &str) -> bool {
    let headers = HeaderMap::from_iter([
        (http::header::CONTENT_TYPE, HeaderValue::from_static("text/plain")),
        (http::header::LOCATION, HeaderValue::from_str(text).unwrap()),
    ]);

    let found = secret_for(file, form).is_some_and(|secret| secret.appears_in_headers(&headers));
    let found_in_body = scan_chunked(file, form, text.as_bytes(), 1).is_err();
    assert_eq!(found, found_in_body, "{text}: bytewise body scan disagrees with header scan");
    found
}

/// Scans `body` in chunks of `length` bytes. Returns the forwarded bytes, as `Err` if the secret was found.
fn scan_chunked(file: &str, form: &CredentialForm, body: &[u8], length: usize) -> Result<Vec<u8>, Vec<u8>> {
    let Some(secret) = secret_for(file, form) else { return Ok(body.to_vec()) };
    let mut scanner = EchoScanner::new(secret);
    let mut output = Vec::new();
    for chunk in body.chunks(length) {
        match scanner.scan(&Bytes::copy_from_slice(chunk), false) {
            Ok(chunk) => output.extend_from_slice(&chunk),
            Err(EchoError) => return Err(output),
        }
    }

    output.extend_from_slice(&scanner.scan(&Bytes::new(), true).unwrap());
    Ok(output)
}

#[test]
fn detects_every_encoding() {
    let value = "s3cr3t & \"m/re\"";
    for text in [
        "s3cr3t & \"m/re\"",
        "Bearer s3cr3t & \"m/re\"",
        // URL encoding: minimal, complete with lower-case hex, and form encoding.
        "/v1?key=s3cr3t%20%26%20%22m%2Fre%22&a=b",
        "/v1?key=%73%33%63%72%33%74%20%26%20%22%6d%2f%72%65%22",
        "key=s3cr3t+%26+%22m%2Fre%22",
        // JSON as written by Python, PHP and Go, and JSON nested in a JSON string.
        r#"{"key": "s3cr3t & \"m/re\""}"#,
        r#"{"key": "s3cr3t & \"m\/re\""}"#,
        r#"{"key": "s3cr3t \u0026 \"m/re\""}"#,
        r#"{"data": "{\"key\": \"s3cr3t & \\\"m\\/re\\\"\"}"}"#,
        // HTML entities.
        "<td>s3cr3t &amp; &quot;m/re&quot;</td>",
        "<td>s3cr3t &#38; &#x22;m/re&#34;</td>",
        // Base64 at offsets 0 to 3, then hex in both cases.
        "czNjcjN0ICYgIm0vcmUi",
        "eHMzY3IzdCAmICJtL3JlIng=",
        "eHhzM2NyM3QgJiAibS9yZSJ4eA==",
        "eHh4czNjcjN0ICYgIm0vcmUi",
        "733363723374202620226d2f726522",
        "733363723374202620226D2F726522",
    ] {
        for form in [query(), CredentialForm::Bearer, CredentialForm::Placeholder(InjectionPoints::default())] {
            assert!(is_detected(value, &form, text), "{text}");
        }
    }
}

#[test]
fn detects_secret_in_header_name() {
    let secret = secret_for("Sk-Live-0123456789", &header()).unwrap();

    for (name, is_echo) in [
        ("Sk-Live-0123456789", true),
        ("x-unknown-sk-live-0123456789-key", true),
        ("x-%53k%2DLive-0123456789", true),
        ("x-a-long-name-without-sk-live-01234", false),
    ] {
        let headers = HeaderMap::from_iter([(name.parse().unwrap(), HeaderValue::from_static("1"))]);
        assert_eq!(secret.appears_in_headers(&headers), is_echo, "{name}");
    }
}

#[test]
fn detects_basic_password() {
    let detects = |value, text| is_detected(value, &CredentialForm::Basic, text);
    for text in [
        "Basic dXNlcjpwYXNzd29yZD4/",
        "Basic dXNlcjpwYXNzd29yZD4_",
        "Basic bm9ib2R5OnBhc3N3b3JkPj8=",
        r#"{"authorization": "Basic dXNlcjpwYXNzd29yZD4\/"}"#,
        r#"{"user": "user", "password": "password>?"}"#,
        r#"{"password": "password\u003e?"}"#,
    ] {
        assert!(detects("user:password>?", text), "{text}");
    }

    assert!(detects("user:short", "Basic dXNlcjpzaG9ydA=="), "user and password together are long enough");
    assert!(!detects("user:password>?", r#"{"user": "user"}"#), "the user name is not secret");
    assert!(is_detected("token s3cr3t-of-mine", &header(), r#"{"token": "s3cr3t-of-mine"}"#));
}

#[test]
fn detects_key_without_fixed_parts() {
    for (value, form) in [
        ("a1b2c3d4e5f6:", CredentialForm::Basic),
        ("a1b2c3d4e5f6:X", CredentialForm::Basic),
        ("a1b2c3d4e5f6:x-oauth-basic", CredentialForm::Basic),
        ("a1b2c3d4e5f6:api_token", CredentialForm::Basic),
        ("Token token=a1b2c3d4e5f6", header()),
        ("Token token=\"a1b2c3d4e5f6\"", header()),
        ("key=a1b2c3d4e5f6", header()),
    ] {
        assert!(is_detected(value, &form, "the key a1b2c3d4e5f6 is known"), "{value}");
        let fixed_parts = "api_token, x-oauth-basic, Token token=";
        assert!(!is_detected(value, &form, fixed_parts), "{value}: fixed parts are not secret");
    }
}

#[test]
fn ignores_unsent_and_short_values() {
    for field in ["s3cr3t", "another value", "", "%", "100%", "a\\", "&amp", "%zz\\u12&#;"] {
        assert!(!is_detected("s3cr3t & more", &query(), field), "{field}");
    }

    assert!(!is_detected("short", &query(), "in short"));
    let keys =
        r#"{"access_key_id": "AKIDEXAMPLE", "secret_access_key": "wJalrXUtn/FEMI", "session_token": "sess-99ab17"}"#;
    let signed = CredentialForm::Sigv4 { region: "r".to_owned(), service: "s".to_owned() };
    assert!(is_detected(keys, &signed, "token sess-99ab17"));
    assert!(!is_detected(keys, &signed, "Credential=AKIDEXAMPLE/20150830"), "the access key ID is not secret");

    let long_term = r#"{"access_key_id": "AKIDEXAMPLE", "secret_access_key": "wJalrXUtn/FEMI"}"#;
    assert!(secret_for(long_term, &signed).is_none(), "a signature does not contain the secret key");
}

#[test]
fn releases_only_short_prefix() {
    let body = br#"{"headers": {"Authorization": "Bearer sk_live_0123456789"}}"#;
    for length in 1..body.len() {
        let output = scan_chunked("sk_live_0123456789", &CredentialForm::Bearer, body, length)
            .expect_err("the secret should be detected");
        let output = String::from_utf8(output).unwrap();
        assert!(!output.contains("sk_li"), "{length}: {output}");
    }

    let mut scanner = EchoScanner::new(secret_for("sk_live_0123456789", &CredentialForm::Bearer).unwrap());
    for chunk in ["event: s\n\n", "ends in s", "sk_l", " and more text"].map(Bytes::from) {
        assert_eq!(scanner.scan(&chunk, false), Ok(chunk), "a short prefix must not be withheld");
    }

    assert_eq!(scanner.scan(&Bytes::from("a sk_live_01"), false), Ok(Bytes::from("a ")));
    assert!(scanner.is_withholding());
    assert_eq!(scanner.scan(&Bytes::from("2 is another one"), false), Ok(Bytes::from("sk_live_012 is another one")));
    assert!(!scanner.is_withholding());
}

/// Escapes each character in the URL, JSON, HTML or `\x` style selected by `styles`, or leaves it as is.
fn escape(value: &str, styles: &[u8]) -> String {
    let chars = value.chars().zip(styles.iter().cycle());
    chars
        .map(|(c, style)| match style {
            0 => format!("%{:02x}", u32::from(c)),
            1 => format!("\\u{:04X}", u32::from(c)),
            2 => format!("&#{};", u32::from(c)),
            3 => format!("\\x{:02x}", u32::from(c)),
            _ => c.to_string(),
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn fuzz_smoke_detects_escaped_secret(
        value in "[a-zA-Z0-9/+=_.:-]{8,40}", styles in prop::collection::vec(0..9u8, 1..40), length in 1..50usize,
        prefix in "[a-z \"{:]{0,20}",
    ) {
        let body = format!("{prefix}{}\"}}", escape(&value, &styles));
        let output = scan_chunked(&value, &CredentialForm::Bearer, body.as_bytes(), length);
        prop_assert!(output.is_err(), "{body}");
    }

    #[test]
    fn fuzz_smoke_forwards_clean_body(
        body in prop::collection::vec(prop::sample::select(b"abc%2\\u0061&#;+/=".to_vec()), 0..300), length in 1..50usize,
    ) {
        let output = scan_chunked("abcabc-%-cba", &CredentialForm::Bearer, &body, length);
        prop_assert_eq!(output, Ok(body));
    }
}

#[test]
fn builds_each_secret_once() {
    let credential = Credential::parse("key", b"deploy-user:0123456789").unwrap();
    let basic = credential.injected_secret(&CredentialForm::Basic).unwrap();
    let bearer = credential.injected_secret(&CredentialForm::Bearer).unwrap();

    assert!(Arc::ptr_eq(&basic, &credential.injected_secret(&CredentialForm::Basic).unwrap()));
    assert!(basic.appears_in(b"0123456789") && !bearer.appears_in(b"0123456789"), "each form has its own secret");

    let patterns = Arc::downgrade(&basic.parts[0]);
    drop(basic);
    assert!(patterns.upgrade().is_some());

    drop(credential);
    assert!(patterns.upgrade().is_none(), "the patterns should end with their credential");
}
