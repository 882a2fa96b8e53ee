//! Message framing (items 42 to 50 of the request smuggling checklist).

use nova_testkit::assert_all_fields;

use super::support::{CHUNKED_HEAD, ExpectedRequest, Fixture, HOST, ORDER_REQUEST, SMUGGLED, get, get_order, post};

#[test]
fn rejects_length_with_chunked() {
    let fixture = Fixture::start();
    let length = "Content-Length: 6\r\n";

    let chunked = "Transfer-Encoding: chunked\r\n";
    let body = format!("0\r\n\r\n{SMUGGLED}");
    let cases = [
        post(&format!("{length}{chunked}"), &body),
        post(&format!("{chunked}{length}"), &body),
        post(&format!("{length}X: y\r\n{chunked}"), &body),
        post(&format!("Content-Length: 0\r\n{chunked}"), &body),
        post(&format!("{length}transfer-ENCODING: chunked\r\n"), &body),
        post(&format!("{length}Transfer-Encoding: identity\r\n"), &body),
    ];

    fixture.assert_malformed(&cases);
    let records = fixture.node.expect_records(6, &[("reason", "malformed"), ("detail", "length_and_chunked")]);
    assert_all_fields(&records, &[("kind", "connection"), ("verdict", "deny")]);
}

#[test]
fn rejects_duplicate_content_length() {
    let fixture = Fixture::start();
    fixture.assert_malformed(&[
        post("Content-Length: 5\r\nContent-Length: 0\r\n", "hello"),
        post("Content-Length: 0\r\nContent-Length: 5\r\n", "hello"),
        post("Content-Length: 5\r\nContent-Length: 5\r\n", "hello"),
        post("Content-Length: 5\r\nX: y\r\ncontent-length: 5\r\n", "hello"),
        post("Content-Length: 5, 5\r\n", "hello"),
        post("Content-Length: 5,5\r\n", "hello"),
        post("Content-Length: 0, 5\r\n", "hello"),
        post("Content_Length: 5\r\n", "hello"),
        post("Content-Length: 5\r\nContent_Length: 0\r\n", "hello"),
    ]);
}

#[test]
fn accepts_only_single_chunked_coding() {
    let fixture = Fixture::start();
    let body = format!("0\r\n\r\n{SMUGGLED}");
    let with_coding = |value: &str| post(&format!("Transfer-Encoding:{value}\r\n"), &body);

    let values = [
        " chunked, identity",
        " identity, chunked",
        " xchunked",
        " gzip, chunked",
        " chunked,",
        ", chunked",
        " chunked, chunked",
        "\x0bchunked",
        " \"chunked\"",
        " chunked;q=1",
        " identity",
        "",
    ];

    fixture.assert_malformed(&values.map(with_coding));
    fixture.assert_malformed(&[
        post("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n", &body),
        post("Transfer-Encoding: chunked\r\nTransfer-Encoding: x\r\n", &body),
        post("Transfer_Encoding: chunked\r\n", &body),
        post("Transfer-Encoding : chunked\r\n", &body),
        post("X: y\r\n Transfer-Encoding: chunked\r\n", &body),
        format!("POST /v1/orders/42 HTTP/1.0\r\n{HOST}Transfer-Encoding: chunked\r\n\r\n{body}"),
    ]);

    let valid = format!("{CHUNKED_HEAD}5\r\nhello\r\n0\r\n\r\n");
    fixture.assert_forwards_pipelined(&valid, ExpectedRequest::chunked_post("hello|"));
}

#[test]
fn rejects_invalid_header_names() {
    let fixture = Fixture::start();
    fixture.assert_malformed(&[
        get_order("X : y\r\n"),
        get_order("X\t: y\r\n"),
        get_order("Content-Length : 5\r\n"),
        get_order("X\x0b: y\r\n"),
        get_order(": y\r\n"),
        get_order("X\r\n"),
        get_order("X Y: z\r\n"),
        get_order("\"X\": y\r\n"),
        "GET /v1/orders/42 HTTP/1.1\r\nHost : service-a.t.nova\r\n\r\n".to_owned(),
    ]);
}

#[test]
fn rejects_bare_lf_and_cr() {
    let fixture = Fixture::start();
    fixture.assert_malformed(&[
        ORDER_REQUEST.replace("\r\n", "\n"),
        ORDER_REQUEST.replace("HTTP/1.1\r\n", "HTTP/1.1\n"),
        ORDER_REQUEST.replace("\r\n\r\n", "\r\n\n"),
        ORDER_REQUEST.replace("\r\n\r\n", "\n\r\n"),
        ORDER_REQUEST.replace("\r\n\r\n", "\r\n\r\r\n"),
        format!("\n{ORDER_REQUEST}"),
        get_order("X: y\nContent-Length: 5\r\n"),
        get_order("X: y\rContent-Length: 5\r\n"),
        get_order("X: y\r\r\n"),
        get_order("X: \r\r\n"),
        get("/v1/orders/4\r2", ""),
    ]);

    fixture.assert_rejects_chunks(&[
        "5\nhello\r\n0\r\n\r\n",
        "5\r\nhello\n0\r\n\r\n",
        "5\r\nhello\r\n0\n\n",
        "0\r\nX: y\n\r\n",
        "0\r\nX: \ry\r\n\r\n",
    ]);
}

#[test]
fn rejects_obs_fold() {
    let fixture = Fixture::start();
    fixture.assert_malformed(&[
        get_order("X: y\r\n z\r\n"),
        get_order("X: y\r\n\tz\r\n"),
        get_order("X:\r\n y\r\n"),
        get_order(" X: y\r\n"),
        get_order("X: y\r\n \r\n"),
        post("Transfer-Encoding:\r\n chunked\r\n", &format!("0\r\n\r\n{SMUGGLED}")),
        post("Content-Length: 5\r\n 0\r\n", "hello"),
        format!("GET /v1/orders/42 HTTP/1.1\r\n {HOST}\r\n"),
    ]);

    fixture.assert_rejects_chunks(&["0\r\nX: y\r\n z\r\n\r\n"]);
}

#[test]
fn rejects_control_and_non_ascii_bytes() {
    let fixture = Fixture::start();
    let mut cases = Vec::new();
    for byte in [0x00, 0x01, 0x08, 0x0b, 0x0c, 0x1b, 0x1f, 0x7f, 0x80, 0xa0, 0xc3, 0xff] {
        // Non-ASCII bytes are allowed only in header values.
        let in_value = ("GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\nX: a", "b\r\n\r\n");
        for (before, after) in [
            if byte < 0x80 { in_value } else { ("GET /v1", "/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n") },
            ("GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\nX", ": a\r\n\r\n"),
            ("GET /v1/orders/4", "2 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n"),
            ("GET /v1/orders/42?a", " HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n"),
            ("GE", "T /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n"),
            ("GET /v1/orders/42 HTTP/1.1\r\nHost: service-a", ".t.nova\r\n\r\n"),
        ] {
            cases.push([before.as_bytes(), &[byte], after.as_bytes()].concat());
        }
    }

    fixture.assert_malformed(&cases);
}

#[test]
fn rejects_non_decimal_content_length() {
    let fixture = Fixture::start();
    let values = [
        "+5",
        "-5",
        "0x5",
        "05",
        "5.0",
        "5e0",
        "5_0",
        "",
        "\"5\"",
        "5;x",
        "18446744073709551616",
        "18446744073709551621",
        "9223372036854775808",
        "99999999999999999999999999999999999999",
    ];

    fixture.assert_malformed(&values.map(|value| post(&format!("Content-Length: {value}\r\n"), "hello")));
    fixture.assert_forwards_pipelined(&post("Content-Length: 5\r\n", "hello"), ExpectedRequest::sized_post());
}

#[test]
fn rejects_invalid_chunks_and_extensions() {
    let fixture = Fixture::start();
    let long_extension = format!("5;{}\r\nhello\r\n0\r\n\r\n", "x".repeat(20_000));
    let smuggled = format!("5\r\nhello\r\n0\r\n\r{SMUGGLED}");
    fixture.assert_rejects_chunks(&[
        "5;a\nhello\r\n0\r\n\r\n",
        "5;a=b\r\nhello\r\n0\r\n\r\n",
        "5;\r\nhello\r\n0\r\n\r\n",
        "5 \r\nhello\r\n0\r\n\r\n",
        " 5\r\nhello\r\n0\r\n\r\n",
        "00000000000000005\r\nhello\r\n0\r\n\r\n",
        "10000000000000005\r\nhello\r\n0\r\n\r\n",
        "ffffffffffffffff\r\nhello\r\n0\r\n\r\n",
        "0x5\r\nhello\r\n0\r\n\r\n",
        "-5\r\nhello\r\n0\r\n\r\n",
        "5,5\r\nhello\r\n0\r\n\r\n",
        "\r\n5\r\nhello\r\n0\r\n\r\n",
        "5\r\nhelloX\r\n0\r\n\r\n",
        "5\r\nhello0\r\n\r\n",
        "5\r\nhello\r\n\r\n0\r\n\r\n",
        "6\r\nhello\r\n0\r\n\r\n",
        "0\r\n\rX\r\n\r\n",
        &long_extension,
        &smuggled,
    ]);
}
