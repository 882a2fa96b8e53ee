use std::sync::Arc;

use bytes::Bytes;
use http::HeaderValue;
use nova_engine::data::Places;
use proptest::prelude::*;

use super::*;

fn sent(file: &str, form: &CredentialForm) -> Option<Secret> {
    Credential::parse("key", file.as_bytes()).expect("a value").sent_as(form)
}

fn query() -> CredentialForm {
    CredentialForm::Query { parameter: "key".to_owned() }
}

fn header() -> CredentialForm {
    CredentialForm::Header { header: "x-api-key".to_owned() }
}

fn says(file: &str, form: &CredentialForm, text: &str) -> bool {
    let fields = HeaderMap::from_iter([
        (http::header::CONTENT_TYPE, HeaderValue::from_static("text/plain")),
        (http::header::LOCATION, HeaderValue::from_str(text).expect("a field")),
    ]);
    let found = sent(file, form).is_some_and(|sent| sent.is_said_by(&fields));
    assert_eq!(found, in_pieces(file, form, text.as_bytes(), 1).is_err(), "{text}: byte by byte");
    found
}

/// What passes of a body that comes in pieces of this length.
fn in_pieces(file: &str, form: &CredentialForm, body: &[u8], length: usize) -> Result<Vec<u8>, Vec<u8>> {
    let Some(sent) = sent(file, form) else { return Ok(body.to_vec()) };
    let (mut search, mut passed) = (Search::of(Arc::new(sent)), Vec::new());
    for piece in body.chunks(length) {
        match search.pass(&Bytes::copy_from_slice(piece), false) {
            Ok(piece) => passed.extend_from_slice(&piece),
            Err(Said) => return Err(passed),
        }
    }
    passed.extend_from_slice(&search.rest());
    Ok(passed)
}

#[test]
fn a_value_is_found_in_every_spelling_in_which_an_answer_may_say_it() {
    let value = "s3cr3t & \"m/re\"";
    for text in [
        "s3cr3t & \"m/re\"",
        "Bearer s3cr3t & \"m/re\"",
        // Queries: all that must be escaped, all that may be, lower case, a form.
        "/v1?key=s3cr3t%20%26%20%22m%2Fre%22&a=b",
        "/v1?key=%73%33%63%72%33%74%20%26%20%22%6d%2f%72%65%22",
        "key=s3cr3t+%26+%22m%2Fre%22",
        // JSON as Python, PHP and Go write it, and JSON within JSON.
        r#"{"key": "s3cr3t & \"m/re\""}"#,
        r#"{"key": "s3cr3t & \"m\/re\""}"#,
        r#"{"key": "s3cr3t \u0026 \"m/re\""}"#,
        r#"{"data": "{\"key\": \"s3cr3t & \\\"m\\/re\\\"\"}"}"#,
        // Pages.
        "<td>s3cr3t &amp; &quot;m/re&quot;</td>",
        "<td>s3cr3t &#38; &#x22;m/re&#34;</td>",
        // Base64 of the value behind 0, 1, 2 and 3 other bytes, and in the alphabet of URLs.
        "czNjcjN0ICYgIm0vcmUi",
        "eHMzY3IzdCAmICJtL3JlIng=",
        "eHhzM2NyM3QgJiAibS9yZSJ4eA==",
        "eHh4czNjcjN0ICYgIm0vcmUi",
        "733363723374202620226d2f726522",
        "733363723374202620226D2F726522",
    ] {
        for form in [query(), CredentialForm::Bearer, CredentialForm::Placeholder(Places::default())] {
            assert!(says(value, &form, text), "{text}");
        }
    }
}

#[test]
fn a_password_is_found_alone_and_in_whatever_basic_credentials_it_stands() {
    for text in [
        "Basic dXNlcjpwYXNzd29yZD4/",
        "Basic dXNlcjpwYXNzd29yZD4_",
        "Basic bm9ib2R5OnBhc3N3b3JkPj8=",
        r#"{"authorization": "Basic dXNlcjpwYXNzd29yZD4\/"}"#,
        r#"{"user": "user", "password": "password>?"}"#,
        r#"{"password": "password\u003e?"}"#,
    ] {
        assert!(says("user:password>?", &CredentialForm::Basic, text), "{text}");
    }
    assert!(says("user:short", &CredentialForm::Basic, "Basic dXNlcjpzaG9ydA=="), "with the name it is long enough");
    assert!(!says("user:password>?", &CredentialForm::Basic, r#"{"user": "user"}"#), "who calls is no secret");
    assert!(says("token s3cr3t-of-mine", &header(), r#"{"token": "s3cr3t-of-mine"}"#));
}

#[test]
fn a_key_that_is_a_user_name_or_has_a_name_itself_is_found_alone() {
    for (value, form) in [
        ("a1b2c3d4e5f6:", CredentialForm::Basic),
        ("a1b2c3d4e5f6:X", CredentialForm::Basic),
        ("a1b2c3d4e5f6:x-oauth-basic", CredentialForm::Basic),
        ("a1b2c3d4e5f6:api_token", CredentialForm::Basic),
        ("Token token=a1b2c3d4e5f6", header()),
        ("Token token=\"a1b2c3d4e5f6\"", header()),
        ("key=a1b2c3d4e5f6", header()),
    ] {
        assert!(says(value, &form, "the key a1b2c3d4e5f6 is known"), "{value}");
        assert!(!says(value, &form, "api_token, x-oauth-basic, Token token="), "{value}: what everybody sends");
    }
}

#[test]
fn what_was_not_sent_or_is_too_short_to_be_told_from_chance_passes() {
    for field in ["s3cr3t", "another value", "", "%", "100%", "a\\", "&amp", "%zz\\u12&#;"] {
        assert!(!says("s3cr3t & more", &query(), field), "{field}");
    }
    assert!(!says("short", &query(), "in short"));
    let keys =
        r#"{"access_key_id": "AKIDEXAMPLE", "secret_access_key": "wJalrXUtn/FEMI", "session_token": "sess-99ab17"}"#;
    let signed = CredentialForm::Sigv4 { region: "r".to_owned(), service: "s".to_owned() };
    assert!(says(keys, &signed, "token sess-99ab17"));
    assert!(!says(keys, &signed, "Credential=AKIDEXAMPLE/20150830"), "which key it is, is no secret");
    let lasting = r#"{"access_key_id": "AKIDEXAMPLE", "secret_access_key": "wJalrXUtn/FEMI"}"#;
    assert!(sent(lasting, &signed).is_none(), "a signature says nothing of its key");
}

#[test]
fn of_a_body_that_says_it_at_most_the_first_letters_pass_and_nothing_waits_for_long() {
    let body = br#"{"headers": {"Authorization": "Bearer sk_live_0123456789"}}"#;
    for length in 1..body.len() {
        let passed = in_pieces("sk_live_0123456789", &CredentialForm::Bearer, body, length).expect_err("it is said");
        let passed = String::from_utf8(passed).expect("text");
        assert!(!passed.contains("sk_li"), "{length}: {passed}");
    }
    let mut search = Search::of(Arc::new(sent("sk_live_0123456789", &CredentialForm::Bearer).expect("long")));
    for piece in ["event: s\n\n", "ends in s", "sk_l", " and goes on"] {
        assert_eq!(search.pass(&Bytes::from(piece), false), Ok(Bytes::from(piece)), "nobody waits for it");
    }
    assert_eq!(search.pass(&Bytes::from("a sk_live_01"), false), Ok(Bytes::from("a ")));
    assert!(search.holds());
    assert_eq!(search.pass(&Bytes::from("2 is another one"), false), Ok(Bytes::from("sk_live_012 is another one")));
    assert_eq!(search.rest(), Bytes::new());
}

/// Every letter escaped in one of the ways of JSON, URLs and pages, or not at all.
fn escaped(value: &str, ways: &[u8]) -> String {
    let letters = value.chars().zip(ways.iter().cycle());
    letters
        .map(|(letter, way)| match way {
            0 => format!("%{:02x}", u32::from(letter)),
            1 => format!("\\u{:04X}", u32::from(letter)),
            2 => format!("&#{};", u32::from(letter)),
            3 => format!("\\x{:02x}", u32::from(letter)),
            _ => letter.to_string(),
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn fuzz_smoke_however_it_is_escaped_and_cut_it_does_not_pass(
        value in "[a-zA-Z0-9/+=_.:-]{8,40}", ways in prop::collection::vec(0..9u8, 1..40), length in 1..50usize,
        before in "[a-z \"{:]{0,20}",
    ) {
        let body = format!("{before}{}\"}}", escaped(&value, &ways));
        let passed = in_pieces(&value, &CredentialForm::Bearer, body.as_bytes(), length);
        prop_assert!(passed.is_err(), "{body}");
    }

    #[test]
    fn fuzz_smoke_what_does_not_say_it_passes_as_it_is(
        body in prop::collection::vec(prop::sample::select(b"abc%2\\u0061&#;+/=".to_vec()), 0..300), length in 1..50usize,
    ) {
        let passed = in_pieces("abcabc-%-cba", &CredentialForm::Bearer, &body, length);
        prop_assert_eq!(passed, Ok(body));
    }
}
