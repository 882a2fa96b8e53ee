//! NTLM and Negotiate, which authenticate a connection instead of a request.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::mpsc;

use nova_testkit::http::h2::{Event, H2Conn, find_field};
use nova_testkit::upstream::tls::{TlsUpstream, server_tls_config};
use nova_testkit::{
    GuestStream, HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, TIMEOUT, Upstream, header, read_head, read_request,
    read_response_with,
};

use super::support::{ALPN_H2_FIRST, pseudo_headers, start_api_host};
use crate::grpc::support::{self as grpc, GET, GRPC_PORT};

const WORKLOAD: &str = "http://service-a:8443/v1/orders/1";
const PLAIN: &str = "http://plain.test:8080/v1/orders/1";
const TLS: &str = "http://api.test:9443/v1/orders/1";

/// The starts of a client's two messages, and a server's minimal one (MS-NLMP, section 2.2.1).
const NEGOTIATE: &str = "TlRMTVNTUAAB";
const AUTHENTICATE: &str = "TlRMTVNTUAAD";
const CHALLENGE: &str = "TlRMTVNTUAACAAAAAAAAAAAAAAACAgAAASNFZ4mrze8=";

/// A server's state for one connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Login {
    None,
    Challenged,
    Complete,
}

impl Login {
    fn next(self, authorization: Option<&str>) -> Self {
        match authorization {
            None if self == Self::Complete => self,
            Some(token) if token.contains(NEGOTIATE) => Self::Challenged,
            Some(token) if token.contains(AUTHENTICATE) && self == Self::Challenged => Self::Complete,
            _ => Self::None,
        }
    }
}

/// Starts a node with one thread, so that all clients meet the same pools.
fn start(options: NodeOptions) -> Node {
    let node = Node::start_with(NodeOptions { workers: 1, ..options });
    node.guest(POD_A).serve(|link, _| _ = serve(link));
    node
}

/// Serves HTTP/1.1 until the connection closes, and returns its last state.
fn serve(mut stream: impl Read + Write) -> Login {
    let mut login = Login::None;
    while let Ok(request) = read_request(&mut stream) {
        login = login.next(header(&request, "authorization").as_deref());
        let head = match login {
            Login::None => "401 Unauthorized\r\nWWW-Authenticate: NTLM".to_owned(),
            Login::Challenged => format!("401 Unauthorized\r\nWWW-Authenticate: NTLM {CHALLENGE}"),
            Login::Complete => "200 OK".to_owned(),
        };

        let response = format!("HTTP/1.1 {head}\r\nContent-Length: 2\r\n\r\nhi");
        let _ = stream.write_all(response.as_bytes()).and_then(|()| stream.flush());
    }
    login
}

fn serve_http2(link: GuestStream) {
    let Ok(mut h2) = H2Conn::server(link) else { return };
    let mut login = Login::None;
    while let Ok(Event::Headers { stream, fields, .. }) = h2.next_event() {
        login = login.next(find_field(&fields, "authorization"));
        let status = if login == Login::Complete { "200" } else { "401" };
        h2.headers(stream, &[(":status", status)], true);
    }
}

fn get(client: &mut (impl Read + Write), url: &str, authorization: Option<&str>) -> u16 {
    let host = url.split('/').nth(2).unwrap();
    let field = authorization.map(|value| format!("Authorization: {value}\r\n")).unwrap_or_default();
    client.write_all(format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n{field}\r\n").as_bytes()).unwrap();
    client.flush().unwrap();

    read_response_with(client, false).unwrap().status
}

/// Logs in on one connection, while another sends a request after every step.
#[track_caller]
fn assert_private_login<C>(connect: impl Fn() -> C, mut send: impl FnMut(&mut C, Option<&str>) -> u16) {
    for scheme in ["NTLM", "negotiate"] {
        let mut user = connect();
        let mut other = connect();

        for (token, status) in [(None, 401), (Some(NEGOTIATE), 401), (Some(AUTHENTICATE), 200), (None, 200)] {
            let authorization = token.map(|token| format!("{scheme} {token}"));
            assert_eq!(send(&mut user, authorization.as_deref()), status, "{authorization:?}");
            assert_eq!(send(&mut other, None), 401, "after {authorization:?}");
        }

        drop(user);
        assert_eq!(send(&mut connect(), None), 401);
    }
}

#[test]
fn login_stays_with_its_client() {
    let node = start(NodeOptions::default());
    let _host = Upstream::start(&node.addr(80, 8080), |tcp| _ = serve(tcp));

    for url in [PLAIN, WORKLOAD] {
        assert_private_login(|| node.connect_proxy(POD_X), |client, token| get(client, url, token));
    }
}

/// Like [`serve`], but responds before it reads a body.
fn serve_early(mut stream: impl Read + Write) {
    let mut login = Login::None;
    while let Ok(head) = read_head(&mut stream) {
        login = login.next(header(&head, "authorization").as_deref());
        let status = if login == Login::Complete { 200 } else { 401 };
        let _ = write!(stream, "HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n");

        let length = header(&head, "content-length").unwrap().parse().unwrap();
        let _ = io::copy(&mut (&mut stream).take(length), &mut io::sink());
    }
}

#[test]
fn login_survives_early_challenge() {
    const LEN: usize = 300_000;

    let node = start(NodeOptions::default());
    node.guest(POD_A).serve(|link, _| serve_early(link));
    let _host = Upstream::start(&node.addr(80, 8080), serve_early);

    for url in [PLAIN, WORKLOAD] {
        let mut client = node.connect_proxy(POD_X);
        for (token, status) in [(NEGOTIATE, 401), (AUTHENTICATE, 200)] {
            let fields = format!("Host: a\r\nAuthorization: NTLM {token}\r\nContent-Length: {LEN}");
            let response = client.round_trip(format!("POST {url} HTTP/1.1\r\n{fields}\r\n\r\n"));
            assert_eq!((response.status, response.header("connection")), (status, None), "{url}");
            client.send(vec![b'x'; LEN]);
        }
    }
}

#[test]
fn certificate_does_not_share_login() {
    let node = start(NodeOptions::default());
    let svid = node.svid("x");

    let connect = || node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    assert_private_login(connect, |client, token| get(client, WORKLOAD, token));
}

#[test]
fn http2_does_not_share_login() {
    let node = start(grpc::options());
    node.guest(POD_A).serve(|link, _| serve_http2(link));
    let authority = format!("service-a:{GRPC_PORT}");

    let mut stream = 1;
    let call = |client: &mut H2Conn<GuestStream>, token: Option<&str>| {
        let mut fields = pseudo_headers("POST", &authority, GET);
        fields.extend(token.map(|token| ("authorization", token)));

        stream += 2;
        client.headers(stream, &fields, true);
        client.read_response(stream).status()
    };
    assert_private_login(|| H2Conn::client(node.open_tunnel(POD_X, &authority)), call);
}

#[test]
fn login_stays_with_one_replica() {
    let node = start(NodeOptions::default().with_host("service-a.t.nova", "NET.81, NET.82, NET.83"));
    let _replicas = [81, 82, 83].map(|n| {
        let config = server_tls_config(&node.svid("service-a"), &[]);
        TlsUpstream::start(&node.addr(n, HTTPS_PORT), config, |_, tls| _ = serve(tls))
    });

    assert_private_login(|| node.connect_proxy(POD_X), |client, token| get(client, WORKLOAD, token));
}

#[test]
fn login_uses_http1_and_closes_with_client() {
    let node = start(NodeOptions::default());
    let (closed_tx, closed) = mpsc::channel();
    let _host = start_api_host(&node, ALPN_H2_FIRST, move |connection, tls| {
        if connection.alpn != "h2" {
            let _ = closed_tx.send(serve(tls));
        }
    });

    let mut client = node.connect_proxy(POD_X);
    assert_eq!(get(&mut client, TLS, Some(&format!("NTLM {NEGOTIATE}"))), 401);
    assert_eq!(get(&mut client, TLS, Some(&format!("NTLM {AUTHENTICATE}"))), 200);

    drop(client);
    assert!(closed.recv_timeout(TIMEOUT) == Ok(Login::Complete));
}

/// Copies in both directions, as the relay does.
fn relay(mut tcp: &TcpStream, mut link: GuestStream) {
    let mut responses = link.duplicate();
    let mut output = tcp.try_clone().unwrap();
    std::thread::spawn(move || io::copy(&mut responses, &mut output));

    let _ = io::copy(&mut tcp, &mut link);
}

#[test]
#[ignore = "needs interop tools (curl)"]
fn curl_logs_in_with_ntlm() {
    let node = start(NodeOptions::default());
    let link = node.connect_proxy(POD_X);
    let proxy = node.addr(90, 3128);
    let _relay = Upstream::start(&proxy, move |tcp| relay(&tcp, link.duplicate()));

    let mut curl = Command::new("curl");
    curl.args(["-sS", "-m", "60", "--ntlm", "-u", "user:password", "-w", " %{http_code};", "--noproxy", ""]);
    let output = curl.args(["-x", &proxy, WORKLOAD, WORKLOAD]).output().unwrap();

    assert_eq!(output.stdout, b"hi 200;hi 200;", "{output:?}");
    assert_eq!(get(&mut node.connect_proxy(POD_X), WORKLOAD, None), 401);
}
