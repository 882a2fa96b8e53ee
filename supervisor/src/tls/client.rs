//! TLS client configurations. Workloads are verified by SPIFFE ID, and external hosts by DNS name or SPIFFE ID.

use std::sync::Arc;
use std::time::Duration;

use nova_identity::{CertUsage, HostRoots, IdentifyError, RootSet, verify_host};
use nova_proto::ids::SpiffeId;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::verify_tls12_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, Error};
use x509_parser::time::ASN1Time;

use super::chain_cache::identify_cached;
use super::failure::{WorkloadVerifyError, other_certificate_error, to_rustls};
use super::web::web_roots;
use super::{SvidCell, TlsVersions, TrustCell, alpn_protocols, provider, signature_methods};

/// Builds the client configuration for one callee, which must present exactly `expected` under our own trust bundle.
///
/// The server name is sent as SNI but not verified, since the SPIFFE ID is the identity. The configuration is cheap to
/// build and holds no state besides the cells, so it may be cached per SVID cell, callee and ALPN.
///
/// # Errors
/// Fails only if the crypto provider lacks TLS 1.3.
pub fn client_config_for_workload(
    svid: Arc<SvidCell>,
    trust: Arc<TrustCell>,
    expected: SpiffeId,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, Error> {
    let verifier = SpiffeVerifier { own_svid: Some(Arc::clone(&svid)), trust, expected, ca: None };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(TlsVersions::Tls13.protocol_versions())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(svid);

    config.alpn_protocols = alpn_protocols(alpn);
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Builds the client configuration for an external host that must present the SVID `expected`, whatever its DNS name.
///
/// `ca` names the external CA or federated trust domain that must have issued it. `None` is our own trust bundle.
pub(crate) fn client_config_for_spiffe_id(
    trust: Arc<TrustCell>,
    expected: SpiffeId,
    ca: Option<String>,
    alpn: &[&[u8]],
    versions: TlsVersions,
) -> Result<Arc<ClientConfig>, Error> {
    config_without_certificate(Arc::new(SpiffeVerifier { own_svid: None, trust, expected, ca }), alpn, versions)
}

/// Returns a copy of `config` that presents `certificate` to a server that asks for one.
pub(crate) fn with_client_certificate(config: &ClientConfig, certificate: Arc<CertifiedKey>) -> Arc<ClientConfig> {
    let mut config = config.clone();
    config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certificate));
    Arc::new(config)
}

/// The trust anchors for an external host.
#[derive(Debug, Clone)]
pub enum ExternalRoots {
    /// The system's Web PKI roots.
    Web,
    /// The rule's own CA, which replaces the Web PKI roots.
    Custom(Arc<RootSet>),
}

impl ExternalRoots {
    fn resolve(&self) -> HostRoots<'_> {
        match self {
            Self::Web => web_roots(),
            Self::Custom(set) => HostRoots::Custom(set),
        }
    }
}

/// Builds the client configuration for external hosts: standard chain and DNS name verification, SNI, and no client
/// certificate.
///
/// Cache it per roots and ALPN. The roughly 150 Web PKI roots are shared between configurations.
///
/// # Errors
/// Fails if `roots` contains no currently valid root.
pub fn client_config_for_external(
    roots: &ExternalRoots,
    alpn: &[&[u8]],
    versions: TlsVersions,
) -> Result<Arc<ClientConfig>, Error> {
    let has_roots = match roots.resolve() {
        HostRoots::BuiltIn(_) => true,
        HostRoots::Custom(set) => set.has_valid_root(UnixTime::now()),
    };

    if !has_roots {
        return Err(Error::General("no currently valid CA certificate to verify the host".to_owned()));
    }

    config_without_certificate(Arc::new(HostVerifier(roots.clone())), alpn, versions)
}

fn config_without_certificate(
    verifier: Arc<dyn ServerCertVerifier>,
    alpn: &[&[u8]],
    versions: TlsVersions,
) -> Result<Arc<ClientConfig>, Error> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(versions.protocol_versions())?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();

    config.alpn_protocols = alpn_protocols(alpn);
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Accepts exactly one SPIFFE ID from one CA.
#[derive(Debug)]
struct SpiffeVerifier {
    /// The SVID without which the client must not connect.
    own_svid: Option<Arc<SvidCell>>,
    trust: Arc<TrustCell>,
    expected: SpiffeId,
    /// The name of the issuer in rules, or `None` for our own trust bundle.
    ca: Option<String>,
}

impl ServerCertVerifier for SpiffeVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // rustls would continue without a client certificate, but a caller with no SVID must not connect at all.
        if self.own_svid.as_ref().is_some_and(|svid| svid.key().is_none()) {
            return Err(other_certificate_error(WorkloadVerifyError::NoSvid));
        }

        let peer = identify_cached(leaf, intermediates, &self.trust.load_full(), CertUsage::Server, now)
            .map_err(|error| to_rustls(error, leaf, intermediates))?;
        if peer.ca != self.ca || peer.spiffe_id.as_ref() != Some(&self.expected) {
            let found = peer.label();
            let expected = self.expected.clone();
            return Err(other_certificate_error(WorkloadVerifyError::UnexpectedIdentity { found, expected }));
        }

        Ok(ServerCertVerified::assertion())
    }

    signature_methods!(tls12: verify_tls12_signature);
}

/// Verifies an external host by DNS name, with bounded path building.
///
/// The default rustls verifier searches exhaustively, so an on-path attacker could send a chain that takes seconds to
/// reject.
#[derive(Debug)]
struct HostVerifier(ExternalRoots);

impl ServerCertVerifier for HostVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = self.0.resolve();
        if matches!(roots, HostRoots::Custom(set) if set.contains(leaf)) {
            return verify_pinned(leaf, name, now);
        }

        verify_host(leaf, intermediates, roots, now).map_err(|error| to_rustls(error, leaf, intermediates))?;
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!(tls12: verify_tls12_signature);
}

/// Checks the name and validity period of a server certificate that is itself the configured CA, as for a self-signed server.
fn verify_pinned(leaf: &CertificateDer<'_>, name: &ServerName<'_>, now: UnixTime) -> Result<ServerCertVerified, Error> {
    let (_, cert) = x509_parser::parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
    let unix_time = |time: ASN1Time| {
        UnixTime::since_unix_epoch(Duration::from_secs(time.timestamp().try_into().unwrap_or_default()))
    };
    let not_before = unix_time(cert.validity().not_before);
    let not_after = unix_time(cert.validity().not_after);
    if !(not_before..=not_after).contains(&now) {
        let error =
            if now < not_before { IdentifyError::NotYetValid(not_before) } else { IdentifyError::Expired(not_after) };
        return Err(to_rustls(error, leaf, &[]));
    }

    // By default `openssl req -x509` writes no subjectAltName, and clients fall back to the common name.
    let mut common_names = cert.subject().iter_common_name().filter_map(|cn| cn.as_str().ok());
    let has_no_san = matches!(cert.subject_alternative_name(), Ok(None));
    if !(has_no_san && common_names.any(|cn| cn.eq_ignore_ascii_case(&name.to_str()))) {
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
    }

    Ok(ServerCertVerified::assertion())
}
