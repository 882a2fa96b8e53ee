//! Parent proxies: routing, authentication and error mapping. Tests assert on the bytes that the proxy and the upstream
//! received.

use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nova_identity::DevCa;
use nova_testkit::upstream::tls::{LeafCert, TlsUpstream, dns};
use nova_testkit::{
    GuestStream, Node, NodeOptions, POD_X, RULES, Shared, TIMEOUT, Upstream, assert_fields, boot_token, client_config,
    has_fields, read_head, read_response, read_response_with, wait_until, yaml_patch,
};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection, StreamOwned};
use serde_json::json;

const PROXY_AUTH_HEADER: &str = "proxy-authorization: Basic dXNlcjpzM2NyZXQtcGFyZW50";

/// A scripted proxy that records every request head. After sending [`CONNECT_OK`], it relays bytes to a fixed address.
struct ParentProxy {
    upstream: Upstream,
    heads: Shared<Vec<String>>,
    response: Shared<Vec<u8>>,
}

const CONNECT_OK: &[u8] = b"HTTP/1.1 200 Connection established\r\nVia: 1.1 corp\r\n\r\n";

impl ParentProxy {
    /// Listens on `NET.60:3128` and relays to `to`.
    fn start(node: &Node, to: &str) -> Self {
        let heads = Shared::<Vec<String>>::default();
        let response = Shared::<Vec<u8>>::default();
        *response.lock().unwrap() = CONNECT_OK.to_vec();
        let recorded_heads = Arc::clone(&heads);

        let scripted = Arc::clone(&response);
        let to = to.to_owned();
        let upstream = Upstream::start(&node.addr(60, 3128), move |mut stream| {
            let Ok(head) = read_head(&mut stream) else { return };
            recorded_heads.lock().unwrap().push(head);
            let reply = scripted.lock().unwrap().clone();
            let _ = stream.write_all(&reply);

            if reply == CONNECT_OK {
                relay(stream, &to);
            } else if reply.is_empty() || !reply.ends_with(b"\r\n\r\n") {
                // Keep the connection open without sending more.
                let _ = stream.read(&mut [0; 1]);
            }
        });
        Self { upstream, heads, response }
    }

    fn heads(&self) -> Vec<String> {
        self.heads.lock().unwrap().clone()
    }

    fn set_response(&self, reply: &[u8]) {
        *self.response.lock().unwrap() = reply.to_vec();
    }
}

fn relay(mut client: TcpStream, to: &str) {
    let Ok(mut upstream) = TcpStream::connect(to) else { return };
    let mut upstream_read = upstream.try_clone().unwrap();
    let mut client_write = client.try_clone().unwrap();
    std::thread::spawn(move || {
        let _ = io::copy(&mut upstream_read, &mut client_write);
        let _ = client_write.shutdown(std::net::Shutdown::Both);
    });

    let _ = io::copy(&mut client, &mut upstream);
    let _ = upstream.shutdown(std::net::Shutdown::Write);
}

fn plan(extra_config: &str) -> NodeOptions {
    NodeOptions {
        log: "trace",
        sections: format!(
            "[[proxies]]\nname = \"corp\"\nurl = \"http://NET.60:3128\"\ncredential = \"corp.login\"\n{extra_config}"
        ),
        prepare: |dir, _| write_login(&dir.join("corp.login"), "user:s3cret-parent\n"),
        // The parent resolves the name, so this address is never dialed.
        hosts: vec![("api.test".to_owned(), "NET.250".to_owned())],
        ..NodeOptions::default().edit_rule("x-to-api", json!({"to": {"addresses": null, "via": "corp"}}))
    }
}

fn write_login(path: &std::path::Path, text: &str) {
    let temp_path = path.with_extension("new");
    fs::write(&temp_path, text).unwrap();
    fs::set_permissions(&temp_path, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(temp_path, path).unwrap();
}

const API_REQUEST: &str = "GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: api.test:9443\r\n\r\n";

#[test]
fn connects_by_name_with_credentials() {
    let node = Node::start_with(plan(""));
    let address = node.addr(80, 9443);
    let host = node.api_upstream(&["h2", "http/1.1"]);
    let parent = ParentProxy::start(&node, &address);

    let mut link = node.connect_proxy(POD_X);
    for _ in 0..3 {
        assert_eq!(link.round_trip(API_REQUEST).status, 200);
    }

    assert_eq!(
        parent.heads(),
        [format!("CONNECT api.test:9443 HTTP/1.1\r\nhost: api.test:9443\r\n{PROXY_AUTH_HEADER}\r\n\r\n")]
    );
    assert_eq!(
        parent.upstream.peers.lock().unwrap().clone(),
        [node.ip(11)],
        "the dial should use the workload's address"
    );

    let requests = host.log.requests();
    assert_eq!((requests.len(), host.upstream.accepted()), (3, 1), "all requests should share one tunnel");
    assert!(requests.iter().all(|request| request.alpn == "h2" && !request.head.contains("proxy-")), "{requests:#?}");

    let record = node.expect_records(3, &[("kind", "request"), ("rule", "x-to-api")]).remove(0);
    assert_eq!(record["dest_addr"], node.addr(60, 3128));

    // Other rules on the node still connect directly.
    let plain = node.plain_upstream();
    let direct = link.round_trip("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    assert_eq!((direct.status, plain.accepted(), parent.upstream.accepted()), (200, 1, 1));

    for secret in ["s3cret-parent", "dXNlcjpzM2NyZXQtcGFyZW50"] {
        assert!(!node.log().contains(secret));
        assert!(!node.audit_records().iter().any(|record| record.to_string().contains(secret)));
    }
}

#[test]
fn maps_parent_errors_to_502() {
    let node = Node::start_with(plan(""));
    let address = node.addr(80, 9443);
    let host = node.api_upstream(&[]);
    let unreachable = node.send_egress(API_REQUEST);
    assert_eq!(unreachable.status, 502, "{unreachable:?}");
    assert_fields(&node.egress_record(&unreachable), &[("reason", "upstream_proxy"), ("detail", "proxy_unreachable")]);

    let parent = ParentProxy::start(&node, &address);
    let auth_required = b"HTTP/1.1 407 Proxy Authentication Required\r\nProxy-Authenticate: Basic realm=\"corp\"\r\n\
        Content-Length: 3\r\n\r\nno!\r\n\r\n";

    let oversized_head = format!("HTTP/1.1 200 OK\r\n{}", "x: y\r\n".repeat(4000));
    let too_many_headers = format!("HTTP/1.1 200 OK\r\n{}\r\n", "x: y\r\n".repeat(100));
    for (reply, detail) in [
        (&auth_required[..], "proxy_login"),
        (b"HTTP/1.1 403 Forbidden\r\n\r\n", "proxy_forbidden"),
        (b"HTTP/1.0 503 Service Unavailable\r\n\r\n", "proxy_status"),
        (b"HTTP/1.1 302 Found\r\nLocation: http://login.corp/\r\n\r\n", "proxy_status"),
        (b"HTTP/1.1 101 Switching Protocols\r\n\r\n", "proxy_malformed"),
        (b"SSH-2.0-OpenSSH_9.6\r\n\r\n", "proxy_malformed"),
        (b"<html>\r\n\r\n", "proxy_malformed"),
        (oversized_head.as_bytes(), "proxy_malformed"),
        (too_many_headers.as_bytes(), "proxy_malformed"),
    ] {
        parent.set_response(reply);
        let response = node.send_egress(API_REQUEST);
        assert_eq!(response.status, 502, "{detail}: {response:?}");
        assert!(!response.head.to_ascii_lowercase().contains("proxy-auth"), "{response:?}");
        let record = node.egress_record(&response);
        let fields = [("verdict", "error"), ("reason", "upstream_proxy"), ("detail", detail)];
        assert!(has_fields(&record, &fields), "{}: {record}", String::from_utf8_lossy(&reply[..reply.len().min(40)]));
    }

    assert!(host.log.requests().is_empty());
    assert_eq!(host.upstream.accepted(), 0);
}

#[test]
fn times_out_silent_parent() {
    let node = Node::start_with(plan(""));
    let parent = ParentProxy::start(&node, "127.0.0.1:1");
    parent.set_response(b"");
    let mut link = node.connect_proxy(POD_X);
    link.stream.set_read_timeout(Some(TIMEOUT * 3)).unwrap();
    let response = link.round_trip(API_REQUEST);
    assert_eq!(response.status, 504, "{response:?}");
    assert_fields(&node.egress_record(&response), &[("reason", "upstream_timeout"), ("detail", "proxy_timeout")]);
}

#[test]
fn forbids_loopback_parent_outside_lab() {
    let node = Node::start_with(NodeOptions { lab: false, ..plan("[egress]\nproxy = \"corp\"\n") });
    let parent = ParentProxy::start(&node, &node.addr(80, 8080));
    let response = node.send_egress("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    assert_eq!((response.status, parent.upstream.accepted()), (502, 0), "{response:?}");
    let record = node.egress_record(&response);
    assert_fields(&record, &[("reason", "upstream_proxy"), ("detail", "proxy_forbidden_address")]);
}

#[test]
fn routes_through_default_parent() {
    let extra_config = "[egress]\nproxy = \"corp\"\ndirect = [\"dep.test\"]\n";

    // `unknown.test` does not resolve on this node, so it must reach the parent by name.
    let unknown = json!({"to": {"external": "unknown.test"}});
    let rules = yaml_patch::edit(RULES, json!({"rules": {"x-to-plain": unknown, "b-to-plain": unknown}}));
    let range = "  - {id: to-range, tenant: t, from: {workload: x}, to: {cidr: NET.0/24, port: 8443}}\n";
    let node = Node::start_with(NodeOptions { rules: format!("{rules}{range}"), ..plan(extra_config) });
    let plain = node.plain_upstream();
    let parent = ParentProxy::start(&node, &node.addr(80, 8080));
    let mut link = node.connect_proxy(POD_X);
    let response = link.round_trip("GET http://unknown.test:8080/a HTTP/1.1\r\nHost: unknown.test:8080\r\n\r\n");
    assert_eq!((response.status, plain.accepted()), (200, 1), "{response:?}");
    assert!(parent.heads()[0].starts_with("CONNECT unknown.test:8080 HTTP/1.1\r\n"), "{:?}", parent.heads());

    // The SSRF guard still applies to IP literals.
    let own_listener = format!("CONNECT {}:8443 HTTP/1.1\r\nHost: x\r\n\r\n", node.ip(31));
    let response = node.send_egress(&own_listener);
    assert_eq!(response.status, 403, "{response:?}");
    assert_fields(&node.egress_record(&response), &[("reason", "address_forbidden")]);

    // Workloads and hosts listed in `direct` bypass the parent.
    let response =
        link.round_trip("GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n");
    assert_eq!(response.status, 200, "{response:?}");

    let dep = Upstream::start(&node.addr(80, 5432), |mut stream| {
        let _ = stream.write_all(b"direct");
    });
    let mut tunnel = node.guest(POD_X).dial(2, boot_token(POD_X), "dep.test:5432");
    let mut greeting = [0; 6];
    tunnel.read_exact(&mut greeting).unwrap();
    assert_eq!((&greeting, dep.accepted(), parent.upstream.accepted()), (b"direct", 1, 1));

    // Opaque tunnels use the parent too. Bytes that directly follow its response head are preserved.
    parent.set_response(b"HTTP/1.1 200 OK\r\n\r\nhello from the server\n");
    let mut tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
    let mut greeting = [0; 22];
    tunnel.read_exact(&mut greeting).unwrap();
    assert_eq!(&greeting, b"hello from the server\n");
    assert!(parent.heads().last().is_some_and(|head| head.starts_with("CONNECT tcp.test:5432 ")));
}

#[test]
fn verifies_https_parent_against_its_ca() {
    let node = Node::start_with(NodeOptions {
        prepare: |dir, ca| {
            write_login(&dir.join("corp.login"), "user:s3cret-parent");
            fs::write(dir.join("corp-ca.pem"), ca.certificate_pem()).unwrap();
        },
        hosts: vec![("proxy.test".to_owned(), "NET.60".to_owned())],
        sections: "[[proxies]]\nname = \"corp\"\nurl = \"https://proxy.test:3129\"\nca = \"corp-ca.pem\"\n\
                   credential = \"corp.login\"\n"
            .to_owned(),
        ..plan("")
    });

    let address = node.addr(80, 9443);
    let host = node.api_upstream(&["h2"]);
    let heads: Shared<Vec<String>> = Arc::default();

    let untrusted_ca = DevCa::generate().unwrap();
    let config_for =
        |ca: &DevCa, name| LeafCert::issued_by(ca, |params| params.subject_alt_names = dns(&[name])).server_config(&[]);
    let proxy = TlsUpstream::start(&node.addr(60, 3129), config_for(&untrusted_ca, "proxy.test"), {
        let heads = Arc::clone(&heads);
        let address = address.clone();
        move |_, mut tls| {
            let Ok(head) = read_head(&mut tls) else { return };
            heads.lock().unwrap().push(head);
            let _ = tls.write_all(CONNECT_OK);
            relay_tls(tls, &address);
        }
    });

    for config in [config_for(&untrusted_ca, "proxy.test"), config_for(&node.ca, "other.test")] {
        proxy.set_config(config);
        let response = node.send_egress(API_REQUEST);
        assert_eq!(response.status, 502, "{response:?}");
        assert_fields(&node.egress_record(&response), &[("reason", "upstream_proxy"), ("detail", "proxy_identity")]);
    }

    assert!(heads.lock().unwrap().is_empty(), "credentials were sent to an unverified proxy");
    proxy.set_config(config_for(&node.ca, "proxy.test"));
    let response = node.send_egress(API_REQUEST);
    assert_eq!(response.status, 200, "{response:?}");
    assert!(heads.lock().unwrap()[0].contains(PROXY_AUTH_HEADER));
    assert_eq!(host.log.requests().remove(0).alpn, "h2", "expected upstream TLS nested in proxy TLS");
}

/// Relays bytes between a TLS stream and `to`, polling each direction alternately. This suffices for request-response
/// traffic.
fn relay_tls(mut client: StreamOwned<ServerConnection, TcpStream>, to: &str) {
    let Ok(mut upstream) = TcpStream::connect(to) else { return };
    let poll_interval = Some(Duration::from_millis(20));
    client.sock.set_read_timeout(poll_interval).unwrap();
    upstream.set_read_timeout(poll_interval).unwrap();
    while forward_once(&mut client, &mut upstream).is_ok() && forward_once(&mut upstream, &mut client).is_ok() {}
}

/// Forwards one read, unless it times out. Fails at end of stream.
fn forward_once(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
    let mut buffer = [0; 16 * 1024];
    match from.read(&mut buffer) {
        Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
        Ok(read) => to.write_all(&buffer[..read]),
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => Ok(()),
        Err(error) => Err(error),
    }
}

#[test]
fn reloads_login_unless_world_readable() {
    let node = Node::start_with(plan(""));
    let address = node.addr(80, 9443);
    let _host = node.api_upstream(&["h2"]);
    let parent = ParentProxy::start(&node, &address);
    assert_eq!(node.send_egress(API_REQUEST).status, 200);

    write_login(&node.dir.path().join("corp.login"), "user:other");
    wait_until("the new login is in use", || {
        assert_eq!(node.send_egress(API_REQUEST).status, 200);
        parent.heads().last().is_some_and(|head| head.contains("Basic dXNlcjpvdGhlcg=="))
    });

    // A file that other users can read is ignored with a warning, and the previous login stays in use.
    let path = node.dir.path().join("corp.login");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    fs::write(&path, "user:exposed").unwrap();
    node.wait_for_warning("corp");
    node.publish(&plan("").rules);
    assert_eq!(node.send_egress(API_REQUEST).status, 200);
    assert!(parent.heads().last().is_some_and(|head| head.contains("Basic dXNlcjpvdGhlcg==")));
}

#[test]
fn fails_closed_on_unknown_parent() {
    let node = Node::start_with(NodeOptions { rules: plan("").rules, ..NodeOptions::default() });
    let host = Upstream::http(&node.addr(80, 9443));
    let response = node.send_egress(API_REQUEST);
    assert_fields(&node.egress_record(&response), &[("reason", "upstream_proxy"), ("detail", "proxy_unknown")]);

    // A rule that names another proxy does not fall back to the default one.
    let other = json!({"to": {"via": "other"}});
    let node = Node::start_with(plan("[egress]\nproxy = \"corp\"\n").edit_rule("x-to-api", other));
    let parent = ParentProxy::start(&node, &node.addr(80, 9443));
    let response = node.send_egress(API_REQUEST);
    assert_eq!(response.status, 502, "{response:?}");
    assert_fields(&node.egress_record(&response), &[("reason", "upstream_proxy"), ("detail", "proxy_unknown")]);
    assert_eq!((host.accepted(), parent.upstream.accepted()), (0, 0));
}

/// Performs the app's TLS handshake over an open tunnel.
fn app_tls(link: GuestStream, name: &str) -> io::Result<StreamOwned<ClientConnection, GuestStream>> {
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let client = ClientConnection::new(client_config(None), name).unwrap();
    let mut tls = StreamOwned::new(client, link);
    while tls.conn.is_handshaking() {
        tls.conn.complete_io(&mut tls.sock)?;
    }
    Ok(tls)
}

/// Opens a CONNECT tunnel and a SOCKS5 tunnel to `tls.test`, and returns each with its reply code.
fn open_tunnels(node: &Node) -> [(String, GuestStream); 2] {
    let mut connect = node.connect_proxy(POD_X);
    connect.send("CONNECT tls.test:9443 HTTP/1.1\r\nHost: tls.test:9443\r\n\r\n");
    let head = read_head(&mut connect).unwrap();
    let mut socks = node.connect_proxy(POD_X);
    socks.send([5, 1, 0]);
    socks.send([&[5, 1, 0, 3, 8][..], b"tls.test", &9443_u16.to_be_bytes()].concat());
    let mut reply = [0; 12];
    socks.read_exact(&mut reply).unwrap();
    [(head[9..12].to_owned(), connect), (reply[3].to_string(), socks)]
}

#[test]
fn passes_app_tls_through_parent() {
    let passthrough_rule = "  - {id: through, tenant: t, from: {workload: x}, to: {external: tls.test, port: 9443, via: corp}, tls: passthrough}\n";
    let node = Node::start_with(plan("").with_rules(passthrough_rule));
    let address = node.addr(80, 9443);
    let host = TlsUpstream::start_ok(&address, node.web_tls_config("tls.test", &[]));
    let parent = ParentProxy::start(&node, &address);

    // A ClientHello for another host is not forwarded on either tunnel.
    for (code, link) in open_tunnels(&node) {
        assert!(code == "200" || code == "0", "{code}");
        assert!(app_tls(link, "other.test").is_err());
    }

    node.expect_records(2, &[("kind", "close"), ("rule", "through"), ("reason", "sni_mismatch")]);
    assert_eq!((host.log.requests().len(), host.payload_bytes.load(Ordering::SeqCst)), (0, 0));

    for (code, link) in open_tunnels(&node) {
        assert!(code == "200" || code == "0", "{code}");
        let mut tls = app_tls(link, "tls.test").unwrap();
        tls.write_all(b"GET /v1/a HTTP/1.1\r\nHost: tls.test\r\n\r\n").unwrap();
        assert_eq!(read_response(&mut tls).unwrap().status, 200);

        tls.conn.send_close_notify();
        tls.flush().unwrap();
        tls.sock.finish();
        assert!(tls.sock.read_remaining().is_ok(), "expected a clean close");
    }

    assert_eq!(host.log.requests().len(), 2);
    let heads = parent.heads();
    let expected = format!("CONNECT tls.test:9443 HTTP/1.1\r\nhost: tls.test:9443\r\n{PROXY_AUTH_HEADER}\r\n\r\n");
    assert!(!heads.is_empty() && heads.iter().all(|head| *head == expected), "{heads:#?}");

    let closes = node.expect_records(2, &[("kind", "close"), ("rule", "through"), ("close", "done")]);
    for record in closes {
        assert_fields(&record, &[("dest_host", "tls.test"), ("dest_addr", &node.addr(60, 3128))]);
    }

    // A denial by the parent is reported as an upstream failure.
    parent.set_response(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(open_tunnels(&node).map(|(code, _)| code), ["502", "1"]);
    node.expect_records(2, &[("dest_host", "tls.test"), ("reason", "upstream_proxy")]);
}

#[test]
fn limits_wildcard_names_through_parent() {
    let wildcard_rule =
        "  - {id: wide, tenant: t, from: {workload: x}, to: {external: '*.wide.test', port: 443, via: corp}}\n";
    let plan = plan("").with_limits("x", json!({"lookups_per_second": 5}));
    let node = Node::start_with(plan.with_rules(wildcard_rule));
    let parent = ParentProxy::start(&node, &node.addr(80, 9443));

    let connect = |name: &str| {
        let request = format!("CONNECT {name}.wide.test:443 HTTP/1.1\r\nHost: x\r\n\r\n");
        let mut link = node.connect_proxy(POD_X);
        link.send(request);
        read_response_with(&mut link, true).unwrap().status
    };

    for (name, detail) in
        [("a.b.c.d".to_owned(), "name_labels"), (["x".repeat(60), "y".repeat(60)].join("."), "name_length")]
    {
        assert_eq!(connect(&name), 403, "{name}");
        node.expect_record(&[("reason", "name_forbidden"), ("detail", detail)]);
    }

    assert_eq!(parent.upstream.accepted(), 0, "forbidden names must not reach the parent");
    assert_eq!(connect("a.b.c"), 200);

    let start = Instant::now();
    assert!((0..25).all(|n| connect(&format!("data-{n}")) == 200));
    assert!(start.elapsed() > Duration::from_secs(3), "the lookup rate limit should apply with a parent too");
}
