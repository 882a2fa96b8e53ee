//! TLS test helpers: CAs that can issue invalid certificates, and in-memory handshakes using the supervisor's rustls
//! configurations.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_identity::{CrlSet, PeerIdentity, TrustBundles, TrustDomain};
use nova_proto::ids::SpiffeId;
use nova_supervisor::tls::{
    ExternalRoots, HandshakeError, PeerVerifier, SvidCell, TlsVersions, TrustCell, client_config_for_external,
    client_config_for_workload, peer_identity, server_config,
};
use nova_testkit::pki::{Ca, LeafCert};
use rcgen::{DnType, SanType};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, HandshakeKind, NamedGroup, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub(crate) const WORKLOAD_X: &str = "spiffe://nova.test/t/t/w/x";
pub(crate) const SERVICE_A: &str = "spiffe://nova.test/t/t/w/service-a";
pub(crate) const PARTNER: &str = "spiffe://partner.example/billing";
pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

pub(crate) fn id(text: &str) -> SpiffeId {
    SpiffeId::new(text).unwrap()
}

pub(crate) fn svid_cell(ca: &Ca, spiffe_id: &str) -> Arc<SvidCell> {
    let cell = SvidCell::empty();
    cell.replace(ca.svid(spiffe_id));
    cell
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
        .with_custom_certificate_verifier(Arc::new(nova_testkit::pki::no_verifier::NoVerifier));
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
    pub(crate) key_exchange: Option<NamedGroup>,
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
        io::Result::Ok(stream.into_inner().1)
    };

    let handshake = async { tokio::join!(accept, dial) };
    let (server, client) = tokio::time::timeout(Duration::from_secs(60), handshake).await.unwrap();

    let tls = client.as_ref().ok();
    HandshakeOutcome {
        server,
        client: client.as_ref().map(drop).map_err(HandshakeError::from_io),
        tickets: tls.map_or(0, |tls| tls.tls13_tickets_received()),
        resumed: tls.is_some_and(|tls| tls.handshake_kind() != Some(HandshakeKind::Full)),
        alpn: tls.and_then(|tls| tls.alpn_protocol()).map(<[u8]>::to_vec),
        key_exchange: tls.and_then(|tls| tls.negotiated_key_exchange_group()).map(|group| group.name()),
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

/// Returns the verdict of a server that trusts `bundles` on a client that presents `credential`.
pub(crate) async fn authenticate(
    own: &Ca,
    bundles: TrustBundles,
    credential: LeafCert,
) -> Result<PeerIdentity, HandshakeError> {
    let trust = Arc::new(TrustCell::from_pointee(bundles));
    connect(&MtlsServer::new(svid_cell(own, SERVICE_A), &trust), &raw_client(Some(credential))).await.server
}

pub(crate) fn dns(name: &str) -> SanType {
    SanType::DnsName(name.try_into().unwrap())
}

/// Issues a certificate with DNS SANs and a common name but no SPIFFE ID.
pub(crate) fn issue_named(ca: &Ca, names: &[&str], cn: &str) -> LeafCert {
    ca.issue_with(WORKLOAD_X, |p| {
        p.subject_alt_names = names.iter().map(|name| dns(name)).collect();
        p.distinguished_name = rcgen::DistinguishedName::new();
        p.distinguished_name.push(DnType::OrganizationName, "Partner, Inc.");
        p.distinguished_name.push(DnType::CommonName, cn);
    })
}

pub(crate) fn bundles_with_named_peers(own: &Ca, partner: &Ca) -> TrustBundles {
    bundles(own, &[("partner-ca", partner)]).with_named_peer_cas(BTreeSet::from(["partner-ca".to_owned()]))
}

pub(crate) fn with_crls(own: &Ca, partner: &Ca, crl_ders: &[Vec<u8>], grace: Duration) -> TrustBundles {
    let dir = tempfile::tempdir().unwrap();
    for (index, crl) in crl_ders.iter().enumerate() {
        std::fs::write(dir.path().join(format!("{index}.crl")), crl).unwrap();
    }
    let crls = CrlSet::read(&[dir.path()], grace).unwrap();
    bundles(own, &[("partner-ca", partner)]).with_crls(Arc::new(crls))
}

pub(crate) fn in_one_hour() -> SystemTime {
    SystemTime::now() + Duration::from_secs(3600)
}

pub(crate) fn with_chain(mut leaf: LeafCert, cas: &[&Ca]) -> LeafCert {
    leaf.chain.extend(cas.iter().map(|ca| ca.der()));
    leaf
}

/// Performs a handshake with the external host `api.stripe.com`, which presents `server`.
pub(crate) async fn handshake_external(roots: &ExternalRoots, server: LeafCert) -> Result<(), HandshakeError> {
    let client = client_config_for_external(roots, &[b"http/1.1"], TlsVersions::Tls12And13).unwrap();
    connect_external(server.server_config(&[]), client).await
}

pub(crate) async fn connect_external(
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
) -> Result<(), HandshakeError> {
    let (server_io, client_io) = tokio::io::duplex(64 * 1024);
    let dial = TlsConnector::from(client).connect(ServerName::try_from("api.stripe.com").unwrap(), client_io);
    let (accepted, connected) = tokio::join!(TlsAcceptor::from(server).accept(server_io), dial);
    if let Ok(stream) = &accepted {
        assert_eq!(stream.get_ref().1.server_name(), Some("api.stripe.com"), "SNI is sent");
        assert!(stream.get_ref().1.peer_certificates().is_none(), "the SVID must not be sent to external hosts");
    }

    connected.map(drop).map_err(|e| HandshakeError::from_io(&e))
}
