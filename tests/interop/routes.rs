//! Routes through the supervisor: every kind of ingress port and every egress method.

use std::fmt;

/// A route from a client to a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// Ingress: the server is a workload's app, and the client connects to one of its ports.
    In(Mode, Protocol),
    /// Egress: the client is a workload's app, and the server is an external host.
    Out(EgressMethod, TlsMode),
}

/// Security mode of an ingress port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Mtls,
    Tls,
    Tcp,
}

/// Application protocol of an ingress port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http,
    Grpc,
    Tcp,
}

/// The mechanism by which an app reaches the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EgressMethod {
    /// An absolute-form request to the proxy (`GET http://host/`).
    Absolute,
    Connect,
    Socks,
    Dependency,
}

/// TLS mode of the egress rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsMode {
    None,
    Originate,
    Passthrough,
    Intercept,
    /// Opaque TCP, without TLS or inspection.
    Bytes,
    /// The same rule as for `Bytes`, but the app and the server use TLS.
    Opaque,
}

pub(crate) const MODES: [Mode; 3] = [Mode::Mtls, Mode::Tls, Mode::Tcp];
pub(crate) const PROTOCOLS: [Protocol; 3] = [Protocol::Http, Protocol::Grpc, Protocol::Tcp];
pub(crate) const TLS_MODES: [TlsMode; 6] =
    [TlsMode::None, TlsMode::Originate, TlsMode::Passthrough, TlsMode::Intercept, TlsMode::Bytes, TlsMode::Opaque];

impl Route {
    /// Returns whether the supervisor authorizes each request, rather than only the connection.
    pub(crate) fn is_inspected(self) -> bool {
        match self {
            Self::In(_, protocol) => protocol != Protocol::Tcp,
            Self::Out(_, tls) => matches!(tls, TlsMode::None | TlsMode::Originate | TlsMode::Intercept),
        }
    }

    /// Returns whether the client uses TLS.
    pub(crate) fn client_uses_tls(self) -> bool {
        match self {
            Self::In(mode, _) => mode != Mode::Tcp,
            Self::Out(_, tls) => matches!(tls, TlsMode::Passthrough | TlsMode::Intercept | TlsMode::Opaque),
        }
    }

    /// Returns whether an HTTP/2-capable client reaches the server over HTTP/2. Apps behind `http` ports receive
    /// HTTP/1.1, and TLS ports with an opaque protocol negotiate HTTP/1.1.
    pub(crate) fn preserves_http2(self) -> bool {
        !matches!(self, Self::In(_, Protocol::Http) | Self::In(Mode::Mtls | Mode::Tls, Protocol::Tcp))
    }

    /// Returns whether the supervisor uses HTTP/2 with a server that supports it, regardless of the client's version.
    pub(crate) fn upgrades_to_http2(self) -> bool {
        matches!(self, Self::In(_, Protocol::Grpc) | Self::Out(_, TlsMode::Originate | TlsMode::Intercept))
    }

    /// Returns whether the server uses TLS. A server in a guest never does.
    pub(crate) fn server_uses_tls(self) -> bool {
        matches!(self, Self::Out(_, tls) if tls.server_uses_tls())
    }
}

impl TlsMode {
    /// Returns whether the server uses TLS.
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
