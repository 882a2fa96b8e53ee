//! Clients and upstreams for the traffic that a node's default rules allow.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use nova_identity::IssuedCertificate;
use rustls::ServerConfig;

use crate::upstream::tls::{TlsUpstream, server_tls_config};
use crate::{HTTPS_PORT, HttpResponse, Node, POD_A, POD_X, RAW_PORT, TlsClient, Upstream, dial, issue_cert};

impl Node {
    /// Connects from `NET.99` to a port of `service-a`.
    pub fn connect_tcp(&self, port: u16) -> io::Result<TcpStream> {
        dial(&self.ip(99), &self.addr(21, port))
    }

    /// Connects to the plaintext TCP port of `service-a`.
    #[track_caller]
    pub fn connect_raw(&self) -> TcpStream {
        self.connect_tcp(RAW_PORT).unwrap()
    }

    /// Connects to the HTTPS port of `service-a` with a new SVID for `x`.
    #[track_caller]
    pub fn connect_https(&self) -> TlsClient {
        self.connect_mtls(Some(&self.svid("x")), HTTPS_PORT).unwrap()
    }

    /// Sends `request` to the HTTPS port of `service-a` on a new connection.
    pub fn try_ingress(&self, identity: &IssuedCertificate, request: &str) -> io::Result<HttpResponse> {
        self.connect_mtls(Some(identity), HTTPS_PORT)?.try_round_trip(request)
    }

    /// Returns the requests that the app of `service-a` has recorded.
    pub fn app_requests(&self) -> Vec<String> {
        self.guest(POD_A).app.requests()
    }

    /// Sends `request` from `x` on a new proxy connection.
    #[track_caller]
    pub fn send_egress(&self, request: impl AsRef<[u8]>) -> HttpResponse {
        self.connect_proxy(POD_X).round_trip(request)
    }

    /// Starts `plain.test:8080`.
    pub fn plain_upstream(&self) -> Upstream {
        Upstream::http(&self.addr(80, 8080))
    }

    /// Starts `api.test:9443` with these ALPN protocols.
    pub fn api_upstream(&self, alpn: &[&str]) -> TlsUpstream {
        TlsUpstream::start_ok(&self.addr(80, 9443), self.web_tls_config("api.test", alpn))
    }

    /// Issues a certificate for an external host from `web-ca`.
    pub fn web_cert(&self, host: &str) -> IssuedCertificate {
        issue_cert(&self.web_ca, "spiffe://web/host", host)
    }

    pub fn web_tls_config(&self, host: &str, alpn: &[&str]) -> Arc<ServerConfig> {
        server_tls_config(&self.web_cert(host), alpn)
    }
}
