//! TLS server configurations for `mtls` and `tls` ports.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use rustls::server::{NoServerSessionStorage, ResolvesServerCert};
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedProtocolVersion};

use super::{PeerVerifier, SvidCell, alpn_protocols, provider};

/// The client authentication requirement.
#[derive(Debug, Clone)]
pub enum ClientAuth {
    Required(Arc<PeerVerifier>),
    /// No client certificate is requested. Clients are anonymous or authenticated by other means.
    Anonymous,
}

/// The accepted TLS protocol versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TlsVersions {
    /// The default, always used between workloads.
    Tls13,
    /// TLS 1.2 and 1.3. For 1.2, rustls supports only ECDHE with AEAD suites, and no renegotiation. Tickets are
    /// disabled.
    Tls12And13,
}

impl TlsVersions {
    pub(super) fn protocol_versions(self) -> &'static [&'static SupportedProtocolVersion] {
        static TLS13_ONLY: &[&SupportedProtocolVersion] = &[&TLS13];
        static TLS12_AND_TLS13: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];
        match self {
            Self::Tls13 => TLS13_ONLY,
            Self::Tls12And13 => TLS12_AND_TLS13,
        }
    }
}

/// Builds the configuration for an endpoint's `mtls` ports: TLS 1.3, a mandatory client certificate and no resumption.
///
/// `alpn` is empty for opaque TCP ports. The configuration stays valid for the endpoint's lifetime.
///
/// # Errors
/// Fails only if the crypto provider lacks TLS 1.3.
pub fn server_config(
    svid: Arc<SvidCell>,
    verifier: Arc<PeerVerifier>,
    alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, rustls::Error> {
    port_config(svid, ClientAuth::Required(verifier), TlsVersions::Tls13, alpn)
}

/// Builds the configuration for any port that terminates TLS, with resumption disabled.
///
/// # Errors
/// Fails only if the crypto provider lacks one of `versions`.
pub fn port_config(
    certificate: Arc<dyn ResolvesServerCert>,
    client_auth: ClientAuth,
    versions: TlsVersions,
    alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let builder =
        ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions.protocol_versions())?;
    let builder = match client_auth {
        ClientAuth::Required(verifier) => builder.with_client_cert_verifier(verifier),
        ClientAuth::Anonymous => builder.with_no_client_auth(),
    };

    let mut config = builder.with_cert_resolver(certificate);
    config.alpn_protocols = alpn_protocols(alpn);
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(Arc::new(config))
}

/// Sets `TCP_QUICKACK` to acknowledge the client's final handshake flight. Call this right after the handshake.
///
/// Without tickets the server sends nothing after that flight, so a client without `TCP_NODELAY` would wait 40 ms for
/// the delayed ACK before sending its first request.
pub fn quickack(socket: &impl AsFd) -> io::Result<()> {
    socket2::SockRef::from(socket).set_tcp_quickack(true)
}
