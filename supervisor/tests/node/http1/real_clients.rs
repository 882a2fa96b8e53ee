//! What real clients and servers send although no document asks for it, and what stays refused beside it.

use std::io::{Read, Write};

use nova_testkit::{A, App, Link, Plan, header, input_of, read_head};
use serde_json::json;

use super::broken_answers::{Sees, Then, judge};
use super::smuggling::{SMUGGLED, post};
use super::support::{HOST, ORDER, Stand, Wanted, get, rest};

/// The rules with every method that may have a body nobody expects.
fn all_methods() -> Stand {
    Stand::with(Plan::default().edit_rule("x-to-a", json!({"http": {"methods": ["*"]}})))
}

#[test]
fn a_body_that_few_expect_goes_as_it_came_and_its_connection_serves_nobody_after_it() {
    let stand = all_methods();
    for method in ["GET", "DELETE", "OPTIONS"] {
        let head = format!("{method} /v1/orders/_search HTTP/1.1\r\n{HOST}");
        let wanted = || Wanted::line(&format!("{method} /v1/orders/_search")).with("connection: close");
        let sized = format!("{head}Content-Length: 5\r\n\r\nhello{ORDER}");
        let got = wanted().with("content-length: 5").body("hello");
        stand.serves(sized, &[200, 200], &[got, Wanted::order()]);
        let chunked = format!("{head}Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n1\r\n!\r\n0\r\n\r\n{ORDER}");
        let got = wanted().with("transfer-encoding: chunked").body("hello!|");
        stand.serves(chunked, &[200, 200], &[got, Wanted::order()]);
    }
    let mut tls = stand.caller();
    tls.send(format!("HEAD /v1/orders/42 HTTP/1.1\r\n{HOST}Content-Length: 5\r\n\r\nhello"));
    assert_eq!(super::support::answer_to_head(&mut tls).status, 200);
    let got = Wanted::line("HEAD /v1/orders/42").with("connection: close").with("content-length: 5").body("hello");
    stand.app_got(&[got]);
}

/// Reads no body, as many servers do for a GET, and takes what follows for the next request unless nothing may follow.
fn reads_heads_alone(mut link: Link, app: &App) {
    while let Ok(head) = read_head(&mut link) {
        app.saw(&head);
        let _ = link.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        if header(&head, "connection").is_some_and(|value| value == "close") {
            link.finish();
            let _ = link.rest();
            return;
        }
    }
}

#[test]
fn an_app_that_reads_no_body_of_a_get_does_not_take_it_for_a_request() {
    let stand = all_methods();
    stand.node.guest(A).serve(reads_heads_alone);
    for method in ["GET", "HEAD", "DELETE", "OPTIONS"] {
        let length = SMUGGLED.len();
        for framed in [
            format!("Content-Length: {length}\r\n\r\n{SMUGGLED}"),
            format!("Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n{SMUGGLED}\r\n0\r\n\r\n"),
        ] {
            let mut tls = stand.caller();
            tls.send(format!("{method} /v1/orders/42 HTTP/1.1\r\n{HOST}{framed}"));
            let status = match method {
                "HEAD" => super::support::answer_to_head(&mut tls).status,
                _ => tls.answer().expect("an answer").status,
            };
            assert_eq!(status, 200, "{method}");
            assert_eq!(stand.caller().ask(ORDER).status, 200, "{method}");
            drop(tls);
            stand.settle();
            let seen = std::mem::take(&mut *stand.node.guest(A).app.requests.lock().expect("no panic"));
            assert!(seen.len() == 2 && !seen.concat().contains("SMUGGLED"), "{method}: {seen:#?}");
        }
    }
}

/// Sends back every field that it gets and whose name begins with `x-kept`.
fn echoes(mut link: Link, _: &App) {
    let mut head = Vec::new();
    let mut byte = [0];
    while let Ok(1) = link.read(&mut byte) {
        head.push(byte[0]);
        if !head.ends_with(b"\r\n\r\n") {
            continue;
        }
        let mut answer = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n".to_vec();
        for line in head.split(|&byte| byte == b'\n').filter(|line| line.starts_with(b"x-kept")) {
            answer.extend_from_slice(line);
            answer.push(b'\n');
        }
        answer.extend_from_slice(b"\r\n");
        let _ = link.write_all(&answer);
        head.clear();
    }
}

#[test]
fn values_beyond_ascii_pass_both_ways_byte_for_byte() {
    let stand = Stand::start();
    stand.node.guest(A).serve(echoes);
    let values: [&[u8]; 6] = [
        "caf\u{e9} \u{1f600}".as_bytes(),
        b"J\xfcrgen",
        b"\x80\x85\xa0\xff",
        b"a\tb\xe9",
        b"\"\xc3\" ; q=\xc3(",
        b"`~|{}^\\<>",
    ];
    let mut tls = stand.caller();
    for value in values {
        let head = [b"GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\nx-kept: ", value, b"\r\n\r\n"].concat();
        tls.send(&head);
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            tls.read_exact(&mut byte).expect("an answer");
            answer.push(byte[0]);
        }
        let line = [b"x-kept: ", value, b"\r\n"].concat();
        let shown = String::from_utf8_lossy(&answer);
        assert!(answer.windows(line.len()).any(|part| part == line), "{value:?} became {shown}");
    }
}

#[test]
fn what_frames_or_routes_a_message_stays_ascii() {
    let stand = Stand::start();
    let with = |name: &str, value: &[u8]| {
        [format!("POST /v1/orders/42 HTTP/1.1\r\n{HOST}{name}: ").as_bytes(), value, b"\r\n\r\n"].concat()
    };
    let cases: Vec<_> = ["Content-Length", "Transfer-Encoding", "Connection", "Upgrade", "TE", "Trailer", "Expect"]
        .into_iter()
        .flat_map(|name| [with(name, b"close\xe9"), with(name, b"\xa05"), with(name, b"chunked\xff")])
        .collect();
    stand.refuses(400, &cases);
    stand.refuses(400, &[b"GET /v1/orders/42 HTTP/1.1\r\nHost: service-\xe0.t.nova\r\n\r\n"]);
}

#[test]
fn what_clients_leave_raw_in_paths_is_decided_and_sent_escaped() {
    let stand = Stand::start();
    let mut paths = Vec::new();
    for (sent, got) in [
        ("/v1/orders/a|b", "/v1/orders/a%7Cb"),
        ("/v1/orders/a^b", "/v1/orders/a%5Eb"),
        ("/v1/orders/{42}", "/v1/orders/%7B42%7D"),
        ("/v1/orders/\"42\"", "/v1/orders/%2242%22"),
        ("/v1/orders/`42`", "/v1/orders/%6042%60"),
        ("/v1/orders/`42`?`=\"`\"", "/v1/orders/%6042%60?`=\"`\""),
        ("/v1/orders/a%7cb", "/v1/orders/a%7Cb"),
        ("/v1/orders/[1]'(2)!*,;=:@&=+$", "/v1/orders/[1]'(2)!*,;=:@&=+$"),
        ("http://service-a.t.nova:8443/v1/orders/{`}", "/v1/orders/%7B%60%7D"),
    ] {
        let host = if sent.starts_with('/') { "service-a.t.nova" } else { "service-a.t.nova:8443" };
        let request = format!("GET {sent} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        stand.serves(request, &[200], &[Wanted::line(&format!("GET {got}")).host(host)]);
        paths.push(got.split('?').next().unwrap_or_default().to_owned());
    }
    let lines = stand.node.audited(paths.len(), |line| line["kind"] == "request");
    assert!(lines.iter().all(|line| input_of(line)["path"] == line["path"]), "{lines:#?}");
    let mut logged: Vec<_> = lines.iter().map(|line| line["path"].as_str().unwrap_or_default().to_owned()).collect();
    logged.sort_unstable();
    paths.sort_unstable();
    assert_eq!(logged, paths, "the log says what was sent");
    let refused = ["/v1/orders/a\\b", "/v1/orders/<a>", "/v1/orders/>", "/v1/orders/..|/../x"];
    stand.declines(400, &refused.map(|path| get(path, "")));
}

#[test]
fn a_query_passes_byte_for_byte() {
    let stand = Stand::start();
    let queries = [
        "query={app=\"nginx\"}|=\"error\"",
        "filter[name]=<a>&x=`b`",
        "a=\\d+^$|()*;'!,@:/?",
        "json={\"a\":[1,2],\"b\":\"<c>\"}",
        "\"",
        "%",
        "%zz&%4&%25%32%65&a=%2f../..//",
        "q=a+b&&=&a==b?c?d",
        "\"<>`\"<>`\"<>`",
    ];
    let mut tls = stand.caller();
    for query in queries {
        let answer = tls.ask(get(&format!("/v1/orders/42?{query}"), ""));
        let line = format!("GET /v1/orders/42?{query} HTTP/1.1");
        assert_eq!((answer.status, answer.text()), (200, line), "{query}");
    }
    // Many in one write, and between others, come out as they went in.
    let many: String =
        queries.iter().map(|query| format!("{ORDER}{}", get(&format!("/v1/orders/7?{query}"), ""))).collect();
    tls.send(many);
    for query in queries {
        assert_eq!(tls.answer().expect("an answer").text(), "GET /v1/orders/42 HTTP/1.1");
        assert_eq!(tls.answer().expect("an answer").text(), format!("GET /v1/orders/7?{query} HTTP/1.1"));
    }
    stand.forget();
    let targets: [&[u8]; 6] = [b"?a#b", b"?a b", b"?a\tb", b"?a\x7f", b"?caf\xc3\xa9", b"?\xc2\xa2"];
    stand.refuses(
        400,
        &targets.map(|end| [b"GET /v1/orders/42", end, b" HTTP/1.1\r\n", HOST.as_bytes(), b"\r\n"].concat()),
    );
}

#[test]
fn a_segment_of_one_dot_is_dropped_and_one_of_two_is_refused() {
    let stand = Stand::start();
    for (sent, got) in [
        ("/v1/orders/./42", "/v1/orders/42"),
        ("/./v1/./orders/././42", "/v1/orders/42"),
        ("/v1/orders/%2e/42", "/v1/orders/42"),
        ("/v1/orders/%2E/42?a=/./b", "/v1/orders/42?a=/./b"),
        ("/v1/orders/.", "/v1/orders/"),
        ("/v1/orders/./", "/v1/orders/"),
        ("/v1/orders/.a/a./...", "/v1/orders/.a/a./..."),
    ] {
        stand.serves(get(sent, ""), &[200], &[Wanted::line(&format!("GET {got}"))]);
    }
    let refused = [
        "/v1/orders/./../admin",
        "/v1/orders/.%2e/admin",
        "/v1/orders/.;a/42",
        "/v1/orders/.%20/42",
        "/v1/orders/.//42",
        "/.//v1/orders/42",
        "/v1/orders/a%2F.%2Fb",
        "/v1/orders/%252e/42",
    ];
    stand.declines(400, &refused.map(|path| get(path, "")));
    // What is left is what is decided.
    stand.declines(403, &[get("/v1/./admin", ""), get("/v1/./orders", "")]);
}

#[test]
fn harmless_spellings_of_the_framing_are_understood_and_sent_in_one() {
    let stand = Stand::start();
    let sized = || Wanted::line("POST /v1/orders/42").with("content-length: 5").body("hello");
    for value in [" 5 ", " 5\t", "  5", "\t5", "5", " 5 \t "] {
        stand.serves(
            post(&format!("Content-Length:{value}\r\n"), &format!("hello{ORDER}")),
            &[200, 200],
            &[sized(), Wanted::order()],
        );
    }
    let chunked = || Wanted::line("POST /v1/orders/42").with("transfer-encoding: chunked").body("hello|");
    for value in [" Chunked", " CHUNKED ", "chunked", "\tchunked\t", "  chunked"] {
        let body = format!("5\r\nhello\r\n0\r\n\r\n{ORDER}");
        stand.serves(
            post(&format!("Transfer-Encoding:{value}\r\n"), &body),
            &[200, 200],
            &[chunked(), Wanted::order()],
        );
    }
    let bad = ["5 5", "5\x0b", "5,", "+5 ", " 5 x"];
    stand.refuses(400, &bad.map(|value| post(&format!("Content-Length:{value}\r\n"), "hello")));
}

#[test]
fn an_override_that_names_the_method_itself_changes_nothing() {
    let stand = Stand::start();
    for (name, value) in [("X-HTTP-Method-Override", "GET"), ("x-http-method", "get"), ("X-Method-Override", " GET ")] {
        let kept = format!("{}: {}", name.to_lowercase(), value.trim());
        stand.serves(get("/v1/orders/42", &format!("{name}:{value}\r\n")), &[200], &[Wanted::order().with(&kept)]);
    }
    for query in
        ["_method=GET", "a=1&_method=get", "_method=%47ET", "X-HTTP-Method-Override=GET", "_method=GET&_method=GET"]
    {
        let target = format!("/v1/orders/42?{query}");
        stand.serves(get(&target, ""), &[200], &[Wanted::line(&format!("GET {target}"))]);
    }
    let with = |fields: &str| get("/v1/orders/42", fields);
    stand.declines(
        400,
        &[with("X-HTTP-Method-Override: GET, DELETE\r\n"), get("/v1/orders/42?_method=GET%20;DELETE", "")],
    );
    stand.declines(
        403,
        &[
            with("X-HTTP-Method-Override: GET\r\nX-HTTP-Method-Override: DELETE\r\n"),
            with("X-HTTP-Method-Override: GET\r\nX_HTTP_Method: DELETE\r\n"),
            get("/v1/orders/42?_method=GET&_method=DELETE", ""),
        ],
    );
}

#[test]
fn padded_and_extended_chunks_of_an_app_are_read_and_not_passed_on() {
    let stand = Stand::start();
    let coded = |body: &str| format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{body}");
    for body in [
        "5;a=b\r\nhello\r\n0\r\n\r\n",
        "5 ; a = \"b\" ;c\r\nhello\r\n0;last\r\n\r\n",
        "5   \r\nhello\r\n0  \r\n\r\n",
        "5\t\r\nhello\r\n000\r\n\r\n",
        "0000000000000000000005\r\nhello\r\n0\r\n\r\n",
        "5;\r\nhello\r\n0\r\n\r\n",
    ] {
        judge(&stand, &coded(body), Then::Answer, Sees::Whole(200, "hello"));
    }
    // More of them than a parser puts up with that counts what it skips.
    let long = format!("{}0\r\n\r\n", "1;signature=0123456789abcdef0123456789abcdef\r\nx\r\n".repeat(2000));
    stand.node.guest(A).serve(move |mut link, _| {
        while read_head(&mut link).is_ok() {
            link.send(format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{long}"));
        }
    });
    let mut tls = stand.caller();
    for _ in 0..2 {
        assert_eq!(tls.ask(ORDER).text(), "x".repeat(2000));
    }
    for body in [
        "5;a\nhello\r\n0\r\n\r\n",
        "5 a\r\nhello\r\n0\r\n\r\n",
        " 5\r\nhello\r\n0\r\n\r\n",
        "5;\x01\r\nhello\r\n0\r\n\r\n",
    ] {
        judge(&stand, &coded(body), Then::Stay, Sees::Broken);
    }
}

/// The problem that a refusal came with, and the line of its decision id.
fn refusal(stand: &Stand, request: impl AsRef<[u8]>) -> (String, serde_json::Value) {
    let mut tls = stand.caller();
    tls.send(&request);
    let answer = tls.answer().expect("an answer");
    let problem: serde_json::Value = serde_json::from_slice(&answer.body).expect("problem details");
    let id = answer.decision_id();
    assert_eq!((&problem["decision_id"], &problem["status"]), (&id.clone().into(), &answer.status.into()), "{problem}");
    drop(tls);
    let line = stand.node.audited_once(|line| line["decision_id"] == *id);
    assert_eq!(line["fault"], problem["detail"], "{line}");
    assert_eq!(line["status"], problem["status"], "{line}");
    (problem["detail"].as_str().expect("a text").to_owned(), line)
}

#[test]
fn a_refusal_says_what_was_wrong_and_where_and_its_line_says_the_same() {
    let stand = Stand::start();
    let with = |fields: &str| get("/v1/orders/42", fields);
    let cases: [(Vec<u8>, &str, &[&str]); 24] = [
        (with("X-Note: SECRET\x01\r\n").into(), "control_byte", &["X-Note", "0x01", "character 7"]),
        (with("X-Note: a\rb\r\n").into(), "bare_cr", &["X-Note", "character 2"]),
        (with("X-Fine: a\r\nX-Note: SECRET\n").into(), "bare_lf", &["X-Note", "LF"]),
        (with("X-Note : SECRET\r\n").into(), "space_before_colon", &["X-Note", "colon"]),
        (with("X-Note: a\r\n SECRET\r\n").into(), "obs_fold", &["line 4"]),
        (with("X-N\u{f6}te: a\r\n").into(), "non_ascii", &["line 3", "0xC3"]),
        (with("X Note: a\r\n").into(), "bad_header_name", &["line 3"]),
        (with("Content_Length: 5\r\n").into(), "bad_header_name", &["Content_Length"]),
        (with("Host: other\r\n").into(), "duplicate_host", &["Host"]),
        (with("Content-Length: 5\r\nContent-Length: 5\r\n").into(), "duplicate_content_length", &["Content-Length"]),
        (with("Content-Length: SECRET\r\n").into(), "bad_content_length", &["Content-Length"]),
        (with("Transfer-Encoding: SECRET\r\n").into(), "bad_transfer_encoding", &["Transfer-Encoding", "chunked"]),
        (with("Expect: SECRET\r\n").into(), "bad_expect", &["Expect"]),
        (with(&"X: y\r\n".repeat(101)).into(), "too_many_headers", &["100"]),
        (
            with(&format!("X: y\r\nCookie: {}\r\n", "SECRET".repeat(12_000))).into(),
            "head_too_large",
            &["65536", "Cookie"],
        ),
        (get("/v1/orders/caf\u{e9}", "").into(), "non_ascii", &["request line", "0xC3", "character 19"]),
        (get("/v1/orders/42#SECRET", "").into(), "fragment_in_target", &["#", "character 18"]),
        (b"GET /v1/orders/42 HTTP/1.1\r\n\r\n".into(), "missing_host", &["Host"]),
        (get("/v1/orders/a/../b", "").into(), "dot_segment", &["path", "character 14"]),
        (get("/v1/orders/a%2F/b", "").into(), "empty_segment", &["path", "character 12"]),
        (get("/v1/orders/a\\b", "").into(), "forbidden_byte", &["path", "\\", "character 13"]),
        (get("/v1/orders/a%00b", "").into(), "escaped_control", &["path", "character 13"]),
        (with("X-HTTP-Method-Override: SECRET\r\n").into(), "", &["x-http-method-override"]),
        (get("/v1/orders/42?_method=SECRET", "").into(), "", &["_method"]),
    ];
    for (request, detail, parts) in cases {
        let shown = String::from_utf8_lossy(&request).chars().take(200).collect::<String>();
        let (text, line) = refusal(&stand, &request);
        assert!(parts.iter().all(|part| text.contains(part)), "{shown:?}: {text:?} without one of {parts:?}");
        assert!(!text.contains("SECRET") && !line.to_string().contains("SECRET"), "{shown:?}: {line}");
        assert!(detail.is_empty() || line["detail"] == detail, "{shown:?}: {line}");
    }
    // In a body, where the request is on its way already.
    let chunked = post("Transfer-Encoding: chunked\r\n", "5\r\nhello\r\nSECRET\r\n");
    let (text, line) = refusal(&stand, chunked);
    assert!(text.contains("chunk") && line["detail"] == "bad_chunk", "{line}");
    // Bytes that are no request at all.
    let mut tls = stand.caller();
    tls.send(b"\x16\x03\x01SECRET\r\n");
    let answer = tls.answer().expect("an answer");
    assert!(answer.status == 400 && !answer.text().contains("SECRET"), "{answer:?}");
    assert_eq!(rest(&mut tls), "");
}
