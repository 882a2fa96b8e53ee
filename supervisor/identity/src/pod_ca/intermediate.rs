//! The operator's intermediate CA, which signs pod CAs under an offline root.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime};

use nova_daemon::error_chain::BoxError;
use rcgen::Issuer;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::GeneralName;

use super::PodCa;
use crate::disk::{FileAccess, display_path, read};
use crate::leaf::{self, parse_certificate};
use crate::signing::{EcKey, load_issuer};
use crate::{IdentityError, pem};

/// Host name for the self-test if the chain has no name constraints.
const PROBE_HOST: &str = "probe.nova";
/// Lifetime of the self-test certificates.
const PROBE_LIFETIME: Duration = Duration::from_secs(60);

/// An intermediate CA and its chain, loaded from files.
pub(super) struct Intermediate {
    pub(super) issuer: Issuer<'static, EcKey>,
    /// The intermediate and any CAs between it and the root, in handshake order.
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) root: CertificateDer<'static>,
    /// The earliest expiry in the chain, including the root.
    pub(super) not_after: SystemTime,
}

impl Intermediate {
    /// Loads and tests an intermediate. `chain` lists it first and a self-signed root last, and `key` is its private
    /// key.
    pub(super) fn read(chain: &Path, key: &Path) -> Result<Self, IdentityError> {
        let origin = display_path(chain);
        let invalid = |reason| IdentityError::Intermediate { origin: origin.clone(), reason };
        let mut certificates = pem::certificates(&origin, &read(chain, FileAccess::Public)?)?;
        let secret = pem::private_key(&display_path(key), &read(key, FileAccess::Secret)?)?;
        let key = EcKey::from_pkcs8(&secret).map_err(|error| invalid(error.to_string()))?;

        let root = match certificates.pop() {
            Some(root) if !certificates.is_empty() => root,
            _ => return Err(invalid("it contains only one certificate".to_owned())),
        };
        if !is_self_issued(&root) {
            return Err(invalid("its last certificate is not a root".to_owned()));
        }

        let (issuer, issuer_expiry) = load_issuer(&certificates[0], key).map_err(|error| invalid(error.to_string()))?;
        let not_after = certificates.iter().chain([&root]).filter_map(leaf::not_after).fold(issuer_expiry, Ord::min);
        if not_after <= SystemTime::now() {
            return Err(invalid("one of its certificates has expired".to_owned()));
        }

        let intermediate = Self { issuer, chain: certificates, root, not_after };
        intermediate
            .self_test()
            .map_err(|error| invalid(format!("a test certificate issued by it does not verify ({error})")))?;
        Ok(intermediate)
    }

    /// Issues a test CA and leaf and verifies them as a client would, to catch an unusable intermediate at load time.
    fn self_test(&self) -> Result<(), BoxError> {
        let host =
            self.chain.iter().chain([&self.root]).find_map(permitted_host).unwrap_or_else(|| PROBE_HOST.to_owned());
        let names = BTreeSet::from([host.clone()]);
        let ca = PodCa::generate(Some(self), PROBE_LIFETIME, "probe", &names, SystemTime::now())?;
        let leaf = ca.issue(&host, SystemTime::now())?;
        let (leaf, intermediates) = leaf.certified_key.cert.split_first().ok_or("no certificate")?;
        let anchor = webpki::anchor_from_trusted_cert(&ca.trust_anchor)?;
        let leaf = webpki::EndEntityCert::try_from(leaf)?;
        let usage = webpki::KeyUsage::server_auth();
        let algorithms = webpki::ALL_VERIFICATION_ALGS;
        leaf.verify_for_usage(algorithms, &[anchor], intermediates, UnixTime::now(), usage, None, None)?;
        Ok(())
    }
}

/// Returns a host name within the certificate's permitted DNS subtrees, if it has any.
fn permitted_host(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse_certificate(certificate).ok()?;
    let constraints = parsed.name_constraints().ok()??.value;
    constraints.permitted_subtrees.iter().flatten().find_map(|subtree| match subtree.base {
        GeneralName::DNSName(name) => Some(format!("probe.{}", name.trim_start_matches('.'))),
        _ => None,
    })
}

fn is_self_issued(certificate: &CertificateDer<'_>) -> bool {
    parse_certificate(certificate).is_ok_and(|parsed| parsed.subject().as_raw() == parsed.issuer().as_raw())
}
