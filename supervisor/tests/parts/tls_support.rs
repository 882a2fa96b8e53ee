//! TLS test helpers: CAs that can issue invalid certificates, and in-memory handshakes using the supervisor's rustls
//! configurations.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nova_proto::ids::SpiffeId;
use nova_supervisor::identity::{PeerIdentity, TrustBundles, TrustDomain};
use nova_supervisor::tls::{
    HandshakeError, PeerVerifier, SvidCell, TrustCell, client_config_for_workload, peer_identity, server_config,
};
use nova_testkit::pki::{Ca, LeafCert};
use rustls::ClientConfig;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub(crate) const WORKLOAD_X: &str = "spiffe://nova.test/t/t/w/x";
pub(crate) const SERVICE_A: &str = "spiffe://nova.test/t/t/w/service-a";
pub(crate) const PARTNER: &str = "spiffe://partner.example/billing";
pub(crate) fn id(text: &str) -> SpiffeId {
    SpiffeId::new(text).unwrap()
}

pub(crate) fn trust(own: &Ca, external: &[(&str, &Ca)]) -> Arc<TrustCell> {
    Arc::new(TrustCell::from_pointee(bundles(own, external)))
}

pub(crate) fn bundles(own: &Ca, external: &[(&str, &Ca)]) -> TrustBundles {
    let own = TrustBundles::new(TrustDomain::new("nova.test").unwrap(), own.roots());
    let external = external.iter().map(|(name, ca)| ((*name).to_owned(), ca.roots())).collect();
    own.with_external(external).unwrap()
}

/// Builds a hostile client that presents `credential` unchecked and accepts any server certificate.
pub(crate) fn raw_client(credential: Option<LeafCert>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(nova_testkit::no_verifier::NoVerifier));
    Arc::new(match credential {
        None => builder.with_no_client_auth(),
        Some(LeafCert { chain, key }) => {
            let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
            builder.with_client_auth_cert(chain, key).unwrap()
        }
    })
}

/// The result of a handshake on both sides.
pub(crate) struct HandshakeOutcome {
    pub(crate) server: Result<PeerIdentity, HandshakeError>,
    pub(crate) client: Result<(), HandshakeError>,
    pub(crate) tickets: u32,
    pub(crate) resumed: bool,
    pub(crate) alpn: Option<Vec<u8>>,
}

/// Performs an mTLS handshake. If the server accepts, it sends one byte, because a TLS 1.3 client only sees a rejection
/// when it reads.
pub(crate) async fn connect(server: &MtlsServer, client: &Arc<ClientConfig>) -> HandshakeOutcome {
    let (server_io, client_io) = tokio::io::duplex(64 * 1024);
    let config = server_config(Arc::clone(&server.svid), Arc::clone(&server.verifier), &[b"http/1.1"]).unwrap();
    let accept = async {
        let mut stream = TlsAcceptor::from(config).accept(server_io).await.map_err(|e| HandshakeError::from_io(&e))?;
        let peer = peer_identity(stream.get_ref().1, &server.verifier)?;
        stream.write_all(b"!").await.map_err(|e| HandshakeError::from_io(&e))?;
        stream.shutdown().await.map_err(|e| HandshakeError::from_io(&e))?;
        Ok(peer)
    };
    let dial = async {
        let name = ServerName::try_from("service-a.t.nova").unwrap();
        let mut stream = TlsConnector::from(Arc::clone(client)).connect(name, client_io).await?;
        stream.read_exact(&mut [0u8; 1]).await?;
        stream.read_to_end(&mut Vec::new()).await?;
        let tls = stream.get_ref().1;
        let resumed = tls.handshake_kind() != Some(rustls::HandshakeKind::Full);
        io::Result::Ok((tls.tls13_tickets_received(), resumed, tls.alpn_protocol().map(<[u8]>::to_vec)))
    };
    let handshake = async { tokio::join!(accept, dial) };
    let (server, client) = tokio::time::timeout(Duration::from_secs(60), handshake).await.unwrap();
    let (tickets, resumed, alpn) = client.as_ref().map_or((0, false, None), Clone::clone);
    HandshakeOutcome {
        server,
        client: client.map(|_| ()).map_err(|e| HandshakeError::from_io(&e)),
        tickets,
        resumed,
        alpn,
    }
}

/// The server side of an mTLS port.
pub(crate) struct MtlsServer {
    pub(crate) svid: Arc<SvidCell>,
    pub(crate) verifier: Arc<PeerVerifier>,
}

impl MtlsServer {
    pub(crate) fn new(svid: Arc<SvidCell>, trust: &Arc<TrustCell>) -> Self {
        Self { svid, verifier: PeerVerifier::new(Arc::clone(trust)) }
    }
}

pub(crate) fn workload_client(svid: &Arc<SvidCell>, trust: &Arc<TrustCell>, expected: &str) -> Arc<ClientConfig> {
    client_config_for_workload(Arc::clone(svid), Arc::clone(trust), id(expected), &[b"http/1.1"]).unwrap()
}
