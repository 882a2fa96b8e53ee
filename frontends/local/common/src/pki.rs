//! Parameters of the node's certificates, and the client certificate of a port forward.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType,
};

const DAY: Duration = Duration::from_secs(24 * 3600);
const CA_LIFETIME: Duration = DAY.saturating_mul(20 * 365);

/// Issues one client certificate from a new CA, whose key is then discarded. Returns the CA's PEM, the certificate and
/// its key.
pub fn issue_with_new_ca(name: &str, spiffe_id: &str) -> Result<(String, Certificate, KeyPair), rcgen::Error> {
    let ca_key = KeyPair::generate()?;
    let ca = ca_params(&format!("nova {name} CA"));
    // The key does not outlive this process, so the certificate need not expire sooner than its CA.
    let key = KeyPair::generate()?;
    let mut params = params(name, CA_LIFETIME);
    params.subject_alt_names = vec![SanType::URI(spiffe_id.try_into()?)];
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok((ca.self_signed(&ca_key)?.pem(), params.signed_by(&key, &Issuer::new(ca, ca_key))?, key))
}

/// Returns the parameters of a CA that signs only leaf certificates.
pub fn ca_params(common_name: &str) -> CertificateParams {
    let mut params = params(common_name, CA_LIFETIME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Returns the name and validity of a certificate that is issued now.
pub fn params(common_name: &str, lifetime: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    let now = SystemTime::now();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    // Backdated, so that a clock correction does not invalidate it.
    params.not_before = (now - DAY).into();
    params.not_after = (now + lifetime).into();
    params
}
