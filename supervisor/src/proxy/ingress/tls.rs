//! TLS termination for inbound connections.
//!
//! `mtls` ports present the workload's SVID. `tls` ports present either the SVID or a named certificate.
//!
//! ```text
//! accepted --> awaiting ClientHello --> queued for a permit --> handshake
//!              60 s, evictable          30 s                    60 s, permit released after 1 s
//! ```

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use nova_audit::{DetailCode, Reason};
use nova_framing::lingering_close;
use nova_model::{Mode, Port, Protocol};
use rustls::ServerConfig;
use rustls::server::{Acceptor, ClientHello};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use super::client::PendingClient;
use super::unused::wait_for_data;
use crate::audit::Record;
use crate::cause::log_cause;
use crate::endpoint::{Endpoint, HandshakeKind};
use crate::net::stream::Stream;
use crate::net::tls_records::RecordReader;
use crate::protocol::preamble::{HELLO_LEN, Hello};
use crate::tls::{
    ALPN_HTTP1, ALPN_HTTP1_0, ALPN_HTTP2, ALPN_NOVA, Certificates, ClientAuth, HandshakeError, PeerIdentity,
    PeerVerifier, SvidCell, TlsVersions, peer_identity, port_config, quickack, with_certificate_failure,
};

/// Time allowed to receive a complete ClientHello, and again to finish the handshake once it has a permit. A busy
/// single-threaded client such as `curl --parallel` opens all of its connections before it starts their handshakes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for a handshake permit.
const HANDSHAKE_QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for the first message of a caller's supervisor.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a slow handshake releases its permit and continues without one.
const MAX_PERMIT_HOLD: Duration = Duration::from_secs(1);

enum TlsAcceptError {
    Failed(HandshakeError),
    /// A limit was reached. Holds the audit detail that identifies it.
    Limit(DetailCode),
    /// The client left without starting a handshake. Holds the close reason.
    Unused(Reason),
}

impl From<io::Error> for TlsAcceptError {
    fn from(error: io::Error) -> Self {
        log_cause!(&error, "TLS handshake with the client failed");
        Self::Failed(HandshakeError::from_io(&error))
    }
}

/// Cache key for a server configuration: the endpoint's pointer address and the port's TLS settings.
#[derive(Clone, PartialEq, Eq, Hash)]
struct ConfigKey {
    endpoint: usize,
    certificate: Option<String>,
    mutual: bool,
    versions: TlsVersions,
    http: bool,
}

type EndpointConfig = (Weak<Endpoint>, Arc<ServerConfig>);

/// Per-thread TLS acceptor that caches one [`ServerConfig`] per endpoint and port settings.
pub(super) struct TlsTerminator {
    verifier: Arc<PeerVerifier>,
    certificates: Arc<Certificates>,
    configs: RefCell<HashMap<ConfigKey, EndpointConfig>>,
}

impl TlsTerminator {
    pub(super) fn new(verifier: Arc<PeerVerifier>, certificates: Arc<Certificates>) -> Self {
        Self { verifier, certificates, configs: RefCell::default() }
    }

    /// Performs the handshake and returns the client, along with the peer's identity on `mtls` ports.
    ///
    /// On failure, writes the denial to `record` and returns `None`.
    pub(super) async fn accept(
        &self,
        endpoint: &Arc<Endpoint>,
        port: &Port,
        mode: Mode,
        tcp: TcpStream,
        peer_addr: SocketAddr,
        record: &mut Record,
    ) -> Option<(PendingClient, Option<Arc<PeerIdentity>>)> {
        let config = match self.config(endpoint, port, mode) {
            Ok(config) => config,
            Err(error) => {
                tracing::error!(%error, "failed to build TLS configuration for endpoint");
                record.deny(Reason::HandshakeFailed);
                return None;
            }
        };

        let mutual = mode.properties().client_certificate;
        // Boxed so that the handshake state does not enlarge the long-lived connection future.
        let handshake = Box::pin(self.handshake(endpoint, config, mutual, tcp, peer_addr.ip()));
        let (result, certificate) = with_certificate_failure(handshake).await;
        let (reason, label, detail) = match result {
            Ok(accepted) => return Some(accepted),
            Err(TlsAcceptError::Unused(close)) => {
                record.mark_unused(close);
                return None;
            }
            Err(TlsAcceptError::Failed(failure)) => (failure.reason(), failure.as_str(), failure.detail()),
            Err(TlsAcceptError::Limit(detail)) => (Reason::LimitConnections, Reason::LimitConnections.as_str(), detail),
        };

        endpoint.handshake_stats.record_failure(HandshakeKind::Ingress, label);
        record.deny(reason);
        record.set_detail(detail);
        record.set_certificate_failure(certificate);
        None
    }

    async fn handshake(
        &self,
        endpoint: &Endpoint,
        config: Arc<ServerConfig>,
        mutual: bool,
        tcp: TcpStream,
        source: IpAddr,
    ) -> Result<(PendingClient, Option<Arc<PeerIdentity>>), TlsAcceptError> {
        let _in_flight = endpoint.handshake_stats.start(HandshakeKind::Ingress);
        let hello = read_client_hello(endpoint, tcp, source).await?;
        let Ok(permit) = timeout(HANDSHAKE_QUEUE_TIMEOUT, endpoint.acquire_handshake(source)).await else {
            Stream::Tcp(hello.io).abort().await;
            return Err(TlsAcceptError::Limit(DetailCode::Handshakes));
        };

        let config = select_alpn(config, &hello.client_hello(), mutual);
        let mut handshake = hello.into_stream(config).into_fallible();
        let result = timeout(MAX_PERMIT_HOLD, &mut handshake).await;
        drop(permit);

        let result = match result {
            Ok(result) => result,
            Err(_) => run_evictable(endpoint, source, HANDSHAKE_TIMEOUT - MAX_PERMIT_HOLD, handshake).await?,
        };
        let tls = match result {
            Ok(tls) => tls,
            Err((error, tcp)) => {
                close_after_alert(endpoint, tcp, source).await;
                return Err(error.into());
            }
        };

        // No session ticket is sent that could carry the ACK, so without `TCP_QUICKACK` a client using Nagle's
        // algorithm stalls for the 40 ms delayed ACK.
        let _ = quickack(tls.get_ref().0);
        let identity = mutual.then(|| peer_identity(tls.get_ref().1, &self.verifier));
        let identity = identity.transpose().map_err(TlsAcceptError::Failed)?;
        let mut stream = Stream::TlsServer(RecordReader::boxed(tls));
        let hello = match &identity {
            Some(peer) if stream.alpn() == Some(ALPN_NOVA) => {
                Some(read_hello(endpoint, &mut stream, peer, source).await?)
            }
            _ => None,
        };
        Ok((PendingClient { stream, hello }, identity.map(Arc::new)))
    }

    fn config(&self, endpoint: &Arc<Endpoint>, port: &Port, mode: Mode) -> Result<Arc<ServerConfig>, rustls::Error> {
        let versions = if port.tls.tls12 { TlsVersions::Tls12And13 } else { TlsVersions::Tls13 };
        let key = ConfigKey {
            endpoint: Arc::as_ptr(endpoint) as usize,
            certificate: port.tls.certificate.clone(),
            mutual: mode.properties().client_certificate,
            versions,
            http: port.protocol != Protocol::Tcp,
        };

        let mut configs = self.configs.borrow_mut();
        // The cached `Weak` keeps the allocation alive, so no other endpoint can reuse this address.
        if let Some((_, config)) = configs.get(&key) {
            return Ok(Arc::clone(config));
        }

        let alpn: &[&[u8]] = match (key.http, key.mutual) {
            (true, true) => &[ALPN_NOVA, ALPN_HTTP2, ALPN_HTTP1, ALPN_HTTP1_0],
            (true, false) => &[ALPN_HTTP2, ALPN_HTTP1, ALPN_HTTP1_0],
            (false, _) => &[],
        };

        let client_auth =
            if key.mutual { ClientAuth::Required(Arc::clone(&self.verifier)) } else { ClientAuth::Anonymous };
        let config = match &key.certificate {
            None => port_config(Arc::<SvidCell>::clone(&endpoint.svid), client_auth, versions, alpn)?,
            Some(name) => {
                let missing = || rustls::Error::General(format!("no [[certificates]] entry named {name:?}"));
                let cell = Arc::clone(self.certificates.get(name).ok_or_else(missing)?);
                port_config(cell, client_auth, versions, alpn)?
            }
        };

        configs.retain(|_, (endpoint, _)| endpoint.strong_count() > 0);
        configs.insert(key, (endpoint.weak(), Arc::clone(&config)));
        Ok(config)
    }
}

/// Selects an ALPN protocol for a `tcp` port, whose application protocol the supervisor does not know.
///
/// Picks the client's first offer, because some clients abort if nothing is negotiated. HTTP/1.1 wins if offered,
/// matching the behavior of a server without ALPN. On `mtls` ports, `nova/1` wins over both.
fn select_alpn(config: Arc<ServerConfig>, hello: &ClientHello<'_>, mutual: bool) -> Arc<ServerConfig> {
    let offers = || hello.alpn().into_iter().flatten();
    let Some(first) = offers().next() else { return config };
    if !config.alpn_protocols.is_empty() {
        return config;
    }

    let mut preferred = mutual.then_some(ALPN_NOVA).into_iter().chain([ALPN_HTTP1]);
    let selected = preferred.find(|protocol| offers().any(|offer| offer == *protocol)).unwrap_or(first);
    let mut config = ServerConfig::clone(&config);
    config.alpn_protocols = vec![selected.to_vec()];
    Arc::new(config)
}

async fn read_client_hello(
    endpoint: &Endpoint,
    tcp: TcpStream,
    source: IpAddr,
) -> Result<StartHandshake<TcpStream>, TlsAcceptError> {
    let read = async {
        // Avoid allocating buffers for a client that sends nothing.
        wait_for_data(&tcp).await.map_err(TlsAcceptError::Unused)?;
        LazyConfigAcceptor::new(Acceptor::default(), tcp).await.map_err(TlsAcceptError::from)
    };
    run_evictable(endpoint, source, HANDSHAKE_TIMEOUT, read).await?
}

/// Closes the connection of a failed handshake so that the client gets to read the alert.
///
/// A TLS 1.3 client starts to send before its certificate is checked. A closed socket would answer with a reset, and
/// the client would report that instead.
async fn close_after_alert(endpoint: &Endpoint, mut tcp: TcpStream, source: IpAddr) {
    // However this ends, the denial is the handshake's.
    let _ = run_evictable(endpoint, source, HANDSHAKE_TIMEOUT, lingering_close(&mut tcp)).await;
}

/// Reads the first message of a caller's supervisor. Supervisors call only within their own trust domain.
async fn read_hello(
    endpoint: &Endpoint,
    stream: &mut Stream,
    peer: &PeerIdentity,
    source: IpAddr,
) -> Result<Hello, TlsAcceptError> {
    if peer.ca.is_some() {
        return Err(TlsAcceptError::Failed(HandshakeError::Protocol));
    }
    let mut bytes = [0; HELLO_LEN];
    run_evictable(endpoint, source, HELLO_TIMEOUT, stream.read_exact(&mut bytes)).await??;
    Ok(Hello::decode(&bytes))
}

/// Runs `step` until it completes, times out, or the connection is evicted to admit another.
async fn run_evictable<T>(
    endpoint: &Endpoint,
    source: IpAddr,
    time_limit: Duration,
    step: impl Future<Output = T>,
) -> Result<T, TlsAcceptError> {
    let mut eviction = endpoint.register_evictable(Some(source));
    tokio::select! {
        biased;
        result = timeout(time_limit, step) => result.map_err(|_| TlsAcceptError::Failed(HandshakeError::Timeout)),
        () = eviction.evicted() => Err(TlsAcceptError::Limit(DetailCode::Silent)),
    }
}

#[cfg(test)]
mod tests {
    use nova_identity::{TrustBundles, TrustDomain};
    use nova_model::{HealthCheck, Mode, PortTarget, PortTls};
    use nova_proto::ids::PortName;

    use super::*;
    use crate::endpoint::table::tests::endpoint;
    use crate::tls::TrustCell;

    fn port(mode: Mode) -> Port {
        Port {
            name: PortName::new("https").unwrap(),
            port: 8443,
            listen: None,
            target: PortTarget::Tcp(80),
            mode,
            protocol: Protocol::Http,
            tls: PortTls::default(),
            health: HealthCheck::default(),
            proxy_v2: false,
            trusted_proxies: Vec::new(),
        }
    }

    #[test]
    fn evicts_configs_of_removed_endpoint() {
        let trust = TrustBundles::new(TrustDomain::new("nova.test").unwrap(), Arc::default());
        let verifier = PeerVerifier::new(Arc::new(TrustCell::from_pointee(trust)));
        let terminators = [(); 2].map(|()| TlsTerminator::new(Arc::clone(&verifier), Arc::default()));
        let serve = |endpoint: &Arc<Endpoint>| {
            for terminator in &terminators {
                for port in [port(Mode::Mtls), port(Mode::Tls)] {
                    let first = terminator.config(endpoint, &port, port.mode).unwrap();
                    assert!(Arc::ptr_eq(&first, &terminator.config(endpoint, &port, port.mode).unwrap()));
                }
            }
        };

        let removed = endpoint("a", "10.0.0.1", 3);
        serve(&removed);
        let cell = Arc::downgrade(&removed.svid);
        drop(removed);
        serve(&endpoint("b", "10.0.0.2", 4));
        assert_eq!(cell.strong_count(), 0);
        assert!(terminators.iter().all(|terminator| terminator.configs.borrow().len() == 2));
    }
}
