//! Hosts that answer well in HTTP/1.1 and not in HTTP/2.

use nova_testkit::h2::{Event, GOAWAY, H2};
use nova_testkit::secure::{Connection, Host, TlsServer, serve_h1, speaks};
use nova_testkit::{B, Node, RULES, X};

use super::support::{H2_FIRST, ask, certificate, start, tunnel};

/// What servers put into answers of HTTP/2 that belongs to HTTP/1.1, and other things that clients do not take.
const FAULTS: &[(&str, &str)] = &[
    ("keep-alive", "timeout=5"),
    ("connection", "keep-alive"),
    ("transfer-encoding", "chunked"),
    ("upgrade", "h2,h2c"),
    ("proxy-connection", "close"),
    ("X-Upper-Case", "1"),
    // Ends the connection.
    ("", ""),
];

fn host(node: &Node, fault: (&'static str, &'static str)) -> Host {
    let serve = move |connection: &Connection, tls: TlsServer| {
        if connection.alpn != "h2" {
            return serve_h1(connection, tls);
        }
        let Ok(mut h2) = H2::server(tls) else { return };
        while let Ok(event) = h2.event() {
            let Event::Headers { stream, fields, .. } = event else { continue };
            connection.saw_fields(&fields);
            if fault.0.is_empty() {
                // PROTOCOL_ERROR
                h2.send(GOAWAY, 0, 0, &[0, 0, 0, 0, 0, 0, 0, 1]);
                // To close with something unread would be a reset, which may take the word back.
                while h2.event().is_ok() {}
                return;
            }
            h2.headers(stream, &[(":status", "200"), fault], false);
            let _ = h2.try_bytes(&nova_testkit::h2::frame(0, 1, stream, b"fine"));
        }
    };
    Host::start(&format!("{}:9443", node.ip(80)), speaks(&certificate(node), H2_FIRST), serve)
}

fn versions(host: &Host) -> Vec<String> {
    host.log.all().into_iter().map(|seen| seen.alpn).collect()
}

#[test]
fn a_host_whose_http2_does_not_work_is_reached_in_http1_and_that_is_remembered() {
    for fault in FAULTS {
        let node = start();
        let host = host(&node, *fault);
        let url = "http://api.test:9443/v1/a";
        assert_eq!(ask(&mut node.proxy(X), "GET", url, "\r\n").status, 200, "{fault:?}");
        assert_eq!(versions(&host), ["h2", "http/1.1"], "{fault:?}");
        // The two data-plane threads learn it each for itself; new rules change nothing of it.
        for _ in 0..6 {
            assert_eq!(ask(&mut node.proxy(X), "GET", url, "\r\n").status, 200, "{fault:?}");
        }
        node.publish(nova_testkit::RULES);
        let mut h2 = tunnel(&node, "api.test:9443");
        for stream in [1, 3, 5] {
            h2.headers(stream, &super::support::fields("GET", "api.test:9443", "/v1/a"), true);
            assert_eq!(h2.reply(stream).status(), 200, "{fault:?}");
        }
        for _ in 0..4 {
            assert_eq!(ask(&mut node.proxy(X), "POST", url, "Content-Length: 4\r\n\r\nbody").status, 200, "{fault:?}");
        }
        assert!(
            versions(&host).iter().filter(|version| *version == "h2").count() <= 2,
            "{fault:?}: {:?}",
            versions(&host)
        );
    }
}

#[test]
fn what_one_workload_finds_out_about_a_host_changes_no_call_of_another() {
    let node = start();
    let b_too = "  - {id: b-to-api, tenant: t, from: {workload: b}, to: {external: api.test, port: 9443, ca: web-ca, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/v1/**']}}\n";
    node.publish(&format!("{RULES}{b_too}"));
    let host = host(&node, FAULTS[0]);
    let get = |pod: &str| ask(&mut node.proxy(pod), "GET", "http://api.test:9443/v1/a", "\r\n").status;
    // Both data-plane threads learn it for x.
    assert_eq!([(); 6].map(|()| get(X)), [200; 6]);
    let before = versions(&host).len();
    assert_eq!(get(B), 200);
    assert_eq!(versions(&host)[before..], ["h2", "http/1.1"], "b finds it out for itself");
}

#[test]
fn what_such_a_host_may_have_acted_on_is_not_sent_again() {
    let node = start();
    let host = host(&node, FAULTS[0]);
    let mut link = node.proxy(X);
    let url = "http://api.test:9443/v1/a";
    let mut post = || ask(&mut link, "POST", url, "Content-Length: 4\r\n\r\nbody").status;
    assert_eq!(post(), 502);
    assert_eq!(versions(&host), ["h2"], "once, and not again");
    assert_eq!(post(), 200, "the next one goes where answers are understood");
    assert_eq!(versions(&host), ["h2", "http/1.1"]);
}
