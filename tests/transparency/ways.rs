//! The ways between a client and a server: each kind of port, and each way out of a guest.

use std::fmt;

/// One way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// The server is the app of a workload, and the client calls a port of it.
    In(Mode, Protocol),
    /// The client is the app of a workload, and the server a host outside.
    Out(EgressMethod, TlsMode),
}

/// Mode of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Mtls,
    Tls,
    Tcp,
}

/// Protocol of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http,
    Grpc,
    Tcp,
}

/// How an app gets to the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EgressMethod {
    /// `GET http://host/` to the proxy.
    Absolute,
    Connect,
    Socks,
    Dependency,
}

/// What the rule to the host says of TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsMode {
    None,
    Originate,
    Passthrough,
    Intercept,
    /// None either, and no look at what passes.
    Bytes,
}

pub(crate) const MODES: [Mode; 3] = [Mode::Mtls, Mode::Tls, Mode::Tcp];
pub(crate) const PROTOCOLS: [Protocol; 3] = [Protocol::Http, Protocol::Grpc, Protocol::Tcp];
pub(crate) const TLS_MODES: [TlsMode; 5] = [TlsMode::None, TlsMode::Originate, TlsMode::Passthrough, TlsMode::Intercept, TlsMode::Bytes];

impl Route {
    /// Whether the client speaks TLS.
    pub(crate) fn client_uses_tls(self) -> bool {
        match self {
            Self::In(mode, _) => mode != Mode::Tcp,
            Self::Out(_, tls) => matches!(tls, TlsMode::Passthrough | TlsMode::Intercept),
        }
    }

    /// Whether the HTTP/2 of a client that speaks both versions is HTTP/2 at the server as well. Apps behind `http` ports see
    /// HTTP/1.1, and where nobody knows what an app speaks the client is asked for HTTP/1.1.
    pub(crate) fn preserves_http2(self) -> bool {
        !matches!(self, Self::In(_, Protocol::Http) | Self::In(Mode::Mtls | Mode::Tls, Protocol::Tcp))
    }

    /// Whether the supervisor speaks HTTP/2 to a server that does, whatever its client speaks.
    pub(crate) fn upgrades_to_http2(self) -> bool {
        matches!(self, Self::In(_, Protocol::Grpc) | Self::Out(_, TlsMode::Originate | TlsMode::Intercept))
    }

    /// Whether the server speaks TLS. That of a guest does not.
    pub(crate) fn server_uses_tls(self) -> bool {
        matches!(self, Self::Out(_, tls) if tls.server_uses_tls())
    }
}

impl TlsMode {
    /// Whether the server speaks TLS.
    pub(crate) fn server_uses_tls(self) -> bool {
        !matches!(self, Self::None | Self::Bytes)
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::In(mode, protocol) => format!("in {mode:?} {protocol:?}"),
            Self::Out(method, tls) => format!("out {method:?} {tls:?}"),
        };
        f.write_str(&text.to_lowercase())
    }
}
