//! The ways through the supervisor, and the servers at their ends.

use std::fmt::Write as _;
use std::io;
use std::sync::Arc;

use nova_testkit::{Node, NodeOptions, POD_A, POD_X, client_config, dial};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::runtime::Runtime;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::peers::Server;
use crate::intercept::support::{install_trust_update, subscribe_trust};

/// The paths that stay allowed, and those that do not.
pub(super) const KEPT: &str = "/kept/";
pub(super) const REVOKED: &str = "/revoked/";

const APP: &str = "service-a.t.nova";
const PLAIN_PORT: u16 = 8080;
/// The external TLS servers, each with its only ALPN protocol.
const TLS_SERVERS: [(&str, u16, &str); 4] =
    [("api.test", 9441, "http/1.1"), ("api.test", 9442, "h2"), ("up.test", 9443, "http/1.1"), ("up.test", 9444, "h2")];

/// Each pair has an HTTP/1.1 server and an HTTP/2 server. A plaintext external server gets the client's version.
pub(super) static ROUTES: [Route; 11] = [
    Route { entry: Entry::Plain, host: APP, port: 8081 },
    Route { entry: Entry::Plain, host: APP, port: 8082 },
    Route { entry: Entry::Mtls, host: APP, port: 8441 },
    Route { entry: Entry::Mtls, host: APP, port: 8442 },
    Route { entry: Entry::Proxy, host: APP, port: 8441 },
    Route { entry: Entry::Proxy, host: APP, port: 8442 },
    Route { entry: Entry::Proxy, host: "api.test", port: 9441 },
    Route { entry: Entry::Proxy, host: "api.test", port: 9442 },
    Route { entry: Entry::Intercepted, host: "up.test", port: 9443 },
    Route { entry: Entry::Intercepted, host: "up.test", port: 9444 },
    Route { entry: Entry::Proxy, host: "plain.test", port: PLAIN_PORT },
];

pub(super) trait Io: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Io for T {}

#[derive(Debug)]
pub(super) struct Route {
    entry: Entry,
    pub(super) host: &'static str,
    pub(super) port: u16,
}

/// The client's connection to the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Entry {
    /// From outside, to a plaintext port.
    Plain,
    /// From outside, to an mTLS port.
    Mtls,
    /// From a guest, in plaintext.
    Proxy,
    /// From a guest, with TLS that the supervisor terminates.
    Intercepted,
}

/// The client's HTTP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    Http1,
    /// With `TE: trailers`, which the direct path leaves to hyper.
    Http1Trailers,
    Http2,
}

impl Version {
    pub(super) const ALL: [Self; 3] = [Self::Http1, Self::Http1Trailers, Self::Http2];
}

impl Route {
    /// Returns the directions in which a call is audited.
    pub(super) fn directions(&self) -> &'static [&'static str] {
        match self.entry {
            Entry::Plain | Entry::Mtls => &["ingress"],
            Entry::Proxy if self.host == APP => &["egress", "ingress"],
            Entry::Proxy | Entry::Intercepted => &["egress"],
        }
    }

    /// Returns whether requests go to the proxy port itself, without a tunnel.
    pub(super) fn is_forward_proxy(&self, version: Version) -> bool {
        self.entry == Entry::Proxy && version != Version::Http2
    }

    pub(super) async fn connect(&'static self, node: Arc<Node>, version: Version) -> io::Result<Box<dyn Io>> {
        let identity = (self.entry == Entry::Mtls).then(|| node.svid("x"));
        let stream = tokio::task::spawn_blocking(move || self.open_socket(&node, version)).await??;
        if matches!(self.entry, Entry::Plain | Entry::Proxy) {
            return Ok(stream);
        }

        let mut config = ClientConfig::clone(&client_config(identity.as_ref()));
        config.alpn_protocols = vec![if version == Version::Http2 { "h2" } else { "http/1.1" }.into()];

        let name = ServerName::try_from(self.host).unwrap();
        Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
    }

    fn open_socket(&self, node: &Node, version: Version) -> io::Result<Box<dyn Io>> {
        if matches!(self.entry, Entry::Plain | Entry::Mtls) {
            let tcp = dial(&node.ip(99), &node.addr(21, self.port))?;
            tcp.set_nonblocking(true)?;
            return Ok(Box::new(TcpStream::from_std(tcp)?));
        }

        let link = if self.is_forward_proxy(version) {
            node.connect_proxy(POD_X)
        } else {
            node.open_tunnel(POD_X, &format!("{}:{}", self.host, self.port))
        };
        into_async(link.stream)
    }
}

pub(super) fn options() -> NodeOptions {
    let mut options = NodeOptions { rules: rules(&[KEPT, REVOKED]), log: "warn", ..NodeOptions::default() };
    for (port, mode, protocol) in
        [(8081, "tcp", "http"), (8082, "tcp", "grpc"), (8441, "mtls", "http"), (8442, "mtls", "grpc")]
    {
        let port = format!("{{name: p{port}, port: {port}, target_port: 18080, mode: {mode}, protocol: {protocol}}}");
        options = options.with_port(&port);
    }

    options
}

/// Returns rules that allow the paths with these prefixes on every route.
pub(super) fn rules(prefixes: &[&str]) -> String {
    let paths: Vec<_> = prefixes.iter().map(|prefix| format!("{prefix}**")).collect();
    let mut rules = "external_cas: [{name: web-ca, pem_file: web-ca.pem}]\nrules:\n".to_owned();

    for (id, Route { entry, host, port }) in ROUTES.iter().enumerate() {
        let external = format!("from: {{workload: x}}, to: {{external: {host}, port: {port}, addresses: [NET.80/32]");
        let fields = match (entry, *host) {
            (Entry::Plain, _) => format!("from: {{cidr: NET.96/28}}, to: {{workload: service-a, port: p{port}}}"),
            (Entry::Mtls, _) => format!("from: {{workload: x}}, to: {{workload: service-a, port: p{port}}}"),
            // The rule for the mTLS client covers it.
            (Entry::Proxy, APP) => continue,
            (Entry::Proxy, _) if *port == PLAIN_PORT => format!("{external}}}, tls: none"),
            (Entry::Proxy, _) => format!("{external}, ca: web-ca}}"),
            (Entry::Intercepted, _) => format!("{external}, ca: web-ca}}, tls: intercept"),
        };

        writeln!(rules, "  - {{id: r{id}, tenant: t, {fields}, http: {{methods: [POST], paths: {paths:?}}}}}").unwrap();
    }

    rules
}

/// Makes the guest accept the interception CA, as its relay would.
pub(super) fn install_trust_bundle(node: &Node) {
    install_trust_update(&mut subscribe_trust(node, POD_X));
}

/// Puts `server` behind every route.
pub(super) fn start_servers(node: &Node, runtime: &Runtime, server: &Server) {
    let app = server.clone();
    let handle = runtime.handle().clone();
    node.guest(POD_A).serve(move |link, _| {
        let _context = handle.enter();
        if let Ok(stream) = into_async(link.stream) {
            handle.spawn(app.clone().serve(stream));
        }
    });

    let listen = |port| runtime.block_on(TcpListener::bind(node.addr(80, port))).unwrap();
    runtime.spawn(accept(listen(PLAIN_PORT), None, server.clone()));

    for (host, port, alpn) in TLS_SERVERS {
        let acceptor = TlsAcceptor::from(node.web_tls_config(host, &[alpn]));
        runtime.spawn(accept(listen(port), Some(acceptor), server.clone()));
    }
}

async fn accept(listener: TcpListener, tls: Option<TlsAcceptor>, server: Server) {
    while let Ok((tcp, _)) = listener.accept().await {
        let server = server.clone();
        let Some(tls) = tls.clone() else {
            tokio::spawn(server.serve(Box::new(tcp)));
            continue;
        };

        tokio::spawn(async move {
            if let Ok(stream) = tls.accept(tcp).await {
                server.serve(Box::new(stream)).await;
            }
        });
    }
}

fn into_async(stream: std::os::unix::net::UnixStream) -> io::Result<Box<dyn Io>> {
    stream.set_nonblocking(true)?;
    Ok(Box::new(UnixStream::from_std(stream)?))
}
