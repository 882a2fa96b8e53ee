//! Tests for path rejection and normalization, and property tests that no backend can escape a matched prefix.

use proptest::prelude::*;

use super::*;

fn parse(target: &str) -> Result<CanonicalPath, PathError> {
    CanonicalPath::parse(target.as_bytes())
}

#[test]
fn rejects_unsafe_targets_with_code() {
    for (target, code) in [
        ("", "not_origin_form"),
        ("v1", "not_origin_form"),
        ("http://h/", "not_origin_form"),
        ("*", "not_origin_form"),
        ("/v1/orders/%2e%2e/admin", "dot_segment"),
        ("/v1/orders/../admin", "dot_segment"),
        ("/v1/orders/.%2E/admin", "dot_segment"),
        ("/v1/orders/..;/admin", "dot_segment"),
        ("/v1/orders/..;x=1/admin", "dot_segment"),
        ("/v1/orders/..%3B/admin", "dot_segment"),
        ("/v1/orders/..%3bx/admin", "dot_segment"),
        ("/a/..", "dot_segment"),
        ("/a%2F..%2Fb", "dot_segment"),
        ("/a/%2e%2e%2fb", "dot_segment"),
        ("/a%2f.", "dot_segment"),
        ("/.%2fa", "dot_segment"),
        ("/a%2F..;x", "dot_segment"),
        ("/a%2F..%3Bx%2Fb", "dot_segment"),
        ("/a%2f%2e%20/b", "dot_segment"),
        ("/a;x%2f../b", "dot_segment"),
        ("/%2Fetc", "empty_segment"),
        ("/a%2F%2Fb", "empty_segment"),
        ("/a%2f/b", "empty_segment"),
        ("/a/%2fb", "empty_segment"),
        ("/a%2f", "empty_segment"),
        ("/;x%2fetc", "empty_segment"),
        ("/a%2f;x/b", "empty_segment"),
        ("/a%2f%3Bx%2fb", "empty_segment"),
        ("/%20%2Fetc", "empty_segment"),
        ("/a%252Fb", "double_escape"),
        ("/a%25%32%46b", "double_escape"),
        ("/a%2F%5Cb", "escaped_separator"),
        ("/a%5Cb", "escaped_separator"),
        ("/a/%252e", "double_escape"),
        ("/a/%252e/b", "double_escape"),
        ("/a/.%252e/b", "double_escape"),
        ("/a/..%253Bx/b", "double_escape"),
        ("/a/..%2520/b", "double_escape"),
        ("/a%255Cb", "double_escape"),
        ("/a%2500", "double_escape"),
        ("/a%250d", "double_escape"),
        ("/a%252541", "double_escape"),
        ("/a%25c0%25ae", "double_escape"),
        ("/a%25c0%ae", "double_escape"),
        ("/a%2F%252e", "double_escape"),
        ("/a%2F%253Bb", "double_escape"),
        ("/a%252f..", "double_escape"),
        ("/a/%25%32e%25%32%65/b", "double_escape"),
        ("/a/%252%65", "double_escape"),
        ("/%c0%ae%C0%AE/b", "overlong_escape"),
        ("/a%c1%9cb", "overlong_escape"),
        ("/a%e0%80%afb", "overlong_escape"),
        ("/a%f0%80%80%afb", "overlong_escape"),
        ("/a/..%20/b", "dot_segment"),
        ("/a/%2e%20%20;x", "dot_segment"),
        ("/a%00", "escaped_control"),
        ("/a%0d%0aX:", "escaped_control"),
        ("/a%7f", "escaped_control"),
        ("/a%", "broken_escape"),
        ("/a%4", "broken_escape"),
        ("/a%zz", "broken_escape"),
        ("/a b", "forbidden_byte"),
        ("/a\\b", "forbidden_byte"),
        ("/a\tb", "forbidden_byte"),
        ("/a\u{e9}", "forbidden_byte"),
        ("/a<b", "forbidden_byte"),
        ("/a>", "forbidden_byte"),
        ("/./..", "dot_segment"),
        ("/.;a", "dot_segment"),
        ("/.%20/a", "dot_segment"),
        ("/a//../b", "dot_segment"),
        ("//..", "dot_segment"),
        ("/a//b%2F/c", "empty_segment"),
        ("/a#b", "fragment"),
        ("/a?b#c", "fragment"),
        ("/a?b c", "forbidden_query_byte"),
        ("/a?b\u{e9}", "forbidden_query_byte"),
        ("/a?b\r", "forbidden_query_byte"),
    ] {
        assert_eq!(parse(target).map_err(PathError::code), Err(code), "{target:?}");
    }

    assert_eq!(CanonicalPath::parse(&[b'/'; MAX_PATH_LEN + 1]), Err(PathError::TooLong));
    let expands = format!("/{}", "|".repeat(MAX_PATH_LEN / 2));
    assert_eq!(parse(&expands), Err(PathError::TooLong), "the limit also applies after encoding");

    let long = format!("/?{}", "q".repeat(MAX_QUERY_LEN + 1));
    assert_eq!(parse(&long), Err(PathError::QueryTooLong));
}

#[test]
fn normalizes_only_encoding() {
    for (target, path, forwarded) in [
        ("/", "/", "/"),
        ("/v1/%6Frders/42", "/v1/orders/42", "/v1/orders/42"),
        ("/v1/a%c3%a9", "/v1/a%C3%A9", "/v1/a%C3%A9"),
        ("/a%20b?x=../y&%2e", "/a%20b", "/a%20b?x=../y&%2e"),
        ("/a?", "/a", "/a?"),
        ("/a?b?c", "/a", "/a?b?c"),
        ("/a;v=2/b", "/a;v=2/b", "/a;v=2/b"),
        ("/a%25", "/a%25", "/a%25"),
        ("/a%25%7a", "/a%25z", "/a%25z"),
        ("/%c3%80%20/%e0%a0%80/%c0%20", "/%C3%80%20/%E0%A0%80/%C0%20", "/%C3%80%20/%E0%A0%80/%C0%20"),
        ("/a/", "/a/", "/a/"),
        ("/@scope%2fpkg", "/@scope%2Fpkg", "/@scope%2Fpkg"),
        ("/g%2Fs%2fp/r/?ref=a%2fb", "/g%2Fs%2Fp/r/", "/g%2Fs%2Fp/r/?ref=a%2fb"),
        ("/a%2f.b/..c%2Fd;v", "/a%2F.b/..c%2Fd;v", "/a%2F.b/..c%2Fd;v"),
        ("/...", "/...", "/..."),
        ("/grpc.Svc/Method", "/grpc.Svc/Method", "/grpc.Svc/Method"),
        ("/a|b^{\"c\"}`?a|b^{\"c\"}`<>\\", "/a%7Cb%5E%7B%22c%22%7D%60", "/a%7Cb%5E%7B%22c%22%7D%60?a|b^{\"c\"}`<>\\"),
        ("/apt/./Packages", "/apt/Packages", "/apt/Packages"),
        ("/./a/%2e/././b", "/a/b", "/a/b"),
        ("/a/.", "/a/", "/a/"),
        ("/.", "/", "/"),
        ("/././", "/", "/"),
    ] {
        let parsed = parse(target).expect(target);
        assert_eq!((parsed.path(), parsed.path_and_query()), (path, forwarded));
    }
    assert_eq!(CanonicalPath::asterisk().path_and_query(), "*");
}

#[test]
fn reports_error_position() {
    for (target, expected) in [
        ("/v1/a/../b", "the path has a dot segment (character 7)"),
        ("/v1/a%2f/b", "the path has an empty segment (character 5)"),
        ("/v1/a\\b", "the path has a character that is not allowed in a path (\\, character 6)"),
        ("/v1/a b", "the path has a character that is not allowed in a path (0x20, character 6)"),
        ("/v1?a\t", "the query has a character that is not allowed in a query (0x09, character 6)"),
        ("/v1?a#", "the target has a fragment (character 6)"),
        ("/%41/%4", "invalid percent-encoding (character 6)"),
        ("/%41/%0a", "the path has a percent-encoded control character (character 6)"),
        ("/b/%252e", "the path has unsafe double percent-encoding (character 4)"),
        ("/a//b/%2F", "the path has an empty segment (character 7)"),
        ("v1", "the target does not start with '/'"),
    ] {
        assert_eq!(parse(target).expect_err(target).describe_with_position(target.as_bytes()), expected);
    }
}

#[test]
fn lists_alternates_of_ambiguous_paths() {
    for (target, path, alternates) in [
        ("/t/ts=00%253a00/p", "/t/ts=00%253a00/p", r#"{"encoded_percent":["/t/ts=00%3A00/p"]}"#),
        ("/a%2525/%25%34%31b", "/a%2525/%2541b", r#"{"encoded_percent":["/a%25/Ab"]}"#),
        ("/b/a///b//", "/b/a///b//", r#"{"empty_segments":["/b/a/b/"]}"#),
        ("//v1/./x", "//v1/x", r#"{"empty_segments":["/v1/x"]}"#),
        ("/a//%2520b", "/a//%2520b", r#"{"empty_segments":["/a/%20b","/a/%2520b"],"encoded_percent":["/a//%20b"]}"#),
        ("/a%2Fb//c", "/a%2Fb//c", r#"{"empty_segments":["/a%2Fb/c"]}"#),
        ("/a%25/b%25z", "/a%25/b%25z", "null"),
    ] {
        let parsed = parse(target).expect(target);
        assert_eq!(parsed.path(), path);
        assert_eq!(serde_json::to_string(&parsed.alternates()).unwrap(), alternates, "{target}");
    }
}

/// Models a lenient server that decodes, strips parameters, treats `\` as `/`, resolves dots and merges slashes.
fn naive_backend(path: &str, decodes: usize, strip: bool, backslash: bool, merge: bool) -> String {
    let mut bytes = path.as_bytes().to_vec();
    for _ in 0..decodes {
        bytes = percent_encoding::percent_decode(&bytes).collect();
    }

    let text = String::from_utf8_lossy(&bytes).into_owned();
    let text = if backslash { text.replace('\\', "/") } else { text };
    let parts: Vec<&str> = text.split('/').skip(1).collect();
    let mut stack: Vec<&str> = Vec::new();

    for (index, part) in parts.iter().enumerate() {
        let part = if strip { part.split(';').next().unwrap_or_default() } else { part };
        match part {
            "." => {}
            ".." => {
                stack.pop();
            }
            "" if merge && index + 1 != parts.len() => {}
            _ => stack.push(part),
        }
    }

    format!("/{}", stack.join("/"))
}

fn hostile_piece() -> impl Strategy<Value = &'static str> {
    proptest::sample::select(vec![
        "/", "/", "v1", "orders", "admin", ".", "..", "/./", "|", "`", "%2e", "%2E", "%2f", "%2F", "%5c", "\\",
        "%252e", "%252f", ";", "%3b", ";x=1", "%00", "%0a", "//", "a", "%41", "?", "#", "%", "%c0%ae", "*", "%25",
        "%32", "%65", "%66", "2", "e", "f", "%20",
    ])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn is_idempotent_and_stays_in_prefix(
        pieces in proptest::collection::vec(hostile_piece(), 1..8), under_orders: bool,
    ) {
        let target = format!("{}{}", if under_orders { "/v1/orders/" } else { "/" }, pieces.concat());
        let Ok(first) = parse(&target) else { return Ok(()) };
        let reparsed = parse(first.path_and_query());
        prop_assert_eq!(Ok(&first), reparsed.as_ref());
        // The path must also be valid with its encoded slashes treated as separators.
        let separated = parse(&first.path().replace(ESCAPED_SLASH, "/"));
        prop_assert!(separated.is_ok(), "{}: {separated:?}", first.path());
        if first.path().starts_with("/v1/orders/") {
            for (decodes, strip, backslash, merge) in [
                (0, false, false, true), (1, false, false, true), (2, false, false, true), (1, true, false, true),
                (2, true, true, true), (1, false, false, false),
            ] {
                let resolved = naive_backend(first.path(), decodes, strip, backslash, merge);
                prop_assert!(resolved.starts_with("/v1/orders"), "{} became {}", first.path(), resolved);
            }
        }
    }

    #[test]
    fn plain_targets_need_no_normalization(target in "/?([a/.?]|[a/]|[ -~]){0,8}") {
        prop_assert_eq!(parse(&target), CanonicalPath::normalize(target.as_bytes()));
    }

    #[test]
    fn accepts_only_printable_bytes(bytes: Vec<u8>) {
        if let Ok(path) = CanonicalPath::parse(&bytes) {
            prop_assert!(path.path_and_query().bytes().all(|byte| byte.is_ascii_graphic()));
        }
    }
}
