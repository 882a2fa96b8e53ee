//! Property tests that send mutated HTTP/1 streams to an app with a lenient parser. Every request it parses must have
//! been authorized.

use std::cell::Cell;
use std::io::{Read, Write};
use std::time::Duration;

use nova_testkit::{AppLog, GuestStream, HTTPS_PORT, POD_A, wait_until};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

use super::broken_responses::{AfterResponse, serve_once};
use super::support::{Fixture, HOST, ORDER_REQUEST, read_until_closed};

/// A request that no rule allows, embedded where a lenient parser may find it.
const FORBIDDEN_REQUEST: &str = "DELETE /v1/admin?evil HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

fn sample_requests() -> Vec<String> {
    let post = format!("POST /v1/orders/1 HTTP/1.1\r\n{HOST}");
    let length = FORBIDDEN_REQUEST.len();
    vec![
        format!("GET /v1/orders/1 HTTP/1.1\r\n{HOST}\r\n"),
        format!("GET http://service-a.t.nova/v1/orders/1 HTTP/1.1\r\n{HOST}X: y\r\n\r\n"),
        format!("{post}Content-Length: {length}\r\n\r\n{FORBIDDEN_REQUEST}"),
        format!("{post}Content-Length: {length}\r\nExpect: 100-continue\r\n\r\n{FORBIDDEN_REQUEST}"),
        format!("{post}Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n{FORBIDDEN_REQUEST}\r\n0\r\n\r\n"),
        format!("{post}Transfer-Encoding: chunked\r\nTrailer: X\r\n\r\n5\r\nhello\r\n0\r\nX: y\r\n\r\n"),
        format!(
            "HEAD /v1/orders/1?{} HTTP/1.1\r\n{HOST}Connection: keep-alive\r\n\r\n",
            FORBIDDEN_REQUEST.replace(['\r', '\n', ' '], "")
        ),
        format!("GET /v1/orders/1 HTTP/1.1\r\n{HOST}Connection: Upgrade\r\nUpgrade: evil\r\n\r\n"),
        FORBIDDEN_REQUEST.to_owned(),
    ]
}

/// Generates fragments that are known to cause parser differentials.
fn fragments() -> impl Strategy<Value = String> {
    let candidates = [
        "\r\nTransfer-Encoding: chunked",
        "\r\nTransfer_Encoding: chunked",
        "\r\nTransfer-Encoding:\tchunked",
        "\r\nContent-Length: 0",
        "\r\nContent-Length: 7",
        "\r\nContent-Length : 7",
        "\r\nX-Forwarded-Client-Cert: URI=evil",
        "\r\nX_Forwarded_Client_Cert: URI=evil",
        "\r\nConnection: content-length, x-forwarded-client-cert",
        "\r\nHost: evil",
        "\r\nX-HTTP-Method-Override: DELETE",
        "\r\n folded",
        "0\r\n\r\n",
        "\r\n\r\n",
        "\r\n",
        "\n\n",
        "\n",
        "\r",
        ";a=b",
        "/../admin",
        "/%2e%2e/%2E%2e/admin",
        "%25%32%65",
        "\0",
        "\t",
        " ",
        "0",
        "f",
    ];
    prop::sample::select(candidates.map(str::to_owned).to_vec())
}

fn request_streams() -> impl Strategy<Value = Vec<u8>> {
    let parts = prop::collection::vec(prop::sample::select(sample_requests()), 1..4);
    let edits = prop::collection::vec((any::<prop::sample::Index>(), any::<bool>(), fragments()), 0..4);
    (parts, edits).prop_map(|(parts, edits)| mutate(parts.concat(), edits).into_bytes())
}

fn mutate(mut text: String, edits: Vec<(prop::sample::Index, bool, String)>) -> String {
    for (offset, replace, fragment) in edits {
        // The text is ASCII, so every index is a character boundary.
        let offset = offset.index(text.len());
        text.replace_range(offset..offset + usize::from(replace), &fragment);
    }
    text
}

#[test]
fn mutated_requests_cannot_bypass_policy() {
    let fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(serve_leniently);
    let xfcc = fixture.xfcc();

    let mut runner =
        TestRunner::new(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() });
    let arrived = Cell::new(0);
    let outcome = runner.run(&request_streams(), |bytes| {
        let mut tls = fixture.connect();
        let _ = tls.write_all(&bytes);
        tls.close_notify();
        let responses = read_until_closed(&mut tls);
        drop(tls);
        fixture.wait_until_idle();
        let heads = fixture.app().take_requests();
        arrived.set(arrived.get() + heads.len());

        for head in &heads {
            let sent = String::from_utf8_lossy(&bytes);
            prop_assert!(is_authorized(head, &xfcc), "{sent:?} was forwarded as {head:?}, responses: {responses:?}");
        }

        Ok(())
    });
    assert!(outcome.is_ok(), "{outcome:?}");
    assert!(arrived.get() > 100, "only {} requests reached the app, too few to be meaningful", arrived.get());
}

fn response_streams() -> impl Strategy<Value = String> {
    const STATUS_OK: &str = "HTTP/1.1 200 OK\r\n";
    let poison = format!("{STATUS_OK}Content-Length: 4\r\n\r\nEVIL");
    let samples = vec![
        format!("{STATUS_OK}Content-Length: {}\r\n\r\n{poison}", poison.len()),
        format!("{STATUS_OK}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{poison}\r\n0\r\n\r\n", poison.len()),
        format!("HTTP/1.1 100 Continue\r\n\r\n{STATUS_OK}Content-Length: 0\r\n\r\n"),
        format!("HTTP/1.1 304 Not Modified\r\nContent-Length: {}\r\n\r\n", poison.len()),
        "HTTP/1.1 204 No Content\r\n\r\n".to_owned(),
        poison,
    ];

    let parts = prop::collection::vec(prop::sample::select(samples), 1..3);
    let edits = prop::collection::vec((any::<prop::sample::Index>(), any::<bool>(), fragments()), 0..3);
    (parts, edits).prop_map(|(parts, edits)| mutate(parts.concat(), edits))
}

#[test]
fn mutated_responses_cannot_poison_pool() {
    let fixture = Fixture::start();
    let mut runner =
        TestRunner::new(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() });
    let outcome = runner.run(&response_streams(), |bytes| {
        fixture.app().take_requests();
        serve_once(&fixture, &bytes, AfterResponse::ExpectNoReuse);
        let identity = fixture.node.svid("x");
        let mut tls = fixture.node.connect_mtls(Some(&identity), HTTPS_PORT).unwrap();

        // An incomplete response never finishes, so stop reading once all of it has had time to arrive.
        tls.tcp().set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        tls.send(ORDER_REQUEST);
        wait_until("the app receives the request", || !fixture.app().requests().is_empty());

        let first = tls.read_response();
        if first.is_err() {
            drop(tls);
            fixture.wait_until_idle();
        }

        let next = fixture.node.connect_mtls(Some(&identity), HTTPS_PORT).unwrap().round_trip(ORDER_REQUEST);
        let is_honest = next.status == 200 && next.text() == "honest";
        prop_assert!(is_honest, "app sent {bytes:?}, first response: {first:?}, next response: {next:?}");
        Ok(())
    });
    assert!(outcome.is_ok(), "{outcome:?}");
}

fn is_authorized(head: &str, xfcc: &str) -> bool {
    let mut lines = head.lines();
    let request_line: Vec<_> = lines.next().unwrap_or_default().split(' ').collect();
    let fields: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
    let [method, target, "HTTP/1.1"] = request_line[..] else { return false };
    let path = target.split('?').next().unwrap_or_default();
    let is_normalized = !path.contains("..") && !path.contains("%2E") && !path.contains("%25") && !path.contains("//");

    let header_name = |field: &str| field.split(':').next().unwrap_or_default().trim().replace('_', "-");
    let count_header = |name: &str| fields.iter().filter(|field| header_name(field).eq_ignore_ascii_case(name)).count();
    ["GET", "HEAD", "POST", "PUT"].contains(&method)
        && path.starts_with("/v1/orders/")
        && is_normalized
        && count_header("host") == 1
        && count_header("x-forwarded-client-cert") == 1
        && fields.contains(&&*format!("x-forwarded-client-cert: {xfcc}"))
        && count_header("x-http-method-override") == 0
        && count_header("content-length") + count_header("transfer-encoding") <= 1
}

/// Serves requests with a deliberately lenient parser, which accepts bare LF, prefers the first `Content-Length` to
/// `Transfer-Encoding`, and ignores trailing garbage in sizes.
fn serve_leniently(mut link: GuestStream, app: &AppLog) {
    let mut buffer = Vec::new();
    let mut chunk = [0; 4096];
    while let Ok(read @ 1..) = link.read(&mut chunk) {
        buffer.extend_from_slice(&chunk[..read]);
        while let Some((head, consumed)) = parse_leniently(&String::from_utf8_lossy(&buffer)) {
            buffer.drain(..consumed);
            app.record(&head);
            if link.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").is_err() {
                return;
            }
        }
    }
}

fn parse_leniently(text: &str) -> Option<(String, usize)> {
    let ends = [text.find("\n\r\n").map(|offset| offset + 3), text.find("\n\n").map(|offset| offset + 2)];
    let end = ends.into_iter().flatten().min()?;

    let head = text[..end].to_owned();
    let value = |name: &str| {
        let fields = head.lines().filter_map(|line| line.split_once(':'));
        let mut matching = fields.filter(|(key, _)| key.trim().replace('_', "-").eq_ignore_ascii_case(name));
        matching.next().map(|(_, value)| value.trim().to_owned())
    };

    if let Some(length) = value("content-length") {
        let digits: String = length.chars().take_while(char::is_ascii_digit).collect();
        let consumed = end + digits.parse::<usize>().unwrap_or(0);
        return (consumed <= text.len()).then_some((head, consumed));
    }

    let mut consumed = end;
    if value("transfer-encoding").is_some_and(|coding| coding.to_lowercase().contains("chunked")) {
        loop {
            let line_end = consumed + text[consumed..].find('\n')? + 1;
            let digits: String = text[consumed..line_end].chars().take_while(char::is_ascii_hexdigit).collect();
            let size = usize::from_str_radix(&digits, 16).unwrap_or(0);
            if size == 0 {
                let trailers = &text[line_end..];
                consumed = line_end + if trailers.starts_with("\r\n") { 2 } else { trailers.find("\n\r\n")? + 3 };
                break;
            }

            consumed = line_end + size + text.get(line_end + size..)?.find('\n')? + 1;
        }
    }

    Some((head, consumed))
}
