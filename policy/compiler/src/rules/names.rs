//! Parses names, host patterns and CA certificates.

use nova_model::host::Host;
use nova_model::is_plain_name;
use nova_model::yaml::{Node, Reader};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::HostPattern;

/// CA names that refer to our own trust bundle.
const RESERVED_CA_NAMES: [&str; 2] = ["spiffe", "nova"];
/// Maximum number of certificates per external CA.
const MAX_CERTIFICATES: usize = 16;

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
pub(super) fn parse_certificates(pem: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let mut certificates = Vec::new();
    for item in CertificateDer::pem_slice_iter(pem) {
        let der = item.map_err(|error| format!("not PEM: {error:?}"))?;
        let (rest, certificate) =
            x509_parser::parse_x509_certificate(&der).map_err(|_| "not an X.509 certificate".to_owned())?;
        if !rest.is_empty() || !(certificate.is_ca() || certificate.subject() == certificate.issuer()) {
            return Err("it contains a certificate that is not a CA certificate and not self-signed".to_owned());
        }
        certificates.push(der.to_vec());
    }
    match certificates.len() {
        0 => Err("no certificate found".to_owned()),
        1..=MAX_CERTIFICATES => Ok(certificates),
        _ => Err(format!("more than {MAX_CERTIFICATES} certificates")),
    }
}

const NAME_SYNTAX: &str = "expected 1 to 63 of a-z, 0-9 and '-'";

fn plain_name(text: &str) -> Option<String> {
    is_plain_name(text).then(|| text.to_owned())
}

/// Parses an exact host name or a `*.` wildcard. Rejects names of the node, metadata services and
/// workloads.
pub(super) fn parse_host_pattern(text: &str) -> Result<HostPattern, String> {
    let to_message = |error: nova_model::host::HostError| error.to_string();
    let (name, wildcard) = match text.strip_prefix("*.") {
        Some(name) => (name, true),
        None => (text, false),
    };
    let host = Host::parse(name).map_err(to_message)?;
    if host.address().is_some() {
        return Err("expected a DNS name, not an IP address".to_owned());
    }
    if host.is_special_name() || (wildcard && host.is_parent_of_special_name()) {
        return Err("it refers to the local machine or a metadata service".to_owned());
    }
    if host.as_str() == "nova" || host.as_str().ends_with(".nova") {
        return Err("names under .nova are workloads: use `workload`".to_owned());
    }
    if !host.as_str().contains('.') {
        return Err("a single-label name is a workload's short name".to_owned());
    }
    Ok(if wildcard { HostPattern::Suffix(format!(".{host}")) } else { HostPattern::Exact(host) })
}
