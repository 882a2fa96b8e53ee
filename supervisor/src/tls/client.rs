//! The client side: to a workload of ours by its SPIFFE ID, to an external host by its DNS name.

use std::sync::Arc;

use nova_proto::ids::SpiffeId;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, PeerIncompatible, SignatureScheme};

use super::failure::{WorkloadVerifyError, other_certificate_error, to_rustls};
use super::recent::identify_cached;
use super::web::web_roots;
use super::{SvidCell, TrustCell, TLS13_ONLY, TLS12_AND_TLS13, TlsVersions, alpn_protocols, provider};
use crate::identity::{HostRoots, RootSet, CertUsage, verify_host};

/// The configuration for connections to one workload: the server must be exactly `expected` by our own bundle.
///
/// The name given to the connection is sent as SNI and not compared: the SPIFFE ID is the identity. Making one takes
/// microseconds; it holds no state but the cells, so the caller may keep it per (SVID cell, callee, ALPN).
///
/// # Errors
/// Only if the crypto provider lacks TLS 1.3.
pub fn client_config_for_workload(
    svid: Arc<SvidCell>,
    trust: Arc<TrustCell>,
    expected: SpiffeId,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, Error> {
    let verifier = WorkloadVerifier { svid: Arc::clone(&svid), trust, expected };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(TLS13_ONLY)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(svid);
    config.alpn_protocols = alpn_protocols(alpn);
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Who vouches for an external host.
#[derive(Debug, Clone)]
pub enum ExternalRoots {
    /// The web's CAs, which are those of the system.
    Web,
    /// The rule's own CA, instead of the web's.
    Custom(Arc<RootSet>),
}

/// The configuration for connections to external hosts: the usual check of chain and DNS name, no client certificate, SNI on. TLS 1.2 is
/// spoken to those that know no better, if `versions` says so.
///
/// Keep it per roots and ALPN; the web's is about 150 roots large, which all such configurations share.
///
/// # Errors
/// When no root of `roots` is valid now.
pub fn client_config_for_external(
    roots: &ExternalRoots,
    alpn: &[&[u8]],
    versions: TlsVersions,
) -> Result<Arc<ClientConfig>, Error> {
    let has_roots = match roots {
        ExternalRoots::Web => !web_roots().is_empty(),
        ExternalRoots::Custom(set) => set.has_valid_root(UnixTime::now()),
    };
    if !has_roots {
        return Err(Error::General("no CA certificate is valid now that vouches for the host".to_owned()));
    }
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(match versions {
            TlsVersions::Tls13 => TLS13_ONLY,
            TlsVersions::Tls12And13 => TLS12_AND_TLS13,
        })?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(HostVerifier(roots.clone())))
        .with_no_client_auth();
    config.alpn_protocols = alpn_protocols(alpn);
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Accepts one SPIFFE ID, vouched for by our own bundle.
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
        // rustls would go on without a client certificate; a caller without an SVID must not call at all.
        if self.svid.current().is_none() {
            return Err(other_certificate_error(WorkloadVerifyError::NoSvid));
        }
        let peer =
            identify_cached(leaf, intermediates, &self.trust.load_full(), CertUsage::Server, now).map_err(to_rustls)?;
        if peer.ca.is_some() || peer.spiffe_id.as_ref() != Some(&self.expected) {
            return Err(other_certificate_error(WorkloadVerifyError::UnexpectedIdentity { found: peer.label(), expected: self.expected.clone() }));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _leaf: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::ServerDoesNotSupportTls12Or13.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Accepts a host outside by its name, as the library's own verifier does. But that one looks for a way to a root until it has tried
/// everything, and whoever stands between us and the host can send what takes seconds.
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
        let roots = match &self.0 {
            ExternalRoots::Web => HostRoots::Web(&web_roots().roots),
            ExternalRoots::Custom(set) if set.contains(leaf) => return verify_pinned(leaf, name, now),
            ExternalRoots::Custom(set) => HostRoots::Custom(set),
        };
        verify_host(leaf, intermediates, roots, now).map_err(to_rustls)?;
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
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
