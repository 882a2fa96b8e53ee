//! Parses names, host patterns and CA certificates.

use nova_model::host::{HOST_SERVICE_SUFFIX, Host, HostError};
use nova_model::is_plain_name;
use nova_model::yaml::{Node, Reader};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::{self, PemObject};

use super::HostPattern;

/// CA names that refer to our own trust bundle.
const RESERVED_CA_NAMES: [&str; 2] = ["spiffe", "nova"];
/// Maximum number of certificates per external CA.
const MAX_CERTIFICATES: usize = 16;

/// Invalid certificates of an external CA.
#[derive(Debug, thiserror::Error)]
pub(super) enum CaCertificateError {
    #[error("not PEM: {0:?}")]
    NotPem(pem::Error),
    #[error("not an X.509 certificate")]
    NotX509,
    #[error("it contains a certificate that is not a CA certificate and not self-signed")]
    NotCa,
    #[error("no certificate found")]
    Empty,
    #[error("more than {MAX_CERTIFICATES} certificates")]
    TooMany,
}

/// An invalid host pattern.
#[derive(Debug, thiserror::Error)]
pub(super) enum HostPatternError {
    #[error(transparent)]
    Host(#[from] HostError),
    #[error("expected a DNS name, not an IP address")]
    IpAddress,
    #[error("it refers to the local machine or a metadata service")]
    SpecialName,
    #[error("names under .nova are workloads: use `workload`")]
    WorkloadName,
    #[error("names under {HOST_SERVICE_SUFFIX} are host services: use `host_service`")]
    HostService,
    #[error("a single-label name is a workload's short name")]
    SingleLabel,
    #[error("a wildcard cannot cover a whole top-level domain")]
    TopLevelWildcard,
    #[error("a wildcard would expose the credential to unlisted hosts")]
    CredentialWildcard,
}

/// Reads the name of a credential, owner or proxy.
pub(super) fn read_name(reader: &mut Reader<'_>, node: &Node, field: &str) -> Option<String> {
    reader.parse_with(node, field, "rename it", |text| plain_name(text).ok_or(NAME_SYNTAX))
}

pub(super) fn read_ca_name(reader: &mut Reader<'_>, node: &Node) -> Option<String> {
    reader.parse_with(node, "external CA name", "rename it", |text| match plain_name(text) {
        Some(name) if RESERVED_CA_NAMES.contains(&name.as_str()) => {
            Err("the name is reserved for the SPIFFE trust bundle")
        }
        Some(name) => Ok(name),
        None => Err(NAME_SYNTAX),
    })
}

/// Decodes the PEM certificates of a CA, or of a self-signed server, to DER.
pub(super) fn parse_certificates(pem: &[u8]) -> Result<Vec<Vec<u8>>, CaCertificateError> {
    let mut certificates = Vec::new();
    for item in CertificateDer::pem_slice_iter(pem) {
        let der = item.map_err(CaCertificateError::NotPem)?;
        let (rest, certificate) = x509_parser::parse_x509_certificate(&der).map_err(|_| CaCertificateError::NotX509)?;
        if !rest.is_empty() || !(certificate.is_ca() || certificate.subject() == certificate.issuer()) {
            return Err(CaCertificateError::NotCa);
        }
        certificates.push(der.to_vec());
    }

    match certificates.len() {
        0 => Err(CaCertificateError::Empty),
        1..=MAX_CERTIFICATES => Ok(certificates),
        _ => Err(CaCertificateError::TooMany),
    }
}

const NAME_SYNTAX: &str = "expected 1 to 63 of a-z, 0-9 and '-'";

fn plain_name(text: &str) -> Option<String> {
    is_plain_name(text).then(|| text.to_owned())
}

/// Parses an exact host name or a `*.` wildcard. Rejects names of the node, metadata services and workloads.
pub(super) fn parse_host_pattern(text: &str) -> Result<HostPattern, HostPatternError> {
    let (name, wildcard) = match text.strip_prefix("*.") {
        Some(name) => (name, true),
        None => (text, false),
    };

    let host = Host::parse(name)?;
    if host.address().is_some() {
        return Err(HostPatternError::IpAddress);
    }
    if host.is_special_name() || (wildcard && host.is_parent_of_special_name()) {
        return Err(HostPatternError::SpecialName);
    }
    if host.as_str() == "nova" || host.as_str().ends_with(".nova") {
        return Err(HostPatternError::WorkloadName);
    }
    if format!(".{host}").ends_with(HOST_SERVICE_SUFFIX) {
        return Err(HostPatternError::HostService);
    }
    if !host.as_str().contains('.') {
        return Err(if wildcard { HostPatternError::TopLevelWildcard } else { HostPatternError::SingleLabel });
    }

    Ok(if wildcard { HostPattern::Suffix(format!(".{host}")) } else { HostPattern::Exact(host) })
}

/// Parses another host name for a workload. Rejects names of the node and metadata services, and `NAME.TENANT.nova`.
pub(super) fn parse_alias(text: &str) -> Result<String, HostPatternError> {
    let host = Host::parse(text)?;
    if host.address().is_some() {
        return Err(HostPatternError::IpAddress);
    }
    if host.is_special_name() {
        return Err(HostPatternError::SpecialName);
    }

    let labels: Vec<_> = host.as_str().split('.').collect();
    if matches!(labels[..], [_, _, "nova"]) {
        return Err(HostPatternError::WorkloadName);
    }

    Ok(host.to_string())
}
