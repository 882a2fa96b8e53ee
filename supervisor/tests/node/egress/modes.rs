//! The egress modes available to a guest, and a client that sends requests in each.

use std::io::{Read, Write};

use nova_testkit::http::h2::{H2Conn, H2Response};
use nova_testkit::{GuestStream, HttpResponse, Node, POD_X, boot_token, read_response_with};
use strum::{EnumIter, IntoEnumIterator};

use super::fixture::{Fixture, Target};
use crate::intercept::support::{TunnelTls, client_config_with_alpn, handshake};

/// A combination of egress entry point and HTTP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumIter)]
pub(crate) enum EgressMode {
    /// `GET http://host/path` to the proxy port.
    AbsoluteForm,
    /// HTTP/1.1 inside a CONNECT tunnel.
    ConnectPlaintext,
    /// HTTP/2 with prior knowledge inside a CONNECT tunnel.
    ConnectH2,
    /// HTTP/1.1 over SOCKS5.
    Socks5,
    /// HTTP/2 over SOCKS5.
    Socks5H2,
    /// HTTP/1.1 to a fixed dependency.
    Dependency,
    /// HTTP/2 to a fixed dependency, as gRPC uses over a Unix socket.
    DependencyH2,
    /// `GET http://host/path` to the egress socket.
    Socket,
    /// HTTP/2 to the egress socket, where `:authority` selects the destination.
    SocketH2,
    /// HTTP/1.1 over the app's own TLS, which the supervisor intercepts.
    Intercepted,
    /// HTTP/2 over intercepted TLS.
    InterceptedH2,
}

impl EgressMode {
    /// Returns the modes that apply to `target`.
    pub(crate) fn all_for(target: Target) -> impl Iterator<Item = Self> {
        Self::iter()
            .filter(move |mode| target == Target::Intercept || !matches!(mode, Self::Intercepted | Self::InterceptedH2))
    }

    pub(crate) fn is_h2(self) -> bool {
        matches!(self, Self::ConnectH2 | Self::Socks5H2 | Self::DependencyH2 | Self::SocketH2 | Self::InterceptedH2)
    }

    /// Opens a new connection to `target`.
    pub(crate) fn open(self, fixture: &Fixture, target: Target) -> Client {
        let node = &fixture.node;
        let dependency = || node.guest(POD_X).dial(2, boot_token(POD_X), &target.authority());
        let socket = || node.guest(POD_X).dial(4, boot_token(POD_X), "egress.sock");
        match self {
            Self::AbsoluteForm => Client::absolute_form(node.connect_proxy(POD_X), target),
            Self::ConnectPlaintext => Client::origin_form(connect(node, target)),
            Self::ConnectH2 => Client::http2(connect(node, target)),
            Self::Socks5 => Client::origin_form(connect_socks(node, target)),
            Self::Socks5H2 => Client::http2(connect_socks(node, target)),
            Self::Dependency => Client::origin_form(dependency()),
            Self::DependencyH2 => Client::http2(dependency()),
            Self::Socket => Client::absolute_form(socket(), target),
            Self::SocketH2 => Client::http2(socket()),
            Self::Intercepted => Client::origin_form(connect_tls(fixture, target, "http/1.1")),
            Self::InterceptedH2 => Client::http2(connect_tls(fixture, target, "h2")),
        }
    }
}

/// Opens a TLS connection inside a CONNECT tunnel, using the guest's trust bundle.
fn connect_tls(fixture: &Fixture, target: Target, alpn: &str) -> TunnelTls {
    let config = client_config_with_alpn(&fixture.trust_pem, alpn);
    let tls = handshake(connect(&fixture.node, target), &config, target.host()).unwrap();
    assert_eq!(tls.conn.alpn_protocol(), Some(alpn.as_bytes()));
    tls
}

/// Opens a CONNECT tunnel and asserts that the response is 200.
pub(crate) fn connect(node: &Node, target: Target) -> GuestStream {
    node.open_tunnel(POD_X, &target.authority())
}

fn connect_socks(node: &Node, target: Target) -> GuestStream {
    let mut link = node.connect_proxy(POD_X);
    let reply = socks_request(&mut link, 1, 3, &socks_domain(target.host()), target.port());
    assert_eq!(reply[1], 0, "{reply:?}");
    link
}

/// Encodes a host name as a length-prefixed SOCKS5 domain name.
pub(crate) fn socks_domain(host: &str) -> Vec<u8> {
    [&[u8::try_from(host.len()).unwrap()], host.as_bytes()].concat()
}

/// Performs SOCKS5 method negotiation, sends a request and returns the ten-byte reply.
pub(crate) fn socks_request(
    link: &mut GuestStream,
    command: u8,
    address_type: u8,
    address: &[u8],
    port: u16,
) -> Vec<u8> {
    link.send([5, 1, 0]);
    let mut selected_method = [0; 2];
    link.read_exact(&mut selected_method).unwrap();
    assert_eq!(selected_method, [5, 0]);

    link.send([&[5, command, 0, address_type], address, &port.to_be_bytes()].concat());
    let mut reply = vec![0; 10];
    link.read_exact(&mut reply).unwrap();
    reply
}

/// A request that is independent of the egress mode.
#[derive(Debug, Clone)]
pub(crate) struct TestRequest<'a> {
    pub(crate) method: &'a str,
    pub(crate) path: &'a str,
    /// Headers other than `Host`, in wire order.
    pub(crate) headers: Vec<(&'a str, &'a str)>,
    /// Overrides `Host` or `:authority`, which default to the target's authority.
    pub(crate) host: Option<&'a str>,
    pub(crate) body: &'a str,
}

impl<'a> TestRequest<'a> {
    pub(crate) fn new(method: &'a str, path: &'a str) -> Self {
        Self { method, path, headers: Vec::new(), host: None, body: "" }
    }
}

/// The response to a [`TestRequest`].
#[derive(Debug)]
pub(crate) enum TestResponse {
    Http1(HttpResponse),
    Http2(H2Response),
    /// The connection or stream closed without a response.
    Closed,
}

impl TestResponse {
    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Http1(response) => Some(response.status),
            Self::Http2(reply) => Some(reply.status()),
            Self::Closed => None,
        }
    }

    pub(crate) fn header(&self, name: &str) -> Option<String> {
        match self {
            Self::Http1(response) => response.header(name),
            Self::Http2(reply) => reply.get(name).map(ToOwned::to_owned),
            Self::Closed => None,
        }
    }

    pub(crate) fn text(&self) -> String {
        match self {
            Self::Http1(response) => response.text(),
            Self::Http2(reply) => reply.text(),
            Self::Closed => String::new(),
        }
    }
}

pub(crate) trait Io: Read + Write {}

impl<T: Read + Write> Io for T {}

/// An app's HTTP connection.
pub(crate) enum Client {
    Http1 { io: Box<dyn Io>, prefix: String },
    Http2(Box<H2Conn<Box<dyn Io>>>),
}

impl Client {
    fn absolute_form(io: impl Io + 'static, target: Target) -> Self {
        Self::Http1 { io: Box::new(io), prefix: format!("http://{}", target.authority()) }
    }

    fn origin_form(io: impl Io + 'static) -> Self {
        Self::Http1 { io: Box::new(io), prefix: String::new() }
    }

    fn http2(io: impl Io + 'static) -> Self {
        Self::Http2(Box::new(H2Conn::client(Box::new(io))))
    }

    /// Sends the first request on this connection and reads the whole response.
    pub(crate) fn request(&mut self, target: Target, request: &TestRequest<'_>) -> TestResponse {
        let authority = target.authority();
        let host = request.host.unwrap_or(&authority);
        match self {
            Self::Http1 { io, prefix } => {
                let headers: String =
                    request.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
                let TestRequest { method, path, body, .. } = request;
                let message = format!("{method} {prefix}{path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n{body}");
                // The supervisor may reject the head and close the connection before the write completes.
                let _ = io.write_all(message.as_bytes()).and_then(|()| io.flush());
                read_response_with(io, request.method == "HEAD").map_or(TestResponse::Closed, TestResponse::Http1)
            }
            Self::Http2(h2) => {
                let TestRequest { method, path, .. } = *request;
                let mut fields = vec![(":method", method), (":scheme", "http"), (":authority", host), (":path", path)];
                let lowercased: Vec<_> =
                    request.headers.iter().map(|(name, value)| (name.to_ascii_lowercase(), *value)).collect();
                fields.extend(lowercased.iter().map(|(name, value)| (name.as_str(), *value)));
                h2.headers(1, &fields, request.body.is_empty());

                if !request.body.is_empty() {
                    h2.data(1, request.body.as_bytes(), true);
                }

                match h2.try_read_response(1) {
                    Ok(reply) if !reply.fields.is_empty() => TestResponse::Http2(reply),
                    _ => TestResponse::Closed,
                }
            }
        }
    }
}
