//! TLS client configurations. Workloads are verified by SPIFFE ID, and external hosts by DNS name.

use std::sync::Arc;

use nova_identity::{CertUsage, HostRoots, RootSet, verify_host};
use nova_proto::ids::SpiffeId;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::verify_tls12_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, Error, PeerIncompatible};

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
    let verifier = WorkloadVerifier { svid: Arc::clone(&svid), trust, expected };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(TlsVersions::Tls13.protocol_versions())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(svid);

    config.alpn_protocols = alpn_protocols(alpn);
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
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

    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(versions.protocol_versions())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(HostVerifier(roots.clone())))
        .with_no_client_auth();

    config.alpn_protocols = alpn_protocols(alpn);
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Accepts exactly one SPIFFE ID, verified against our own trust bundle.
#[derive(Debug)]
struct WorkloadVerifier {
    svid: Arc<SvidCell>,
    trust: Arc<TrustCell>,
    expected: SpiffeId,
}

impl ServerCertVerifier for WorkloadVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // rustls would continue without a client certificate, but a caller with no SVID must not connect at all.
        if self.svid.current().is_none() {
            return Err(other_certificate_error(WorkloadVerifyError::NoSvid));
        }

        let peer =
            identify_cached(leaf, intermediates, &self.trust.load_full(), CertUsage::Server, now).map_err(to_rustls)?;
        if peer.ca.is_some() || peer.spiffe_id.as_ref() != Some(&self.expected) {
            let found = peer.label();
            let expected = self.expected.clone();
            return Err(other_certificate_error(WorkloadVerifyError::UnexpectedIdentity { found, expected }));
        }

        Ok(ServerCertVerified::assertion())
    }

    signature_methods!(tls12: |_, _, _, _| Err(PeerIncompatible::ServerDoesNotSupportTls12Or13.into()));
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

        verify_host(leaf, intermediates, roots, now).map_err(to_rustls)?;
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!(tls12: verify_tls12_signature);
}

/// Checks the name and validity period of a server certificate that is itself the configured CA, as for a self-signed server.
fn verify_pinned(leaf: &CertificateDer<'_>, name: &ServerName<'_>, now: UnixTime) -> Result<ServerCertVerified, Error> {
    let (_, cert) = x509_parser::parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
    let validity = cert.validity().not_before.timestamp()..=cert.validity().not_after.timestamp();
    if !i64::try_from(now.as_secs()).is_ok_and(|now| validity.contains(&now)) {
        return Err(CertificateError::Expired.into());
    }

    // By default `openssl req -x509` writes no subjectAltName, and clients fall back to the common name.
    let mut common_names = cert.subject().iter_common_name().filter_map(|cn| cn.as_str().ok());
    let has_no_san = matches!(cert.subject_alternative_name(), Ok(None));
    if !(has_no_san && common_names.any(|cn| cn.eq_ignore_ascii_case(&name.to_str()))) {
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
    }

    Ok(ServerCertVerified::assertion())
}
