//! Structural checks on end-entity certificates, applied before any signature is verified.
//!
//! SVIDs must follow the SPIFFE X.509-SVID specification (sections 2 to 4). Certificates from external CAs that
//! identify their holder by other names must follow RFC 5280.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_model::host::Host;
use nova_proto::ids::{InvalidIdError, SpiffeId};
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};
use x509_parser::time::ASN1Time;

use crate::subject;

/// Maximum number of DNS names per certificate. Each one becomes part of every decision's input.
const MAX_NAMES: usize = 64;

/// The rule that a leaf certificate violates.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeafError {
    #[error("not a well-formed certificate: {0}")]
    Malformed(&'static str),
    #[error("a CA certificate was presented as the leaf")]
    IsCa,
    /// The key cannot sign handshakes, or can sign certificates or CRLs.
    #[error("invalid keyUsage for a leaf: {0}")]
    KeyUsage(&'static str),
    #[error("found {0} URI SANs, expected exactly one")]
    UriNames(usize),
    /// The URI is not a canonical SPIFFE ID.
    #[error("the URI SAN is not a SPIFFE ID")]
    NotSpiffe(#[source] InvalidIdError),
}

/// The fields of a well-formed but unverified leaf.
pub(crate) struct Leaf {
    /// The single URI SAN. If `None`, the certificate is not an SVID, though an external CA may vouch for its other
    /// names.
    pub(crate) spiffe_id: Option<SpiffeId>,
    pub(crate) names: CertificateNames,
    pub(crate) serial: String,
    pub(crate) not_before: SystemTime,
    pub(crate) not_after: SystemTime,
}

/// A certificate's names other than its SPIFFE ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateNames {
    /// DNS SANs. Wildcards do not identify a peer and are omitted.
    pub dns: Vec<Host>,
    /// The common name, if the subject has exactly one.
    pub cn: Option<String>,
    /// The subject as an ASCII RFC 4514 string, or `None` if it is too long.
    pub subject: Option<String>,
}

impl Leaf {
    pub(crate) fn parse(der: &CertificateDer<'_>) -> Result<Self, LeafError> {
        let certificate = parse_certificate(der)?;
        reject_ca(&certificate)?;
        let spiffe_id = extract_spiffe_id(&certificate)?;
        check_key_usage(&certificate, spiffe_id.is_some())?;

        Ok(Self {
            names: extract_names(&certificate)?,
            spiffe_id,
            serial: hex::encode(certificate.raw_serial()),
            not_before: system_time(certificate.validity().not_before),
            not_after: system_time(certificate.validity().not_after),
        })
    }
}

/// Parses exactly one certificate. Trailing bytes are rejected because another parser might interpret them.
pub(crate) fn parse_certificate<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, LeafError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err(LeafError::Malformed("trailing bytes")),
        Err(_) => Err(LeafError::Malformed("not DER")),
    }
}

/// Returns the subject's common name, or the last one if there are several, as Go does. For display only, never for
/// authorization.
pub fn common_name(der: &CertificateDer<'_>) -> Option<String> {
    let certificate = parse_certificate(der).ok()?;
    let name = certificate.subject().iter_common_name().last()?;
    name.as_str().ok().map(str::to_owned)
}

/// Returns a name of the certificate if its validity period starts or ends at `bound`: its first URI or DNS name, or else
/// its subject. For display only, never for authorization.
pub fn name_with_bound(der: &CertificateDer<'_>, bound: UnixTime) -> Option<String> {
    let certificate = parse_certificate(der).ok()?;
    let validity = certificate.validity();
    let bound = UNIX_EPOCH + Duration::from_secs(bound.as_secs());
    if system_time(validity.not_before) != bound && system_time(validity.not_after) != bound {
        return None;
    }

    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let names = alternatives.map_or(&[][..], |extension| &extension.value.general_names);
    let uri = names.iter().find_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None });
    let dns = names.iter().find_map(|name| if let GeneralName::DNSName(dns) = name { Some(*dns) } else { None });

    match uri.or(dns) {
        Some(name) if !certificate.is_ca() => Some(name.to_owned()),
        _ => Some(format!("\"{}\"", certificate.subject())),
    }
}

/// Returns the certificate's expiry time, or `None` if it cannot be parsed.
pub fn not_after(der: &CertificateDer<'_>) -> Option<SystemTime> {
    parse_certificate(der).ok().map(|certificate| system_time(certificate.validity().not_after))
}

/// Converts an ASN.1 time, clamping dates before 1970 to the epoch.
pub(crate) fn system_time(time: ASN1Time) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}

fn reject_ca(certificate: &X509Certificate<'_>) -> Result<(), LeafError> {
    let constraints =
        certificate.basic_constraints().map_err(|_| LeafError::Malformed("two BasicConstraints extensions"))?;
    if constraints.is_some_and(|extension| extension.value.ca) { Err(LeafError::IsCa) } else { Ok(()) }
}

/// Checks keyUsage, which is required for SVIDs and optional otherwise.
fn check_key_usage(certificate: &X509Certificate<'_>, is_svid: bool) -> Result<(), LeafError> {
    let usage = certificate.key_usage().map_err(|_| LeafError::Malformed("keyUsage is repeated or malformed"))?;
    let usage = match usage {
        Some(usage) => usage.value,
        None if is_svid => return Err(LeafError::KeyUsage("the extension is absent")),
        None => return Ok(()),
    };

    if !usage.digital_signature() {
        return Err(LeafError::KeyUsage("digitalSignature is missing"));
    }
    if usage.key_cert_sign() || usage.crl_sign() {
        return Err(LeafError::KeyUsage("keyCertSign or cRLSign is set"));
    }

    Ok(())
}

/// Collects the subjectAltName entries that `pick` selects.
fn alternative_names<'a, T>(
    certificate: &'a X509Certificate<'_>,
    pick: impl Fn(&'a GeneralName<'a>) -> Option<T>,
) -> Result<Vec<T>, LeafError> {
    let names = certificate
        .subject_alternative_name()
        .map_err(|_| LeafError::Malformed("subjectAltName is repeated or malformed"))?;
    Ok(names.iter().flat_map(|names| &names.value.general_names).filter_map(pick).collect())
}

fn extract_spiffe_id(certificate: &X509Certificate<'_>) -> Result<Option<SpiffeId>, LeafError> {
    let uris = alternative_names(certificate, |name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None })?;
    match uris.as_slice() {
        [] => Ok(None),
        [uri] => SpiffeId::new(*uri).map(Some).map_err(LeafError::NotSpiffe),
        other => Err(LeafError::UriNames(other.len())),
    }
}

fn extract_names(certificate: &X509Certificate<'_>) -> Result<CertificateNames, LeafError> {
    let dns =
        alternative_names(certificate, |name| if let GeneralName::DNSName(dns) = name { Some(*dns) } else { None })?;
    if dns.len() > MAX_NAMES {
        return Err(LeafError::Malformed("more than 64 DNS names"));
    }

    let is_dns_name = |host: &Host| host.address().is_none();
    Ok(CertificateNames {
        dns: dns.iter().filter_map(|name| Host::parse(name).ok()).filter(is_dns_name).collect(),
        cn: subject::common_name(certificate.subject()),
        subject: subject::to_rfc4514(certificate.subject()),
    })
}
